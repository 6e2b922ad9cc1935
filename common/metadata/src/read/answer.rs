//! Answers to reads, straight from a group's rows: bounded work, no state of their own, so that many threads may read
//! one store at once.
//!
//! A read has three kinds of results: an answer, a refusal for the client (the inner error, such as a stale handle), or
//! a failure of the store (the outer error). A read of a past *moment* runs the same code on a view of the rows as they
//! were then. A name and its inode may be in different groups, so lookups and listings have attributes only for the
//! inodes whose *home* is this group.

use bytes::{Bytes, BytesMut};
use multicast::ids::{GroupId, SessionId};

use crate::error::Error;
use crate::read::imports;
use crate::read::layout::layout;
use crate::read::viewer::Viewer;
use crate::rows::history::{self, AsOf};
use crate::rows::locks::{conflict, open_locks};
use crate::rows::pieces::{Piece, pieces_of};
use crate::rows::store::Store;
use crate::rows::{self, BlobRow, Counters, ListingRow, LockRow, copies, keys, moves, subvolume};
use crate::wire::access::Access;
use crate::wire::copies::POLICY_XATTR;
use crate::wire::imports::{FolderId, ITEMS_MAX, RecordKey, RecordedName};
use crate::wire::op::LockRange;
use crate::wire::outcome::{Errno, OpError};
use crate::wire::publish::{PAGE_XATTR_BYTES, PageRequest, SortedEntry};
use crate::wire::read::{ListEntry, ReadAnswer, ReadOp, ReadResult};
use crate::wire::types::{BlobId, Content, Dirent, Extent, FileKind, InodeId, NodeRef};
use crate::wire::validate::BATCH_MAX;
use crate::wire::values::{DirentRow, InodeRow, Source, Topology};

/// Most entries of one listing.
pub const ENTRIES_MAX: usize = 1024;
/// Most pieces of one file in one answer.
pub const EXTENTS_MAX: usize = 1024;
/// Most directories of one chain of ancestors.
pub const ANCESTORS_MAX: usize = 1024;
/// Most blobs of garbage in one answer.
pub const GARBAGE_MAX: usize = 1024;
/// A file that is held inline altogether, and not longer than this, is answered whole.
const INLINE_WHOLE_MAX: u64 = 64 << 10;

/// Answers a read.
pub fn read(store: &dyn Store, group: GroupId, op: &ReadOp) -> Result<ReadResult, Error> {
    read_as(store, group, op, Viewer::Trusted)
}

/// Answers a read with what its sender may see.
pub fn read_as(store: &dyn Store, group: GroupId, op: &ReadOp, viewer: Viewer<'_>) -> Result<ReadResult, Error> {
    match op.past() {
        Some((moment, op)) if history::is_readable(store, moment)? => {
            viewer.read(&AsOf::new(store, moment), group, &op)
        }
        Some(_) => Ok(Err(OpError::Errno(Errno::OutOfRange))),
        None => viewer.read(store, group, op),
    }
}

