//! What users were told, and what they may therefore expect.
//!
//! Every acknowledged file is expected until a loss. A promise, or `doctor`'s word, gives it a *margin*: the number of
//! further losses that it must outlive. A loss takes one from each margin, and a file without any is no longer expected.
//! Where the manual leaves room, the model expects less.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sim_machine::kernel;

use crate::mount::split;

/// The clusters' `timeouts.lag`: younger contents may lack their copies under a promise that is kept.
pub const LAG: Duration = Duration::from_secs(30);

/// What a command that ended with 0 has promised for a tree.
pub struct Promise {
    /// Its name in `doctor`: the tree, or its group.
    pub subject: String,
    /// The regions whose loss an acknowledged file outlives. With 0 it gets a copy later.
    pub sync: usize,
    pub regions: Vec<usize>,
    pub since: Duration,
}

#[derive(Clone)]
pub struct File {
    /// The acknowledged content, then that of an overwrite which has not been acknowledged.
    pub contents: Vec<Bytes>,
    /// How it came to be, such as `renamed`.
    pub origin: &'static str,
    /// Why it is expected.
    pub ground: Ground,
    pub has_outlived_loss: bool,
    /// Its call was under way during a loss, so the lost replicas may have another attempt of it.
    pub may_be_repeated: bool,
    /// It may lack its policy, so that no write to it waits for copies.
    pub may_lack_policy: bool,
    acknowledged: Duration,
    margin: usize,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Ground {
    NoLossSince,
    Promise,
    PromiseDuringCall,
    LossDuringCall,
    Doctor,
    Backup,
}

impl Ground {
    pub fn describe(self) -> &'static str {
        match self {
            Ground::NoLossSince => "with no loss since",
            Ground::Promise => "under a promise",
            Ground::PromiseDuringCall => "while its promise was made",
            Ground::LossDuringCall => "under a promise during the loss",
            Ground::Doctor => "before `doctor` said kept",
            Ground::Backup => "before the backup was verified",
        }
    }
}

/// The state at the start of a call.
#[derive(Clone, Copy)]
pub struct Call {
    began: Duration,
    losses: usize,
    /// The caller gives its file the tree's policy.
    pub obeys_policy: bool,
}

#[derive(Default)]
pub struct Model {
    /// The files that are expected.
    pub files: BTreeMap<String, File>,
    /// By tree.
    pub promises: BTreeMap<String, Promise>,
    /// The kinds of the losses so far.
    pub losses: Vec<&'static str>,
    /// How many of those are over. A region's lasts until its failover.
    settled: usize,
    /// The regions that are lost, or whose buckets are down, each with the end of that. Writers may do without them.
    pub unavailable_until: BTreeMap<usize, Duration>,
    /// The region that stands in for each lost one.
    pub substitutes: BTreeMap<usize, usize>,
    /// The region in which each content of an unpacked file was written.
    pub writers: BTreeMap<Bytes, usize>,
    /// The same by the paths that have those contents, also if they are no longer expected.
    origins: BTreeMap<String, (Bytes, usize)>,
    /// A command has warned that it breaks a promise. That tree keeps its policy, which may refuse writes.
    pub has_broken_promise: bool,
    /// An operator has removed replicas of `global`, so a region may have its last one.
    pub has_shrunk_global: bool,
}

impl Model {
    /// The losses that a promise can cover with the regions that it has had ever since this time.
    fn margin_max(&self, promise: &Promise, since: Duration) -> usize {
        let in_effect = promise.regions.iter().map(|region| self.substitutes.get(region).unwrap_or(region));
        let is_available = |region: &&usize| self.unavailable_until.get(region).is_none_or(|until| *until < since);
        BTreeSet::from_iter(in_effect.filter(is_available)).len().saturating_sub(1)
    }

    /// The trees that must take writes. A promise for a group does not replace a tree's own, broken one.
    pub fn writable_trees(&self) -> Vec<String> {
        let is_writable = |(tree, promise): &(&String, &Promise)| promise.subject == **tree || !self.has_broken_promise;
        self.promises.iter().filter(is_writable).map(|(tree, _)| tree.clone()).collect()
    }

