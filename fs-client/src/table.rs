//! The inode table: the home, reference counts and open state of each inode that the kernel knows or that is open.

use std::collections::{BTreeSet, HashMap};
use std::hash::BuildHasherDefault;
use std::sync::Arc;

use metadata::footprint::key_inode;
use metadata::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::command::Key;
use multicast::ids::GroupId;
use parking_lot::Mutex;

use crate::fs::file::OpenFile;

const SHARDS: usize = 32;
const PATH_BYTES_MAX: usize = 4096;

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

type Shard = HashMap<u64, Entry, BuildHasherDefault<InoHasher>>;

/// The open files, by their keys in invalidations.
pub type OpenKeys = Mutex<HashMap<Key, Arc<OpenFile>, BuildHasherDefault<InoHasher>>>;

#[derive(Debug)]
struct Entry {
    home: GroupId,
    kind: FileKind,
    /// A directory's last known placement.
    placement: GroupId,
    /// It waited for copies when the kernel last looked it up.
    waits_for_copies: bool,
    /// The kernel's lookup count.
    lookups: u64,
    /// Open handles.
    opens: u32,
    /// The inode has no name, and its group keeps it for this session.
    orphan: bool,
    file: Option<Arc<OpenFile>>,
    /// For a draft that became another file: the inode to which its handles are redirected.
    stands_for: Option<InodeId>,
    /// The size last sent to the kernel, in bytes.
    size: u64,
    /// The kernel has no pages older than this data version, and the file has not been written here since.
    pages_of: Option<u64>,
    /// The directory and name by which the kernel last found it; only for people.
    name: Option<(InodeId, Box<[u8]>)>,
}

/// The inode table. Grows with the inodes that the kernel caches.
#[derive(Debug)]
pub struct Table {
    shards: Box<[Mutex<Shard>]>,
    open_keys: Arc<OpenKeys>,
    /// The open inodes other than files, so that listing all that is open needs no scan of the table.
    open_others: Mutex<BTreeSet<InodeId>>,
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
        }
    }
}

