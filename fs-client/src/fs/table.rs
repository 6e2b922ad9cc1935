//! The inode table: the home, reference counts and open state of each inode that the kernel knows or that is open.
//!
//! The kernel names an inode only by its number, but a request needs its *home*, the group that holds it. An entry
//! stays while the kernel has a lookup count for the inode or a handle is open. To bound the table, the mount asks the
//! kernel to forget the least recently used inodes. Each entry also has a handover record, from which the mount's next
//! process restores it.

use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use crossbeam_channel::{Receiver, Sender};
use metadata::wire::footprint::key_inode;
use metadata::wire::subvolume::Label;
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::command::Key;
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::file::OpenFile;
use super::losses::Losses;
use crate::handover::{Handover, Record, Recorded, SLOT_BYTES};

const SHARDS: usize = 32;
const PATH_BYTES_MAX: usize = 4096;
/// The memory of an entry without its name: the entry, its record, its share of a hash table that is a quarter to half
/// full, and the rounding of allocations.
const ENTRY_BYTES: usize = size_of::<Entry>() + SLOT_BYTES + 72;
/// What the mount keeps in addition for a directory, without two more copies of its name.
const DIRECTORY_BYTES: usize = 400;
/// The table is checked each time it may have grown by `1 / STEPS` of its bound, and is then trimmed to that much below
/// the bound.
const STEPS: usize = 16;

/// Inode numbers are counters: spreading their low bits is all that a table needs.
#[derive(Default)]
pub struct InoHasher(u64);

