//! Checks the invariants within one group's rows, and yields the facts for the checks across groups.
//!
//! The rows need not fit into memory. Those that belong to no inode are read first, and summed up in `GroupRows`. The
//! others are read in *windows*, each of which has all rows of a range of inodes. Finally the totals and indexes that
//! the group has recorded are compared with what the windows have added up to.
//!
//! Some rows without their inode are legitimate: those of a *deferred delete*, which removes them in steps, and those
//! that are copied ahead of a large file or directory that moves here in steps.
//!
//! A *past row* is an earlier version of a row, which history keeps. A key is one byte for the row's kind, then fields:
//! offsets 1 and 9 are those of its first two 64-bit numbers. The table in `rows/keys.rs` lists all kinds.

use std::collections::{BTreeMap, BTreeSet};

use multicast::ids::{GroupId, SessionId};
use xxhash_rust::xxh3::xxh3_64;

use super::window::{self, Cursor, Tally, next_window};
use super::{ScanFact, Subject};
use crate::error::Error;
use crate::rows::compaction::Candidate;
use crate::rows::copies::BlobCopies;
use crate::rows::history::past::Version;
use crate::rows::history::references::{self, Census};
use crate::rows::store::{Row, Store, stored_digest};
use crate::rows::{
    self, BlobRow, Counters, DeferredDelete, Departing, JournalRow, LeaseBlock, ListingRow, LockRow, Reserved, history,
    keys,
};
use crate::wire::access::{Access, SessionOwner};
use crate::wire::history::{Catalog, Recorder, Retention, Snapshot};
use crate::wire::subvolume::{Account, Amount, Label, Ledger};
use crate::wire::suspension::GroupSuspensions;
use crate::wire::types::{Attr, FileKind, InodeId};
use crate::wire::values::{COOKIE_RESERVED_MAX, DirentRow, ExtentRow, InodeRow, Moves, Source, Topology};
use crate::wire::{copies, validate};

/// The decoded rows that belong to no inode.
#[derive(Default)]
struct GroupRows {
    sessions: BTreeSet<SessionId>,
    /// The closed sessions whose locks and orphans are still being released.
    closing: BTreeSet<SessionId>,
    file_transfers: BTreeMap<InodeId, rows::FileTransfer>,
    /// The index of locks by session. The flag is true for flock(2), and false for fcntl(2).
    locked: BTreeSet<(SessionId, InodeId, bool)>,
    reserved: Vec<(SessionId, Reserved)>,
    journals: Vec<(SessionId, JournalRow)>,
    /// Each holder of leases, with the number of a `LeaseBlock` in which it has some.
    leases: BTreeSet<(SessionId, u64)>,
    /// The recorded number of deferred deletes and closing sessions.
    unfinished: u64,
    counters: Counters,
    inline_bytes_max: u32,
    tail_bytes: u64,
    recorder: Recorder,
    /// The number of past rows, their bytes, and those of their extents in blobs.
    past: (u64, u64, u64),
    census: Option<Census>,
    /// Zero if the stored counts of past references are right. Each counted past extent adds a hash of its blob, and
    /// each stored count subtracts that hash as many times. This needs no table of blobs.
    past_balance: u64,
    accounts: BTreeMap<Label, Account>,
}

/// Sums over all inodes.
#[derive(Default)]
struct Sums {
    inodes: u64,
    bytes: u64,
    deferred: u64,
    tail_bytes: u64,
    locked: BTreeSet<(SessionId, InodeId, bool)>,
    accounts: BTreeMap<Label, Account>,
}

