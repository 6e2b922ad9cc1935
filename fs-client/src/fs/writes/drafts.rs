//! Drafts: new files that are open on this mount and not in the metadata yet.
//!
//! With [`Creation::Deferred`], a new file that is opened for writing exists at once on this mount, and is created in
//! the metadata together with its first content: one update instead of two, and open(2) does not wait. The kernel
//! creates a name only after a lookup has missed, so conflicts are rare. If the name is taken by then, the data go
//! where open(2) would have put them: into the existing file.
//!
//! A draft ends when the file is flushed, when an operation needs it in the metadata, before any change that may
//! causally depend on it (see [`super::causes`]), or after [`DRAFT_AGE_MAX`].
//!
//! To *publish* a draft is to create its file without content; to *settle* it is to flush it with its content. If the
//! file ends up under another inode number, the draft's number *stands for* that inode while its handles are open.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use metadata::wire::op::{Change, FsOp, NewNode, SetAttr};
use metadata::wire::outcome::{Done, OpError};
use metadata::wire::types::{Attr, Dirent, FileKind, InodeId, NAME_BYTES_MAX, NodeRef, TimeNs};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::Writes;
use super::causes::Thread;
use super::state::Failure;
use crate::config::Creation;
use crate::errno::Errno;
use crate::fs::attrs::inode::FLUSH_PATIENCE;
use crate::fs::file::OpenFile;
use crate::fs::names::entries::gone;
use crate::fs::names::facts::Facts;
use crate::fs::{CreateOutcome, Fs, FsResult, NewEntry};

/// A draft that stays open is published at this age.
const DRAFT_AGE_MAX: Duration = Duration::from_millis(50);
/// More inode numbers are reserved when this many are left: a reservation takes as long as a few hundred creates.
const NUMBERS_LOW: u64 = 256;
/// The keeper task sleeps after this many polls without a draft. Polls are half of [`DRAFT_AGE_MAX`] apart.
const IDLE_POLLS: u32 = 20;
/// Files with set-id bits are never drafts: only the metadata can clear the bits atomically with a write.
const SET_ID: u16 = 0o6000;

/// A file that the metadata do not have.
#[derive(Debug)]
pub struct Draft {
    parent: NodeRef,
    name: Bytes,
    entry: NewEntry,
    /// `O_TRUNC`: if another file has taken the name, it is truncated.
    truncates: bool,
    /// The attributes that the file will have, except for the times.
    attr: Arc<Attr>,
    since: Instant,
    /// The draft's position in the order of creation on this mount.
    pub(super) number: u64,
    /// The thread whose next changes may depend on the draft: its author, or zero for all threads.
    pub(super) known_to: AtomicU32,
    /// The keeper task is publishing the draft.
    is_due: AtomicBool,
}

/// Drafts by directory and name. Bounded by the number of open files.
pub(super) type DraftsByName = HashMap<(InodeId, Bytes), (Arc<OpenFile>, Arc<Draft>)>;

/// The drafts of one mount, and the inode numbers reserved for further ones.
#[derive(Debug)]
pub(in crate::fs) struct Drafts {
    creation: Creation,
    pub(super) open: Mutex<DraftsByName>,
    /// The `number` of the next draft.
    next: AtomicU64,
    numbers: Mutex<BTreeMap<GroupId, ReservedInodes>>,
    /// The keeper task is polling; otherwise `first` wakes it.
    is_keeper_awake: AtomicBool,
    first: Notify,
}

/// Inode numbers of a group that this mount may give away.
#[derive(Debug, Default)]
struct ReservedInodes {
    left: Vec<Range<u64>>,
    /// A request for more numbers is under way.
    is_asking: bool,
}

impl Draft {
    pub(in crate::fs) fn parent(&self) -> NodeRef {
        self.parent
    }

    /// The operation that creates the file with this content.
    pub(in crate::fs) fn op(&self, changes: Vec<Change>) -> FsOp {
        op(self.parent, &self.name, self.attr.ino, &self.entry, changes)
    }