impl Table {
    fn shard(&self, ino: InodeId) -> parking_lot::MutexGuard<'_, Shard> {
        self.shards[(ino.0 % SHARDS as u64) as usize].lock()
    }

    /// An inode's last known home, or else the group of its birth.
    #[must_use]
    pub fn home(&self, ino: InodeId) -> GroupId {
        self.shard(ino).get(&ino.0).map_or(ino.birth_group(), |entry| entry.home)
    }

    /// The inode's kind, if it is known here.
    #[must_use]
    pub fn kind(&self, ino: InodeId) -> Option<FileKind> {
        self.shard(ino).get(&ino.0).map(|entry| entry.kind)
    }

    /// The reference to a directory, for requests.
    #[must_use]
    pub fn directory(&self, ino: InodeId) -> NodeRef {
        NodeRef { ino, kind: FileKind::Directory, home: self.home(ino) }
    }

    /// The reference to an inode, or to the file that it stands for. An unknown inode counts as a file in its birth
    /// group.
    #[must_use]
    pub fn node(&self, ino: InodeId) -> NodeRef {
        let (home, kind, stands_for) = match self.shard(ino).get(&ino.0) {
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
        let mut shard = self.shard(ino);
        let entry = shard.get_mut(&ino.0).filter(|entry| entry.opens > 0);
        entry.map(|entry| entry.stands_for = Some(node.ino)).is_some()
    }

    /// The inode to which the handles of `ino` are redirected.
    #[must_use]
    pub fn stands_for(&self, ino: InodeId) -> Option<InodeId> {
        self.shard(ino).get(&ino.0)?.stands_for
    }

    /// The inode has moved.
    pub fn moved(&self, ino: InodeId, home: GroupId) {
        if let Some(entry) = self.shard(ino).get_mut(&ino.0) {
            entry.home = home;
        }
    }

    /// Counts a lookup. Returns true if the kernel knew the inode already.
    pub fn remember(&self, attr: &Attr) -> bool {
        let mut shard = self.shard(attr.ino);
        let entry = shard.entry(attr.ino.0).or_insert_with(|| Entry::new(attr.kind, attr.home));
        entry.home = attr.home;
        (entry.placement, entry.size) = (attr.placement, attr.size);
        entry.waits_for_copies = attr.waits_for_copies();
        entry.lookups += 1;
        entry.lookups > 1
    }

    /// Records the name by which the kernel has found an inode.
    pub fn note_name(&self, ino: InodeId, dir: InodeId, name: &[u8]) {
        if let Some(entry) = self.shard(ino).get_mut(&ino.0)
            && entry.name.as_ref().is_none_or(|known| (known.0, &*known.1) != (dir, name))
        {
            entry.name = Some((dir, name.into()));
        }
    }

    /// An inode's path by those names. It begins with an inode's number if they do not lead to the root.
    #[must_use]
    pub fn path(&self, mut ino: InodeId) -> String {
        let mut path = String::new();
        // Outdated names may form a loop.
        while ino != InodeId::ROOT && path.len() < PATH_BYTES_MAX {
            let Some((dir, name)) = self.shard(ino).get(&ino.0).and_then(|entry| entry.name.clone()) else { break };
            (path, ino) = (format!("/{}{path}", String::from_utf8_lossy(&name)), dir);
        }
        match ino {
            InodeId::ROOT if path.is_empty() => "/".into(),
            InodeId::ROOT => path,
            _ => format!("inode {}{path}", ino.0),
        }
    }

    /// True if the kernel knows the inode.
    #[must_use]
    pub fn is_known(&self, ino: InodeId) -> bool {
        self.shard(ino).get(&ino.0).is_some_and(|entry| entry.lookups > 0)
    }

    /// Counts a lookup without new attributes. Returns false if the kernel does not know the inode.
    pub fn remember_again(&self, ino: InodeId) -> bool {
        let mut shard = self.shard(ino);
        let known = shard.get_mut(&ino.0).filter(|entry| entry.lookups > 0);
        known.map(|entry| entry.lookups += 1).is_some()
    }

    /// A directory's last known placement: a guess that the group corrects.
    #[must_use]
    pub fn placement(&self, dir: InodeId) -> Option<GroupId> {
        self.shard(dir).get(&dir.0).filter(|entry| entry.lookups > 0).map(|entry| entry.placement)
    }

    /// Whether the inode waited for copies when the kernel last looked it up.
    #[must_use]
    pub fn waited_for_copies(&self, ino: InodeId) -> bool {
        self.shard(ino).get(&ino.0).is_some_and(|entry| entry.waits_for_copies)
    }

    /// The kernel drops `count` lookups. Returns the inode's home if none are left.
    pub fn forget(&self, ino: InodeId, count: u64) -> Option<GroupId> {
        let mut shard = self.shard(ino);
        let entry = shard.get_mut(&ino.0)?;
        entry.lookups = entry.lookups.saturating_sub(count);
        let home = (entry.lookups == 0).then_some(entry.home);
        if entry.is_unused() {
            shard.remove(&ino.0);
        }
        home
    }

    /// A handle is opened.
    pub fn open(&self, ino: InodeId, kind: FileKind, home: GroupId) {
        let mut shard = self.shard(ino);
        let entry = shard.entry(ino.0).or_insert_with(|| Entry::new(kind, home));
        entry.opens += 1;
        if entry.file.is_none() && kind == FileKind::File {
            let file = Arc::new(OpenFile::new(ino));
            file.kernel_view.note_size(entry.size);
            entry.file = Some(file.clone());
            self.open_keys.lock().insert(key_inode(ino), file);
        } else if entry.file.is_none() {
            self.open_others.lock().insert(ino);
        }
    }

    /// Records a file's data version at an open. True if the kernel's pages are of that version; otherwise it must drop
    /// them.
    #[must_use]
    pub fn keep_pages(&self, ino: InodeId, version: Option<u64>) -> bool {
        let mut shard = self.shard(ino);
        let Some(entry) = shard.get_mut(&ino.0) else { return false };
        let is_written = entry.file.as_ref().is_none_or(|file| file.kernel_view.note_open());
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
        let Some(entry) = shard.get_mut(&ino.0) else { return CloseOutcome::default() };
        entry.opens = entry.opens.saturating_sub(1);
        if entry.opens > 0 {
            return CloseOutcome::default();
        }
        self.open_others.lock().remove(&ino);
        let orphan_of = std::mem::take(&mut entry.orphan).then_some(entry.home);
        let stood_for = entry.stands_for.take();
        if let Some(file) = entry.file.take() {
            self.open_keys.lock().remove(&key_inode(ino));
            entry.pages_of = entry.pages_of.filter(|_| !file.kernel_view.is_written());
        }
        if entry.is_unused() {
            shard.remove(&ino.0);
        }
        CloseOutcome { orphan_of, stood_for }
    }

    /// True if there are open handles.
    #[must_use]
    pub fn is_open(&self, ino: InodeId) -> bool {
        self.shard(ino).get(&ino.0).is_some_and(|entry| entry.opens > 0)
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
        match self.shard(ino).get_mut(&ino.0) {
            Some(entry) if entry.opens > 0 => {
                entry.orphan = true;
                true
            }
            _ => false,
        }
    }

    /// True if the inode has no name, and is kept because it is open here.
    #[must_use]
    pub fn is_orphan(&self, ino: InodeId) -> bool {
        self.shard(ino).get(&ino.0).is_some_and(|entry| entry.orphan)
    }

    /// The orphan has got a name: its last close need not release it.
    pub fn adopt(&self, ino: InodeId) {
        if let Some(entry) = self.shard(ino).get_mut(&ino.0) {
            entry.orphan = false;
        }
    }

    /// The state of an open file.
    #[must_use]
    pub fn file(&self, ino: InodeId) -> Option<Arc<OpenFile>> {
        self.shard(ino).get(&ino.0)?.file.clone()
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
            let wanted = shard.iter().filter(|(_, entry)| is_wanted(entry));
            let mut found: Vec<_> = wanted.filter_map(|(ino, entry)| Some((*ino, entry.file.clone()?))).collect();
            found.sort_unstable_by_key(|(ino, _)| *ino);
            files.extend(found.into_iter().map(|(_, file)| file));
        }
        files
    }
}