/// Scans all rows of a group, reading `rows_at_once` of each kind at a time.
pub(super) fn check(
    group: GroupId,
    store: &dyn Store,
    rows_at_once: usize,
    see: &mut dyn FnMut(ScanFact) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut tally = Tally::default();
    let digest_stored = stored_digest(store)?;
    // The census tells which past extents are already included in the stored counts of past references. If its row is
    // unreadable, the scan below reports that.
    let census = references::census(store).unwrap_or_default();
    let (mut common, mut sums) = (
        GroupRows {
            census,
            ..GroupRows::default()
        },
        Sums::default(),
    );

    for kind in (1..keys::FOREIGN_KIND_MIN).filter(|kind| !window::OF_INODES.contains(kind)) {
        let mut cursor = Cursor::new(store, kind, rows_at_once);
        loop {
            let rows = cursor.page(&mut tally)?;
            if rows.is_empty() {
                break;
            }
            for (key, value) in rows.iter().filter(|(key, _)| *key != keys::digest()) {
                match common.take(key, value) {
                    Ok(None) => {}
                    Ok(Some(fact)) => see(fact)?,
                    Err(error) => see(unreadable(key, error)?)?,
                }
            }
            see(ScanFact::Rows(rows.len() as u64))?;
        }
    }

    let mut cursors = window::OF_INODES.map(|kind| Cursor::new(store, kind, rows_at_once));
    while let Some(rows) = next_window(&mut cursors, &mut tally)? {
        check_window(group, &rows, &common, &mut sums, see)?;
        see(ScanFact::Rows(rows.len() as u64))?;
    }

    // Compare what the group has recorded with what the rows contain.
    let wrong = |what: String| ScanFact::Wrong {
        about: Subject::Group,
        what,
    };
    if tally.digest != digest_stored {
        see(wrong(format!(
            "the stored digest is {digest_stored:032x}, but the digest of the rows is {:032x}",
            tally.digest
        )))?;
    }
    if sums.locked != common.locked {
        see(wrong("the index of locks by session is wrong".to_owned()))?;
    }
    for (session, reserved) in &common.reserved {
        if !common.sessions.contains(session) {
            see(wrong(format!(
                "inode numbers are reserved for session {session}, which is not open"
            )))?;
        }
        let last = InodeId::new(group, common.counters.inode_last);
        if reserved.blocks.iter().any(|block| block.first > last) {
            see(wrong(format!(
                "session {session} has inode numbers that were never allocated"
            )))?;
        }
    }
    for (ino, _) in common
        .file_transfers
        .iter()
        .filter(|(_, transfer)| !common.sessions.contains(&transfer.session))
    {
        see(wrong(format!(
            "inode {ino} is being moved by a session that is not open"
        )))?;
    }

    let mut leases = BTreeSet::new();
    for (session, journal) in &common.journals {
        if !common.sessions.contains(session) {
            see(wrong(format!("session {session} has a journal, but is not open")))?;
        }
        if journal.numbers.last() > Some(InodeId::new(group, common.counters.inode_last)) {
            see(wrong(format!(
                "the journal of session {session} has inode numbers that were never allocated"
            )))?;
        }
        leases.extend(journal.blocks.iter().map(|block| (*session, *block)));
    }
    if leases != common.leases {
        see(wrong("the leases do not match those that the journals list".to_owned()))?;
    }

    for label in BTreeSet::from_iter(common.accounts.keys().chain(sums.accounts.keys())) {
        let [recorded, counted] = [&common.accounts, &sums.accounts].map(|all| {
            all.get(label)
                .map_or((Amount::ZERO, None), |account| (account.used, account.root))
        });
        if recorded != counted {
            see(wrong(format!(
                "subvolume {label} records the usage and root {recorded:?}, but has {counted:?}"
            )))?;
        }
    }
    let Sums {
        inodes,
        bytes,
        deferred,
        tail_bytes,
        ..
    } = sums;
    if common.tail_bytes != tail_bytes {
        see(wrong(format!(
            "the count of tail bytes is {}, but the files have {tail_bytes}",
            common.tail_bytes
        )))?;
    }
    if (common.counters.inodes, common.counters.bytes) != (inodes, bytes) {
        see(wrong(format!(
            "the counters are {:?}, but the rows contain {inodes} inodes and {bytes} bytes",
            common.counters
        )))?;
    }

    let Recorder {
        rows,
        row_bytes,
        content_bytes,
        ..
    } = common.recorder;
    if common.past != (rows, row_bytes, content_bytes) {
        let recorded = (rows, row_bytes, content_bytes);
        see(wrong(format!(
            "the totals of history are {recorded:?}, but the past rows give {:?}",
            common.past
        )))?;
    }
    if common.past_balance != 0 {
        see(wrong(
            "the counts of past references to blobs do not match the past rows".to_owned(),
        ))?;
    }
    let count = deferred + common.closing.len() as u64;
    if common.unfinished != count {
        see(wrong(format!(
            "the count of unfinished work is {}, but the rows contain {count}",
            common.unfinished
        )))?;
    }
    Ok(())
}

