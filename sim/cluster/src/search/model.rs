//! The oracle of the search: which files must be readable, given what users were told.
//!
//! After a disaster, some files are rightly gone and others must have survived. To tell them apart, the model gives
//! each acknowledged file a *margin*: the number of further losses that it must survive. A *loss* is the destruction of
//! a region, of a bucket's contents, or of all servers.
//!
//! - A file without protection has margin 0: it is expected until the next loss.
//! - A margin comes from a promise with `--sync` or `--survive`, from `doctor` calling a promise kept, or from a
//!   verified backup.
//! - A loss drops the files with margin 0 from the model, and takes one from every other margin.
//!
//! Where the manual leaves room, the model expects the weaker guarantee. All points in time are virtual, and count from
//! the start of the simulation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sim_machine::kernel;

use crate::mount::split;

/// The clusters' `timeouts.lag`: younger contents may lack their copies under a promise that is kept.
pub const LAG: Duration = Duration::from_secs(30);

/// What a command that ended with 0 has promised for a tree.
pub struct Promise {
    /// The promise's name in `doctor`: the tree, or the directory around it.
    pub subject: String,
    /// How many regions an acknowledged file may lose and still survive. With 0, the file gets its copies later.
    pub sync: usize,
    /// The regions that are to have the tree's contents.
    pub regions: Vec<usize>,
    /// When the command ended.
    pub since: Duration,
}

/// A file that is expected to be readable.
#[derive(Clone)]
pub struct File {
    /// What a read may return: the acknowledged content, then that of an overwrite which has not been acknowledged.
    pub contents: Vec<Bytes>,
    /// How the file came to be, such as `renamed`. Used in the messages of failures.
    pub origin: &'static str,
    /// Why the file is expected.
    pub reason: Reason,
    pub has_outlived_loss: bool,
    /// The file's call was under way during a loss, so the lost replicas may have another attempt of that call.
    pub may_be_repeated: bool,
    /// The file may lack its tree's policy, in which case no write to it waits for copies.
    pub may_lack_policy: bool,
    /// When the file's call returned.
    acknowledged: Duration,
    /// The number of further losses that the file must survive.
    margin: usize,
}

/// Why a file is expected. This affects only the message of a failure.
#[derive(Clone, Copy, PartialEq)]
pub enum Reason {
    NoLossSince,
    Promise,
    PromiseDuringCall,
    LossDuringCall,
    Doctor,
    Backup,
}

impl Reason {
    pub fn describe(self) -> &'static str {
        match self {
            Reason::NoLossSince => "with no loss since",
            Reason::Promise => "under a promise",
            Reason::PromiseDuringCall => "while its promise was made",
            Reason::LossDuringCall => "under a promise during the loss",
            Reason::Doctor => "before `doctor` said kept",
            Reason::Backup => "before the backup was verified",
        }
    }
}

/// The model's state at the start of an application's call, from which `acknowledge` tells what happened during it.
#[derive(Clone, Copy)]
pub struct Call {
    began: Duration,
    /// How many losses were over when the call began. Every other loss overlaps the call.
    losses: usize,
    /// How many buckets had lost contents when the call began.
    damaged_buckets: usize,
    /// The caller gives its file the tree's policy.
    pub obeys_policy: bool,
}

#[derive(Default)]
pub struct Model {
    /// The files that are expected, by path.
    pub files: BTreeMap<String, File>,
    /// The promises in force, by the path of their tree.
    pub promises: BTreeMap<String, Promise>,
    /// The kinds of the losses so far.
    pub losses: Vec<&'static str>,
    /// How many of `losses` are over. The loss of a region lasts until its failover.
    losses_ended: usize,
    /// How many of `losses` have hit only a bucket's contents.
    damaged_buckets: usize,
    /// For each region that was lost, the time of its return. Until then, writers may do without the region.
    pub unavailable_until: BTreeMap<usize, Duration>,
    /// The regions whose buckets have been down, so that their writers may have used other buckets.
    pub failed_buckets: BTreeSet<usize>,
    /// The region that stands in for each lost one.
    pub substitutes: BTreeMap<usize, usize>,
    /// For each content that `work::unpack` writes, the writer's region.
    pub writers: BTreeMap<Bytes, usize>,
    /// For each path with a content of `writers`, that content and its writer's region. Includes files that are no
    /// longer expected.
    origins: BTreeMap<String, (Bytes, usize)>,
    /// A command has warned that it breaks a promise. That tree keeps its policy, which may refuse writes.
    pub has_broken_promise: bool,
    /// An operator has removed replicas of `global`, so a single region may have its last replica.
    pub has_shrunk_global: bool,
    /// An operator has chosen the members of a group, so the planner may leave that group alone.
    pub has_pinned_group: bool,
    /// The paths of the links that were sent without a mount's check of the borders of surviving trees.
    pub bare_links: Vec<String>,
    /// For each path that a link or a rename was to give to a file, the path that it has started from.
    pub earlier_names: BTreeMap<String, String>,
    /// The latest failover has said that writes in a tree can fail, because a further region was down.
    pub was_warned_of_failing_writes: bool,
}

