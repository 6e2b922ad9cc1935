//! Copies a tree from a past state without copying its contents: clones, and the undoing of changes.
//!
//! The copy is built in a hidden directory beside its target, the *staging directory*, and appears by one rename. Only
//! where directories of the target stay (`replaced.rs`) is it built in place (`in_place.rs`). The staging directory's
//! name follows from the target's, so a repeated command removes what an interrupted one has left. A lock keeps two
//! running commands apart.
//!
//! A *moment* names one consistent state of all groups. Unless the user names a snapshot, a temporary one *pins* the
//! source's moment while the copy is built. A *site* is a directory of the target that stays, and whose contents are
//! replaced in place.
//!
//! `checks` refuses a wrong command before anything is built, `parents` finds the missing directories above a target,
//! and `protection` gives the copy the data policy and placement that were promised for its path.

mod checks;
mod parents;
mod protection;

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::{counted, plain_path};
use cluster::units::ByteSize;
use fs_client::bookmark::format_time;
use fs_client::connect::{client_failure, path_failure};
use fs_client::{Attr, Bytes, Client, Errno, GroupId};
use metadata::wire::history::Bookmark;
use metadata::wire::op::{FsOp, LockKind, LockRange, RenameMode};
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::CommandKind;
use metadata::wire::types::NodeRef;
use multicast::Moment;
use serde::Serialize;

pub use self::checks::check_slash;
use super::in_place::{self, Room};
use super::past::Past;
use super::replaced::{Replaced, STAGING_PREFIX, Site};
use super::tree_copy::{COPY, Confinement, Subvolumes, Totals, TreeCopy, make_staging_dir};
use super::{of_group, snapshots, undo};
use crate::subvolume::{self, remove_tree};
use crate::tenant;
use crate::unfinished::Unfinished;

/// The snapshot that holds the source expires after this time if the command is killed.
const PIN_LIFETIME: Duration = Duration::from_secs(86_400);
const LOCK_PAUSE: Duration = Duration::from_millis(500);

/// What to copy, and where to. A path that ends in a slash means a directory.
pub struct Plan<'a> {
    /// A path in the volume, as it was in that state.
    pub source: &'a Path,
    /// The state; `None` is the present.
    pub state: Option<Bookmark>,
    /// The path of the copy. Its directory must exist, unless this is the source's path too.
    pub target: &'a Path,
    /// What becomes of an existing target.
    pub existing: Existing,
    /// The copy becomes a subvolume, even if its source is none.
    pub as_subvolume: bool,
}

/// What becomes of a target that exists.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// It makes the command fail.
    Refuse,
    /// It is replaced, and a snapshot keeps it for a day.
    Replace,
    /// It is replaced without a snapshot, because it is the caller's own leftover.
    Discard,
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
    /// The snapshot that has what was replaced.
    pub undo_snapshot: Option<String>,
}

/// Makes the copy. Until it is complete, the target is unchanged.
pub async fn run(client: &Client, cluster: &Cluster, plan: &Plan<'_>, progress: &Progress) -> Result<Report> {
    let mut tried = None;

    // A restore whose parent directories are gone copies the first missing one, with only the way to the target in it.
    while plan.source == plan.target
        && plan.state.is_some()
        && !plan.as_subvolume
        && let Some((top, way)) = parents::first_missing(client, plan.target).await
    {
        let whole = Plan {
            source: top,
            target: top,
            state: plan.state.clone(),
            existing: Existing::Refuse,
            ..*plan
        };
        match run_along(client, cluster, &whole, &way, progress).await {
            // Another command may have brought that directory back meanwhile, so look again, but only once for each
            // missing directory.
            Err(failure) if failure.kind == ErrorKind::Conflict && tried.replace(top) != Some(top) => {}
            done => return done,
        }
    }
    run_along(client, cluster, plan, &[], progress).await
}

