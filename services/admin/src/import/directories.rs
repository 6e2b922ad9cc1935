//! Finds or creates the directories for the objects that `globalfs import` lists in a bucket. The *target* is the
//! directory that is imported into, and a `Run` is one pass over the listing.
//!
//! Stores list keys in order, so the objects of one directory come together, and only the directories on the way to the
//! latest one are remembered. Each is a shared future: the listing goes on while directories are being created.

use std::time::Instant;

use bytes::Bytes;
use fs_client::fs::{CreateOutcome, FsResult, NewEntry};
use fs_client::{Attr, Errno, FileKind};
use futures::FutureExt;
use futures::future::{LocalBoxFuture, Shared};
use metadata::wire::op::NewNode;
use rustix::process::{getegid, geteuid};

use super::Run;

/// A directory of the target.
#[derive(Clone)]
pub(super) enum Directory {
    /// It was there before this run, and so may have entries.
    Old(Attr),
    /// This run has created it.
    New(Attr),
    /// A dry run would have to create it.
    Missing,
}

pub(super) type PendingDirectory<'a> = Shared<LocalBoxFuture<'a, FsResult<Directory>>>;

/// The directories on the way to the latest object.
pub(super) struct Directories<'a> {
    run: &'a Run<'a>,
    target: PendingDirectory<'a>,
    /// The names below the target, each with its directory.
    open: Vec<(String, PendingDirectory<'a>)>,
    /// The run must see every update that was acknowledged before this time.
    began: Instant,
}

impl<'a> Directories<'a> {
    pub(super) fn new(run: &'a Run<'a>) -> Self {
        let began = Instant::now();
        let nearest = run.prepared.nearest_directory.clone();
        let mut target = caught_up(run, nearest, began).boxed_local().shared();
        for name in &run.prepared.missing_names {
            target = child(run, target, name, began);
        }
        Directories {
            run,
            target,
            open: Vec::new(),
            began,
        }
    }

    /// The directory that holds a path. For a path with a slash at its end, that is the directory which it names.
    pub(super) fn parent_of(&mut self, path: &str) -> PendingDirectory<'a> {
        let names = path
            .rsplit_once('/')
            .into_iter()
            .flat_map(|(above, _)| above.split('/'));
        let mut parent = self.target.clone();
        for (depth, name) in names.enumerate() {
            if self.open.get(depth).is_none_or(|(open, _)| open != name) {
                self.open.truncate(depth);
                self.open
                    .push((name.to_owned(), child(self.run, parent, name, self.began)));
            }
            parent = self.open[depth].1.clone();
        }
        parent
    }
}

/// What comes from a bucket belongs to this process's user, as with `globalfs copy`.
pub(super) fn new_entry(node: NewNode) -> NewEntry {
    let mode = if node == NewNode::File { 0o666 } else { 0o777 };
    NewEntry {
        node,
        mode,
        umask: 0o022,
        uid: geteuid().as_raw(),
        gid: getegid().as_raw(),
    }
}

/// Finds or creates the directory `name` in `parent`. A parent that this run has created needs no lookup first.
fn child<'a>(run: &'a Run<'a>, parent: PendingDirectory<'a>, name: &str, began: Instant) -> PendingDirectory<'a> {
    let name = Bytes::copy_from_slice(name.as_bytes());
    let names = run.client.fs().names();
    let open = async move {
        let parent = match parent.await? {
            Directory::Missing => return Ok(Directory::Missing),
            Directory::New(parent) => parent,
            Directory::Old(parent) => match names.lookup(parent.node(), &name).await {
                Err(Errno::ENOENT) => parent,
                found => return caught_up(run, Attr::clone(&*found?), began).await,
            },
        };
        if run.is_dry_run {
            return Ok(Directory::Missing);
        }

        match names
            .create(parent.node(), &name, &new_entry(NewNode::Directory { placement: None }))
            .await?
        {
            CreateOutcome::New(attr) => Ok(Directory::New(attr)),
            // Another client has created the name meanwhile.
            CreateOutcome::Taken(_) => {
                caught_up(run, Attr::clone(&*names.lookup(parent.node(), &name).await?), began).await
            }
        }
    };
    open.boxed_local().shared()
}

/// Waits until this client's reads in an existing directory include all updates from before `began`. A lagging replica
/// could otherwise hide entries. Fails if `attr` is not a directory.
async fn caught_up(run: &Run<'_>, attr: Attr, began: Instant) -> FsResult<Directory> {
    if attr.kind != FileKind::Directory {
        return Err(Errno::ENOTDIR);
    }
    run.client.fs().names().catch_up_with(attr.node(), began).await?;
    Ok(Directory::Old(attr))
}