/// Answers a read from `store` without checking what its sender may see.
pub(crate) fn read_rows(store: &dyn Store, group: GroupId, op: &ReadOp) -> Result<ReadResult, Error> {
    let reader = Reader { store, group };
    let step = match op {
        ReadOp::Lookup { parent, name } => reader.lookup(*parent, name),
        ReadOp::GetAttr { ino } => reader.inode(*ino).map(|row| ReadAnswer::Attr(Box::new(row.attr))),
        ReadOp::ReadDir {
            dir,
            after,
            limit,
            plus,
        } => reader.list(*dir, *after, *limit, *plus),
        ReadOp::Sorted { dir, page } => reader.sorted(*dir, page),
        ReadOp::ReadLink { ino } => reader.target(*ino),
        ReadOp::Content { ino, offset, len } => reader.content(*ino, *offset, *len),
        ReadOp::GetXattr { ino, name } => reader.xattr(*ino, name),
        ReadOp::ListXattr { ino } => reader.xattrs(*ino),
        ReadOp::Ancestors { dir } => reader.ancestors(*dir),
        ReadOp::TestLock {
            ino,
            owner,
            flock,
            range,
            kind,
            session,
        } => {
            let wanted = LockRow {
                range: *range,
                session: *session,
                owner: *owner,
                kind: *kind,
                pid: 0,
            };
            reader.test_lock(*ino, *flock, wanted)
        }
        ReadOp::Usage => reader.usage(),
        ReadOp::Garbage { limit } => reader.garbage(*limit),
        ReadOp::BlobsInUse { blobs } => reader.blobs_in_use(blobs),
        ReadOp::Topology { known } => reader.topology(*known),
        ReadOp::Access { known } => {
            let found: Box<Access> = rows::read(store, &keys::access())?.unwrap_or_default();
            Ok(ReadAnswer::Access((found.version != *known).then_some(found)))
        }
        ReadOp::Places { blobs } => reader.places(blobs),
        ReadOp::Layout { ino, offset } => reader.layout(*ino, *offset),
        ReadOp::Logged { ino } => reader.logged(*ino),
        ReadOp::At { .. } => Err(refused(Errno::Malformed)),
        ReadOp::History => Ok(ReadAnswer::History(Box::new(history::status(store)?))),
        ReadOp::Snapshots => Ok(ReadAnswer::Snapshots(history::snapshots(store)?)),
        ReadOp::Resolve(bookmark) => history::resolve(store, bookmark)?
            .map(ReadAnswer::Moment)
            .map_err(refused),
        ReadOp::Subvolume(label) => Ok(ReadAnswer::Subvolume(Box::new(subvolume::status(store, *label)?))),
        ReadOp::Accounts { from } => Ok(ReadAnswer::Accounts(subvolume::accounts(store, *from)?)),
        ReadOp::Backup => Ok(ReadAnswer::Backup(crate::rows::backup::status(store)?.map(Box::new))),
        ReadOp::Activity => Ok(ReadAnswer::Activity(Box::new(crate::rows::backup::activity(store)?))),
        ReadOp::Touched { from, to, position } => history::index::touched(store, (*from, *to), position)?
            .map(|page| ReadAnswer::Touched(Box::new(page)))
            .map_err(refused),
        ReadOp::Names { ino, moment } => history::index::names(store, *ino, *moment)?
            .map(ReadAnswer::Names)
            .map_err(refused),
        ReadOp::Registry { known, after } => Ok(ReadAnswer::Registry(
            rows::registry::page(store, *known, *after)?.without_kinds(),
        )),
        ReadOp::TypedRegistry { known, after } => {
            Ok(ReadAnswer::Registry(rows::registry::page(store, *known, *after)?))
        }
        ReadOp::Uncovered => Ok(ReadAnswer::Uncovered(copies::uncovered(
            store,
            crate::wire::copies::TASKS_MAX,
        )?)),
        ReadOp::Sources => Ok(ReadAnswer::Sources(rows::sources::all(store)?)),
        ReadOp::RecordedNames { dir, folder, names } => reader.recorded_names(*dir, *folder, names),
        ReadOp::ImportRecords {
            after,
            stays_in_directory,
        } => Ok(imports::records(store, after, *stays_in_directory)?),
        ReadOp::Unreadable => Ok(imports::unreadable(store)?),
        ReadOp::Slices { keys, position } => Ok(imports::slices(store, keys, position)?),
        ReadOp::Suspensions => Ok(ReadAnswer::Suspensions(copies::suspensions(store)?.regions)),
        ReadOp::BlobSample { origin, seed } => {
            Ok(ReadAnswer::BlobSample(super::blob_sample::draw(store, *origin, *seed)?))
        }
        ReadOp::Copies => Ok(ReadAnswer::Copies(copies::status(store)?)),
        ReadOp::PendingCopies { direction, queue } => Ok(ReadAnswer::PendingCopies(copies::first_pending(
            store, *direction, *queue,
        )?)),
    };
    match step {
        Ok(answer) => Ok(Ok(answer)),
        Err(Stop::Refused(error)) => Ok(Err(error)),
        Err(Stop::Failed(error)) => Err(error),
    }
}

