//! Moves the contents of a directory to another group.
//!
//! Inodes move in batches, each by one command, so an interruption leaves nothing to clean up. Batches commute, even in
//! one directory, so several are in flight. An inode that a batch cannot take moves *singly*, by a command of its own.
//!
//! A file moves only if the command lists all its names. An inode that stays in its old group is *kept*. So a move has
//! three passes:
//!
//! - The first lists the tree, and tries each inode with the first name that it finds.
//! - The second tries the kept files again, now with all their names in the tree.
//! - The third moves *large files*, which have too many extents for one command, in *steps* of one command each.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use metadata::wire::moves::{MOVED_INODES_MAX, MOVED_NAMES_MAX, NamedInode};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Fact, OpError};
use metadata::wire::read::ListEntry;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::DESTINATIONS_MAX;
use multicast::ids::GroupId;
use tokio::task::JoinSet;

use crate::errno::Errno;
use crate::fs::{Fs, FsResult, log_errno};

/// Most inodes of a batch. Other clients' updates wait while a group executes it.
const BATCH_INODES: usize = MOVED_INODES_MAX / 2;
/// Batches and single moves in flight: enough to keep two groups busy that are 140 ms apart. If the network between the
/// groups fails, the inodes in flight stay locked.
const BATCHES_MAX: usize = 32;
const SINGLES_MAX: usize = 128;
/// No further listing starts once those in flight have this total *weight*. A directory's size is unknown before it is
/// listed, so the weight is a guess: 1 if the directory has moved in a batch, which only a small one can.
const LISTINGS_MAX: usize = 128;
/// The weight of the listing of any other directory, which may be of any size.
const LARGE_LISTING: usize = 8;
/// No further directory is listed while this many entries wait.
const WAITING_MAX: usize = 100_000;
/// The inodes of a batch that was refused this many times move singly. Also bounds the restarts of a large file.
const REFUSALS_MAX: u32 = 3;
/// Large files in flight. A step of one is as much work as several batches.
const LARGE_FILES_MAX: usize = 8;
/// A large file stays if its steps make no progress for this long.
const STEP_PATIENCE: Duration = Duration::from_secs(60);
const STEP_PAUSE: Duration = Duration::from_millis(50);

/// How far the move of a tree has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MoveProgress {
    /// Directory entries listed so far.
    pub found: u64,
    /// Entries dealt with: moved, kept, removed meanwhile, or in the group already.
    pub done: u64,
    /// Inodes moved to the group.
    pub moved: u64,
    /// Inodes left in another group, because they have names outside the tree or locks, or are overwritten faster than they move.
    pub kept: u64,
}

/// What a move leaves where it is.
#[derive(Default)]
pub(crate) struct Spared {
    /// These inodes, with all below them.
    pub trees: BTreeSet<InodeId>,
    /// The inodes of these directories stay in their groups. Their placement is still set, and their contents move.
    pub directories: BTreeSet<InodeId>,
}

/// Treats an inode that is gone as an empty result, because other clients go on working in the tree.
fn unless_gone<T: Default>(result: FsResult<T>) -> FsResult<T> {
    match result {
        Err(Errno::ENOENT | Errno::ESTALE) => Ok(T::default()),
        result => result,
    }
}

/// The result of one task: a listing, a single move or a batch. Unrelated to the steps of a large file.
enum Step {
    Listed {
        dir: NodeRef,
        weight: usize,
        entries: Vec<ListEntry>,
    },
    Single(NamedInode, Fate),
    Batch(Vec<(NamedInode, Fate)>),
}

/// What an attempt to move an inode has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Moved,
    /// The inode needed no move: it is in the group already, or is a spared directory.
    WasThere,
    /// The inode stays in its old group, at least in this pass.
    Kept,
    /// Removed or renamed since it was listed.
    Gone,
    /// Its batch was full.
    Postponed,
    /// It must move singly, so it goes to the queue `Mover::apart`.
    Apart,
}

/// A move to one group.
struct Mover<'a> {
    fs: &'a Arc<Fs>,
    to: GroupId,
    progress: MoveProgress,
    spared: Spared,
    /// The directories that are still to be listed, each with the weight of its listing.
    unlisted: Vec<(NodeRef, usize)>,
    /// The inodes that wait for a batch, by the groups that their move involves, the inodes' home first.
    waiting: BTreeMap<Vec<GroupId>, VecDeque<NamedInode>>,
    /// The inodes that wait to move singly. `move_single` moves each, and returns a `Step::Single`.
    apart: VecDeque<NamedInode>,
    /// The inodes that are waiting, in flight or kept, each with its further names.
    further_names: BTreeMap<InodeId, Vec<(NodeRef, Bytes)>>,
    /// The kept inodes other than directories, for the next pass.
    kept: Vec<NamedInode>,
    /// The tasks in flight.
    steps: JoinSet<FsResult<Step>>,
    /// The number of batches in flight.
    batches: usize,
    /// The number of single moves in flight.
    singles: usize,
    /// The total weight of the listings in flight.
    listings: usize,
}