/// Runs the command under the target's lock. If `way` is not empty, only the path of those names below the source is
/// copied, with all below its end.
async fn run_along(
    client: &Client,
    cluster: &Cluster,
    plan: &Plan<'_>,
    way: &[Bytes],
    progress: &Progress,
) -> Result<Report> {
    let (dir, name) = subvolume::split(client, plan.target).await?;
    if plan.as_subvolume {
        subvolume::obstacle(client, plan.target).await?.map_or(Ok(()), Err)?;
    }
    let hash = metadata::wire::footprint::key_dirent(dir.ino, &name).0;
    let job = Job {
        client,
        cluster,
        plan,
        way,
        progress,
        dir: dir.node(),
        is_in_subvolume: dir.label().is_subvolume(),
        name,
        hash,
    };
    if !job.lock(Some(LockKind::Write)).await? {
        progress.notice(format!(
            "waiting for another command that writes {}; if that was killed, until its session has expired",
            plain_path(plan.target)
        ));
        while !job.lock(Some(LockKind::Write)).await? {
            tokio::time::sleep(LOCK_PAUSE).await;
        }
    }

    // Record the command line that repeats this command after an interruption.
    let [source, target] = [plan.source, plan.target].map(|path| {
        way.iter().fold(path.to_string_lossy().into_owned(), |path, name| {
            format!("{path}/{}", String::from_utf8_lossy(name))
        })
    });
    let words: &[&str] = if source == target && plan.state.is_some() && !plan.as_subvolume {
        &["restore", &target]
    } else {
        &["clone", &source, &target]
    };
    let command = Unfinished::new(client, progress, CommandKind::Data, &format!("clone {hash}"), words).await;
    let command = match &plan.state {
        Some(Bookmark::Snapshot(name)) => command.option(true, &["--from", name]),
        Some(Bookmark::Second(second)) => {
            command.option(true, &["--at", &format_time(i64::from(*second) * 1_000_000_000)])
        }
        None => command,
    };
    let command = command
        .option(plan.existing != Existing::Refuse, &["--replace"])
        .option(plan.as_subvolume, &["--subvolume"]);
    let copied = job.run(&command).await;
    if !is_unavailable(&copied) {
        // After an outage, the end of the session releases the lock.
        let _ = job.lock(None).await;
    }
    copied
}

/// One run of the command.
struct Job<'a> {
    client: &'a Client,
    cluster: &'a Cluster,
    plan: &'a Plan<'a>,
    /// The names that lead from the source to the only entry that is wanted; none if all are.
    way: &'a [Bytes],
    progress: &'a Progress,
    /// The target's directory.
    dir: NodeRef,
    is_in_subvolume: bool,
    /// The target's name in `dir`.
    name: Bytes,
    /// Identifies the target among all names.
    hash: u64,
}