/// Turns a row that cannot be decoded into a finding. Any other error ends the scan.
fn unreadable(key: &[u8], error: Error) -> Result<ScanFact, Error> {
    let about = match key.split_first() {
        Some((kind, _)) if window::OF_INODES.contains(kind) => {
            keys::number_at(key, 1).map_or(Subject::Group, |ino| Subject::Inode(InodeId(ino)))
        }
        _ => Subject::Group,
    };
    match error {
        Error::CorruptRow { key } => {
            let what = format!("cannot read row {}", key.escape_ascii());
            Ok(ScanFact::Wrong { about, what })
        }
        error => Err(error),
    }
}

/// Checks all rows of one window of inodes.
fn check_window(
    group: GroupId,
    rows: &[Row],
    common: &GroupRows,
    sums: &mut Sums,
    see: &mut dyn FnMut(ScanFact) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut window = Window::new(group, common);
    for (key, value) in rows {
        if let Err(error) = window.take(key, value) {
            see(unreadable(key, error)?)?;
        }
    }
    window.defer_delete();
    let mut wrong = Vec::new();
    window.check(sums, &mut |about, what| wrong.push(ScanFact::Wrong { about, what }));
    wrong.into_iter().try_for_each(&mut *see)?;

    // The rest are facts for the checks across groups.
    for row in window.inodes.values() {
        let Attr {
            ino,
            kind,
            nlink,
            parent,
            ..
        } = row.attr;
        see(ScanFact::Inode {
            ino,
            kind,
            nlink,
            parent,
        })?;
        if row.attr.label().is_subvolume() && !row.attr.is_subvolume_root() {
            see(ScanFact::Labelled {
                ino,
                label: row.attr.label(),
            })?;
        }
    }
    for (ino, (_, extent)) in window
        .extents
        .iter()
        .flat_map(|(ino, all)| all.iter().map(move |one| (ino, one)))
    {
        if let Source::Blob(range) = &extent.source {
            see(ScanFact::Reference {
                ino: *ino,
                blob: range.blob.id,
                len: range.blob.len_bytes,
            })?;
        }
    }
    for ((dir, name), entry) in window.dirents {
        see(ScanFact::Name {
            dir,
            name: name.into(),
            node: entry.node,
        })?;
        if let Some(label) = window
            .inodes
            .get(&dir)
            .map(|row| row.attr.label())
            .filter(|label| label.is_subvolume())
        {
            see(ScanFact::LabelledName {
                ino: entry.node.ino,
                label,
            })?;
        }
    }
    Ok(())
}

