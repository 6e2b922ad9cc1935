//! The two ends of a copy.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fmt, io};

use bytes::Bytes;
use cluster::error::{ErrorKind, Failure, OrKind, Result};

/// A file or a directory, which need not exist.
#[derive(Clone, Debug)]
pub struct Location {
    pub(crate) root: Root,
    /// From the root on, without `.`, `..` and symbolic links.
    pub(crate) names: Vec<Bytes>,
    /// It was written with a slash at its end.
    pub(crate) is_directory: bool,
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
                path.strip_prefix(b"/").ok_or_else(|| invalid("write a path such as globalfs:/eu/data"))?.to_vec(),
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
            let real = std::path::absolute(text).and_then(|path| resolve(&path));
            (Root::Local, real.or_kind_with(ErrorKind::InvalidInput, || format!("{shown:?}"))?)
        };
        let names = path.split(|byte| *byte == b'/').filter(|name| !matches!(*name, b"" | b"."));
        let names: Vec<_> = names.map(Bytes::copy_from_slice).collect();
        if names.iter().any(|name| name == "..") {
            return Err(invalid("write the path without `..`"));
        }
        Ok(Location { root, names, is_directory: bytes.ends_with(b"/"), shown })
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

    /// True also if they are the same. A directory does not contain its snapshots.
    pub(crate) fn contains(&self, other: &Location) -> bool {
        let rest = other.names.strip_prefix(&self.names[..]).filter(|_| self.root == other.root);
        rest.is_some_and(|rest| !self.is_in_volume() || rest.iter().all(|name| name != ".snapshots"))
    }
}

/// Follows the links in as much of a path as exists.
fn resolve(path: &Path) -> io::Result<Vec<u8>> {
    match (path.canonicalize(), path.parent().zip(path.file_name())) {
        (Err(error), Some((parent, name))) if error.kind() == io::ErrorKind::NotFound => {
            Ok([&resolve(parent)?, name.as_bytes()].join(&b'/'))
        }
        (real, _) => Ok(real?.as_os_str().as_bytes().into()),
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}