    /// True if the author may write to the file that has taken the name. Supplementary groups are unknown here, so only
    /// root and the owner may.
    fn may_write(&self, there: &Attr) -> bool {
        self.entry.uid == 0 || self.entry.uid == there.uid
    }

    /// True if an update touches the draft's name or inode, or moves or removes its directory.
    fn is_touched_by(&self, op: &FsOp) -> bool {
        let outline = op.outline();
        let is_node = |node: &NodeRef| node.ino == self.attr.ino || node.ino == self.parent.ino;
        outline
            .names
            .iter()
            .any(|name| name.parent.ino == self.parent.ino && *name.name == *self.name)
            || outline.nodes.iter().any(is_node)
    }
}

impl Drafts {
    pub(super) fn new(creation: Creation) -> Drafts {
        Drafts {
            creation,
            open: Mutex::default(),
            next: AtomicU64::new(0),
            numbers: Mutex::default(),
            is_keeper_awake: AtomicBool::new(false),
            first: Notify::new(),
        }
    }

    /// False if this mount never has drafts.
    pub(super) fn are_enabled(&self) -> bool {
        self.creation == Creation::Deferred
    }

    pub(in crate::fs) fn is_empty(&self) -> bool {
        !self.are_enabled() || self.open.lock().is_empty()
    }

    fn find(&self, parent: InodeId, name: &[u8]) -> Option<Arc<Draft>> {
        if !self.are_enabled() {
            return None;
        }
        let open = self.open.lock();
        if open.is_empty() {
            None
        } else {
            open.get(&(parent, Bytes::copy_from_slice(name)))?.0.draft()
        }
    }

    /// The files of the selected drafts, oldest first.
    pub(super) fn matching(&self, is_selected: impl Fn(&Draft) -> bool) -> Vec<Arc<OpenFile>> {
        if !self.are_enabled() {
            return Vec::new();
        }
        let open = self.open.lock();
        let mut meant: Vec<_> = open.values().filter(|(_, draft)| is_selected(draft)).collect();
        meant.sort_unstable_by_key(|(_, draft)| draft.number);
        meant.into_iter().map(|(file, _)| file.clone()).collect()
    }
}

impl ReservedInodes {
    fn take(&mut self) -> Option<InodeId> {
        let range = self.left.first_mut()?;
        let ino = range.next();
        if range.is_empty() {
            self.left.remove(0);
        }
        ino.map(InodeId)
    }

    fn are_low(&self) -> bool {
        self.left.iter().map(|range| range.end - range.start).sum::<u64>() <= NUMBERS_LOW
    }
}