impl Entry {
    fn new(kind: FileKind, home: GroupId) -> Entry {
        Entry {
            home,
            kind,
            placement: home,
            waits_for_copies: false,
            lookups: 0,
            opens: 0,
            orphan: false,
            file: None,
            stands_for: None,
            size: 0,
            pages_of: None,
            name: None,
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
        let is_known = || table.open_keys().lock().get(&key_inode(ino)).is_some_and(|file| file.ino == ino);
        (0..2).for_each(|_| table.open(ino, FileKind::File, home));
        table.close(ino);
        assert!(is_known());
        table.close(ino);
        assert!(!is_known());
    }

    #[test]
    fn pages_are_kept_while_the_content_is_that_of_the_last_opening_and_nobody_writes() {
        let table = Table::default();
        let (ino, home) = (InodeId(7), GroupId(1));
        table.remember(&Attr::blank(NodeRef { ino, kind: FileKind::File, home }));
        let open = |version| {
            table.open(ino, FileKind::File, home);
            table.keep_pages(ino, version)
        };
        assert!(!open(Some(1)), "nobody knows what the kernel has");
        assert!(open(Some(1)) && !open(Some(2)) && open(Some(2)));
        assert!(!open(None) && !open(Some(2)), "it may have been another one in between");
        table.file(ino).unwrap().kernel_view.note_write();
        assert!(!open(Some(2)) && open(Some(2)));
        for _ in 0..8 {
            table.close(ino);
        }
        assert!(open(Some(2)), "also when it was closed");
        table.file(ino).unwrap().kernel_view.note_write();
        table.close(ino);
        assert!(!open(Some(2)), "what was written may have been lost");
    }
}
