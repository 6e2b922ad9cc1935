//! Copies a tree from a past state without copying its contents: clones, and the undoing of changes.
//!
//! The copy is built in a hidden directory beside its target, and appears by one rename. That directory's name follows
//! from the target's, so a repeated command removes what an interrupted one has left.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::bookmark::format_time;
use fs_client::connect::{client_failure, path_failure};
use fs_client::{Bytes, Client, Errno, FileKind, GroupId};
use futures::{StreamExt, TryStreamExt};
use metadata::history::Bookmark;
use metadata::op::RenameMode;
use metadata::read::{ReadAnswer, ReadOp};
use metadata::types::{InodeId, NodeRef};
use multicast::Moment;
use serde::Serialize;

use super::tree_copy::{ENTRIES_AT_ONCE, TreeCopy, node_of};
use super::{of_group, snapshots};

/// The snapshot that holds the source expires after this time if the command is killed.
const PIN_LIFETIME: Duration = Duration::from_secs(86_400);
/// The name of the copy inside the hidden directory.
static COPY: Bytes = Bytes::from_static(b"copy");

/// What to copy, and where to.
pub struct Plan<'a> {
    /// A path in the volume, as it was in that state.
    pub source: &'a str,
    /// The state; `None` is the present.
    pub state: Option<Bookmark>,
    /// The path of the copy. Its directory must exist.
    pub target: &'a str,
    /// An existing target is replaced.
    pub replaces: bool,
}

/// What was copied.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// Names of all kinds but directories.
    pub files: u64,
    /// Directories.
    pub directories: u64,
    /// The files' sizes. Their blobs are shared with the source.
    pub bytes: u64,
}

/// Makes the copy. Until it is complete, the target is unchanged.
pub async fn run(client: &Client, cluster: &Cluster, plan: &Plan<'_>, progress: &Progress) -> Result<Report> {
    let target = Target::find(client, plan).await?;
    if let Some(Bookmark::Snapshot(name)) = &plan.state {
        return copy(client, plan, &target, moment_of(client, name).await?, progress).await;
    }
    if plan.state.is_none() {
        // A wrong path must not switch history on.
        client.stat(plan.source).await.map_err(|error| path_failure(plan.source, error))?;
    }
    let at = if let Some(Bookmark::Second(second)) = plan.state { Some(second) } else { None };
    let name = &format!("clone-{:016x}", target.hash);
    // An interrupted run may have left the snapshot, and its time may have left the window since.
    let time = at.map(|second| format_time(i64::from(second) * 1_000_000_000));
    let left = snapshots::list(client).await?.into_iter().find(|snapshot| snapshot.name == *name);
    if left.is_none() || left.as_ref().map(|left| &left.time) != time.as_ref() {
        if left.is_some() {
            snapshots::delete(client, name).await?;
        }
        snapshots::create(client, cluster, &snapshots::Plan { name, at, lifetime: Some(PIN_LIFETIME) }, progress)
            .await?;
    }
    let copied = copy(client, plan, &target, moment_of(client, name).await?, progress).await;
    if copied.as_ref().is_err_and(|failure| failure.kind == ErrorKind::Unavailable) {
        // The next attempt needs it.
        return copied;
    }
    if let Err(failure) = snapshots::delete(client, name).await {
        progress.warn(format!("the temporary snapshot {name} stays for a day: {}", failure.message()));
    }
    copied
}

/// Where the copy goes.
struct Target {
    dir: NodeRef,
    name: Bytes,
    /// Identifies the target among all names.
    hash: u64,
}

impl Target {
    async fn find(client: &Client, plan: &Plan<'_>) -> Result<Target> {
        let split = plan.target.trim_end_matches('/').rsplit_once('/');
        let Some((dir, name)) = split.filter(|(_, name)| !matches!(*name, "." | "..")) else {
            return Err(Failure::new(ErrorKind::InvalidInput, "the root cannot be replaced: name an entry below it"));
        };
        let dir = format!("{dir}/");
        let dir = node_of(&client.stat(&dir).await.map_err(|error| path_failure(&dir, error))?);
        let name = Bytes::copy_from_slice(name.as_bytes());
        match client.fs().names().lookup(dir, &name).await {
            Ok(_) if !plan.replaces => return Err(exists(plan.target)),
            Ok(_) | Err(Errno::ENOENT) => {}
            Err(errno) => return Err(path_failure(plan.target, errno.into())),
        }
        Ok(Target { hash: metadata::footprint::key_dirent(dir.ino, &name).0, dir, name })
    }
}