impl Writes<'_> {
    /// Opens a new file as a draft; `None` if it must be created first. Only for a caller whose lookup has missed, and
    /// that would accept an existing file.
    pub fn draft(
        self,
        author: Thread,
        parent: InodeId,
        name: &Bytes,
        entry: &NewEntry,
        truncates: bool,
    ) -> Option<Attr> {
        let is_plain = matches!(entry.node, NewNode::File) && entry.mode & SET_ID == 0;
        let may_wait = self.state.drafts.creation == Creation::Deferred && !self.fs.is_linearizable();
        if !may_wait || !is_plain || name.is_empty() || name.len() > NAME_BYTES_MAX {
            return None;
        }
        let parent = self.fs.table.directory(parent);
        // Stale attributes will do: the group decides at creation what the file inherits.
        let above = self.fs.volume.cache().attr_hint(parent.home, parent.ino)?;
        let placement = self.fs.table.placement(parent.ino).unwrap_or(above.placement);
        // The draft takes an inode number of the directory's group, so new files must be placed in that group.
        let lives_there = placement == parent.home && above.placement == parent.home;
        let is_removed = above.nlink == 0;
        // With a default ACL, the group decides the file's permissions. A data policy is an xattr too.
        let may_have_acl = above.xattrs > u32::from(above.waits_for_copies());
        if may_have_acl && self.fs.attrs().has_default_acl_cached(parent) != Some(false) {
            return None;
        }
        if is_removed
            || !lives_there
            || !self.fs.volume.is_within_reach(parent.home)
            || self.drafted(parent.ino, name).is_some()
        {
            return None;
        }

        self.fs.check_writable(parent).ok()?;
        let entry = &self.fs.squashed(entry);
        let ino = self.take_number(parent.home)?;
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let now = TimeNs(i64::try_from(now.as_nanos()).unwrap_or(i64::MAX));
        let op = op(parent, name, ino, entry, Vec::new());
        let attr = op.newborn(&above, now)?;
        let shown = Arc::new(attr.clone());
        let draft = Arc::new(Draft {
            parent,
            name: name.clone(),
            entry: entry.clone(),
            truncates,
            attr: shown,
            since: Instant::now(),
            number: self.state.drafts.next.fetch_add(1, Ordering::Relaxed),
            known_to: AtomicU32::new(author),
            is_due: AtomicBool::new(false),
        });

        self.fs.table.open(ino, FileKind::File, parent.home);
        let file = self.fs.table.file(ino)?;
        file.is_new.store(true, Ordering::Relaxed);
        self.with_state(&file, |state| state.begin_draft(draft.clone()));
        self.state
            .drafts
            .open
            .lock()
            .insert((parent.ino, name.clone()), (file, draft));
        if !self.state.drafts.is_keeper_awake.swap(true, Ordering::AcqRel) {
            self.state.drafts.first.notify_one();
        }
        Some(attr)
    }

    /// The next reserved inode number of a group. Reserves more before they run out.
    fn take_number(self, home: GroupId) -> Option<InodeId> {
        let mut numbers = self.state.drafts.numbers.lock();
        let numbers = numbers.entry(home).or_default();
        let ino = numbers.take();
        if numbers.are_low() && !std::mem::replace(&mut numbers.is_asking, true) {
            let fs = self.fs.clone();
            tokio::spawn(async move {
                let reserved = fs.volume.update(FsOp::ReserveNumbers { home }).await;
                let mut numbers = fs.writes.drafts.numbers.lock();
                let numbers = numbers.entry(home).or_default();
                numbers.is_asking = false;
                match reserved {
                    Ok(Ok(Done::Reserved { first, count })) => {
                        numbers.left.push(first.0..first.0.saturating_add(count.into()));
                    }
                    refused => {
                        tracing::debug!(group = %home, ?refused, "no inode numbers reserved; creates may wait")
                    }
                }
            });
        }
        ino
    }

    /// A draft's attributes, by name.
    pub(in crate::fs) fn drafted(self, parent: InodeId, name: &[u8]) -> Option<Arc<Attr>> {
        self.state.drafts.find(parent, name).map(|draft| draft.attr.clone())
    }

    /// A draft's attributes, by inode number.
    pub(in crate::fs) fn drafted_inode(self, ino: InodeId) -> Option<Arc<Attr>> {
        if self.state.drafts.is_empty() {
            return None;
        }
        self.fs.table.file(ino)?.draft().map(|draft| draft.attr.clone())
    }

    /// As [`Fs::node`], but first flushes the file if it is a draft, which may become another inode, or a former draft
    /// that stands for another inode.
    pub async fn settled_node(self, ino: InodeId) -> FsResult<NodeRef> {
        if let Some(file) = self.fs.table.file(ino)
            && (file.draft().is_some() || self.fs.table.stands_for(ino).is_some())
        {
            self.write_back(&file).await?;
        }
        Ok(self.fs.node(ino))
    }

    /// Before an update: flushes the drafts that it touches, and publishes those that it may depend on.
    pub(in crate::fs) async fn settle_drafts_before(self, op: &FsOp) {
        self.settle_drafts_touched(|draft| draft.is_touched_by(op)).await;
    }

    /// As [`Writes::settle_drafts_before`], before a name is created.
    pub(in crate::fs) async fn settle_drafts_named(self, parent: InodeId, name: &[u8]) {
        self.settle_drafts_touched(|draft| draft.parent.ino == parent && draft.name == name)
            .await;
    }

    async fn settle_drafts_touched(self, is_touched: impl Fn(&Draft) -> bool) {
        if !self.state.drafts.is_empty() {
            self.settle_drafts(&is_touched).await;
            self.publish_known(&is_touched).await;
        }
    }

    /// Flushes a directory's drafts before it is listed.
    pub(in crate::fs) async fn settle_drafts_in(self, dir: InodeId) {
        self.settle_drafts(|draft| draft.parent.ino == dir).await;
    }

    /// Commits a directory's drafts.
    pub(super) async fn sync_drafts_in(self, dir: InodeId) -> FsResult<()> {
        let files = self.state.drafts.matching(|draft| draft.parent.ino == dir);
        let flushes: Vec<_> = files.iter().map(|file| (file, self.spawn_flush(file))).collect();
        let mut result = Ok(());
        for (file, flush) in flushes {
            let flushed = flush.await.unwrap_or(Err(Errno::EIO));
            if file.draft().is_some() {
                result = result.and(flushed);
            }
        }
        result
    }

    /// True if there are files that the metadata do not have yet.
    pub(super) fn has_drafts(self) -> bool {
        !self.state.drafts.is_empty()
    }

    /// Flushes the selected drafts. Errors go to their own handles. The wait is bounded, as a region may be cut off.
    async fn settle_drafts(self, is_selected: impl Fn(&Draft) -> bool) {
        let files = self.state.drafts.matching(is_selected);
        if files.is_empty() {
            return;
        }
        let fs = self.fs.clone();
        let flushes: Vec<_> = files.iter().map(|file| fs.writes().spawn_flush(file)).collect();
        let all = async {
            for flush in flushes {
                let _ = flush.await;
            }
        };
        let _ = tokio::time::timeout(FLUSH_PATIENCE, all).await;
    }

    /// Unregisters a draft: its file is in the metadata, or never will be.
    pub(in crate::fs) fn end_draft(self, file: &OpenFile) {
        if let Some(draft) = self.with_state(file, |state| state.end_draft()) {
            let key = (draft.parent.ino, draft.name.clone());
            let mut open = self.state.drafts.open.lock();
            // The name may be another draft's by now.
            if open.get(&key).is_some_and(|(there, _)| there.ino == file.ino) {
                open.remove(&key);
            }
        }
    }

    /// Handles the refusal of a draft's create. After `Ok` the update can be tried again, perhaps on another inode. A
    /// permanent failure ends the draft.
    pub(super) async fn place_draft(
        self,
        file: &OpenFile,
        draft: &Draft,
        refusal: OpError,
        facts: &mut Facts,
    ) -> Result<(), Failure> {
        let placed = match refusal {
            OpError::Exists(there) => self.write_there(file, draft, there).await,
            // The draft's inode number is no longer reserved for this session.
            OpError::Errno(metadata::wire::outcome::Errno::Invalid) => {
                self.state
                    .drafts
                    .numbers
                    .lock()
                    .entry(draft.parent.home)
                    .or_default()
                    .left
                    .clear();
                self.create_elsewhere(file, draft).await
            }
            error => match facts.learn(&self.fs.table, error).await {
                Ok(())
                    if facts.at_home(draft.parent) == draft.parent && facts.placement(draft.parent.ino).is_none() =>
                {
                    Ok(())
                }
                // The directory has another home or placement now. The draft's number is of no use there, because an
                // inode number encodes the group of its birth.
                Ok(()) => self.create_elsewhere(file, draft).await,
                Err(errno) => Err(errno),
            },
        };
        placed.map_err(|errno| match errno {
            Errno::ETIMEDOUT | Errno::EHOSTUNREACH | Errno::EIO => Failure::Retry(errno),
            errno => {
                let errno = gone(errno);
                self.fs.names().note_never_created(file.ino);
                self.end_draft(file);
                self.with_state(file, |state| state.refuse(errno));
                Failure::Dropped(errno)
            }
        })
    }

    /// Creates the file in the ordinary way, under a new inode number for which the draft then stands.
    async fn create_elsewhere(self, file: &OpenFile, draft: &Draft) -> FsResult<()> {
        match self
            .fs
            .names()
            .create_now(draft.parent, &draft.name, &draft.entry)
            .await?
        {
            (CreateOutcome::New(attr), _) => {
                self.stand_for(
                    file,
                    NodeRef {
                        ino: attr.ino,
                        kind: attr.kind,
                        home: attr.home,
                    },
                );
                Ok(())
            }
            (CreateOutcome::Taken(there), _) => self.write_there(file, draft, there).await,
        }
    }

    /// Another client has taken the name. open(2) would have opened that file, so the draft's data belong there.
    async fn write_there(self, file: &OpenFile, draft: &Draft, there: Dirent) -> FsResult<()> {
        if there.ino == file.ino {
            // An earlier create of this draft succeeded, and its answer was lost.
            self.end_draft(file);
            return Ok(());
        }
        if there.kind != FileKind::File {
            return Err(Errno::EEXIST);
        }
        let attr = match self.fs.attrs().attr(there).await {
            // The other file is gone again: retry the create.
            Err(Errno::ESTALE | Errno::ENOENT) => return Ok(()),
            attr => attr?,
        };
        if !draft.may_write(&attr) {
            return Err(Errno::EACCES);
        }
        if draft.truncates {
            let set = SetAttr {
                size: Some(0),
                kill_privileges: draft.entry.uid != 0,
                ..SetAttr::default()
            };
            self.fs.attrs().send_attr(there, &set).await?;
        }
        self.stand_for(file, there);
        Ok(())
    }

    /// Redirects the draft's handles to `node`.
    fn stand_for(self, file: &OpenFile, node: NodeRef) {
        if !self.fs.table.stand_for(file.ino, node) {
            self.fs.close_handle(node.ino);
        }
        self.fs.names().note_never_created(file.ino);
        self.end_draft(file);
    }
}

