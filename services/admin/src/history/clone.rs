//! Copies a tree from a past state without copying its contents: clones, and the undoing of changes.
//!
//! The copy is built in a hidden directory beside its target, and appears by one rename. That directory's name follows
//! from the target's, so a repeated command removes what an interrupted one has left. A lock keeps two running
//! commands apart.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::bookmark::format_time;
use fs_client::connect::{client_failure, path_failure};
use fs_client::{Attr, Bytes, Client, Errno, FileKind, GroupId};
use metadata::wire::history::Bookmark;
use metadata::wire::op::{FsOp, LockKind, LockRange, RenameMode};
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::subvolume::Quota;
use metadata::wire::types::{InodeId, NodeRef};
use multicast::Moment;
use serde::Serialize;

use super::tree_copy::{Subvolumes, TreeCopy};
use super::{of_group, snapshots};
use crate::subvolume::{self, remove_tree};

/// The snapshot that holds the source expires after this time if the command is killed.
const PIN_LIFETIME: Duration = Duration::from_secs(86_400);
const LOCK_PAUSE: Duration = Duration::from_millis(500);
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
    /// The copy becomes a subvolume, even if its source is none.
    pub as_subvolume: bool,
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
    let (dir, name) = subvolume::split(client, plan.target).await?;
    if plan.as_subvolume {
        subvolume::obstacle(client, plan.target).await?.map_or(Ok(()), Err)?;
    }
    let hash = metadata::wire::footprint::key_dirent(dir.ino, &name).0;
    let job = Job { client, plan, progress, dir: dir.node(), is_in_subvolume: dir.label().is_subvolume(), name, hash };
    if !job.lock(Some(LockKind::Write)).await? {
        progress.notice(format!(
            "waiting for another command that writes {}; if that was killed, until its session has expired",
            plain(plan.target)
        ));
        while !job.lock(Some(LockKind::Write)).await? {
            tokio::time::sleep(LOCK_PAUSE).await;
        }
    }
    let copied = job.run(cluster).await;
    if !is_unavailable(&copied) {
        // Otherwise the end of the session releases it.
        let _ = job.lock(None).await;
    }
    copied
}

/// One run of the command.
struct Job<'a> {
    client: &'a Client,
    plan: &'a Plan<'a>,
    progress: &'a Progress,
    /// The target's directory.
    dir: NodeRef,
    is_in_subvolume: bool,
    name: Bytes,
    /// Identifies the target among all names.
    hash: u64,
}

