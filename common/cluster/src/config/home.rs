//! The *home*: the directory in which `setup` or `join` puts a machine's configuration, certificates and secrets.
//!
//! The machine's node, mounts and commands all write there, some as root. So each file is replaced atomically, and root
//! gives what it writes to the directory's owner.
//!
//! A *secret* is a file of keys that machines pass to each other directly, never through a log. Each has a version, and
//! an older version never replaces a newer one.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown, lchown};
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::roster::{Kind, Machine, Versions};
use crate::error::{ErrorKind, Failure, OrKind, Result};

/// The machine's [`Enrolment`]. It stands apart from `cluster.toml`, which may be copied to other machines.
pub const ENROLMENT: &str = "machine.json";
/// The private key of the cluster's certificate authority. Only servers get this secret.
pub const AUTHORITY_KEY: &str = "tls/ca.key";
/// The master keys for the encryption of file contents, one per line. Only servers get this secret.
pub const MASTER_KEYS: &str = "tls/content.keys";
/// The file that maps a node's name to its address in `cluster.toml`, if that is newer than the address that the
/// cluster has stored. Without this record, a node that returns to a former address would take it for outdated.
pub const NEW_ADDRESSES: &str = "new-addresses.json";
/// The prefix of the paths of the buckets' keys.
const BUCKET_KEYS: &str = "keys/";
/// The file with the version of each secret that this machine has.
const VERSIONS: &str = "secrets.json";

/// A machine's identity and place in its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// Its entry in the roster, the list of the machines that the cluster accepts.
    pub machine: Machine,
    /// Its region.
    pub region: String,
}

/// A file that machines pass to each other. It has no `Debug`, so that no log shows it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The file's path, relative to the home.
    pub path: String,
    /// The file's version. A secret with the same path and a higher version replaces this one.
    pub version: u64,
    /// Its contents.
    pub bytes: Vec<u8>,
}

/// The path of the keys for a region's bucket. `generation` starts at 0, and grows when the bucket is changed.
pub fn bucket_keys(region: &str, generation: usize) -> String {
    format!("{BUCKET_KEYS}{region}.{generation}")
}

/// The path of the keys for a *source*, a bucket from which files were imported. The file name has three parts and a
/// region's has two, so they cannot collide.
pub fn source_keys(source: &str) -> String {
    format!("{BUCKET_KEYS}source.{source}.0")
}

/// Whether `path` names a secret that a machine of this kind gets.
pub fn is_for(kind: Kind, path: &str) -> bool {
    let is_of_bucket = path
        .strip_prefix(BUCKET_KEYS)
        .is_some_and(|name| name.split('.').all(|part| net::pki::check_name(part).is_ok()));
    match kind {
        Kind::Server => is_of_bucket || [AUTHORITY_KEY, MASTER_KEYS].contains(&path),
        Kind::Client => is_of_bucket,
        Kind::IssuedNode | Kind::IssuedClient => false,
    }
}

/// A machine's home directory. The methods take paths relative to it.
#[derive(Clone, Debug)]
pub struct Home(pub PathBuf);

