//! Paths on the local machine.

use std::fs;
use std::path::{Path, PathBuf};

/// Makes a path absolute and canonicalises its parent. Never touches the last component, which may be a hanging mount.
pub fn absolute(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    match (path.parent().map(fs::canonicalize), path.file_name()) {
        (Some(Ok(parent)), Some(name)) => parent.join(name),
        _ => path,
    }
}