impl Job<'_> {
    async fn run(&self, cluster: &Cluster) -> Result<Report> {
        let replaced = self.lookup(self.dir, &self.name).await?;
        if replaced.is_some() && !self.plan.replaces {
            // A run may have been killed after its rename. One that was killed earlier still needs its snapshot.
            if let Some(workshop) = self.lookup(self.dir, &self.workshop()).await?
                && self.lookup(workshop.node(), &COPY).await?.is_none()
            {
                self.clean_up().await;
            }
            return Err(exists(self.plan.target));
        }
        let quota = match replaced.filter(Attr::is_subvolume_root) {
            Some(root) => Some(self.client.shares(root.label()).await.map_err(client_failure)?.ledger.quota),
            None => None,
        };
        let moment = match &self.plan.state {
            Some(Bookmark::Snapshot(name)) => moment_of(self.client, name).await?,
            Some(Bookmark::Second(second)) => self.pin(cluster, Some(*second)).await?,
            None => {
                // A wrong path must not switch history on.
                self.client.stat(self.plan.source).await.map_err(|error| path_failure(self.plan.source, error))?;
                self.pin(cluster, None).await?
            }
        };
        let copied = self.copy(moment, quota).await;
        // After an outage the next attempt needs the snapshot.
        if !is_unavailable(&copied) && self.lock(Some(LockKind::Write)).await.unwrap_or(false) {
            self.clean_up().await;
        }
        copied
    }

    fn workshop(&self) -> Bytes {
        format!(".globalfs-{}", self.snapshot()).into()
    }

    fn snapshot(&self) -> String {
        format!("clone-{:016x}", self.hash)
    }

    /// Locks or unlocks the target's byte of its directory, where no program can. False if another command has it.
    async fn lock(&self, kind: Option<LockKind>) -> Result<bool> {
        let (range, pid) = (LockRange { start: self.hash, end: self.hash }, std::process::id());
        let op = FsOp::Lock { node: self.dir, owner: 0, flock: false, range, kind, pid };
        match self.client.update(op).await.map_err(client_failure)? {
            Ok(_) => Ok(true),
            Err(OpError::LockHeld { .. }) => Ok(false),
            Err(error) => Err(path_failure(self.plan.target, Errno::from(&error).into())),
        }
    }

    async fn lookup(&self, dir: NodeRef, name: &Bytes) -> Result<Option<Attr>> {
        match self.client.fs().names().lookup(dir, name).await {
            Ok(attr) => Ok(Some(Attr::clone(&attr))),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(path_failure(self.plan.target, errno.into())),
        }
    }

    /// Holds the present or a second of the window in a temporary snapshot.
    async fn pin(&self, cluster: &Cluster, at: Option<u32>) -> Result<Moment> {
        let (client, name) = (self.client, &self.snapshot());
        // An interrupted run may have left the snapshot, and its time may have left the window since.
        let time = at.map(|second| format_time(i64::from(second) * 1_000_000_000));
        let left = snapshots::list(client).await?.into_iter().find(|snapshot| snapshot.name == *name);
        if left.is_none() || left.as_ref().map(|left| &left.time) != time.as_ref() {
            if left.is_some() {
                snapshots::delete(client, name).await?;
            }
            let plan = snapshots::Plan { name, at, lifetime: Some(PIN_LIFETIME) };
            snapshots::create(client, cluster, &plan, self.progress).await?;
        }
        moment_of(client, name).await
    }

    /// `quota` is that of a subvolume that is replaced.
    async fn copy(&self, moment: Moment, quota: Option<Quota>) -> Result<Report> {
        let Job { client, plan, dir, .. } = *self;
        let failed = |error| self.failure(error);
        let tree = TreeCopy::new(client, moment, self.progress.count("entries"));
        let mut source = NodeRef { ino: InodeId::ROOT, kind: FileKind::Directory, home: GroupId::GLOBAL };
        for name in plan.source.split('/').filter(|name| !matches!(*name, "" | ".")) {
            source = tree.lookup(source, name).await.map_err(failed)?.ok_or_else(|| {
                let problem =
                    format!("{} did not exist in that state: choose another time or snapshot", plain(plan.source));
                Failure::new(ErrorKind::InvalidInput, problem)
            })?;
        }
        if plan.as_subvolume && source.kind != FileKind::Directory {
            let problem = format!("{} is not a directory: leave out --subvolume", plain(plan.source));
            return Err(Failure::new(ErrorKind::InvalidInput, problem));
        }
        let built = async {
            remove_tree(client, dir, &self.workshop(), tree.counter()).await?;
            let workshop = tree.make_workshop(dir, &self.workshop()).await?;
            let subvolumes = match quota {
                _ if self.is_in_subvolume => Subvolumes::Never,
                None if !plan.as_subvolume => Subvolumes::AsInSource,
                quota => Subvolumes::Here(quota),
            };
            Ok((workshop, tree.copy(source, workshop, COPY.clone(), subvolumes).await?))
        };
        let (workshop, report) = built.await.map_err(failed)?;
        // The session may have expired while this process was stopped.
        if !self.lock(Some(LockKind::Write)).await? {
            return Err(failed(Errno::ESTALE.into()));
        }
        let publish = |mode| client.fs().names().rename((workshop, &COPY), (dir, &self.name), mode);
        let published = match publish(RenameMode::NoReplace).await {
            Err(Errno::EEXIST) if plan.replaces => publish(RenameMode::Exchange).await,
            published => published,
        };
        published.map(|()| report).map_err(|errno| failed(errno.into()))
    }

    fn failure(&self, error: fs_client::Error) -> Failure {
        let target = plain(self.plan.target);
        let problem = match error {
            fs_client::Error::Posix(Errno::EEXIST) => return exists(self.plan.target),
            fs_client::Error::Posix(Errno::ESTALE) => {
                format!("the source's snapshot or the unfinished copy of {target} was deleted meanwhile")
            }
            fs_client::Error::Posix(Errno::EXDEV) => format!(
                "{target} would be encrypted and its source not, or the reverse, so they cannot share contents: \
                 use `globalfs copy`"
            ),
            fs_client::Error::Posix(Errno::EDQUOT) => {
                format!("the subvolume of {target} has no room for the copy: delete files, or use `globalfs quota set`")
            }
            error => return path_failure(self.plan.target, error),
        };
        Failure::new(ErrorKind::Conflict, problem)
    }

    /// The hidden directory goes last, because it tells the next run that something is left.
    async fn clean_up(&self) {
        let Job { client, plan, progress, dir, .. } = *self;
        let name = self.snapshot();
        // There is none if the user has named a snapshot.
        if let Err(failure) = snapshots::delete(client, &name).await
            && failure.kind != ErrorKind::InvalidInput
        {
            progress.warn(format!("the temporary snapshot {name} stays for a day: {}", failure.message()));
        }
        if let Err(errno) = remove_tree(client, dir, &self.workshop(), &progress.count("old entries")).await {
            progress.warn(format!(
                "cannot remove .globalfs-{name} beside {} ({errno}): remove it by hand",
                plain(plan.target)
            ));
        }
    }
}

fn is_unavailable(copied: &Result<Report>) -> bool {
    copied.as_ref().is_err_and(|failure| failure.kind == ErrorKind::Unavailable)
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