/// Lists the orphans (inodes without a name that may still be open) that a session holds, by ascending number, after
/// `after`. Looks at no more than `rows` orphans, and also returns the last that it looked at if there may be more.
pub fn orphans_held(
    store: &dyn Store,
    session: SessionId,
    after: Option<InodeId>,
    rows: usize,
) -> Result<(Vec<InodeId>, Option<InodeId>), Error> {
    let Some(from) = after.map_or(Some(0), |ino| ino.0.checked_add(1)) else {
        return Ok((Vec::new(), None));
    };
    let page = store.scan(
        &[keys::ORPHAN],
        &keys::of_inode(keys::ORPHAN, InodeId(from)),
        rows.max(1),
    )?;
    let is_full = page.len() == rows.max(1);
    let (mut held, mut last) = (Vec::new(), None);
    for (key, value) in page {
        let holders: Vec<SessionId> = rows::decode(&key, &value)?;
        let ino = keys::number_at(&key, 1).map(InodeId).ok_or(Error::CorruptRow { key })?;
        held.extend(holders.binary_search(&session).is_ok().then_some(ino));
        last = Some(ino);
    }
    Ok((held, last.filter(|_| is_full)))
}

/// Lists blobs that this group no longer references, oldest first, after garbage number `after`; also returns the last
/// number if there may be more. `doubtful` selects those that other groups may reference, which can stay listed for
/// years, instead of those of this group alone.
pub fn garbage_after(
    store: &dyn Store,
    doubtful: bool,
    after: u64,
    limit: usize,
) -> Result<(Vec<BlobId>, Option<u64>), Error> {
    let page = numbered_garbage(store, doubtful, after, limit.max(1))?;
    let last = page
        .last()
        .filter(|_| page.len() == limit.max(1))
        .map(|(number, _)| *number);
    Ok((page.into_iter().map(|(_, blob)| blob).collect(), last))
}

/// As [`garbage_after`], each blob with its number. One that becomes garbage again gets a new number.
///
/// # Errors
/// If a row cannot be read.
pub fn numbered_garbage(
    store: &dyn Store,
    doubtful: bool,
    after: u64,
    limit: usize,
) -> Result<Vec<(u64, BlobId)>, Error> {
    let kind = if doubtful { keys::DOUBTFUL } else { keys::GARBAGE };
    let page = store.scan(&[kind], &keys::numbered(kind, after.saturating_add(1)), limit)?;
    let number = |key: &Vec<u8>| keys::number_at(key, 1).ok_or_else(|| Error::CorruptRow { key: key.clone() });
    page.iter()
        .map(|(key, value)| Ok((number(key)?, rows::decode(key, value)?)))
        .collect()
}

/// The number of the blob that last became garbage.
///
/// # Errors
/// If the row cannot be read.
pub fn garbage_last(store: &dyn Store) -> Result<u64, Error> {
    Ok(rows::read(store, &keys::counters())?.map_or(0, |counters: Counters| counters.garbage_last))
}

/// Why a read ends without an answer.
enum Stop {
    Refused(OpError),
    /// The store failed.
    Failed(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Stop::Failed(error)
    }
}

type Step<T> = Result<T, Stop>;

fn refused(errno: Errno) -> Stop {
    Stop::Refused(OpError::Errno(errno))
}

struct Reader<'s> {
    store: &'s dyn Store,
    group: GroupId,
}