impl GroupRows {
    /// Decodes a row that belongs to no inode, and returns the fact that it yields, if any.
    fn take(&mut self, key: &[u8], value: &[u8]) -> Result<Option<ScanFact>, Error> {
        let corrupt = || Error::CorruptRow { key: key.to_vec() };
        let number = |at| keys::number_at(key, at).ok_or_else(corrupt);
        match key[0] {
            keys::SESSION => {
                SessionOwner::decode(key, value)?;
                self.sessions.insert(SessionId(number(1)?));
            }
            keys::CLOSING => drop(self.closing.insert(SessionId(number(1)?))),
            keys::LOCKED => {
                let locked = (SessionId(number(1)?), InodeId(number(9)?), key.last() == Some(&1));
                self.locked.insert(locked);
            }
            keys::BLOB => {
                let BlobRow {
                    references,
                    beyond,
                    garbage,
                } = rows::decode(key, value)?;
                let (blob, garbage) = (
                    keys::blob_of(key).ok_or_else(corrupt)?,
                    garbage.map(|number| (number, beyond)),
                );
                return Ok(Some(ScanFact::Blob {
                    blob,
                    references,
                    garbage,
                }));
            }
            kind @ (keys::GARBAGE | keys::DOUBTFUL) => {
                let number = (number(1)?, kind == keys::DOUBTFUL);
                return Ok(Some(ScanFact::Garbage {
                    blob: rows::decode(key, value)?,
                    number,
                }));
            }
            _ if key.starts_with(&keys::UNADOPTED) => {
                rows::decode::<rows::sources::Unadopted>(key, value)?;
                return Ok(Some(ScanFact::Unadopted(keys::blob_of(&key[1..]).ok_or_else(corrupt)?)));
            }
            _ if key.starts_with(&keys::SOURCE) => _ = rows::decode::<crate::wire::sources::SourceUse>(key, value)?,
            _ if key.starts_with(&keys::UNREADABLE) => drop(rows::decode::<crate::wire::types::BlobRef>(key, value)?),
            _ if key.starts_with(&keys::UNPROTECTED) => _ = rows::decode::<u64>(key, value)?,
            _ if key == keys::HAS_UNPROTECTED || key.starts_with(&keys::CONFINED) => {}
            // The directory may have left the group.
            keys::IMPORT_RECORD => drop(rows::decode::<crate::wire::imports::ImportRecord>(key, value)?),
            keys::BIRTHS => {}
            keys::FILE_TRANSFER => {
                _ = self
                    .file_transfers
                    .insert(InodeId(number(1)?), rows::decode(key, value)?)
            }
            keys::ACCOUNT => _ = self.accounts.insert(keys::label_of(key)?, rows::decode(key, value)?),
            keys::LEDGER => drop(rows::decode::<Ledger>(key, value)?),
            keys::COPIES => drop(rows::decode::<BlobCopies>(key, value)?),
            keys::PENDING => drop(rows::decode::<copies::PendingCopy>(key, value)?),
            keys::UNCOVERED => drop(rows::decode::<copies::Uncovered>(key, value)?),
            keys::BACKLOG => drop(rows::decode::<copies::Backlog>(key, value)?),
            _ if key == keys::suspensions() => drop(rows::decode::<GroupSuspensions>(key, value)?),
            _ if key == keys::bucket_generations() => {
                drop(rows::decode::<rows::copies::BucketGenerations>(key, value)?)
            }
            _ if key == keys::policy() => drop(rows::decode::<copies::Policy>(key, value)?),
            keys::RESERVED => self.reserved.push((SessionId(number(1)?), rows::decode(key, value)?)),
            keys::JOURNAL => self.journals.push((SessionId(number(1)?), rows::decode(key, value)?)),
            keys::LEASES => {
                let (block, LeaseBlock { holders }) = (number(1)?, rows::decode(key, value)?);
                self.leases
                    .extend(holders.into_iter().map(|(holder, _)| (holder, block)));
            }
            _ if key == keys::contested() => drop(rows::decode::<rows::Contested>(key, value)?),
            keys::RETIRED => drop(rows::decode::<rows::Retired>(key, value)?),
            _ if key == keys::unfinished() => self.unfinished = rows::decode::<rows::Unfinished>(key, value)?.count,
            _ if key == keys::moves() => drop(rows::decode::<Moves>(key, value)?),
            _ if key == keys::registry_head() => _ = rows::decode::<rows::registry::RegistryHead>(key, value)?,
            keys::REGISTERED => drop(rows::decode::<crate::wire::registry::Entry>(key, value)?),
            _ if key == keys::access() => drop(rows::decode::<Access>(key, value)?),
            _ if key == keys::topology() => drop(rows::decode::<Topology>(key, value)?),
            _ if key == keys::counters() => self.counters = rows::decode(key, value)?,
            _ if key == keys::volume() => {
                self.inline_bytes_max = rows::decode::<rows::Volume>(key, value)?.inline_bytes_max
            }
            _ if key == keys::tail_bytes() => self.tail_bytes = rows::decode(key, value)?,
            keys::CANDIDATE => drop(rows::decode::<Candidate>(key, value)?),
            keys::LOGGED => drop(rows::decode::<crate::wire::compaction::LoggedFile>(key, value)?),
            _ if key == keys::correction() => _ = rows::decode::<crate::rows::Correction>(key, value)?,
            _ if key == keys::recorder() => self.recorder = rows::decode(key, value)?,
            _ if key == keys::retention() => drop(rows::decode::<Retention>(key, value)?),
            _ if key == keys::catalog() => _ = rows::decode::<Catalog>(key, value)?,
            _ if key == keys::backup() => drop(rows::decode::<crate::wire::backup::Backup>(key, value)?),
            _ if key == keys::activity() => drop(rows::decode::<crate::wire::backup::Activity>(key, value)?),
            _ if key == keys::index() => drop(rows::decode::<history::index::Index>(key, value)?),
            keys::NAME => _ = keys::fields_of_name(key)?,
            keys::TOUCHES => drop(history::index::decode_touches(key, value)?),
            keys::SNAPSHOT => drop(rows::decode::<Snapshot>(key, value)?),
            keys::CALENDAR => drop(rows::decode::<history::Beat>(key, value)?),
            _ if key == keys::census() => drop(rows::decode::<Census>(key, value)?),
            keys::PAST_REFERENCES => {
                let counted = xxh3_64(key).wrapping_mul(rows::decode(key, value)?);
                self.past_balance = self.past_balance.wrapping_sub(counted);
            }
            keys::PAST => {
                let version = Version::decode(key, value)?;
                self.past.0 += 1;
                self.past.1 += (key.len() + value.len()) as u64;
                if let Some((range, len)) = version.blob()? {
                    self.past.2 += len;
                    if self.census.as_ref().is_some_and(|census| census.counts(key)) {
                        self.past_balance = self
                            .past_balance
                            .wrapping_add(xxh3_64(&keys::past_references(range.blob.id)));
                    }
                    return Ok(Some(ScanFact::Reference {
                        ino: version.ino(),
                        blob: range.blob.id,
                        len: range.blob.len_bytes,
                    }));
                }
            }
            _ => return Err(corrupt()),
        }
        Ok(None)
    }

