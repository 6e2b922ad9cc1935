//! Parses and compares the two ends of a copy: its source and its target.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::paths;

/// A file or a directory, which need not exist.
#[derive(Clone, Debug)]
pub struct Location {
    pub(crate) root: Root,
    /// The components of the path from `root`, without `.` and `..`. In a local path, symbolic links are resolved.
    pub(crate) names: Vec<Bytes>,
    /// It was written with a slash at its end.
    pub(crate) is_directory: bool,
    /// The text as the user gave it, for messages.
    shown: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Root {
    Local,
    Volume,
    /// Such as `s3://bucket`.
    Bucket(String),
}

impl Location {
    /// Parses `globalfs:/PATH`, the URL of a bucket, or a local path.
    pub fn parse(text: &OsStr) -> Result<Location> {
        let (bytes, shown) = (text.as_bytes(), text.to_string_lossy().into_owned());
        let invalid = |problem: &str| Failure::new(ErrorKind::InvalidInput, format!("{shown:?}: {problem}"));
        let (root, path) = if let Some(path) = bytes.strip_prefix(b"globalfs:") {
            (
                Root::Volume,
                path.strip_prefix(b"/")
                    .ok_or_else(|| invalid("write a path such as globalfs:/eu/data"))?
                    .to_vec(),
            )
        } else if let Some((scheme, rest)) = shown.split_once("://") {
            let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
            if !["s3", "gs", "az"].contains(&scheme) || bucket.is_empty() || text.to_str().is_none() {
                return Err(invalid(
                    "write a local path, globalfs:/PATH, or s3://, gs:// or az:// with a bucket's name",
                ));
            }
            (Root::Bucket(format!("{scheme}://{bucket}")), key.into())
        } else {
            let real =
                paths::resolve(text.as_ref(), true).or_kind_with(ErrorKind::InvalidInput, || format!("{shown:?}"))?;
            (Root::Local, real.as_os_str().as_bytes().into())
        };
        let names = names_of(&path);
        if names.iter().any(|name| name == "..") {
            return Err(invalid("write the path without `..`"));
        }
        Ok(Location {
            root,
            names,
            is_directory: paths::names_directory(text),
            shown,
        })
    }

    /// True for `globalfs:/PATH`.
    #[must_use]
    pub fn is_in_volume(&self) -> bool {
        self.root == Root::Volume
    }

    /// True for a path of this machine.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.root == Root::Local
    }

    /// True for `s3://`, `gs://` and `az://`.
    #[must_use]
    pub fn is_in_bucket(&self) -> bool {
        matches!(self.root, Root::Bucket(_))
    }

    /// True if `other` is this location, or is below it.
    pub(crate) fn contains(&self, other: &Location) -> bool {
        match &self.root {
            root if *root != other.root => false,
            Root::Volume => way_in_volume(&self.names, &other.names).is_some(),
            _ => other.names.starts_with(&self.names),
        }
    }

    /// The absolute path, if the location is local.
    pub(crate) fn local_path(&self) -> Option<PathBuf> {
        self.is_local()
            .then(|| Path::new("/").join(OsStr::from_bytes(&self.names.join(&b'/'))))
    }
}

/// The components of a path, without empty ones and `.`.
pub(crate) fn names_of(path: &[u8]) -> Vec<Bytes> {
    let names = path
        .split(|byte| *byte == b'/')
        .filter(|name| !matches!(*name, b"" | b"."));
    names.map(Bytes::copy_from_slice).collect()
}

/// The key of the object or folder with this path in a bucket.
pub(crate) fn key_of(names: &[Bytes]) -> String {
    String::from_utf8_lossy(&names.join(&b'/')).into_owned()
}

/// The path `to` relative to the directory `from`, both in the volume. `None` if it is not at or below `from`, or is
/// reached through `.snapshots`: a directory does not contain its snapshots.
pub(crate) fn way_in_volume<'a>(from: &[Bytes], to: &'a [Bytes]) -> Option<&'a [Bytes]> {
    to.strip_prefix(from)
        .filter(|rest| rest.iter().all(|name| name != ".snapshots"))
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}
