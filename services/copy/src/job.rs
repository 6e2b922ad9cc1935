//! Walks the source tree, compares each directory with its copy, and starts the work on the entries that differ.
//!
//! A *job* handles one directory, and returns the jobs for its subdirectories. Many jobs run at once. A failure is
//! recorded under its path, and the other paths go on.
//!
//! The *surplus* of a directory are the entries that only the target has. `--delete` removes them after all jobs have
//! ended, and only if nothing has failed except paths that have vanished from the source. An *obstacle* is an entry of
//! the target that has the name of a source entry, where only one of the two is a directory. With `--delete` it is
//! removed at once.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, stream};
use metadata::wire::types::NAME_BYTES_MAX;
use tokio::task::JoinSet;

use crate::compare::{self, Need};
use crate::file::FileCopy;
use crate::send_back::{Outgoing, SendBack};
use crate::state::{Action, REMOVALS_MAX, State, join};
use crate::tree::{Dir, Entry, Kind, TEMPORARY_PREFIX, descend};

const DIRECTORIES_AT_ONCE: usize = 256;
const COMPARISONS_AT_ONCE: usize = 64;
/// A listing with fewer entries does not count against [`State::listings`].
const SMALL_LISTING: usize = 1024;
const PATH_BYTES_MAX: usize = 4096;

/// A directory, given as an entry of its open parent, so that it need not be open before its job runs.
#[derive(Clone)]
pub struct Place {
    pub parent: Dir,
    /// `None` stands for `parent` itself.
    pub entry: Option<Entry>,
}

impl Place {
    pub async fn open(&self) -> io::Result<Dir> {
        match &self.entry {
            Some(entry) => self.parent.enter(entry).await,
            None => Ok(self.parent.clone()),
        }
    }
}

/// A directory of the source, and its copy.
pub struct Job {
    /// Relative to the top directory of the copy, for which it is empty.
    pub path: Bytes,
    pub source: Place,
    /// `None` if a dry run would have to create it.
    pub target: Option<Place>,
    /// The target directory was missing before this run, so it is not listed.
    pub is_new: bool,
}

/// The entries of a target directory that the source lacks.
struct Surplus {
    path: Bytes,
    entries: Vec<Entry>,
    /// The source's directory. Deleting changes the time of its copy, and perhaps the mode, so both are set again.
    original: Option<Entry>,
}

/// The result of the work on one entry.
enum Step {
    Unchanged,
    Changed,
    /// The entry is a new directory, which this job will fill.
    Created(Box<Job>),
}

/// Orders by name. In a bucket, an object and a prefix can have the same name. The prefix then comes first, so it is
/// the one that `Job::choose` keeps if the target cannot hold both.
fn order(one: &Entry, other: &Entry) -> Ordering {
    (&one.name, other.is_directory()).cmp(&(&other.name, one.is_directory()))
}

/// Runs `top` and all jobs below it, and then deletes the surplus. `send_back` is set if the target overlaps an
/// imported folder.
pub async fn copy_tree(state: &Arc<State>, send_back: Option<&Arc<SendBack>>, top: Job) {
    let (mut waiting, mut running, mut surpluses) = (vec![top], JoinSet::new(), Vec::new());
    loop {
        // Depth first, because a waiting directory keeps its parent open.
        while running.len() < DIRECTORIES_AT_ONCE
            && state.check_running().is_ok()
            && let Some(job) = waiting.pop()
        {
            let state = state.clone();
            let send_back = send_back.filter(|send_back| send_back.covers(&job.path)).cloned();
            running.spawn(async move { job.check(&state, job.run(&state, send_back).await).await });
        }
        let Some(ended) = running.join_next().await else { break };
        if let Some((below, surplus)) = state.check(b"", ended.map_err(Into::into)).flatten() {
            waiting.extend(below);
            surpluses.extend(surplus);
        }
    }

    check_doubtful_names(state).await;
    let has_failed = {
        let report = state.report.lock();
        report.failed > report.vanished
    };
    // A file that has failed may be one of these under a new name.
    if has_failed && !surpluses.is_empty() {
        return state
            .progress
            .warn("--delete was not applied, because some paths have failed");
    }

    let admitted = |surplus: &Surplus| {
        let admits = |entry: &&Entry| {
            state
                .options
                .filter
                .admits(&join(&surplus.path, &entry.name), entry.is_directory())
        };
        surplus.entries.iter().filter(admits).count()
    };
    let count: usize = surpluses.iter().map(admitted).sum();
    if count > 0 && !state.options.dry_run {
        state.progress.step(format_args!(
            "deleting {count} names that the source lacks, with all below them"
        ));
    }
    let remove = |surplus: Surplus| async move { _ = state.check(&surplus.path.clone(), surplus.remove(state).await) };
    stream::iter(surpluses)
        .for_each_concurrent(DIRECTORIES_AT_ONCE, remove)
        .await;
}