/// Moves everything below `top`, which is placed on `to` already, and adds it to `progress`. A directory is placed
/// before it is listed, so whatever the listing misses is born in the new group.
pub(crate) async fn move_below(
    fs: &Arc<Fs>,
    top: NodeRef,
    (to, spared): (GroupId, Spared),
    progress: MoveProgress,
    mut report: impl FnMut(MoveProgress),
) -> FsResult<MoveProgress> {
    let mut mover = Mover {
        spared,
        ..Mover::new(fs, to, progress)
    };
    mover.add_listing(top, fs.names().list(top).await?);
    mover.run(&mut report).await?;

    // Only now are all names of a file known, so the kept files get a second pass.
    for mut file in std::mem::take(&mut mover.kept) {
        file.names
            .extend(mover.further_names.remove(&file.node.ino).unwrap_or_default());
        // A listing may have seen an entry twice.
        file.names
            .sort_by(|(dir, name), (other_dir, other)| (dir.ino, name).cmp(&(other_dir.ino, other)));
        file.names.dedup();
        // The first pass has counted the file as kept and as done. Undo both, because this pass counts it again.
        (mover.progress.kept, mover.progress.done) = (mover.progress.kept - 1, mover.progress.done - 1);
        mover.add(file);
    }
    mover.run(&mut report).await?;
    mover.move_large_files(&mut report).await
}

/// Moves files, each with all its names.
pub(crate) async fn move_files(fs: &Arc<Fs>, files: Vec<NamedInode>, to: GroupId) -> FsResult<MoveProgress> {
    let mut mover = Mover::new(
        fs,
        to,
        MoveProgress {
            found: files.len() as u64,
            ..MoveProgress::default()
        },
    );
    files.into_iter().for_each(|file| mover.add(file));
    mover.run(&mut drop).await?;
    mover.move_large_files(&mut drop).await
}

impl<'a> Mover<'a> {
    fn new(fs: &'a Arc<Fs>, to: GroupId, progress: MoveProgress) -> Self {
        let (unlisted, waiting, apart, further_names, kept, steps) = Default::default();
        Mover {
            fs,
            to,
            progress,
            unlisted,
            waiting,
            apart,
            further_names,
            kept,
            steps,
            spared: Spared::default(),
            batches: 0,
            singles: 0,
            listings: 0,
        }
    }

    /// Runs listings and moves until none is left.
    async fn run(&mut self, report: &mut impl FnMut(MoveProgress)) -> FsResult<MoveProgress> {
        loop {
            self.spawn();
            report(self.progress);
            let Some(finished) = self.steps.join_next().await else {
                return Ok(self.progress);
            };
            self.finish(finished.unwrap_or(Err(Errno::EIO))?);
            // Listings that have arrived together share a batch.
            while let Some(finished) = self.steps.try_join_next() {
                self.finish(finished.unwrap_or(Err(Errno::EIO))?);
            }
        }
    }

    /// Tries the files that batches have left out, one step of their extents at a time.
    async fn move_large_files(mut self, report: &mut impl FnMut(MoveProgress)) -> FsResult<MoveProgress> {
        let mut files = self.kept.into_iter().filter(|file| file.node.kind == FileKind::File);
        let mut moves = JoinSet::new();
        loop {
            for file in files.by_ref().take(LARGE_FILES_MAX - moves.len()) {
                moves.spawn(move_in_steps(self.fs.clone(), file, self.to));
            }

            let Some(finished) = moves.join_next().await else {
                return Ok(self.progress);
            };
            if unless_gone(finished.unwrap_or(Err(Errno::EIO)))? {
                self.progress.kept -= 1;
                self.progress.moved += 1;
                report(self.progress);
            }
        }
    }

    /// Starts as many listings, batches and single moves as the limits allow.
    fn spawn(&mut self) {
        let waiting = self.apart.len() + self.waiting.values().map(VecDeque::len).sum::<usize>();
        while self.listings < LISTINGS_MAX
            && waiting < WAITING_MAX
            && let Some((dir, weight)) = self.unlisted.pop()
        {
            let fs = self.fs.clone();
            self.listings += weight;
            self.steps.spawn(async move {
                Ok(Step::Listed {
                    dir,
                    weight,
                    entries: unless_gone(fs.names().list(dir).await)?,
                })
            });
        }
        while self.batches < BATCHES_MAX
            && let Some(batch) = self.take_batch()
        {
            self.batches += 1;
            self.steps.spawn(move_batch(self.fs.clone(), batch, self.to));
        }
        while self.singles < SINGLES_MAX
            && let Some(inode) = self.apart.pop_front()
        {
            self.singles += 1;
            let stays = self.spared.directories.contains(&inode.node.ino);
            self.steps.spawn(move_single(self.fs.clone(), inode, self.to, stays));
        }
    }