impl Job<'_> {
    async fn run(&self, command: &Unfinished<'_>) -> Result<Report> {
        let Job { client, plan, dir, .. } = *self;
        let caught_up = client.fs().names().catch_up_with(dir, Instant::now()).await;
        caught_up.map_err(|errno| self.failure(errno.into()))?;
        let old = self.lookup(dir, &self.name).await?;
        if old.is_some() && plan.existing == Existing::Refuse {
            // A run may have been killed after its rename. One that was killed earlier still needs its snapshot.
            if let Some(staging_dir) = self.lookup(dir, &self.staging_dir()).await?
                && client
                    .fs()
                    .names()
                    .list(staging_dir.node())
                    .await
                    .is_ok_and(|entries| entries.is_empty())
            {
                self.clean_up().await;
            }
            // Running the command without any work removes the record that the killed run has left.
            if command.is_resumed() {
                command.run(async { Ok(()) }).await?;
                self.progress.warn(format!(
                    "if the interrupted run has made {}, the tenants of subvolumes there may lack their rights: check \
                     `globalfs tenant list`",
                    plain_path(plan.target)
                ));
            }
            return Err(exists(plan.target));
        }
        let moment = match &plan.state {
            Some(Bookmark::Snapshot(name)) => moment_of(client, name).await?,
            Some(Bookmark::Second(second)) => self.pin(Some(*second)).await?,
            None => {
                // A wrong path must not switch history on.
                client
                    .stat_bytes(plan.source.as_os_str().as_bytes())
                    .await
                    .map_err(|error| path_failure(&plain_path(plan.source), error))?;
                self.pin(None).await?
            }
        };
        command.run(self.copy_and_clean(Past { client, moment }, old)).await
    }

    async fn copy_and_clean(&self, past: Past<'_>, old: Option<Attr>) -> Result<Report> {
        let copied = self.copy(past, old.as_ref()).await;
        // After an outage the next attempt needs the snapshot.
        if !is_unavailable(&copied) && self.lock(Some(LockKind::Write)).await.unwrap_or(false) {
            self.clean_up().await;
        }
        let (totals, undo_snapshot) = copied?;
        self.pass_rights(old.as_ref(), &totals).await;
        for region in totals
            .removed_regions
            .iter()
            .filter_map(|number| self.cluster.numbered_region(*number))
        {
            self.progress.warn(format!(
                "the data policies in {} lack region {}, which was removed: check them with `globalfs explain`",
                plain_path(self.plan.target),
                region.name
            ));
        }
        Ok(Report {
            files: totals.files,
            directories: totals.directories,
            bytes: totals.bytes,
            undo_snapshot,
        })
    }

    fn staging_dir(&self) -> Bytes {
        format!("{STAGING_PREFIX}{:016x}", self.hash).into()
    }

    fn snapshot(&self) -> String {
        format!("clone-{:016x}", self.hash)
    }

    /// Takes the target's lock, or releases it with `None`. That is a lock on the byte at offset `hash` of the target's
    /// directory, which no program can lock. False if another command has it.
    async fn lock(&self, kind: Option<LockKind>) -> Result<bool> {
        let (range, pid) = (
            LockRange {
                start: self.hash,
                end: self.hash,
            },
            std::process::id(),
        );
        let op = FsOp::Lock {
            node: self.dir,
            owner: 0,
            flock: false,
            range,
            kind,
            pid,
        };
        match self.client.update(op).await.map_err(client_failure)? {
            Ok(_) => Ok(true),
            Err(OpError::LockHeld { .. }) => Ok(false),
            Err(error) => Err(path_failure(&plain_path(self.plan.target), Errno::from(&error).into())),
        }
    }

    async fn lookup(&self, dir: NodeRef, name: &Bytes) -> Result<Option<Attr>> {
        match self.client.fs().names().lookup(dir, name).await {
            Ok(attr) => Ok(Some(Attr::clone(&attr))),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(path_failure(&plain_path(self.plan.target), errno.into())),
        }
    }

    /// Holds the present or a second of the window in a temporary snapshot.
    async fn pin(&self, at: Option<u32>) -> Result<Moment> {
        let (client, name) = (self.client, &self.snapshot());
        // An interrupted run may have left the snapshot, and its time may have left the window since.
        let time = at.map(|second| format_time(i64::from(second) * 1_000_000_000));
        let left = snapshots::list(client)
            .await?
            .into_iter()
            .find(|snapshot| snapshot.name == *name);
        if left.is_none() || left.as_ref().map(|left| &left.time) != time.as_ref() {
            if left.is_some() {
                snapshots::delete(client, name).await?;
            }
            let plan = snapshots::Plan {
                name,
                at,
                lifetime: Some(PIN_LIFETIME),
            };
            snapshots::create(client, self.cluster, &plan, self.progress).await?;
        }
        moment_of(client, name).await
    }

    /// Copies the source over `old`, the existing target if any. Also returns the name of the snapshot that keeps
    /// `old`.
    async fn copy(&self, past: Past<'_>, old: Option<&Attr>) -> Result<(Totals, Option<String>)> {
        let source = self.find_source(past, old).await?;
        let replaced = match old {
            Some(old) => self.survey(past, &source, old).await?,
            None => {
                let policy = self.client.fs().writes().inode_policy(self.dir).await;
                Replaced::nothing(policy.map_err(|errno| self.failure(errno.into()))?)
            }
        };
        let sites = replaced.sites();
        let copied = match sites.is_empty() {
            true => self.copy_beside(past, &source, old, &replaced).await,
            false => self.copy_in_place(past, &sites, &replaced).await,
        };
        if let Ok((totals, _)) = &copied {
            // This waits until the new name is as durable as `fsync` would make it.
            self.conclude(totals).await?;
        } else if !sites.is_empty() && !is_unavailable(&copied) && self.check_lock().await.is_ok() {
            self.clear(&sites).await;
        }
        copied
    }

    /// Builds the copy in the staging directory, and publishes it by a rename or, if the target exists, by an exchange.
    async fn copy_beside(
        &self,
        past: Past<'_>,
        source: &Attr,
        old: Option<&Attr>,
        replaced: &Replaced,
    ) -> Result<(Totals, Option<String>)> {
        let Job { client, plan, dir, .. } = *self;
        let built = async {
            self.remove_staging_dir().await?;
            let subvolumes = match old.filter(|old| old.is_subvolume_root()) {
                _ if self.is_in_subvolume => Subvolumes::Never,
                Some(root) => Subvolumes::Here(Some(client.shares(root.label()).await?.ledger.quota)),
                None if plan.as_subvolume => Subvolumes::Here(None),
                None => Subvolumes::AsInSource,
            };
            let staging_dir = make_staging_dir(client, dir, &self.staging_dir()).await?;
            let tree = self.tree_copy(past).await?.along(self.way);
            tree.copy(source, staging_dir, subvolumes, replaced.top()).await?;
            Ok((staging_dir, tree.take_totals()))
        };
        let (staging_dir, totals) = built.await.map_err(|error| self.failure(error))?;
        self.protect(&[staging_dir], &totals).await?;
        self.check_lock().await?;
        let publish = |mode| {
            client
                .fs()
                .names()
                .rename((staging_dir, &COPY), (dir, &self.name), mode)
        };
        let (undo, published) = match publish(RenameMode::NoReplace).await {
            Err(Errno::EEXIST) if plan.existing != Existing::Refuse => {
                (self.keep_for_undo(replaced).await?, publish(RenameMode::Exchange).await)
            }
            published => (None, published),
        };
        published
            .map(|()| (totals, undo))
            .map_err(|errno| self.failure(errno.into()))
    }

    async fn tree_copy<'a>(&'a self, past: Past<'a>) -> fs_client::Result<TreeCopy<'a>> {
        let registry = self.client.fs().trees().registry().await?;
        let mut unmoved = BTreeSet::new();
        for intent in registry.all_intents() {
            if intent.policy.skips_volume
                && Path::new(&intent.path).starts_with(self.plan.source)
                && past
                    .find(intent.path.as_bytes())
                    .await?
                    .is_some_and(|then| then.ino == intent.top.ino)
            {
                unmoved.insert(intent.top.ino);
            }
        }
        let confinement = Confinement {
            registry,
            unmoved,
            is_restore: self.plan.source == self.plan.target,
        };
        Ok(TreeCopy::new(
            past,
            self.cluster,
            confinement,
            self.progress.count("entries"),
        ))
    }

    /// Builds a copy in a staging directory inside each site, and then exchanges the sites' contents one site at a
    /// time.
    async fn copy_in_place<'a>(
        &self,
        past: Past<'a>,
        sites: &[Site<'a>],
        replaced: &Replaced,
    ) -> Result<(Totals, Option<String>)> {
        let (client, name) = (self.client, &self.staging_dir());
        let build = async |room| {
            self.remove_staging_dir().await?;
            if in_place::raise_quotas(client, sites, make_staging_dir(client, self.dir, name).await?, room).await? {
                let target = plain_path(self.plan.target);
                self.progress.notice(format!(
                    "quotas at or below {target} are raised until this command, or its repetition, ends"
                ));
            }
            let tree = self.tree_copy(past).await?;
            let mut copies = Vec::new();
            for site in sites {
                copies.push(in_place::build(client, &tree, site, name).await?);
            }
            fs_client::Result::Ok((tree, copies))
        };
        // The copy may first take one more quota beside the old contents. A source that is over the quota needs more.
        let (tree, copies) = match build(Room::Quota).await {
            Err(fs_client::Error::Posix(Errno::EDQUOT)) if !self.is_in_subvolume => build(Room::Any).await,
            built => built,
        }
        .map_err(|error| self.failure(error))?;
        let totals = tree.take_totals();
        let mut staging_dirs = Vec::new();
        for site in sites {
            staging_dirs.extend(
                self.lookup(site.dir.node(), name)
                    .await?
                    .map(|staging_dir| staging_dir.node()),
            );
        }
        self.protect(&staging_dirs, &totals).await?;
        self.check_lock().await?;
        let undo = self.keep_for_undo(replaced).await?;
        for (site, copy) in sites.iter().zip(copies) {
            // The permissions come first, because the new files may rely on them.
            let exchanged = async {
                tree.adopt_attributes(site).await?;
                in_place::exchange(client, site, copy, name).await
            };
            exchanged.await.map_err(|error| {
                let Failure { kind, error } = self.failure(error);
                let problem = format!(
                    "{} may be partly replaced, so repeat the command",
                    plain_path(self.plan.target)
                );
                Failure {
                    kind,
                    error: error.context(problem),
                }
            })?;
        }
        self.clear(sites).await;
        for site in sites {
            // The exchange and the removal have changed the site's modification time. Only that is wrong if this fails.
            let _ = tree.adopt_attributes(site).await;
        }
        Ok((totals, undo))
    }

    /// Fails if another command has the lock: the session may have expired while this process was stopped.
    async fn check_lock(&self) -> Result {
        if self.lock(Some(LockKind::Write)).await? {
            Ok(())
        } else {
            Err(self.failure(Errno::ESTALE.into()))
        }
    }

    /// Takes the snapshot that keeps what is replaced. Tells the user its name at once, because the command may be
    /// killed before it can report.
    async fn keep_for_undo(&self, replaced: &Replaced) -> Result<Option<String>> {
        if self.plan.existing != Existing::Replace {
            return Ok(None);
        }
        let (target, files, bytes) = (plain_path(self.plan.target), replaced.files, ByteSize(replaced.bytes));
        let files = counted(files, "file");
        let kept = undo::keep(self.client, self.cluster, self.progress).await?;
        match &kept {
            Some(name) => self.progress.notice(format!(
                "replacing {files} of {bytes} at {target}; for a day, `globalfs restore` of that path with \
                 `--from {name} --replace` undoes this"
            )),
            None => self.progress.warn(format!(
                "there are too many snapshots for another, so only the history window keeps the {files} at {target}"
            )),
        }
        Ok(kept)
    }

    /// A new subvolume takes the tenants of the one that it replaces, or that it restores. A clone elsewhere gets none.
    async fn pass_rights(&self, old: Option<&Attr>, totals: &Totals) {
        let Job {
            client,
            cluster,
            plan,
            progress,
            ..
        } = *self;
        let passed = async {
            let mut successors = Vec::new();
            if let Some(old) = old.filter(|old| old.is_subvolume_root()) {
                let new = self.lookup(self.dir, &self.name).await?.filter(Attr::is_subvolume_root);
                successors.extend(
                    new.filter(|new| new.ino != old.ino)
                        .map(|new| (old.label(), new.label())),
                );
            }
            if plan.source == plan.target {
                successors.extend(&totals.subvolumes);
            }
            if successors.is_empty() {
                Ok(())
            } else {
                tenant::successors::pass_rights(client, cluster, &successors, progress).await
            }
        };
        if let Err(failure) = passed.await {
            progress.warn(format!(
                "tenants may lack their rights in {}, so check `globalfs tenant list`: {}",
                plain_path(plan.target),
                failure.message()
            ));
        }
    }

    fn failure(&self, error: fs_client::Error) -> Failure {
        let target = plain_path(self.plan.target);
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
            error => return path_failure(&plain_path(self.plan.target), error),
        };
        Failure::new(ErrorKind::Conflict, problem)
    }

    /// Removes the temporary snapshot and the staging directory. The directory goes last, because it tells the next run
    /// that something is left.
    async fn clean_up(&self) {
        let Job {
            client, plan, progress, ..
        } = *self;
        let name = self.snapshot();
        // There is none if the user has named a snapshot.
        if let Err(failure) = snapshots::delete(client, &name).await
            && failure.kind != ErrorKind::InvalidInput
        {
            progress.warn(format!(
                "the temporary snapshot {name} stays for a day: {}",
                failure.message()
            ));
        }
        if let Err(error) = self.remove_staging_dir().await {
            progress.warn(format!(
                "cannot remove .globalfs-{name} beside {} ({error}): remove it by hand, and check the quotas with \
                 `globalfs subvolume list`",
                plain_path(plan.target)
            ));
        }
    }

    /// Removes the staging directory beside the target, and first lowers the quotas that are noted in it.
    async fn remove_staging_dir(&self) -> fs_client::Result<()> {
        let Job { client, dir, .. } = *self;
        match client.fs().names().lookup(dir, &self.staging_dir()).await {
            Err(Errno::ENOENT) => return Ok(()),
            staging_dir => in_place::lower_quotas(client, staging_dir?.node()).await?,
        }
        Ok(remove_tree(client, dir, &self.staging_dir(), &self.progress.count("old entries")).await?)
    }

    /// Removes the staging directories in the sites.
    async fn clear(&self, sites: &[Site<'_>]) {
        let counter = self.progress.count("old entries");
        if let Err(error) = in_place::clear(self.client, sites, &self.staging_dir(), &counter).await {
            let (name, target) = (self.snapshot(), plain_path(self.plan.target));
            self.progress.warn(format!(
                "cannot remove .globalfs-{name} at or below {target} ({error}): remove it by hand"
            ));
        }
    }
}

fn is_unavailable<T>(copied: &Result<T>) -> bool {
    copied
        .as_ref()
        .is_err_and(|failure| failure.kind == ErrorKind::Unavailable)
}

fn exists(path: &Path) -> Failure {
    Failure::new(
        ErrorKind::Conflict,
        format!("{} exists: choose another name, or add --replace", plain_path(path)),
    )
}

async fn moment_of(client: &Client, name: &str) -> Result<Moment> {
    of_group(client, GroupId::GLOBAL).await?;
    let resolve = ReadOp::Resolve(Bookmark::Snapshot(name.into()));
    match client.query(GroupId::GLOBAL, resolve).await.map_err(client_failure)? {
        Ok(ReadAnswer::Moment(moment)) => Ok(moment),
        _ => Err(snapshots::missing(name)),
    }
}