fn op(parent: NodeRef, name: &Bytes, ino: InodeId, entry: &NewEntry, changes: Vec<Change>) -> FsOp {
    let NewEntry { uid, gid, .. } = *entry;
    FsOp::CreateWritten {
        parent,
        name: name.clone(),
        ino,
        mode: entry.masked(),
        uid,
        gid,
        changes,
    }
}

/// Starts the keeper task, which publishes drafts that stay open.
pub(super) fn spawn_keeper(fs: &Arc<Fs>, mut ended: watch::Receiver<()>) {
    if fs.writes.drafts.creation != Creation::Deferred {
        return;
    }
    let (weak, drafts) = (Arc::downgrade(fs), fs.writes.drafts.clone());
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = drafts.first.notified() => {}
                _ = ended.changed() => return,
            }
            let mut polls_left = IDLE_POLLS;
            while polls_left > 0 {
                tokio::time::sleep(DRAFT_AGE_MAX / 2).await;
                let Some(fs) = weak.upgrade() else { return };
                let is_due = |draft: &Draft| {
                    draft.since.elapsed() >= DRAFT_AGE_MAX && !draft.is_due.swap(true, Ordering::Relaxed)
                };
                for file in drafts.matching(is_due) {
                    let fs = fs.clone();
                    tokio::spawn(async move {
                        fs.writes().publish_causes(&file).await;
                        fs.writes().publish(&file).await;
                        if let Some(draft) = file.draft() {
                            // Not published: the next poll tries again.
                            draft.is_due.store(false, Ordering::Relaxed);
                        }
                    });
                }
                polls_left = if drafts.is_empty() { polls_left - 1 } else { IDLE_POLLS };
            }
            drafts.is_keeper_awake.swap(false, Ordering::AcqRel);
            // A draft may have been opened just before the flag was cleared.
            if !drafts.is_empty() && !drafts.is_keeper_awake.swap(true, Ordering::AcqRel) {
                drafts.first.notify_one();
            }
        }
    });
}

#[cfg(test)]
mod tests;