impl std::hash::Hasher for InoHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0.rotate_left(8) ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
    }

    fn write_u64(&mut self, ino: u64) {
        let mixed = (ino ^ (ino >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = mixed ^ (mixed >> 29);
    }
}

type ByInode<T> = HashMap<u64, T, BuildHasherDefault<InoHasher>>;

#[derive(Debug, Default)]
struct Shard {
    /// Boxed, because most slots of a hash table with constant turnover are empty.
    entries: ByInode<Box<Entry>>,
    /// The state of those inodes of `entries` that are open regular files.
    files: ByInode<Arc<OpenFile>>,
}

/// The open files, by their keys in invalidations.
pub type OpenKeys = Mutex<HashMap<Key, Arc<OpenFile>, BuildHasherDefault<InoHasher>>>;

#[derive(Debug)]
struct Entry {
    home: GroupId,
    kind: FileKind,
    /// A directory's last known placement.
    placement: GroupId,
    /// The inode's data policy made writers wait for copies in other regions when the kernel last looked it up.
    waits_for_copies: bool,
    /// The number of the inode's subvolume, if it is known.
    label: Option<Label>,
    /// The kernel's lookup count.
    lookups: u64,
    /// Open handles.
    opens: u32,
    /// The inode has no name, and its group keeps it for this session.
    orphan: bool,
    /// [`Table::added`] when it was last looked up, opened or offered to the kernel to forget.
    used_at: u32,
    /// For a draft (a file whose creation was deferred) that ended up as another inode, as when its name was taken
    /// meanwhile: the inode to which its handles are redirected.
    stands_for: Option<InodeId>,
    /// The size last sent to the kernel, in bytes.
    size: u64,
    /// The kernel has no pages older than this data version, and the file has not been written here since.
    pages_of: Option<u64>,
    /// The directory and name by which the kernel last found it. It may be outdated.
    name: Option<(InodeId, Box<[u8]>)>,
    /// Keeps the entry's handover record.
    recorded: Recorded,
}

/// The inode table. Grows with the inodes that the kernel caches; see [`Table::take_surplus`].
#[derive(Debug)]
pub struct Table {
    shards: Box<[Mutex<Shard>]>,
    open_keys: Arc<OpenKeys>,
    /// The number of entries that have been added so far. Wraps around.
    added: AtomicU32,
    /// A step and a channel. The channel gets a message each time that many entries have been added.
    growth: OnceLock<(u32, Sender<()>)>,
    /// The open inodes other than files, so that listing all that is open needs no scan of the table.
    open_others: Mutex<BTreeSet<InodeId>>,
    top: OnceLock<InodeId>,
    pub(super) handover: Handover,
    pub(super) losses: Arc<Losses>,
}

/// The work that remains after the last close.
#[derive(Clone, Debug, Default)]
pub struct CloseOutcome {
    /// The home of an orphan that must now be released.
    pub orphan_of: Option<GroupId>,
    /// The inode to which the handles were redirected; it must be closed, too.
    pub stood_for: Option<InodeId>,
}

impl Default for Table {
    fn default() -> Self {
        Table {
            shards: (0..SHARDS).map(|_| Mutex::default()).collect(),
            open_keys: Arc::default(),
            open_others: Mutex::default(),
            added: AtomicU32::new(0),
            growth: OnceLock::new(),
            top: OnceLock::new(),
            handover: Handover::default(),
            losses: Arc::new(Losses::restore(Handover::default())),
        }
    }
}

impl Table {
    /// The inodes that the mount's previous process knew. None is open yet.
    pub(super) fn restore(handover: Handover) -> Table {
        let table = Table {
            handover,
            losses: Arc::new(Losses::restore(handover)),
            ..Table::default()
        };
        for record in handover.inherited() {
            match record {
                Record::Top(ino) => table.note_top(ino),
                Record::Inode {
                    node,
                    placement,
                    waits_for_copies,
                    label,
                    lookups,
                    orphan,
                    ..
                } => {
                    let mut entry = Entry {
                        placement,
                        waits_for_copies,
                        label,
                        lookups,
                        orphan,
                        ..*Entry::new(node.kind, node.home)
                    };
                    table.record(node.ino, &mut entry);
                    table.shard(node.ino).entries.insert(node.ino.0, Box::new(entry));
                }
                _ => {}
            }
        }
        table
    }

    /// Replaces the entry's handover record. Call it after a change of one of the fields below.
    fn record(&self, ino: InodeId, entry: &mut Entry) {
        let Entry {
            home,
            kind,
            placement,
            waits_for_copies,
            label,
            lookups,
            orphan,
            stands_for,
            ..
        } = *entry;
        let node = NodeRef { ino, kind, home };
        entry.recorded = self.handover.record(Record::Inode {
            node,
            placement,
            waits_for_copies,
            label,
            lookups,
            orphan,
            stands_for,
        });
    }

    /// Changes an entry and renews its handover record. False if the inode has no entry, or `is_meant` rejects it.
    fn change(&self, ino: InodeId, is_meant: impl FnOnce(&Entry) -> bool, change: impl FnOnce(&mut Entry)) -> bool {
        let mut shard = self.shard(ino);
        let Some(entry) = shard.entries.get_mut(&ino.0).filter(|entry| is_meant(entry)) else {
            return false;
        };
        change(entry);
        self.record(ino, entry);
        true
    }

    fn shard(&self, ino: InodeId) -> parking_lot::MutexGuard<'_, Shard> {
        self.shards[(ino.0 % SHARDS as u64) as usize].lock()
    }

    /// An inode's last known home, or else the group of its birth.
    #[must_use]
    pub fn home(&self, ino: InodeId) -> GroupId {
        self.shard(ino)
            .entries
            .get(&ino.0)
            .map_or(ino.birth_group(), |entry| entry.home)
    }

    /// The directory that the mount shows.
    #[must_use]
    pub fn top(&self) -> InodeId {
        self.top.get().copied().unwrap_or(InodeId::ROOT)
    }

    pub(super) fn set_top(&self, dir: &Attr) {
        self.note_top(dir.ino);
        self.remember(dir);
    }

    fn note_top(&self, ino: InodeId) {
        self.handover
            .record_permanently(Record::Top(*self.top.get_or_init(|| ino)));
    }

    pub(crate) fn label(&self, ino: InodeId) -> Option<Label> {
        self.shard(ino).entries.get(&ino.0)?.label
    }

    pub(super) fn note_label(&self, ino: InodeId, label: Label) {
        if let Some(entry) = self.shard(ino).entries.get_mut(&ino.0) {
            entry.label = Some(label);
        }
    }

    /// The inode's kind, if it is known here.
    #[must_use]
    pub fn kind(&self, ino: InodeId) -> Option<FileKind> {
        self.shard(ino).entries.get(&ino.0).map(|entry| entry.kind)
    }

    /// The reference to a directory, for requests.
    #[must_use]
    pub fn directory(&self, ino: InodeId) -> NodeRef {
        NodeRef {
            ino,
            kind: FileKind::Directory,
            home: self.home(ino),
        }
    }

    /// The reference to an inode, or to the file that it stands for. An unknown inode counts as a file in its birth
    /// group.
    #[must_use]
    pub fn node(&self, ino: InodeId) -> NodeRef {
        let (home, kind, stands_for) = match self.shard(ino).entries.get(&ino.0) {
            Some(entry) => (entry.home, entry.kind, entry.stands_for),
            // The kernel never looks up the root.
            None if ino == InodeId::ROOT => (ino.birth_group(), FileKind::Directory, None),
            None => (ino.birth_group(), FileKind::File, None),
        };
        stands_for.map_or(NodeRef { ino, kind, home }, |other| self.node(other))
    }

    /// Opens `node` and redirects the handles of `ino` to it. Returns false if there are none: the caller must then
    /// close `node` again.
    pub fn stand_for(&self, ino: InodeId, node: NodeRef) -> bool {
        self.open(node.ino, node.kind, node.home);
        self.change(ino, |entry| entry.opens > 0, |entry| entry.stands_for = Some(node.ino))
    }

    /// The inode to which the handles of `ino` are redirected.
    #[must_use]
    pub fn stands_for(&self, ino: InodeId) -> Option<InodeId> {
        self.shard(ino).entries.get(&ino.0)?.stands_for
    }

    /// The inode has moved.
    pub fn moved(&self, ino: InodeId, home: GroupId) {
        self.change(ino, |entry| entry.home != home, |entry| entry.home = home);
    }

    /// Counts a lookup. Returns true if the kernel knew the inode already.
    pub fn remember(&self, attr: &Attr) -> bool {
        let mut shard = self.shard(attr.ino);
        let entry = shard
            .entries
            .entry(attr.ino.0)
            .or_insert_with(|| self.new_entry(attr.kind, attr.home));
        (entry.home, entry.used_at) = (attr.home, self.added.load(Ordering::Relaxed));
        (entry.placement, entry.size) = (attr.placement, attr.size);
        entry.waits_for_copies = attr.waits_for_copies();
        entry.label = Some(attr.label());
        entry.lookups += 1;
        self.record(attr.ino, entry);
        entry.lookups > 1
    }

    fn new_entry(&self, kind: FileKind, home: GroupId) -> Box<Entry> {
        let added = self.added.fetch_add(1, Ordering::Relaxed);
        if let Some((step, sender)) = self.growth.get()
            && added.is_multiple_of(*step)
        {
            // One waiting message is enough.
            let _ = sender.try_send(());
        }
        Entry::new(kind, home)
    }

    /// Sends a message whenever [`Table::take_surplus`] is due, until the table is dropped. Call it once.
    pub fn watch_growth(&self, bytes_max: usize) -> Receiver<()> {
        let (sender, receiver) = crossbeam_channel::bounded(1);
        let step = u32::try_from(bytes_max / STEPS / ENTRY_BYTES)
            .unwrap_or(u32::MAX)
            .max(1);
        let _ = self.growth.set((step, sender));
        receiver
    }

    /// The approximate memory that the inodes take, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().bytes()).sum()
    }

    /// The least recently used inodes that the kernel must forget for the table to stay within `bytes_max`. They count
    /// as used now, so that those which the kernel keeps do not stand in the way of others.
    pub fn take_surplus(&self, bytes_max: usize) -> Vec<u64> {
        let (bytes, mut surplus) = (self.bytes(), Vec::new());
        let excess = bytes.saturating_sub(bytes_max - bytes_max / STEPS);
        for shard in self.shards.iter().filter(|_| excess > 0) {
            let mut shard = shard.lock();
            let now = self.added.load(Ordering::Relaxed);
            // Each shard gives up a part of the excess in proportion to its size.
            let mut share = shard.bytes().saturating_mul(excess).div_ceil(bytes);
            let mut closed: Vec<_> = shard.entries.iter_mut().filter(|(_, entry)| entry.opens == 0).collect();
            closed.sort_by_cached_key(|(_, entry)| now.wrapping_sub(entry.used_at));
            while let Some((ino, entry)) = closed.pop().filter(|_| share > 0) {
                (entry.used_at, share) = (now, share.saturating_sub(entry.bytes()));
                surplus.push(*ino);
            }
        }
        surplus
    }

    /// Records the name by which the kernel has found an inode.
    pub fn note_name(&self, ino: InodeId, dir: InodeId, name: &[u8]) {
        if let Some(entry) = self.shard(ino).entries.get_mut(&ino.0)
            && entry
                .name
                .as_ref()
                .is_none_or(|known| (known.0, &*known.1) != (dir, name))
        {
            entry.name = Some((dir, name.into()));
        }
    }

    /// The directory in which the kernel has last found an inode.
    pub(crate) fn parent(&self, ino: InodeId) -> Option<InodeId> {
        self.shard(ino).entries.get(&ino.0)?.name.as_ref().map(|(dir, _)| *dir)
    }

    /// An inode's path, from the names that `note_name` has recorded. It begins with an inode's number if they do not
    /// lead to the top.
    #[must_use]
    pub fn path(&self, mut ino: InodeId) -> String {
        let mut path = String::new();
        // Outdated names may form a loop.
        while ino != self.top() && path.len() < PATH_BYTES_MAX {
            let Some((dir, name)) = self.shard(ino).entries.get(&ino.0).and_then(|entry| entry.name.clone()) else {
                break;
            };
            (path, ino) = (format!("/{}{path}", String::from_utf8_lossy(&name)), dir);
        }
        match ino == self.top() {
            true if path.is_empty() => "/".into(),
            true => path,
            false => format!("inode {}{path}", ino.0),
        }
    }

    /// True if the kernel knows the inode.
    #[must_use]
    pub fn is_known(&self, ino: InodeId) -> bool {
        self.shard(ino)
            .entries
            .get(&ino.0)
            .is_some_and(|entry| entry.lookups > 0)
    }

    /// Counts a lookup without new attributes. Returns false if the kernel does not know the inode.
    pub fn remember_again(&self, ino: InodeId) -> bool {
        self.change(ino, |entry| entry.lookups > 0, |entry| entry.lookups += 1)
    }

    /// A directory's last known placement: a guess that the group corrects.
    #[must_use]
    pub fn placement(&self, dir: InodeId) -> Option<GroupId> {
        self.shard(dir)
            .entries
            .get(&dir.0)
            .filter(|entry| entry.lookups > 0)
            .map(|entry| entry.placement)
    }

    /// Whether the inode waited for copies when the kernel last looked it up.
    #[must_use]
    pub fn waited_for_copies(&self, ino: InodeId) -> bool {
        self.shard(ino)
            .entries
            .get(&ino.0)
            .is_some_and(|entry| entry.waits_for_copies)
    }

    /// The kernel drops `count` lookups. Returns the inode's home if none are left.
    pub fn forget(&self, ino: InodeId, count: u64) -> Option<GroupId> {
        let mut shard = self.shard(ino);
        let entry = shard.entries.get_mut(&ino.0)?;
        entry.lookups = entry.lookups.saturating_sub(count);
        let home = (entry.lookups == 0).then_some(entry.home);
        if entry.is_unused() {
            shard.entries.remove(&ino.0);
        } else {
            self.record(ino, entry);
        }
        home
    }

    /// A handle is opened.
    pub fn open(&self, ino: InodeId, kind: FileKind, home: GroupId) {
        let mut shard = self.shard(ino);
        let Shard { entries, files } = &mut *shard;
        let entry = entries.entry(ino.0).or_insert_with(|| self.new_entry(kind, home));
        (entry.opens, entry.used_at) = (entry.opens + 1, self.added.load(Ordering::Relaxed));
        if entry.lookups == 0 {
            self.record(ino, entry);
        }
        if kind == FileKind::File && !files.contains_key(&ino.0) {
            let file = Arc::new(OpenFile::new(ino, self.handover, self.losses.clone()));
            file.kernel_view.note_size(entry.size);
            file.kernel_view.note_reach(entry.size);
            files.insert(ino.0, file.clone());
            self.open_keys.lock().insert(key_inode(ino), file);
        } else if !files.contains_key(&ino.0) {
            self.open_others.lock().insert(ino);
        }
    }

    /// Records a file's data version at an open. True if the kernel's pages are of that version; otherwise it must drop
    /// them.
    #[must_use]
    pub fn keep_pages(&self, ino: InodeId, version: Option<u64>) -> bool {
        let mut shard = self.shard(ino);
        let Shard { entries, files } = &mut *shard;
        let Some(entry) = entries.get_mut(&ino.0) else {
            return false;
        };
        let is_written = files.get(&ino.0).is_none_or(|file| file.kernel_view.note_open());
        let before = std::mem::replace(&mut entry.pages_of, version);
        !is_written && version.is_some() && before == version
    }

    /// The open files by their keys. Call no other method of the table while holding this lock.
    #[must_use]
    pub fn open_keys(&self) -> &Arc<OpenKeys> {
        &self.open_keys
    }

    /// A handle is closed, and what was written through it is flushed or given up.
    pub fn close(&self, ino: InodeId) -> CloseOutcome {
        let mut shard = self.shard(ino);
        let Shard { entries, files } = &mut *shard;
        let Some(entry) = entries.get_mut(&ino.0) else {
            return CloseOutcome::default();
        };
        entry.opens = entry.opens.saturating_sub(1);
        if entry.opens > 0 {
            return CloseOutcome::default();
        }
        self.open_others.lock().remove(&ino);
        let orphan_of = std::mem::take(&mut entry.orphan).then_some(entry.home);
        let stood_for = entry.stands_for.take();
        if let Some(file) = files.remove(&ino.0) {
            // Uncommitted data become a loss under the shard's lock, so that the next opener finds either the data or
            // their loss.
            file.give_up();
            self.open_keys.lock().remove(&key_inode(ino));
            entry.pages_of = entry.pages_of.filter(|_| !file.kernel_view.is_written());
        }
        self.losses.note_closed(ino, orphan_of.is_some());
        if entry.is_unused() {
            entries.remove(&ino.0);
        } else if orphan_of.is_some() || stood_for.is_some() {
            self.record(ino, entry);
        }
        CloseOutcome { orphan_of, stood_for }
    }

    /// True if there are open handles.
    #[must_use]
    pub fn is_open(&self, ino: InodeId) -> bool {
        self.shard(ino).entries.get(&ino.0).is_some_and(|entry| entry.opens > 0)
    }

    /// All inodes with open handles.
    #[must_use]
    pub fn open_inodes(&self) -> Vec<InodeId> {
        let mut open: Vec<InodeId> = self.open_keys.lock().values().map(|file| file.ino).collect();
        open.extend(self.open_others.lock().iter());
        open
    }

    /// The inode has lost its last name; true if it is open here, and will be released at the last close.
    pub fn become_orphan(&self, ino: InodeId) -> bool {
        self.change(ino, |entry| entry.opens > 0, |entry| entry.orphan = true)
    }

    /// True if the inode has no name, and is kept because it is open here.
    #[must_use]
    pub fn is_orphan(&self, ino: InodeId) -> bool {
        self.shard(ino).entries.get(&ino.0).is_some_and(|entry| entry.orphan)
    }

    /// The orphan has got a name: its last close need not release it.
    pub fn adopt(&self, ino: InodeId) {
        self.change(ino, |entry| entry.orphan, |entry| entry.orphan = false);
    }

    /// The state of an open file.
    #[must_use]
    pub fn file(&self, ino: InodeId) -> Option<Arc<OpenFile>> {
        self.shard(ino).files.get(&ino.0).cloned()
    }

    /// All open files.
    #[must_use]
    pub fn files(&self) -> Vec<Arc<OpenFile>> {
        self.files_where(|_| true)
    }

    /// The open files that live in a group, as far as known.
    #[must_use]
    pub fn files_at(&self, home: GroupId) -> Vec<Arc<OpenFile>> {
        self.files_where(|entry| entry.home == home)
    }

    fn files_where(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<Arc<OpenFile>> {
        let mut files = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock();
            let wanted = shard
                .files
                .iter()
                .filter(|(ino, _)| shard.entries.get(ino).is_some_and(|entry| is_wanted(entry)));
            files.extend(wanted.map(|(_, file)| file.clone()));
        }
        files.sort_unstable_by_key(|file| file.ino);
        files
    }
}