    /// True if the session may hold locks and orphans.
    fn is_known(&self, session: SessionId) -> bool {
        self.sessions.contains(&session) || self.closing.contains(&session)
    }
}

/// All rows of a range of inodes, decoded.
struct Window<'c> {
    group: GroupId,
    common: &'c GroupRows,
    inodes: BTreeMap<InodeId, InodeRow>,
    dirents: BTreeMap<(InodeId, Vec<u8>), DirentRow>,
    /// The group to which each departed inode has moved.
    forwards: BTreeMap<InodeId, GroupId>,
    listings: BTreeMap<(InodeId, u64), ListingRow>,
    extents: BTreeMap<InodeId, Vec<(u64, ExtentRow)>>,
    /// The targets of symbolic links.
    targets: BTreeMap<InodeId, bytes::Bytes>,
    /// The number of each inode's xattrs, and the bytes of their names and values.
    xattrs: BTreeMap<InodeId, (u32, u32)>,
    orphans: BTreeMap<InodeId, Vec<SessionId>>,
    undecided: BTreeMap<InodeId, rows::Undecided>,
    /// By inode, and by whether the locks are of flock(2).
    locks: BTreeMap<(InodeId, bool), Vec<LockRow>>,
    deferred: BTreeMap<InodeId, DeferredDelete>,
    departing: BTreeMap<InodeId, Departing>,
    arriving: BTreeSet<InodeId>,
    /// For each directory, the number of entries that have changed since they were copied to another group.
    stale_copies: BTreeMap<InodeId, u64>,
}

impl<'c> Window<'c> {
    fn new(group: GroupId, common: &'c GroupRows) -> Self {
        Window {
            group,
            common,
            inodes: BTreeMap::new(),
            dirents: BTreeMap::new(),
            forwards: BTreeMap::new(),
            listings: BTreeMap::new(),
            extents: BTreeMap::new(),
            targets: BTreeMap::new(),
            xattrs: BTreeMap::new(),
            orphans: BTreeMap::new(),
            undecided: BTreeMap::new(),
            locks: BTreeMap::new(),
            deferred: BTreeMap::new(),
            departing: BTreeMap::new(),
            arriving: BTreeSet::new(),
            stale_copies: BTreeMap::new(),
        }
    }

    fn take(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let corrupt = || Error::CorruptRow { key: key.to_vec() };
        let number = |at| keys::number_at(key, at).ok_or_else(corrupt);
        let ino = InodeId(number(1)?);
        match key[0] {
            keys::INODE => drop(self.inodes.insert(ino, rows::decode(key, value)?)),
            keys::DIRENT => drop(self.dirents.insert((ino, key[9..].to_vec()), rows::decode(key, value)?)),
            keys::LISTING => drop(self.listings.insert((ino, number(9)?), rows::decode(key, value)?)),
            keys::EXTENT => self
                .extents
                .entry(ino)
                .or_default()
                .push((number(9)?, rows::decode(key, value)?)),
            keys::SYMLINK => drop(self.targets.insert(ino, rows::decode(key, value)?)),
            keys::XATTR => {
                let (count, bytes) = self.xattrs.entry(ino).or_default();
                *count += 1;
                *bytes += u32::try_from(key.len() - 9 + value.len()).map_err(|_| corrupt())?;
            }
            keys::ORPHAN => drop(self.orphans.insert(ino, rows::decode(key, value)?)),
            keys::UNDECIDED => drop(self.undecided.insert(ino, rows::decode(key, value)?)),
            keys::LOCKS => drop(
                self.locks
                    .insert((ino, key.last() == Some(&1)), rows::decode(key, value)?),
            ),
            keys::FORWARD => drop(self.forwards.insert(ino, rows::decode(key, value)?)),
            keys::DEFERRED_DELETE => drop(self.deferred.insert(ino, rows::decode(key, value)?)),
            keys::DEPARTING => drop(self.departing.insert(ino, rows::decode(key, value)?)),
            keys::ARRIVING => drop(self.arriving.insert(ino)),
            keys::STALE_COPY => *self.stale_copies.entry(ino).or_default() += 1,
            _ => return Err(corrupt()),
        }
        Ok(())
    }