/// Reports the names with a backslash that the target bucket does not list as they were written. Some stores turn a
/// backslash into a slash, and `--delete` would take the resulting objects for surplus.
async fn check_doubtful_names(state: &State) {
    let Some(top) = &state.top else { return };
    let doubtful = std::mem::take(&mut *state.doubtful.lock());
    for (directory, mut names) in doubtful {
        let listed = async { descend(top, &directory).await?.list().await }.await;
        let Some(listed) = state.check(&directory, listed) else {
            continue;
        };
        for entry in listed {
            names.remove(&entry.name);
        }
        for name in names {
            let problem = "the bucket does not keep the backslash in this name: rename it, or use --exclude";
            let error = io::Error::new(io::ErrorKind::InvalidFilename, problem);
            state.check::<()>(&[directory.clone(), name].concat(), Err(error));
        }
    }
}

impl Job {
    /// Records an error as a failure of this directory, and notices if the directory has vanished from the source.
    async fn check<T>(&self, state: &State, result: io::Result<T>) -> Option<T> {
        match self.source.entry.as_ref().filter(|_| !self.path.is_empty()) {
            Some(entry) => {
                state
                    .check_entry(&self.path, (&self.source.parent, entry), result)
                    .await
            }
            None => state.check(&self.path, result),
        }
    }

    /// True if this directory is encrypted in the source but not in the target, and is the topmost such directory. The
    /// warning then appears once per subtree.
    fn ends_encryption(&self, from: &Dir, into: &Dir) -> bool {
        let ends = |from: &Dir, into: &Dir| from.is_encrypted() && !into.is_encrypted();
        let has_ended = self
            .target
            .as_ref()
            .is_some_and(|target| ends(&self.source.parent, &target.parent));
        ends(from, into) && (self.path.is_empty() || !has_ended)
    }