    /// The unpacked files with their writers' regions. One that has ever been unavailable may have been passed over.
    pub fn expected_origins(&self) -> Vec<(String, usize)> {
        let origins = self.origins.iter().map(|(path, (_, region))| (path.clone(), *region));
        origins.filter(|(_, region)| !self.unavailable_until.contains_key(region)).collect()
    }

    /// A path has got this content by a write, a new name or a clone.
    pub fn note_origin(&mut self, path: &str, content: &Bytes) {
        self.origins.extend(self.writers.get(content).map(|region| (path.into(), (content.clone(), *region))));
    }

    pub fn begin_call(&self) -> Call {
        Call { began: kernel::now(), losses: self.settled, obeys_policy: true }
    }

    /// The new content may or may not arrive, and has only the protection of a new file.
    pub fn begin_overwrite(&mut self, path: &str, content: Bytes) {
        let sync = self
            .promises
            .get(split(path).0)
            .map_or(0, |promise| promise.sync.min(self.margin_max(promise, kernel::now())));
        // The file may have further names.
        if let Some((old, _)) = self.origins.remove(path) {
            self.origins.retain(|_, (content, _)| *content != old);
        }
        if let Some(file) = self.files.get_mut(path) {
            file.contents.push(content);
            file.margin = file.margin.min(sync);
        }
    }

    pub fn acknowledge(&mut self, call: Call, path: &str, origin: &'static str, content: Bytes) {
        self.note_origin(path, &content);

        let promise = self.promises.get(split(path).0).filter(|promise| promise.sync > 0 && call.obeys_policy);
        let suffered = self.losses.len() - call.losses;
        let ground = match promise {
            None => Ground::NoLossSince,
            Some(promise) if promise.since > call.began => Ground::PromiseDuringCall,
            Some(_) if suffered > 0 => Ground::LossDuringCall,
            Some(_) => Ground::Promise,
        };

        let margin_max = promise.map_or(0, |promise| self.margin_max(promise, call.began));
        match promise.map_or(0, |promise| promise.sync).checked_sub(suffered).map(|margin| margin.min(margin_max)) {
            Some(margin) => self.files.insert(
                path.into(),
                File {
                    contents: vec![content],
                    origin,
                    ground,
                    has_outlived_loss: suffered > 0,
                    may_be_repeated: suffered > 0,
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
        let files = self.files.iter().filter(|(path, file)| split(path).0 == tree && is_settled(file));
        files.map(|(path, file)| (path.clone(), file.contents[0].clone())).collect()
    }

    /// A `doctor` that began at `asked` has called this subject's promise kept.
    pub fn confirm(&mut self, subject: &str, asked: Duration) {
        let Some((tree, promise)) = self.promises.iter().find(|(_, promise)| promise.subject == subject) else {
            return;
        };
        let age_min = if promise.sync == 0 { LAG } else { Duration::ZERO };
        let margin = promise.sync.max(1);
        for (_, file) in self.files.iter_mut().filter(|(path, _)| split(path).0 == tree) {
            if file.margin < margin && file.contents.len() == 1 && file.acknowledged + age_min < asked {
                file.margin = margin;
                file.ground = Ground::Doctor;
            }
        }
    }

    /// The backup has all that was acknowledged before this time, and nothing else outlives all servers.
    pub fn rely_on_backup(&mut self, until: Duration) {
        self.withdraw("/");
        for file in self.files.values_mut().filter(|file| file.acknowledged < until) {
            file.margin = 1;
            file.ground = Ground::Backup;
        }
    }

    /// Ends the promises at and below a path.
    pub fn withdraw(&mut self, top: &str) {
        self.promises.retain(|tree, _| !tree.starts_with(top));
        self.files.iter_mut().filter(|(path, _)| path.starts_with(top)).for_each(|(_, file)| file.margin = 0);
    }

    pub fn begin_loss(&mut self, kind: &'static str) {
        self.losses.push(kind);
        self.files.retain(|_, file| file.margin > 0);
        for file in self.files.values_mut() {
            file.margin -= 1;
            file.has_outlived_loss = true;
        }
    }

    pub fn end_losses(&mut self) {
        self.settled = self.losses.len();
    }
}