impl Reader<'_> {
    fn find(&self, ino: InodeId) -> Result<Option<InodeRow>, Error> {
        rows::read(self.store, &keys::inode(ino))
    }

    /// An inode's row. Refuses with `Moved` if the inode has left a forwarding row, and with `StaleHandle` if it is
    /// unknown.
    fn inode(&self, ino: InodeId) -> Step<InodeRow> {
        if let Some(row) = self.find(ino)? {
            return Ok(row);
        }
        match rows::read(self.store, &keys::of_inode(keys::FORWARD, ino))? {
            Some(home) => Err(Stop::Refused(OpError::Moved { ino, home })),
            None => Err(refused(Errno::StaleHandle)),
        }
    }

    fn of_kind(&self, ino: InodeId, kind: FileKind, otherwise: Errno) -> Step<InodeRow> {
        let row = self.inode(ino)?;
        if row.attr.kind == kind {
            Ok(row)
        } else {
            Err(refused(otherwise))
        }
    }

    fn lookup(&self, parent: InodeId, name: &[u8]) -> Step<ReadAnswer> {
        self.of_kind(parent, FileKind::Directory, Errno::NotDirectory)?;
        let Some(row) = rows::read::<DirentRow>(self.store, &keys::dirent(parent, name))? else {
            return Ok(ReadAnswer::Lookup(None));
        };
        let attr = self.attached(row.node)?;
        Ok(ReadAnswer::Lookup(Some((row.node, attr))))
    }

    /// The attributes of an entry's inode, if this group stores that inode.
    fn attached(&self, node: Dirent) -> Result<Option<Box<crate::wire::types::Attr>>, Error> {
        if node.home != self.group {
            return Ok(None);
        }
        Ok(self.find(node.ino)?.map(|row| Box::new(row.attr)))
    }

    fn list(&self, dir: InodeId, after: u64, limit: u32, plus: bool) -> Step<ReadAnswer> {
        self.of_kind(dir, FileKind::Directory, Errno::NotDirectory)?;
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).clamp(1, ENTRIES_MAX);
        let prefix = keys::of_inode(keys::LISTING, dir);
        let Some(from) = after.checked_add(1) else {
            return Ok(ReadAnswer::Entries {
                entries: Vec::new(),
                end: true,
            });
        };
        let page = self.store.scan(&prefix, &keys::listing(dir, from), limit)?;
        let end = page.len() < limit;
        let mut entries = Vec::with_capacity(page.len());
        for (key, value) in page {
            let row: ListingRow = rows::decode(&key, &value)?;
            let attr = if plus { self.attached(row.node)? } else { None };
            let cookie = keys::number_at(&key, prefix.len()).ok_or(Error::CorruptRow { key })?;
            entries.push(ListEntry {
                cookie,
                name: row.name,
                dirent: row.node,
                attr,
            });
        }
        Ok(ReadAnswer::Entries { entries, end })
    }

    fn sorted(
        &self,
        dir: InodeId,
        PageRequest {
            prefix,
            from,
            limit,
            xattr,
        }: &PageRequest,
    ) -> Step<ReadAnswer> {
        self.of_kind(dir, FileKind::Directory, Errno::NotDirectory)?;
        let (from, limit) = (
            from.max(prefix),
            usize::try_from(*limit).unwrap_or(usize::MAX).clamp(1, ENTRIES_MAX),
        );
        if !from.starts_with(prefix) {
            return Ok(ReadAnswer::Sorted {
                entries: Vec::new(),
                end: true,
            });
        }
        let all = keys::of_inode(keys::DIRENT, dir);
        let (mut entries, mut xattr_bytes) = (Vec::new(), 0);
        for (key, value) in self.store.scan(&all, &keys::dirent(dir, from), limit)? {
            let name = &key[all.len()..];
            if !name.starts_with(prefix) || xattr_bytes >= PAGE_XATTR_BYTES {
                return Ok(ReadAnswer::Sorted {
                    entries,
                    end: !name.starts_with(prefix),
                });
            }
            let DirentRow { node, .. } = rows::decode(&key, &value)?;
            let attr = self.attached(node)?;
            let xattr = match !xattr.is_empty() && attr.as_ref().is_some_and(|attr| attr.xattrs > 0) {
                true => self.store.get(&keys::xattr(node.ino, xattr))?.map(Bytes::from),
                false => None,
            };
            xattr_bytes += xattr.as_ref().map_or(0, Bytes::len);
            entries.push(SortedEntry {
                name: Bytes::copy_from_slice(name),
                dirent: node,
                attr,
                xattr,
            });
        }
        Ok(ReadAnswer::Sorted {
            end: entries.len() < limit,
            entries,
        })
    }

    fn recorded_names(&self, dir: InodeId, folder: FolderId, names: &[Bytes]) -> Step<ReadAnswer> {
        let row = self.of_kind(dir, FileKind::Directory, Errno::NotDirectory)?;
        if names.len() > ITEMS_MAX {
            return Err(refused(Errno::Malformed));
        }
        if row.attr.has_records_elsewhere() {
            return Err(refused(Errno::Busy));
        }

        let mut answers = Vec::with_capacity(names.len());
        for name in names {
            let dirent = rows::read::<DirentRow>(self.store, &keys::dirent(dir, name))?.map(|row| row.node);
            let attr = match dirent {
                Some(node) => self.attached(node)?,
                None => None,
            };
            let key = RecordKey {
                dir,
                folder,
                name: name.clone(),
            };
            let record = rows::read(self.store, &keys::import_record(&key))?;
            answers.push(RecordedName { dirent, attr, record });
        }
        Ok(ReadAnswer::RecordedNames(answers))
    }

    fn target(&self, ino: InodeId) -> Step<ReadAnswer> {
        self.of_kind(ino, FileKind::Symlink, Errno::Invalid)?;
        let key = keys::of_inode(keys::SYMLINK, ino);
        let target = rows::read(self.store, &key)?.ok_or(Error::CorruptRow { key })?;
        Ok(ReadAnswer::Target(target))
    }

    fn content(&self, ino: InodeId, offset: u64, len: u64) -> Step<ReadAnswer> {
        let row = self.inode(ino)?;
        if row.attr.kind != FileKind::File {
            let directory = row.attr.kind == FileKind::Directory;
            return Err(refused(if directory { Errno::IsDirectory } else { Errno::Invalid }));
        }
        let content = match self.whole_inline(&row)? {
            Some(bytes) => Content::Inline(bytes),
            // Extents beyond the end may be awaiting deferred deletion.
            None => self.pieces(&row, offset, offset.saturating_add(len).min(row.attr.size))?,
        };
        Ok(ReadAnswer::Content {
            attr: Box::new(row.attr),
            content,
        })
    }

    fn layout(&self, ino: InodeId, offset: u64) -> Step<ReadAnswer> {
        Ok(ReadAnswer::Layout(layout(self.store, &self.inode(ino)?, offset)?))
    }

    fn logged(&self, ino: InodeId) -> Step<ReadAnswer> {
        self.inode(ino)?;
        Ok(ReadAnswer::Logged(rows::compaction::logged_file(self.store, ino)?))
    }

    /// The whole content of a small file that is entirely inline.
    fn whole_inline(&self, row: &InodeRow) -> Result<Option<Bytes>, Error> {
        // `allocated` counts all pieces, so it equals `inline_bytes` only if every piece is inline.
        if row.attr.allocated != u64::from(row.inline_bytes) || u64::from(row.inline_bytes) > INLINE_WHOLE_MAX {
            return Ok(None);
        }
        if row.extents == 0 {
            return Ok(Some(Bytes::new()));
        }
        let mut whole = BytesMut::new();
        for piece in pieces_of(self.store, row, 0, usize::MAX)? {
            if piece.start >= row.attr.size {
                break;
            }
            let Source::Inline(bytes) = piece.source else {
                return Ok(None);
            };
            if piece.end > INLINE_WHOLE_MAX {
                return Ok(None);
            }
            whole.resize(usize::try_from(piece.start).unwrap_or(usize::MAX), 0);
            whole.extend_from_slice(&bytes);
        }
        Ok(Some(whole.freeze()))
    }

    fn pieces(&self, row: &InodeRow, start: u64, end: u64) -> Result<Content, Error> {
        let pieces = pieces_of(self.store, row, start, EXTENTS_MAX)?;
        let cut = pieces.len() == EXTENTS_MAX && pieces.last().is_some_and(|piece| piece.end < end);
        let mut extents = Vec::new();
        let mut inline = Vec::new();
        for Piece { start, end, source } in pieces.into_iter().take_while(|piece| piece.start < end) {
            let len = end - start;
            match source {
                Source::Zero => extents.push(Extent {
                    offset: start,
                    len,
                    source: None,
                }),
                Source::Blob(range) => extents.push(Extent {
                    offset: start,
                    len,
                    source: Some(range),
                }),
                Source::Inline(bytes) => inline.push((start, bytes)),
            }
        }
        if inline.is_empty() {
            return Ok(Content::Extents { extents, more: cut });
        }
        Ok(Content::Mixed {
            extents,
            inline,
            more: cut,
        })
    }

    fn xattr(&self, ino: InodeId, name: &[u8]) -> Step<ReadAnswer> {
        self.inode(ino)?;
        match self.store.get(&keys::xattr(ino, name))? {
            Some(value) => Ok(ReadAnswer::Xattr(Bytes::from(value))),
            None => Err(refused(Errno::NoXattr)),
        }
    }

    fn xattrs(&self, ino: InodeId) -> Step<ReadAnswer> {
        if self.inode(ino)?.attr.xattrs == 0 {
            return Ok(ReadAnswer::Xattrs(Vec::new()));
        }
        let prefix = keys::of_inode(keys::XATTR, ino);
        let rows = self.store.scan(&prefix, &prefix, usize::MAX)?;
        let names = rows.iter().map(|(key, _)| Bytes::copy_from_slice(&key[prefix.len()..]));
        // The inode's data policy is stored as an xattr, but programs must not see it.
        Ok(ReadAnswer::Xattrs(names.filter(|name| name != POLICY_XATTR).collect()))
    }

    /// The chain from `dir` towards the root, each directory with its parent, as far as this group stores it.
    fn ancestors(&self, dir: InodeId) -> Step<ReadAnswer> {
        let mut row = self.of_kind(dir, FileKind::Directory, Errno::NotDirectory)?;
        let mut chain = Vec::new();
        loop {
            let InodeRow { attr, .. } = row;
            let parent = attr.parent.unwrap_or(InodeId::ROOT);
            chain.push((
                NodeRef {
                    ino: attr.ino,
                    kind: attr.kind,
                    home: attr.home,
                },
                parent,
            ));
            if attr.ino == InodeId::ROOT || chain.len() == ANCESTORS_MAX {
                return Ok(ReadAnswer::Ancestors(chain));
            }
            match self.find(parent)? {
                Some(next) => row = next,
                None => return Ok(ReadAnswer::Ancestors(chain)),
            }
        }
    }

    fn test_lock(&self, ino: InodeId, flock: bool, wanted: LockRow) -> Step<ReadAnswer> {
        self.inode(ino)?;
        let held: Vec<LockRow> = open_locks(self.store, &keys::locks(ino, flock))?;
        let found: Option<(SessionId, u32, _, LockRange)> =
            conflict(&held, &wanted).map(|lock| (lock.session, lock.pid, lock.kind, lock.range));
        Ok(ReadAnswer::Lock(found))
    }

    fn usage(&self) -> Step<ReadAnswer> {
        let Counters { inodes, bytes, .. } = rows::read(self.store, &keys::counters())?.unwrap_or_default();
        Ok(ReadAnswer::Usage { inodes, bytes })
    }

    fn garbage(&self, limit: u32) -> Step<ReadAnswer> {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX).min(GARBAGE_MAX);
        let mut blobs = garbage_after(self.store, false, 0, limit)?.0;
        if blobs.len() < limit {
            blobs.extend(garbage_after(self.store, true, 0, limit - blobs.len())?.0);
        }
        blobs.truncate(limit);
        Ok(ReadAnswer::Garbage(blobs))
    }

    fn topology(&self, known: u64) -> Step<ReadAnswer> {
        let found: Option<Topology> = rows::read(self.store, &keys::topology())?;
        Ok(ReadAnswer::Topology(found.filter(|found| found.version > known)))
    }

    fn places(&self, blobs: &[BlobId]) -> Step<ReadAnswer> {
        if blobs.len() > BATCH_MAX {
            return Err(refused(Errno::Malformed));
        }
        let places = |&blob: &BlobId| {
            let row = rows::read::<BlobRow>(self.store, &keys::blob(blob))?;
            row.filter(|row| row.references > 0)
                .map(|_| copies::places(self.store, blob))
                .transpose()
        };
        Ok(ReadAnswer::Places(
            blobs.iter().map(places).collect::<Result<_, Error>>()?,
        ))
    }

    fn blobs_in_use(&self, blobs: &[BlobId]) -> Step<ReadAnswer> {
        if blobs.len() > BATCH_MAX {
            return Err(refused(Errno::Malformed));
        }
        let (mut used, mut garbage) = (Vec::new(), Vec::new());
        for &blob in blobs {
            match rows::read::<BlobRow>(self.store, &keys::blob(blob))? {
                Some(row) if row.references > 0 => used.push(blob),
                Some(_) => garbage.push(blob),
                None => {}
            }
        }
        Ok(ReadAnswer::BlobsInUse {
            used,
            garbage,
            moves: moves(self.store)?,
        })
    }
}