impl Model {
    /// The most losses that a promise can cover: one less than the number of its regions, or their substitutes, that
    /// have been available ever since `since`.
    fn margin_max(&self, promise: &Promise, since: Duration) -> usize {
        let in_effect = promise
            .regions
            .iter()
            .map(|region| self.substitutes.get(region).unwrap_or(region));
        let is_available = |region: &&usize| self.unavailable_until.get(region).is_none_or(|until| *until < since);
        BTreeSet::from_iter(in_effect.filter(is_available))
            .len()
            .saturating_sub(1)
    }

    /// The trees that must take writes. Once a promise has been broken, trees with only the promise of the directory around them are left out,
    /// because that does not replace a tree's own, broken policy.
    pub fn writable_trees(&self) -> Vec<String> {
        let is_writable = |(tree, promise): &(&String, &Promise)| promise.subject == **tree || !self.has_broken_promise;
        self.promises
            .iter()
            .filter(is_writable)
            .map(|(tree, _)| tree.clone())
            .collect()
    }

    /// The unpacked files with their writers' regions. Omits regions that have ever been unavailable, because their
    /// blobs may have gone to another bucket.
    pub fn expected_origins(&self) -> Vec<(String, usize)> {
        let origins = self.origins.iter().map(|(path, (_, region))| (path.clone(), *region));
        origins
            .filter(|(_, region)| !self.unavailable_until.contains_key(region) && !self.failed_buckets.contains(region))
            .collect()
    }

    /// Records that a path has got this content by a write, a new name or a clone. Only contents of `writers` count.
    pub fn note_origin(&mut self, path: &str, content: &Bytes) {
        self.origins.extend(
            self.writers
                .get(content)
                .map(|region| (path.into(), (content.clone(), *region))),
        );
    }

    pub fn begin_call(&self) -> Call {
        Call {
            began: kernel::now(),
            losses: self.losses_ended,
            damaged_buckets: self.damaged_buckets,
            obeys_policy: true,
        }
    }

    /// Records the start of an overwrite. The new content may or may not arrive, and the file keeps at most the margin
    /// of a new file.
    pub fn begin_overwrite(&mut self, path: &str, content: Bytes) {
        let sync = self
            .promises
            .get(split(path).0)
            .map_or(0, |promise| promise.sync.min(self.margin_max(promise, kernel::now())));
        // The file may have further names, so forget the old content's origin under every path.
        if let Some((old, _)) = self.origins.remove(path) {
            self.origins.retain(|_, (content, _)| *content != old);
        }
        if let Some(file) = self.files.get_mut(path) {
            file.contents.push(content);
            file.margin = file.margin.min(sync);
        }
    }