    /// Excludes the invisible rows of absent inodes: those awaiting deferred deletion or copied ahead of a move.
    fn defer_delete(&mut self) {
        let unseen: BTreeSet<InodeId> = self
            .deferred
            .iter()
            .filter(|(_, deferred)| matches!(deferred, DeferredDelete::Entries))
            .map(|(ino, _)| *ino)
            .chain(self.arriving.iter().copied())
            .collect();
        self.dirents.retain(|(dir, _), _| !unseen.contains(dir));
        self.listings.retain(|(dir, _), _| !unseen.contains(dir));
        for (ino, deferred) in &self.deferred {
            if let DeferredDelete::Inode(_) = deferred {
                self.xattrs.remove(ino);
            }
        }
    }

    fn check(&self, sums: &mut Sums, note: &mut impl FnMut(Subject, String)) {
        for row in self.inodes.values() {
            let mut of_inode = |what| note(Subject::Inode(row.attr.ino), what);
            self.check_inode(row, &mut of_inode);
            self.check_content(row, &mut of_inode);
        }
        self.check_entries(note);
        self.check_strays(note);
        self.check_orphans(note);
        self.check_locks(sums, note);
        self.check_steps(note);
        self.add_to(sums);
    }

    /// Checks the rows of work that takes several steps: deferred deletes and moves of directories.
    fn check_steps(&self, note: &mut impl FnMut(Subject, String)) {
        for (ino, deferred) in &self.deferred {
            // These two kinds of deferred delete are of a present inode, and all others of an absent one.
            let is_here = self.inodes.contains_key(ino);
            if is_here != matches!(deferred, DeferredDelete::Content { .. } | DeferredDelete::StaleCopies) {
                note(
                    Subject::Inode(*ino),
                    format!("inode {ino} has the wrong deferred delete {deferred:?}"),
                );
            }
            let extents = || self.extents.get(ino).map_or(0, Vec::len) as u64;
            if let DeferredDelete::Inode(row) = deferred
                && row.extents != extents()
            {
                note(
                    Subject::Inode(*ino),
                    format!("the deferred delete of inode {ino} has a wrong extent count"),
                );
            }
        }
        for ino in self.arriving.iter().filter(|ino| self.inodes.contains_key(ino)) {
            note(
                Subject::Inode(*ino),
                format!("directory {ino} is both present and arriving in this group"),
            );
        }
        for (ino, departing) in &self.departing {
            if self.stale_copies.get(ino).copied().unwrap_or_default() != departing.stale {
                note(
                    Subject::Inode(*ino),
                    format!("directory {ino} has a wrong count of stale copies"),
                );
            }
        }
        let noted = self.stale_copies.keys();
        for ino in noted.filter(|ino| !self.departing.contains_key(ino) && !self.deferred.contains_key(ino)) {
            note(
                Subject::Inode(*ino),
                format!("directory {ino} has stale copies, but is not leaving this group"),
            );
        }
    }