    /// Takes the next batch from the longest queue.
    fn take_batch(&mut self) -> Option<Vec<NamedInode>> {
        self.waiting.retain(|_, queue| !queue.is_empty());
        let queue = self.waiting.values_mut().max_by_key(|queue| queue.len())?;
        // Half of the slots are kept for full batches while listings are on their way.
        if queue.len() < BATCH_INODES && self.listings > 0 && self.batches >= BATCHES_MAX / 2 {
            return None;
        }
        let mut names = 0;
        let fits = |inode: &&NamedInode| {
            names += inode.names.len();
            names <= MOVED_NAMES_MAX
        };
        let count = queue.iter().take(BATCH_INODES).take_while(fits).count();
        Some(queue.drain(..count).collect())
    }

    fn finish(&mut self, step: Step) {
        match step {
            Step::Listed { dir, weight, entries } => {
                self.listings -= weight;
                self.add_listing(dir, entries);
            }
            Step::Single(inode, fate) => {
                self.singles -= 1;
                self.note(inode, fate, LARGE_LISTING);
            }
            Step::Batch(fates) => {
                self.batches -= 1;
                fates.into_iter().for_each(|(inode, fate)| self.note(inode, fate, 1));
            }
        }
    }

    fn add_listing(&mut self, dir: NodeRef, entries: Vec<ListEntry>) {
        self.progress.found += entries.len() as u64;
        for ListEntry { name, dirent: node, .. } in entries {
            if self.spared.trees.contains(&node.ino) || (node.home == self.to && node.kind != FileKind::Directory) {
                self.progress.done += 1;
                continue;
            }
            match self.further_names.entry(node.ino) {
                Entry::Vacant(entry) => {
                    entry.insert(Vec::new());
                    self.add(NamedInode {
                        node,
                        names: vec![(dir, name)],
                    });
                }
                Entry::Occupied(mut entry) => {
                    entry.get_mut().push((dir, name));
                    self.progress.done += 1;
                }
            }
        }
    }

    /// Queues an inode for a batch or a single move. Keeps it if its names or their groups exceed one command.
    fn add(&mut self, inode: NamedInode) {
        let mut others = BTreeSet::from_iter(inode.names.iter().map(|(dir, _)| dir.home).chain([self.to]));
        others.remove(&inode.node.home);
        if inode.names.len() > MOVED_NAMES_MAX || others.len() >= DESTINATIONS_MAX {
            // The weight is unused: only a file can have that many names, and files are not listed.
            return self.note(inode, Fate::Kept, 0);
        }
        // A directory that does not move must still be placed and listed, which happens by way of `move_single`.
        if inode.node.home == self.to || self.spared.directories.contains(&inode.node.ino) {
            return self.apart.push_back(inode);
        }
        let queue = self
            .waiting
            .entry([inode.node.home].into_iter().chain(others).collect())
            .or_default();
        // Directories go first, so that the total is known early.
        if inode.node.kind == FileKind::Directory {
            queue.push_front(inode)
        } else {
            queue.push_back(inode)
        }
    }

    /// Records an inode's fate: queues the inode again, or counts it as done. A directory then awaits its listing,
    /// which will have `listing_weight`.
    fn note(&mut self, inode: NamedInode, fate: Fate, listing_weight: usize) {
        let node = match fate {
            Fate::Postponed => return self.add(inode),
            Fate::Apart => return self.apart.push_back(inode),
            Fate::WasThere if self.spared.directories.contains(&inode.node.ino) => inode.node,
            Fate::Moved | Fate::WasThere => NodeRef {
                home: self.to,
                ..inode.node
            },
            Fate::Kept | Fate::Gone => inode.node,
        };
        self.progress.done += 1;
        self.progress.moved += u64::from(fate == Fate::Moved);
        self.progress.kept += u64::from(fate == Fate::Kept);
        if node.kind == FileKind::Directory && fate != Fate::Gone {
            self.unlisted.push((node, listing_weight));
        }
        if fate == Fate::Kept && node.kind != FileKind::Directory {
            self.kept.push(inode);
        } else {
            self.further_names.remove(&node.ino);
        }
    }
}

