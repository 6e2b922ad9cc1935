//! Paths on the local machine.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::{fs, io};

use crate::text::escaped;

/// The kernel's limit for the symbolic links in one path.
const LINKS_MAX: usize = 40;
/// The flag of statvfs(3) for a mount with `nosymfollow`.
const ST_NOSYMFOLLOW: u64 = 0x2000;

/// Makes a path absolute and canonicalises its parent. Never touches the last component, which may be a hanging mount.
pub fn absolute(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.into());
    match (path.parent().map(fs::canonicalize), path.file_name()) {
        (Some(Ok(parent)), Some(name)) => parent.join(name),
        _ => path,
    }
}

/// True if a path ends in `/` or `/.`, and so means a directory even where its last name is a link.
pub fn names_directory(path: impl AsRef<Path>) -> bool {
    let bytes = path.as_ref().as_os_str().as_bytes();
    bytes.ends_with(b"/") || bytes.ends_with(b"/.")
}

/// The absolute path that the kernel would reach. Names that lead nowhere, dangling links among them, stay as they are.
/// So does a link as the last component, unless `follows_last` is set or the path ends in `/` or `/.`.
///
/// Unlike [`fs::canonicalize`], it fails at a link on a mount with `nosymfollow`: somebody else may have chosen that
/// link's target. For the same reason, callers must not resolve the result again.
pub fn resolve(path: &Path, follows_last: bool) -> io::Result<PathBuf> {
    let mut real = PathBuf::new();
    walk(
        &mut real,
        &std::path::absolute(path)?,
        follows_last || names_directory(path),
        &mut 0,
    )?;
    Ok(real)
}

/// Resolves `path` one component at a time onto `real`, the path so far. `links` counts the links that were followed.
fn walk(real: &mut PathBuf, path: &Path, follows_last: bool, links: &mut usize) -> io::Result<()> {
    let mut components = path.components().peekable();
    while let Some(component) = components.next() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if real.symlink_metadata().is_ok_and(|found| found.is_dir()) => _ = real.pop(),
            Component::Normal(name) if follows_last || components.peek().is_some() => {
                match link_target(real, name.as_ref())? {
                    None => real.push(name),
                    Some(_) if *links == LINKS_MAX => return Err(rustix::io::Errno::LOOP.into()),
                    Some(target) => {
                        *links += 1;
                        walk(real, &target, true, links)?;
                    }
                }
            }
            other => real.push(other),
        }
    }
    Ok(())
}

/// The target of the link `name` in `dir`; `None` if that is no link, or a dangling one. Fails for any link on a mount
/// with `nosymfollow`.
fn link_target(dir: &Path, name: &Path) -> io::Result<Option<PathBuf>> {
    let link = dir.join(name);
    let Ok(target) = fs::read_link(&link) else {
        return Ok(None);
    };
    if rustix::fs::statvfs(dir)?.f_flag.bits() & ST_NOSYMFOLLOW != 0 {
        let [link, target] = [&link, &target].map(|path| escaped(path.as_os_str().as_bytes()));
        return Err(io::Error::other(format!(
            "{link} is a symbolic link to {target}, and its mount has nosymfollow: if that is meant, name it directly"
        )));
    }
    let is_dangling = matches!(link.try_exists(), Ok(false));
    if is_dangling {
        return Ok(None);
    }
    Ok(Some(target))
}