impl Home {
    /// Reads a file of JSON, if it exists.
    pub fn read<T: for<'a> Deserialize<'a>>(&self, path: &str) -> Result<Option<T>> {
        let file = self.0.join(path);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            bytes => bytes.with_context(|| file.display().to_string())?,
        };
        serde_json::from_slice(&bytes).or_kind_with(ErrorKind::Config, || file.display().to_string())
    }

    /// Replaces a file atomically and durably. Only the directory's owner can read it.
    pub fn write(&self, path: impl AsRef<Path>, bytes: impl AsRef<[u8]>) -> Result {
        let target = self.0.join(path);
        let write = || -> io::Result<()> {
            let top = fs::metadata(&self.0)?;
            // A file that belonged to root could not be read by the processes of the directory's owner.
            let is_root = rustix::process::geteuid().is_root();
            let [user, group] = [top.uid(), top.gid()].map(|id| is_root.then_some(id));

            let folder = target.parent().unwrap_or(&self.0);
            if !folder.exists() {
                DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
                lchown(folder, user, group)?;
                File::open(&self.0)?.sync_all()?;
            }

            let mut file = tempfile::NamedTempFile::new_in(folder)?;
            fchown(&file, user, group)?;
            file.write_all(bytes.as_ref())?;
            file.as_file().sync_all()?;
            file.persist(&target)?;
            File::open(folder)?.sync_all()
        };
        Ok(write().with_context(|| target.display().to_string())?)
    }

    /// See [`NEW_ADDRESSES`].
    pub fn new_addresses(&self) -> BTreeMap<String, String> {
        self.read(NEW_ADDRESSES).ok().flatten().unwrap_or_default()
    }

    /// The versions of the secrets that this machine has. A secret whose file is missing or whose version is unknown
    /// is left out, so that it is fetched again.
    pub fn versions(&self) -> Versions {
        let mut versions: Versions = self.read(VERSIONS).ok().flatten().unwrap_or_default();
        versions.retain(|path, _| self.0.join(path).exists());
        versions
    }

    /// The secrets that a machine of this kind gets, and that are newer than its `known` versions.
    pub fn secrets(&self, kind: Kind, known: &Versions) -> Result<Vec<Secret>> {
        let wanted = self
            .versions()
            .into_iter()
            .filter(|(path, version)| is_for(kind, path) && known.get(path) < Some(version));
        let read = |(path, version): (String, u64)| {
            let file = self.0.join(&path);
            Ok(Secret {
                path,
                version,
                bytes: fs::read(&file).with_context(|| file.display().to_string())?,
            })
        };
        wanted.map(read).collect()
    }

    /// Writes the secrets that are newer than those here. Master keys are only ever added, whatever their version.
    pub fn install(&self, secrets: &[Secret]) -> Result {
        // Several processes may install at once, and each reads, changes and rewrites the file of versions.
        let lock = File::open(&self.0).and_then(|folder| folder.lock().map(|()| folder));
        let _lock = lock.with_context(|| self.0.display().to_string())?;

        let mut versions = self.versions();
        for Secret { path, version, bytes } in secrets {
            // Servers get every secret, so this refuses exactly the paths that name no secret.
            if !is_for(Kind::Server, path) {
                return Err(Failure::new(
                    ErrorKind::InvalidInput,
                    format!("{path:?} is not the name of a secret"),
                ));
            }

            let known = versions.entry(path.clone()).or_default();
            let file = self.0.join(path);
            if path == MASTER_KEYS && file.exists() {
                self.write(
                    path,
                    united(&fs::read(&file).with_context(|| file.display().to_string())?, bytes),
                )?;
            } else if version > known {
                self.write(path, bytes)?;
            }
            *known = (*version).max(*known);
        }
        self.write(VERSIONS, serde_json::to_vec(&versions)?)
    }
}

/// The union of the lines of two files, in the order of their first appearance.
fn united(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut lines = Vec::new();
    for line in [old, new]
        .into_iter()
        .flat_map(|text| text.split(|byte| *byte == b'\n'))
    {
        if !line.is_empty() && !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines.push(b"");
    lines.join(&b'\n')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn secrets_never_go_back_and_stay_in_their_directory() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home(folder.path().into());
        let secret = |path: &str, version, text: &str| Secret {
            path: path.into(),
            version,
            bytes: text.into(),
        };

        home.install(&[secret("keys/us.0", 2, "new"), secret(MASTER_KEYS, 2, "1 a\n2 b")])
            .unwrap();
        home.install(&[secret("keys/us.0", 1, "old"), secret(MASTER_KEYS, 1, "1 a\n2 c\n")])
            .unwrap();
        let all = [secret("keys/us.0", 2, "new"), secret(MASTER_KEYS, 2, "1 a\n2 b\n2 c\n")];
        assert!(home.secrets(Kind::Server, &Versions::new()).unwrap() == all);
        assert!(home.secrets(Kind::Client, &Versions::new()).unwrap() == all[..1]);
        assert!(home.secrets(Kind::Server, &home.versions()).unwrap().is_empty());

        for path in ["keys/../cluster.toml", "/etc/keys/us.0", "keys/", "tls/ca.crt"] {
            assert_eq!(
                home.install(&[secret(path, 9, "")]).unwrap_err().kind,
                ErrorKind::InvalidInput
            );
        }
    }
}