    /// Brings the directory's entries up to date. Returns the jobs for its subdirectories, which exist but have yet to
    /// be filled, and with `--delete` its surplus. `send_back` is set if the target is in an imported folder.
    async fn run(
        &self,
        state: &Arc<State>,
        send_back: Option<Arc<SendBack>>,
    ) -> io::Result<(Vec<Job>, Option<Surplus>)> {
        let turn = state.listings.acquire().await;
        state.check_running()?;
        let from = self.source.open().await?;
        let into = futures::future::OptionFuture::from(self.target.as_ref().map(Place::open))
            .await
            .transpose()?;
        if into.as_ref().is_some_and(|into| self.ends_encryption(&from, into)) {
            state.warn_of_plain_text(&self.path);
        }

        let list_target = async {
            if let (Some(into), false) = (&into, self.is_new) {
                into.list().await
            } else {
                Ok(Vec::new())
            }
        };
        let (entries, mut existing) = tokio::try_join!(from.list(), list_target)?;
        // Only a large listing keeps its permit until the job ends.
        let _turn = (entries.len() + existing.len() > SMALL_LISTING).then_some(turn);

        let mut entries = self.choose(state, entries);
        if let Some(send_back) = send_back {
            let files = Outgoing::take_from(&self.path, &mut entries, &existing);
            // No object there is a leftover to remove, whatever its name.
            existing.retain(Entry::is_directory);
            // A failure does not concern the subdirectories.
            self.check(state, send_back.send(state, &from, &self.path, files).await)
                .await;
        }

        // Pair each source entry with its copy and its obstacle, and take both out of `unpaired`. The rest is
        // surplus. The key includes the kind, because in a bucket a name can be an object and a prefix at once.
        let mut unpaired: BTreeMap<_, _> = existing
            .into_iter()
            .map(|entry| ((entry.name.clone(), entry.is_directory()), entry))
            .collect();
        let pair = |entry: Entry| {
            let path = join(&self.path, &entry.name);
            // A source entry that is left out, such as a device, pairs only with an entry of its own kind. Any other
            // entry of that name is surplus.
            let mut take = |is_directory| {
                let key = (entry.name.clone(), is_directory);
                let is_paired = !state.leaves_out(entry.kind) || unpaired.get(&key)?.kind == entry.kind;
                is_paired.then(|| unpaired.remove(&key)).flatten()
            };
            let old = take(entry.is_directory());
            let obstacle = state.is_posix.then(|| take(!entry.is_directory())).flatten();
            let item = FileCopy::new(from.clone(), entry, into.clone(), path, old);
            async move { (item.await, obstacle) }
        };
        let mut items = stream::iter(entries).map(pair).buffered(COMPARISONS_AT_ONCE).boxed();
        let (mut below, mut work) = (Vec::new(), Vec::new());
        while let Some((mut item, obstacle)) = items.next().await {
            state.check_running()?;
            match item.entry.is_directory() {
                true if item.old.is_some() => below.push(Job::below(item, false)),
                false if item.count_if_done(state) => {}
                _ => work.push((item, obstacle.map(Box::new))),
            }
        }
        drop(items);

        state.expect_bytes(
            work.iter()
                .map(|(item, _)| item.bytes_to_copy())
                .fold(0, u64::saturating_add),
        );

        // A read-only directory is made writable only if `finish` will set its mode again.
        let gets_mode = !self.path.is_empty() && self.source.entry.as_ref().is_some_and(Entry::has_posix_attributes);
        let mut has_changed = false;
        if let Some(into) = into
            .as_ref()
            .filter(|_| gets_mode && !work.is_empty() && !state.options.dry_run)
        {
            has_changed = into.make_writable().await;
        }
        has_changed |= self.work_on(state, work, &mut below).await?;

        let Some(into) = into else { return Ok((below, None)) };
        // Temporary files that a killed run has left are removed even without `--delete`.
        let (leftovers, entries): (Vec<_>, _) = unpaired
            .into_values()
            .partition(|entry| entry.name.starts_with(TEMPORARY_PREFIX.as_bytes()));
        if !state.options.dry_run {
            for leftover in &leftovers {
                has_changed |= into.remove(leftover).await.is_ok();
            }
            self.check(state, self.finish(state, has_changed).await).await;
        }
        let surplus = Surplus {
            path: self.path.clone(),
            entries,
            original: self.source.entry.clone(),
        };
        Ok((
            below,
            Some(surplus).filter(|surplus| state.options.delete && !surplus.entries.is_empty()),
        ))
    }

    /// The job for a subdirectory.
    fn below(
        FileCopy {
            from,
            entry,
            into,
            path,
            old,
            ..
        }: FileCopy,
        is_new: bool,
    ) -> Job {
        let target = into.zip(old).map(|(parent, old)| Place {
            parent,
            entry: Some(old),
        });
        Job {
            path,
            source: Place {
                parent: from,
                entry: Some(entry),
            },
            target,
            is_new,
        }
    }

    /// Returns the entries to copy, sorted. Applies the filter, skips temporary files, and reports as failures the
    /// names that the target must not be given.
    fn choose(&self, state: &State, mut entries: Vec<Entry>) -> Vec<Entry> {
        entries.sort_by(order);
        let mut previous = Bytes::new();
        entries.retain(|entry @ Entry { name, .. }| {
            let path = join(&self.path, name);
            if !state.options.filter.admits(&path, entry.is_directory())
                || name.starts_with(TEMPORARY_PREFIX.as_bytes())
            {
                return false;
            }
            let problem = if matches!(&name[..], b"" | b"." | b"..") || name.iter().any(|byte| b"/\0".contains(byte)) {
                "this cannot be the name of a file".into()
            } else if path.len() > PATH_BYTES_MAX || (state.is_posix && name.len() > NAME_BYTES_MAX) {
                format!("a name may have {NAME_BYTES_MAX} bytes, and a path {PATH_BYTES_MAX}")
            } else if std::mem::replace(&mut previous, name.clone()) == name && state.is_posix {
                // The entries are sorted, so those of one name are adjacent.
                "this object has the name of a directory: rename it in its bucket".into()
            } else {
                return true;
            };
            state.check::<()>(&path, Err(io::Error::new(io::ErrorKind::InvalidFilename, problem)));
            false
        });
        entries
    }