    /// Records that `call` has succeeded, and has left `content` at `path`. Each loss during the call counts against
    /// the file's margin. If those losses exceed what was promised, the file is not expected at all.
    pub fn acknowledge(&mut self, call: Call, path: &str, origin: &'static str, content: Bytes) {
        self.note_origin(path, &content);

        let promise = self
            .promises
            .get(split(path).0)
            .filter(|promise| promise.sync > 0 && call.obeys_policy);
        let new_losses = self.losses.len() - call.losses;
        let reason = match promise {
            None => Reason::NoLossSince,
            Some(promise) if promise.since > call.began => Reason::PromiseDuringCall,
            Some(_) if new_losses > 0 => Reason::LossDuringCall,
            Some(_) => Reason::Promise,
        };

        // A bucket that has lost contents stays available, but its copy may be one of the few that were made.
        let margin_max = promise.map_or(0, |promise| self.margin_max(promise, call.began));
        let by_copies = margin_max.checked_sub(self.damaged_buckets - call.damaged_buckets);
        let by_promise = promise.map_or(0, |promise| promise.sync).checked_sub(new_losses);

        match by_copies.min(by_promise) {
            Some(margin) => self.files.insert(
                path.into(),
                File {
                    contents: vec![content],
                    origin,
                    reason,
                    has_outlived_loss: new_losses > 0,
                    may_be_repeated: new_losses > 0,
                    may_lack_policy: !call.obeys_policy,
                    acknowledged: kernel::now(),
                    margin,
                },
            ),
            None => self.files.remove(path),
        };
    }

    /// The files of a tree that have had their contents for at least this long.
    pub fn settled_files(&self, tree: &str, age: Duration) -> Vec<(String, Bytes)> {
        let is_settled = |file: &File| file.contents.len() == 1 && file.acknowledged + age < kernel::now();
        let files = self
            .files
            .iter()
            .filter(|(path, file)| split(path).0 == tree && is_settled(file));
        files
            .map(|(path, file)| (path.clone(), file.contents[0].clone()))
            .collect()
    }

    /// Raises the margins of a tree's files, because a `doctor` that began at `asked` has called the promise of
    /// `subject` kept.
    pub fn confirm(&mut self, subject: &str, asked: Duration) {
        let Some((tree, promise)) = self.promises.iter().find(|(_, promise)| promise.subject == subject) else {
            return;
        };

        // Without `--sync`, the verdict says nothing about files that are younger than the allowed lag.
        let age_min = if promise.sync == 0 { LAG } else { Duration::ZERO };
        let margin = promise.sync.max(1);
        for (_, file) in self.files.iter_mut().filter(|(path, _)| split(path).0 == tree) {
            if file.margin < margin && file.contents.len() == 1 && file.acknowledged + age_min < asked {
                file.margin = margin;
                file.reason = Reason::Doctor;
            }
        }
    }

    /// Prepares for the loss of all servers: the backup has the files that were acknowledged before `until`, and
    /// nothing else survives.
    pub fn rely_on_backup(&mut self, until: Duration) {
        self.withdraw("/");
        for file in self.files.values_mut().filter(|file| file.acknowledged < until) {
            file.margin = 1;
            file.reason = Reason::Backup;
        }
    }

    /// Ends the promises at and below `top`. The files there stay expected, but only until the next loss.
    pub fn withdraw(&mut self, top: &str) {
        self.promises.retain(|tree, _| !tree.starts_with(top));
        self.files
            .iter_mut()
            .filter(|(path, _)| path.starts_with(top))
            .for_each(|(_, file)| file.margin = 0);
    }

    /// Ends the promise that a command has reported as ended. `subject` is its name in `doctor`.
    pub fn withdraw_subject(&mut self, subject: &str) {
        let mut trees = Vec::new();
        for (tree, promise) in &self.promises {
            // A tree inherits the promise of a directory above it.
            if promise.subject == subject || tree.starts_with(subject) {
                trees.push(tree.clone());
            }
        }
        trees.iter().for_each(|tree| self.withdraw(tree));
    }

    pub fn begin_loss(&mut self, kind: &'static str) {
        self.losses.push(kind);
        self.files.retain(|_, file| file.margin > 0);
        for file in self.files.values_mut() {
            file.margin -= 1;
            file.has_outlived_loss = true;
        }
    }

    /// Records that a region has lost its only replica of a group. Every file is still expected, with a lower margin.
    pub fn lose_replica(&mut self) {
        self.files
            .values_mut()
            .for_each(|file| file.margin = file.margin.saturating_sub(1));
    }

    /// Records that a bucket has lost contents. That loss is over at once.
    pub fn damage_bucket(&mut self, kind: &'static str) {
        self.begin_loss(kind);
        self.end_losses();
        self.damaged_buckets += 1;
    }

    /// Marks all losses so far as over, so that they do not count against calls that begin later.
    pub fn end_losses(&mut self) {
        self.losses_ended = self.losses.len();
    }
}