fn exists(path: &str) -> Failure {
    Failure::new(ErrorKind::Conflict, format!("{} exists: choose another name, or add --replace", plain(path)))
}

async fn moment_of(client: &Client, name: &str) -> Result<Moment> {
    of_group(client, GroupId::GLOBAL).await?;
    let resolve = ReadOp::Resolve(Bookmark::Snapshot(name.into()));
    match client.query(GroupId::GLOBAL, resolve).await.map_err(client_failure)? {
        Ok(ReadAnswer::Moment(moment)) => Ok(moment),
        _ => Err(snapshots::missing(name)),
    }
}

async fn copy(
    client: &Client,
    plan: &Plan<'_>,
    target: &Target,
    moment: Moment,
    progress: &Progress,
) -> Result<Report> {
    let (names, hidden) = (client.fs().names(), Bytes::from(format!(".globalfs-clone-{:016x}", target.hash)));
    let failed = |error| match error {
        fs_client::Error::Posix(Errno::EEXIST) => exists(plan.target),
        fs_client::Error::Posix(Errno::ESTALE) => Failure::new(
            ErrorKind::Conflict,
            format!("the source's snapshot or the unfinished copy of {} was deleted meanwhile", plain(plan.target)),
        ),
        error => path_failure(plan.target, error),
    };
    let tree = TreeCopy::new(client, moment, progress.count("entries"));
    let mut source = NodeRef { ino: InodeId::ROOT, kind: FileKind::Directory, home: GroupId::GLOBAL };
    for name in plan.source.split('/').filter(|name| !matches!(*name, "" | ".")) {
        source = tree.lookup(source, name).await.map_err(failed)?.ok_or_else(|| {
            let problem =
                format!("{} did not exist in that state: choose another time or snapshot", plain(plan.source));
            Failure::new(ErrorKind::InvalidInput, problem)
        })?;
    }
    remove_tree(client, target.dir, &hidden).await.map_err(|errno| failed(errno.into()))?;
    let built = async {
        let workshop = tree.make_workshop(target.dir, &hidden).await?;
        let report = tree.copy(source, workshop, COPY.clone()).await?;
        let publish = |mode| names.rename((workshop, &COPY), (target.dir, &target.name), mode);
        match publish(RenameMode::NoReplace).await {
            Err(Errno::EEXIST) if plan.replaces => publish(RenameMode::Exchange).await?,
            published => published?,
        }
        Ok(report)
    };
    let built = built.await.map_err(failed);
    if let Err(errno) = remove_tree(client, target.dir, &hidden).await {
        let hidden = String::from_utf8_lossy(&hidden);
        progress.warn(format!("cannot remove {hidden} beside {} ({errno}): remove it by hand", plain(plan.target)));
    }
    built
}

/// Removes a directory with all below it, if it exists.
async fn remove_tree(client: &Client, parent: NodeRef, name: &Bytes) -> std::result::Result<(), Errno> {
    let names = client.fs().names();
    let top = match names.lookup(parent, name).await {
        Err(Errno::ENOENT) => return Ok(()),
        found => node_of(&*found?),
    };
    // Each directory is visited twice: to remove its files, and after its subdirectories to remove itself.
    let mut stack = vec![(parent, name.clone(), Some(top))];
    while let Some((parent, name, full)) = stack.pop() {
        let Some(dir) = full else {
            names.remove(parent, &name, true).await?;
            continue;
        };
        stack.push((parent, name, None));
        let (directories, files): (Vec<_>, Vec<_>) =
            names.list(dir).await?.into_iter().partition(|entry| entry.dirent.kind == FileKind::Directory);
        let removals = futures::stream::iter(&files).map(|file| names.remove(dir, &file.name, false));
        removals.buffer_unordered(ENTRIES_AT_ONCE).try_collect::<()>().await?;
        stack.extend(directories.into_iter().map(|entry| (dir, entry.name, Some(entry.dirent))));
    }
    Ok(())
}