    /// Works on the entries concurrently, as far as memory allows. Each comes with its obstacle, if it has one. The
    /// jobs for new subdirectories are added to `below`. True if the directory may have changed.
    async fn work_on(
        &self,
        state: &Arc<State>,
        work: Vec<(FileCopy, Option<Box<Entry>>)>,
        below: &mut Vec<Job>,
    ) -> io::Result<bool> {
        let (mut tasks, mut has_changed) = (JoinSet::new(), false);
        let mut note = |ended: Result<Option<Step>, tokio::task::JoinError>| {
            let step = state.check(&self.path, ended.map_err(Into::into)).flatten();
            has_changed |= !matches!(step, Some(Step::Unchanged));
            if let Some(Step::Created(job)) = step {
                below.push(*job);
            }
        };

        for (item, obstacle) in work {
            let (Ok(turn), state) = (state.turn(item.bytes_to_copy()).await, state.clone()) else {
                break;
            };
            tasks.spawn(async move {
                let (_turn, path, from, entry) = (turn, item.path.clone(), item.from.clone(), item.entry.clone());
                let brought = bring(&state, item, obstacle).await;
                state.check_entry(&path, (&from, &entry), brought).await
            });
            while let Some(ended) = tasks.try_join_next() {
                note(ended);
            }
        }

        while let Some(ended) = tasks.join_next().await {
            note(ended);
        }
        state.check_running().map(|()| has_changed)
    }

    /// Sets the directory's attributes. This comes last, because new entries change its time. A top directory that
    /// existed before keeps its own attributes.
    async fn finish(&self, state: &State, has_changed: bool) -> io::Result<()> {
        let (
            Some(original),
            Some(Place {
                parent,
                entry: Some(copy),
            }),
        ) = (&self.source.entry, &self.target)
        else {
            return Ok(());
        };
        if !state.is_posix || !original.has_posix_attributes() || (!self.is_new && self.path.is_empty()) {
            return Ok(());
        }
        let is_untouched = !self.is_new && !has_changed;
        if is_untouched && compare::need((&self.source.parent, original), (parent, copy)).await == Need::Nothing {
            return Ok(());
        }
        parent
            .set_attributes(copy, original, self.source.parent.xattrs(original).await?)
            .await
    }
}

/// Removes the obstacle if `--delete` allows, and then copies the file or creates the directory.
async fn bring(state: &State, mut item: FileCopy, obstacle: Option<Box<Entry>>) -> io::Result<Step> {
    if let (Some(obstacle), Some(into)) = (obstacle, &item.into) {
        let kind = if obstacle.is_directory() {
            "a directory"
        } else {
            "a file or link"
        };
        if !state.options.delete || !remove(state, into, item.path.clone(), *obstacle).await {
            return Err(io::Error::other(format!(
                "the target has {kind} of this name: remove it, or use --delete"
            )));
        }
    }
    if !item.entry.is_directory() {
        return Ok(if item.run(state).await? {
            Step::Changed
        } else {
            Step::Unchanged
        });
    }

    if let Some(into) = item.into.as_ref().filter(|_| !state.options.dry_run) {
        item.old = Some(into.make_directory(&item.entry.name, item.entry.owner).await?);
    }
    if state.is_posix {
        state.did(Action::Create, &item.path);
    }
    Ok(Step::Created(Box::new(Job::below(item, true))))
}

impl Surplus {
    /// Deletes the entries, and then restores the directory's time and mode.
    async fn remove(self, state: &State) -> io::Result<()> {
        let Some(top) = &state.top else { return Ok(()) };
        state.check_running()?;
        let has_time = state.is_posix && !state.options.dry_run && !self.path.is_empty();
        let original = self
            .original
            .filter(|original| has_time && original.has_posix_attributes());
        let dir = descend(top, &self.path).await?;
        let has_other_mode = original.is_some() && dir.make_writable().await;
        remove_all(state, &dir, &self.path, self.entries).await;

        let Some(original) = original else { return Ok(()) };
        let parent = descend(top, &self.path[..self.path.len() - original.name.len()]).await?;
        let copy = parent.lookup(&original.name).await?.ok_or(io::ErrorKind::NotFound)?;
        if !has_other_mode && parent.is_as_new(&copy, &original) {
            Ok(())
        } else {
            parent
                .set_attributes(&copy, &original, parent.xattrs(&copy).await?)
                .await
        }
    }
}