    fn check_inode(&self, row: &InodeRow, note: &mut impl FnMut(String)) {
        let attr = &row.attr;
        let ino = attr.ino;
        let directory = attr.kind == FileKind::Directory;
        if attr.home != self.group {
            note(format!("inode {ino} records another group, {}, as its home", attr.home));
        }
        if !directory && attr.placement != attr.home {
            note(format!("inode {ino} has a placement, but is not a directory"));
        }
        if directory != attr.parent.is_some() {
            note(format!(
                "inode {ino} has the parent {:?} but is a {:?}",
                attr.parent, attr.kind
            ));
        }
        if self.xattrs.get(&ino).copied().unwrap_or_default() != (attr.xattrs, row.xattr_bytes) {
            note(format!("inode {ino} has a wrong count of extended attributes"));
        }
        if row.xattr_bytes > validate::XATTRS_BYTES_MAX {
            note(format!("inode {ino} has too many extended attributes"));
        }
        let target = self.targets.get(&ino).map(|target| target.len() as u64);
        if target != (attr.kind == FileKind::Symlink).then_some(attr.size) {
            note(format!(
                "inode {ino} of kind {:?} and size {} has a target of {target:?}",
                attr.kind, attr.size
            ));
        }
        if (self.orphans.contains_key(&ino) || self.undecided.contains_key(&ino)) != (attr.nlink == 0) {
            note(format!(
                "inode {ino} has {} links and is{} an orphan",
                attr.nlink,
                if attr.nlink == 0 { " not" } else { "" }
            ));
        }
        if self.forwards.contains_key(&ino) {
            note(format!(
                "inode {ino} is both present in this group and forwarded to another"
            ));
        }
        if !directory {
            return;
        }
        let names = || {
            self.dirents
                .range((ino, Vec::new())..)
                .take_while(|((dir, _), _)| *dir == ino)
        };
        let subdirectories = names()
            .filter(|(_, entry)| entry.node.kind == FileKind::Directory)
            .count();
        if attr.size != names().count() as u64 {
            note(format!(
                "directory {ino} records {} entries, but has {}",
                attr.size,
                names().count()
            ));
        }
        if row.cookie_last != attr.last_cookie() {
            note(format!(
                "directory {ino} has a version and size that do not match its last cookie"
            ));
        }
        if attr.nlink != 0 && attr.nlink as usize != 2 + subdirectories {
            note(format!(
                "directory {ino} has {} links and {subdirectories} subdirectories",
                attr.nlink
            ));
        }
    }

    fn check_content(&self, row: &InodeRow, note: &mut impl FnMut(String)) {
        let ino = row.attr.ino;
        let none = Vec::new();
        let extents = self.extents.get(&ino).unwrap_or(&none);
        let (mut allocated, mut inline, mut last) = (0, 0, 0);
        for (end, extent) in extents {
            match end.checked_sub(extent.len) {
                Some(start) if start >= last && extent.len > 0 => {}
                _ => note(format!("inode {ino} has an invalid extent that ends at {end}")),
            }
            last = *end;
            allocated += extent.len;
            match &extent.source {
                Source::Zero => {}
                Source::Blob(range) => {
                    if u64::from(range.start) + extent.len > u64::from(range.blob.content_len()) {
                        note(format!("inode {ino} refers to bytes beyond the end of a blob"));
                    }
                }
                Source::Inline(bytes) => {
                    inline += bytes.len();
                    if bytes.len() as u64 != extent.len {
                        note(format!("inode {ino} has inline data of the wrong length"));
                    }
                }
            }
            // Data beyond the end are legitimate while a truncation is still removing them.
            let is_cut = matches!(self.deferred.get(&ino), Some(DeferredDelete::Content { from }) if *end > *from);
            if matches!(extent.source, Source::Blob(_) | Source::Inline(_)) && *end > row.attr.size && !is_cut {
                note(format!("inode {ino} has data beyond its end"));
            }
        }
        if (extents.len() as u64, allocated, inline) != (row.extents, row.attr.allocated, row.inline_bytes as usize) {
            if row.attr.kind == FileKind::Directory && extents.is_empty() {
                return;
            }
            note(format!("inode {ino} has wrong totals for its content"));
        }
    }

    fn check_entries(&self, note: &mut impl FnMut(Subject, String)) {
        for ((dir, name), entry) in &self.dirents {
            let listed = self.listings.get(&(*dir, entry.cookie));
            if listed.is_none_or(|row| row.name != *name || row.node != entry.node) {
                note(
                    Subject::Inode(*dir),
                    format!(
                        "the entry {:?} in directory {dir} does not match its listing row",
                        name.escape_ascii().to_string()
                    ),
                );
            }
            let cookies = self.inodes.get(dir).map_or(0, |row| row.cookie_last);
            if entry.cookie <= COOKIE_RESERVED_MAX || entry.cookie > cookies {
                note(
                    Subject::Inode(*dir),
                    format!(
                        "the entry {:?} in directory {dir} has a wrong cookie",
                        name.escape_ascii().to_string()
                    ),
                );
            }
            if self
                .inodes
                .get(dir)
                .is_none_or(|row| row.attr.kind != FileKind::Directory)
            {
                note(
                    Subject::Inode(*dir),
                    format!(
                        "the entry {:?} is in inode {dir}, which is not a directory",
                        name.escape_ascii().to_string()
                    ),
                );
            }
        }
        if self.dirents.len() != self.listings.len() {
            note(
                Subject::Group,
                format!(
                    "the group has {} directory entries, but {} listing rows",
                    self.dirents.len(),
                    self.listings.len()
                ),
            );
        }
    }

