//! The TOML file with the credentials of S3 clients: reads it, and adds and removes keys.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use cluster::error::{ErrorKind, Failure, OrKind, Result};
use serde::{Deserialize, Serialize};

const FILE_BYTES_MAX: u64 = 4 << 20;
const SECRET_BYTES_MIN: usize = 16;

/// One client's credentials and rights. It has no `Debug`, so that the secret reaches no log.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Key {
    /// What operators call it.
    pub name: String,
    /// The public half.
    pub access_key: String,
    /// The secret half.
    pub secret_key: String,
    /// The owner of new files.
    pub uid: u32,
    /// Their group.
    pub gid: u32,
    /// The key may change nothing.
    #[serde(default)]
    pub read_only: bool,
    /// The only buckets that it may use; all if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub buckets: Option<Vec<String>>,
    /// The tenant as which it acts. The gateway's machine must have joined it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    key: Vec<Key>,
}

impl Key {
    /// A random key with all rights, whose files belong to this process's user.
    #[must_use]
    pub fn generate(name: &str) -> Key {
        Key {
            name: name.into(),
            access_key: format!("GFS0{:016X}", rand::random::<u64>()),
            secret_key: format!("{:032x}{:08x}", rand::random::<u128>(), rand::random::<u32>()),
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            read_only: false,
            buckets: None,
            tenant: None,
        }
    }

    pub(crate) fn may_use(&self, bucket: &str) -> bool {
        self.buckets
            .as_ref()
            .is_none_or(|buckets| buckets.iter().any(|allowed| allowed == bucket))
    }

    /// Why the key is invalid, if it is.
    fn problem(&self) -> Option<String> {
        let is_word = |text: &str| {
            (1..=128).contains(&text.len())
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        let problem = if !is_word(&self.name) || !is_word(&self.access_key) {
            "its name and its access key must have 1 to 128 letters, digits, dots, hyphens or underscores".into()
        } else if self.secret_key.len() < SECRET_BYTES_MIN {
            format!("its secret must have at least {SECRET_BYTES_MIN} characters")
        } else {
            return None;
        };
        Some(format!("key {:?}: {problem}", self.name))
    }
}

/// Reads and checks a file of keys.
pub fn load(path: &Path) -> Result<Vec<Key>> {
    let invalid =
        |problem: String| Failure::new(ErrorKind::Config, format!("the keys in {}: {problem}", path.display()));
    let mut text = String::new();
    match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text)) {
        Ok(len) if (len as u64) < FILE_BYTES_MAX => {}
        Ok(_) => {
            return Err(invalid(format!(
                "the file must be smaller than {} MiB",
                FILE_BYTES_MAX >> 20
            )));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(invalid(
                "there is no such file; `globalfs gateway key add` creates it".into(),
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(invalid("save the file as UTF-8".into()));
        }
        Err(error) => return Err(invalid(error.to_string())),
    }

    // The library's own message would quote the line, which may hold a secret.
    let KeyFile { key: keys } = toml::from_str(&text).map_err(|error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        invalid(format!(
            "line {}: {}",
            1 + before.filter(|byte| *byte == b'\n').count(),
            error.message()
        ))
    })?;

    let (mut names, mut access_keys) = (HashSet::new(), HashSet::new());
    if let Some(key) = keys
        .iter()
        .find(|key| !names.insert(&key.name) || !access_keys.insert(&key.access_key))
    {
        return Err(invalid(format!(
            "key {:?} has the name or the access key of an earlier one",
            key.name
        )));
    }
    keys.iter()
        .find_map(Key::problem)
        .map_or(Ok(keys), |problem| Err(invalid(problem)))
}

/// Adds a key, and creates the file if there is none.
pub fn add(path: &Path, key: &Key) -> Result {
    if let Some(problem) = key.problem() {
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    edit(path, |keys| {
        if keys.iter().any(|known| known.name == key.name) {
            let problem = format!(
                "{} has a key {:?} already: remove it, or choose another name",
                path.display(),
                key.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        keys.push(key.clone());
        Ok(())
    })
}

/// Removes a key by its name.
pub fn remove(path: &Path, name: &str) -> Result {
    let missing = || {
        format!(
            "{} has no key {name:?}: see `globalfs gateway key list`",
            path.display()
        )
    };
    edit(path, |keys| match keys.extract_if(.., |key| key.name == name).count() {
        0 => Err(Failure::new(ErrorKind::InvalidInput, missing())),
        _ => Ok(()),
    })
}

/// Applies `change` to the keys under a lock, and replaces the file atomically and durably.
fn edit(path: &Path, change: impl FnOnce(&mut Vec<Key>) -> Result) -> Result {
    let writing = || format!("writing the keys to {}", path.display());
    let real = path
        .canonicalize()
        .or_else(|_| std::path::absolute(path))
        .or_kind_with(ErrorKind::Config, writing)?;
    let parent = real.parent().unwrap_or(&real);
    // The lock is on the directory, because a lock on the file would not outlast its replacement.
    let directory = File::open(parent)
        .and_then(|dir| dir.lock().map(|()| dir))
        .or_kind_with(ErrorKind::Config, writing)?;

    let old = fs::metadata(&real).ok();
    let mut keys = if old.is_some() { load(path)? } else { Vec::new() };
    change(&mut keys)?;

    let text = toml::to_string(&KeyFile { key: keys })?;
    let replace = || -> io::Result<()> {
        let mut new = tempfile::NamedTempFile::new_in(parent)?;
        new.write_all(text.as_bytes())?;
        if let Some(old) = old {
            // The gateway's user must still be able to read it.
            fchown(&new, Some(old.uid()), Some(old.gid()))?;
            new.as_file().set_permissions(old.permissions())?;
        }
        new.as_file().sync_all()?;
        new.persist(&real)?;
        directory.sync_all()
    };
    replace().or_kind_with(ErrorKind::Config, writing)
}