/// Removes entries of `dir`, which is at `path`. True if none of them is left.
async fn remove_all(state: &State, dir: &Dir, path: &Bytes, entries: Vec<Entry>) -> bool {
    let (directories, files): (Vec<_>, _) = entries.into_iter().partition(Entry::is_directory);
    let of_files = stream::iter(files)
        .map(|entry| remove(state, dir, join(path, &entry.name), entry))
        .buffer_unordered(REMOVALS_MAX)
        .fold(true, async |are_gone, is_gone| are_gone && is_gone);
    let (are_files_gone, are_directories_gone) =
        tokio::join!(of_files, remove_directories(state, dir, path, directories));
    are_files_gone && are_directories_gone
}

/// Removes subdirectories of `dir`. True if none of them is left.
///
/// One at a time needs no permit, so that a deep tree cannot wait for itself. Each further one needs a permit of the whole
/// run, or the concurrency would multiply with each level.
async fn remove_directories(state: &State, dir: &Dir, path: &Bytes, mut waiting: Vec<Entry>) -> bool {
    let mut running = FuturesUnordered::new();
    let mut has_own_turn = true;
    let mut are_gone = true;
    loop {
        while let Some(entry) = waiting.pop() {
            let permit = if has_own_turn {
                None
            } else {
                state.listings.try_acquire().ok()
            };
            if !has_own_turn && permit.is_none() {
                waiting.push(entry);
                break;
            }
            has_own_turn = false;
            let removal = remove(state, dir, join(path, &entry.name), entry);
            running.push(async move { (removal.await, permit) });
        }
        let Some((is_gone, permit)) = running.next().await else {
            return are_gone;
        };
        are_gone &= is_gone;
        has_own_turn |= permit.is_none();
    }
}

/// Removes an entry with all below it, except for what the filter leaves out. True if it is gone.
fn remove<'a>(state: &'a State, dir: &'a Dir, path: Bytes, entry: Entry) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let removed = async {
            state.check_running()?;
            if path.len() > PATH_BYTES_MAX {
                return Err(rustix::io::Errno::NAMETOOLONG.into());
            }
            // A mount point or a subvolume's root cannot be removed, so emptying it would only do harm.
            if state.mount_points.contains(&path) {
                return Err(io::Error::other(
                    "this is a mount point, so its files stay: unmount it, or use --exclude",
                ));
            }
            if entry.is_subvolume_root() {
                let problem = "this is a subvolume, so its files stay: use `globalfs subvolume delete`, or --exclude";
                return Err(io::Error::other(problem));
            }

            if entry.kind == Kind::Directory {
                let inner = dir.enter(&entry).await?;
                let has_other_mode = !state.options.dry_run && inner.make_writable().await;
                if !remove_all(state, &inner, &path, inner.list().await?).await {
                    if has_other_mode {
                        dir.set_attributes(&entry, &entry, dir.xattrs(&entry).await?).await?;
                    }
                    return Ok(false);
                }
            }

            if !state.options.dry_run {
                let _turn = state.removals.acquire().await;
                dir.remove(&entry).await?;
            }
            if state.is_posix || !entry.is_directory() {
                state.did(Action::Delete, &path);
            }
            Ok(true)
        };
        state.options.filter.admits(&path, entry.is_directory()) && state.check(&path, removed.await) == Some(true)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_ordered_by_their_bytes_and_a_prefix_precedes_its_object() {
        let sorted = [
            ("B", Kind::File),
            ("a", Kind::Directory),
            ("a", Kind::File),
            ("a.b", Kind::Directory),
        ];
        let mut entries = sorted.map(|(name, kind)| {
            let mut entry = Entry::default();
            (entry.name, entry.kind) = (name.into(), kind);
            entry
        });
        entries.reverse();
        entries.sort_by(order);
        assert_eq!(
            entries.map(|entry| (entry.name, entry.kind)),
            sorted.map(|(name, kind)| (Bytes::from(name), kind))
        );
    }
}
