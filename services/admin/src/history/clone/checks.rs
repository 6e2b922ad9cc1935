//! The checks before a copy of a past tree is built. They refuse a command that would replace more than its paths seem
//! to name, and announce what the copy will replace.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::paths::names_directory;
use cluster::text::plain_path;
use fs_client::{Attr, FileKind};
use fs_fuse::mounts;
use metadata::wire::access::Access;

use super::{Job, Plan};
use crate::access;
use crate::history::past::Past;
use crate::history::replaced::Replaced;

impl Job<'_> {
    /// Returns the source, if the two paths mean what they seem to.
    pub(super) async fn find_source(&self, past: Past<'_>, old: Option<&Attr>) -> Result<Attr> {
        let Plan {
            source: from,
            target: to,
            as_subvolume,
            ..
        } = *self.plan;
        let invalid = |problem| Err(Failure::new(ErrorKind::InvalidInput, problem));
        let find = async |path: &Path| {
            past.find(path.as_os_str().as_bytes())
                .await
                .map_err(|error| self.failure(error))
        };
        let wanted = self
            .way
            .iter()
            .fold(from.to_owned(), |path, name| path.join(OsStr::from_bytes(name)));
        let is_there = self.way.is_empty() || find(&wanted).await?.is_some();
        let Some(source) = find(from).await?.filter(|_| is_there) else {
            let wanted = plain_path(&wanted);
            return invalid(format!(
                "{wanted} did not exist in that state: choose another time or snapshot"
            ));
        };
        check_slash(from, &source)?;
        old.map_or(Ok(()), |old| check_slash(to, old))?;
        if source.kind == FileKind::Directory {
            return Ok(source);
        }
        if as_subvolume {
            return invalid(format!(
                "{} is not a directory: leave out --subvolume",
                plain_path(from)
            ));
        }
        if names_directory(to) && old.is_some_and(|old| old.kind == FileKind::Directory) {
            let (from, to) = (plain_path(from), plain_path(to));
            return invalid(format!(
                "{from} is not a directory, and would replace {to} with all its files: add the copy's name to that path"
            ));
        }
        Ok(source)
    }

    /// Finds out what the copy would replace at the target, `old`, and refuses or announces that.
    pub(super) async fn survey(&self, past: Past<'_>, source: &Attr, old: &Attr) -> Result<Replaced> {
        let Job {
            client,
            cluster,
            plan,
            progress,
            ..
        } = *self;
        let failed = |error| self.failure(error);
        let mut replaced = Replaced::survey(client, plan.target, old.clone())
            .await
            .map_err(failed)?;
        if old.kind == FileKind::Directory {
            // Nobody knows what other machines have mounted. A dead mount needs nothing kept.
            let own = mounts::table()
                .unwrap_or_default()
                .into_iter()
                .filter(|mount| mount.is_of(&cluster.file));
            for path in own.filter_map(|mount| mounts::any_volume_path(&mount, &mount.point).ok()) {
                replaced.note_mount(&path);
            }
        }
        let access = if replaced.has_subvolumes() {
            access::read(client).await?
        } else {
            Access::default()
        };
        replaced
            .compare(past, source, plan.as_subvolume, &access)
            .await
            .map_err(failed)?;
        if let Some(path) = replaced.losing_encryption() {
            let problem = format!(
                "{path} is encrypted and its source is not, so they cannot share contents; nothing was changed: use \
                 `globalfs copy --delete`, which also reads .snapshots"
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        let settings = replaced.lost_settings(past, source, cluster).await.map_err(failed)?;
        progress
            .confirm(replaced.losses(&access).into_iter().chain(settings))
            .await?;
        Ok(replaced)
    }
}

/// Refuses `link/`, which means a directory: no link is followed in a path of the volume.
pub fn check_slash(path: &Path, found: &Attr) -> Result {
    if found.kind == FileKind::Symlink && names_directory(path) {
        let problem = format!(
            "{} is a symbolic link that is not followed: name the directory that it points to",
            plain_path(path)
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    Ok(())
}