    /// Reports rows whose inode is not in this group.
    fn check_strays(&self, note: &mut impl FnMut(Subject, String)) {
        let is_deleted = |ino: &&InodeId| {
            matches!(
                self.deferred.get(ino),
                Some(DeferredDelete::Inode(_) | DeferredDelete::Extents)
            )
        };
        let of_files = self
            .extents
            .keys()
            .filter(|ino| !is_deleted(ino) && !self.common.file_transfers.contains_key(ino));
        let of_any = self
            .targets
            .keys()
            .chain(self.xattrs.keys())
            .chain(self.orphans.keys())
            .chain(self.undecided.keys());
        let locks = self.locks.keys().map(|(ino, _)| ino);
        for ino in of_files
            .chain(of_any)
            .chain(locks)
            .filter(|ino| !self.inodes.contains_key(ino))
        {
            note(
                Subject::Inode(*ino),
                format!("the group has rows of inode {ino}, but not the inode itself"),
            );
        }
    }

    fn check_orphans(&self, note: &mut impl FnMut(Subject, String)) {
        for (ino, holders) in &self.orphans {
            if holders.is_empty() {
                note(Subject::Inode(*ino), format!("orphan {ino} has no holder"));
            }
            if !holders.is_sorted_by(|a, b| a < b) {
                note(
                    Subject::Inode(*ino),
                    format!("the holders of orphan {ino} are not sorted"),
                );
            }
            if holders.iter().any(|holder| !self.common.is_known(*holder)) {
                note(
                    Subject::Inode(*ino),
                    format!("orphan {ino} is held by an unknown session"),
                );
            }
        }
    }

    fn check_locks(&self, sums: &mut Sums, note: &mut impl FnMut(Subject, String)) {
        for ((ino, flock), held) in &self.locks {
            for (at, lock) in held.iter().enumerate() {
                sums.locked.insert((lock.session, *ino, *flock));
                if lock.range.start > lock.range.end || !self.common.is_known(lock.session) {
                    note(Subject::Inode(*ino), format!("inode {ino} has an invalid lock"));
                }
                // The locks of closed sessions only await their release, and conflict with nothing.
                let open: Vec<LockRow> = held[at + 1..]
                    .iter()
                    .filter(|lock| !self.common.closing.contains(&lock.session))
                    .copied()
                    .collect();
                if !self.common.closing.contains(&lock.session) && crate::rows::locks::conflict(&open, lock).is_some() {
                    note(Subject::Inode(*ino), format!("inode {ino} has conflicting locks"));
                }
            }
        }
    }

    /// Adds the window to the totals. A deleted inode's bytes count until its deferred delete has freed them.
    fn add_to(&self, sums: &mut Sums) {
        let deleted = self.deferred.values().filter_map(|deferred| match deferred {
            DeferredDelete::Inode(row) => Some(&**row),
            DeferredDelete::Content { .. }
            | DeferredDelete::Entries
            | DeferredDelete::StaleCopies
            | DeferredDelete::Extents => None,
        });
        for row in self.inodes.values().chain(deleted) {
            if row.attr.label().is_subvolume() {
                let used = Amount {
                    inodes: self.inodes.contains_key(&row.attr.ino).into(),
                    ..Amount::of(&row.attr)
                };
                sums.accounts.entry(row.attr.label()).or_default().add(&row.attr, used);
            }
            sums.bytes = sums.bytes.wrapping_add(row.attr.allocated);
            sums.tail_bytes += u64::from(row.inline_bytes.saturating_sub(self.common.inline_bytes_max));
        }
        sums.inodes += self.inodes.len() as u64;
        sums.deferred += self.deferred.len() as u64;
    }
}