impl Shard {
    fn bytes(&self) -> usize {
        self.entries.values().map(|entry| entry.bytes()).sum()
    }
}

impl Entry {
    fn new(kind: FileKind, home: GroupId) -> Box<Entry> {
        Box::new(Entry {
            home,
            kind,
            placement: home,
            waits_for_copies: false,
            label: None,
            lookups: 0,
            opens: 0,
            orphan: false,
            used_at: 0,
            stands_for: None,
            size: 0,
            pages_of: None,
            name: None,
            recorded: Recorded::default(),
        })
    }

    fn bytes(&self) -> usize {
        let name = self.name.as_ref().map_or(0, |(_, name)| name.len());
        ENTRY_BYTES
            + if self.kind == FileKind::Directory {
                DIRECTORY_BYTES + 3 * name
            } else {
                name
            }
    }

    fn is_unused(&self) -> bool {
        self.lookups == 0 && self.opens == 0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn open_file_is_found_by_its_key_until_its_last_handle_is_closed() {
        let table = Table::default();
        let (ino, home) = (InodeId(7), GroupId(1));
        let is_known = || {
            table
                .open_keys()
                .lock()
                .get(&key_inode(ino))
                .is_some_and(|file| file.ino == ino)
        };
        (0..2).for_each(|_| table.open(ino, FileKind::File, home));
        table.close(ino);
        assert!(is_known());
        table.close(ino);
        assert!(!is_known());
    }

    #[test]
    fn surplus_is_what_was_used_longest_ago_and_is_not_open() {
        let (table, home) = (Table::default(), GroupId(1));
        let look_up = |ino| {
            table.remember(&Attr::blank(NodeRef {
                ino: InodeId(ino),
                kind: FileKind::File,
                home,
            }))
        };
        table.open(InodeId(0), FileKind::File, home);
        (0..3200).chain([1]).for_each(|ino| _ = look_up(ino));
        let bytes = table.bytes();
        assert!(table.take_surplus(2 * bytes).is_empty());
        let surplus = table.take_surplus(bytes / 2);
        assert!((1600..1800).contains(&surplus.len()), "{}", surplus.len());
        assert!(surplus.iter().all(|ino| (2..1900).contains(ino)));
        assert!(
            table.take_surplus(bytes).iter().all(|ino| !surplus.contains(ino)),
            "the kernel has kept these"
        );
    }

    #[test]
    fn pages_are_kept_while_the_content_is_that_of_the_last_opening_and_nobody_writes() {
        let table = Table::default();
        let (ino, home) = (InodeId(7), GroupId(1));
        table.remember(&Attr::blank(NodeRef {
            ino,
            kind: FileKind::File,
            home,
        }));
        let open = |version| {
            table.open(ino, FileKind::File, home);
            table.keep_pages(ino, version)
        };
        assert!(!open(Some(1)), "nobody knows what the kernel has");
        assert!(open(Some(1)) && !open(Some(2)) && open(Some(2)));
        assert!(!open(None) && !open(Some(2)), "it may have been another one in between");
        table.file(ino).unwrap().kernel_view.note_write(1);
        assert!(!open(Some(2)) && open(Some(2)));
        for _ in 0..8 {
            table.close(ino);
        }
        assert!(open(Some(2)), "also when it was closed");
        table.file(ino).unwrap().kernel_view.note_write(1);
        table.close(ino);
        assert!(!open(Some(2)), "what was written may have been lost");
    }
}