/// Sends one batch, and returns the fate of each of its inodes.
async fn move_batch(fs: Arc<Fs>, mut inodes: Vec<NamedInode>, to: GroupId) -> FsResult<Step> {
    let mut fates = Vec::new();
    for _ in 0..REFUSALS_MAX {
        if inodes.is_empty() {
            break;
        }
        let op = FsOp::MoveInodes {
            inodes: inodes.clone(),
            to,
        };
        match fs.volume.update(op).await.map_err(|error| log_errno(&error))? {
            Ok(Done::Moved(moved)) => {
                // `moved` is in the batch's order. Inodes after the last moved one may only have exceeded the batch's
                // size, and are tried again. Any other inode that is missing cannot move in a batch.
                // `left` is the part of `moved` that is not matched yet. It is empty after the last moved inode.
                let (mut left, is_any) = (moved.iter().peekable(), !moved.is_empty());
                for inode in inodes.drain(..) {
                    let fate = match left.next_if_eq(&&inode.node.ino) {
                        Some(_) => Fate::Moved,
                        None if is_any && left.peek().is_none() => Fate::Postponed,
                        None if inode.node.kind == FileKind::Directory => Fate::Apart,
                        None => Fate::Kept,
                    };
                    fates.push((inode, fate));
                }
                moved.into_iter().for_each(|ino| fs.table.moved(ino, to));
            }
            // The first step of a large file. The others follow when all batches are done.
            Ok(Done::Staged { .. }) => fates.extend(inodes.drain(..).map(|inode| (inode, Fate::Kept))),
            // The facts list the names that have changed. Their inodes move singly, and the rest is sent again. A
            // refusal without facts means that another mount's journal first had to give up its leases on these inodes.
            Err(OpError::Stale(facts)) => {
                let name_of = |fact| {
                    if let Fact::Name { parent, name, .. } = fact {
                        Some((parent, name))
                    } else {
                        None
                    }
                };
                let changed = BTreeSet::from_iter(facts.into_iter().filter_map(name_of));
                let has_changed = |inode: &mut NamedInode| {
                    inode
                        .names
                        .iter()
                        .any(|(dir, name)| changed.contains(&(dir.ino, name.clone())))
                };
                fates.extend(inodes.extract_if(.., has_changed).map(|inode| (inode, Fate::Apart)));
            }
            _ => break,
        }
    }
    fates.extend(inodes.into_iter().map(|inode| (inode, Fate::Apart)));
    Ok(Step::Batch(fates))
}

/// Moves a file with any number of extents. False if it stays.
async fn move_in_steps(fs: Arc<Fs>, file: NamedInode, to: GroupId) -> FsResult<bool> {
    let ino = file.node.ino;
    let has_all_names = fs.attrs().attr(file.node).await?.nlink as usize == file.names.len();
    let fits = has_all_names && file.names.len() <= MOVED_NAMES_MAX;
    let op = FsOp::MoveInodes { inodes: vec![file], to };
    if !fits || op.destinations().len() > DESTINATIONS_MAX {
        return Ok(false);
    }

    let mut restarts = 0;
    let mut progressed_at = Instant::now();
    while restarts <= REFUSALS_MAX && progressed_at.elapsed() < STEP_PATIENCE {
        match fs.volume.update(op.clone()).await.map_err(|error| log_errno(&error))? {
            // The two groups disagreed on the progress, and have started over.
            Ok(Done::Staged { upto: 0, .. }) => restarts += 1,
            Ok(Done::Staged { .. }) => progressed_at = Instant::now(),
            Ok(Done::Moved(moved)) if moved == [ino] => {
                fs.table.moved(ino, to);
                return Ok(true);
            }
            // A journal gives up its leases, or the extents of an earlier attempt are being deleted.
            Err(OpError::Stale(facts)) if facts.is_empty() => tokio::time::sleep(STEP_PAUSE).await,
            _ => break,
        }
    }
    Ok(false)
}

/// Moves whatever the inode's first name stands for by now. A directory is placed first; with `stays` it is only
/// placed.
async fn move_single(fs: Arc<Fs>, inode: NamedInode, to: GroupId, stays: bool) -> FsResult<Step> {
    let (node, (parent, name)) = (inode.node, &inode.names[0]);
    let moving = async {
        if node.kind == FileKind::Directory {
            fs.names().set_placement(node, to).await?;
        }
        if node.home == to || stays {
            return Ok(false);
        }
        // The listing is almost always still right, which saves a lookup. After a refusal, `move_inode` looks up the
        // name.
        let op = FsOp::MoveInode {
            parent: *parent,
            name: name.clone(),
            node,
            to,
        };
        match fs.volume.update(op).await.map_err(|error| log_errno(&error))? {
            Ok(_) => Ok(true),
            Err(_) => fs.names().move_inode(*parent, name, to).await,
        }
    };
    let fate = match moving.await {
        Ok(true) => Fate::Moved,
        Ok(false) => Fate::WasThere,
        Err(Errno::EMLINK | Errno::EBUSY) => Fate::Kept,
        Err(Errno::ENOENT | Errno::ESTALE) => Fate::Gone,
        Err(errno) => return Err(errno),
    };
    Ok(Step::Single(inode, fate))
}

#[cfg(test)]
mod tests;
