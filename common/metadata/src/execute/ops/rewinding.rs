//! Turns a group's state into the one of an earlier moment, as the first state of a [restored](crate::rows::backup)
//! cluster.
//!
//! Rows with a history get their versions of that moment. Sessions, and all that they held, are gone. Unfinished deletes
//! and moves have no history, so their leftovers are recognised by their inodes. Counters of numbers stay, so that none is
//! issued twice.
//!
//! A *moment* is a logical time that names one consistent state of all groups. Each group is replayed as far as its own
//! backup goes, so the groups agree only after all are rewound to the same moment.

use multicast::Moment;
use multicast::ids::GroupId;

use super::content::FileEdit;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::backup::{self, Target};
use crate::rows::history::past::{self, Version};
use crate::rows::history::{self, PastRow, index};
use crate::rows::store::{BatchStore, Overlay, key_after};
use crate::rows::{self, Counters, copies, keys, subvolume};
use crate::wire::backup::Backup;
use crate::wire::copies::Policy;
use crate::wire::history::Snapshot;
use crate::wire::types::InodeId;
use crate::wire::values::{ExtentRow, InodeRow, Source};

/// Rows that are handled in one write.
const PAGE: usize = 2048;
/// The kinds that make up what programs see of an inode, apart from its own row.
const CONTENTS: [u8; 5] = [keys::DIRENT, keys::LISTING, keys::EXTENT, keys::SYMLINK, keys::XATTR];
/// The kinds that describe sessions and work in progress.
const TRANSIENT: [u8; 15] = [
    keys::ORPHAN,
    keys::SESSION,
    keys::LOCKS,
    keys::LOCKED,
    keys::DEFERRED_DELETE,
    keys::CLOSING,
    keys::DEPARTING,
    keys::STALE_COPY,
    keys::ARRIVING,
    keys::FILE_TRANSFER,
    keys::RESERVED,
    keys::JOURNAL,
    keys::LEASES,
    keys::UNDECIDED,
    keys::CANDIDATE,
];

/// Rewinds a group, whose state must have *closed* the target's moment: nothing can execute at it any more. Calls
/// `progress` with numbers of rows.
pub fn rewind(
    store: &mut dyn BatchStore,
    group: GroupId,
    target: &Target,
    progress: &mut dyn FnMut(u64),
) -> Result<(), Error> {
    let moment = target.moment;
    let mut pass = Pass {
        store,
        group,
        recording_at: None,
        progress,
    };

    // Bring back the rows that were replaced after the moment, then remove those that were written after it.
    let mut previous = Vec::new();
    pass.each(keys::PAST, |namespace, key, value| {
        namespace.bring_back(key, value, moment, &mut previous)
    })?;
    for kind in [keys::INODE, keys::FORWARD, keys::LOGGED, keys::IMPORT_RECORD]
        .into_iter()
        .chain(CONTENTS)
    {
        pass.each(kind, |namespace, key, value| match past::since(key, value) > moment {
            true => namespace.remove_with_reference(key, value),
            false => Ok(()),
        })?;
    }
    pass.remove(keys::NAME, |key| Ok(keys::fields_of_name(key)?.0 > moment))?;
    pass.remove(keys::TOUCHES, |key| Ok(keys::moment_of_touches(key)? > moment))?;

    // No session and no unfinished work survives a restore.
    for kind in TRANSIENT {
        pass.remove(kind, |_| Ok(true))?;
    }
    pass.once(|namespace| namespace.rewind_settings(target))?;
    // Drop the saved rows that the target's retention does not keep. The lost cluster may have pruned further than its
    // backup shows, and deleted those blobs.
    while history::recorder(pass.store)?.is_some_and(|recorder| recorder.position.is_some()) {
        pass.once(|namespace| namespace.prune())?;
    }
    // The cleanup is a change like any other, so that the earlier states stay as they were.
    pass.recording_at = Some(moment.next());
    pass.each(keys::INODE, |namespace, key, value| {
        match rows::decode::<InodeRow>(key, value)?.attr.nlink {
            0 => namespace.remove(key),
            _ => Ok(()),
        }
    })?;
    for kind in CONTENTS {
        pass.each(kind, |namespace, key, value| namespace.remove_if_left_over(key, value))?;
    }
    pass.each(keys::LOGGED, |namespace, key, _| {
        let has_tail = namespace
            .inode(keys::inode_of(key)?)?
            .is_some_and(|row| row.inline_bytes > 0);
        if has_tail { Ok(()) } else { namespace.remove(key) }
    })?;

    // Totals have no history, so count them anew from the inodes that are left.
    let (mut counted, mut tail_bytes) = (Counters::default(), 0);
    pass.each(keys::INODE, |namespace, key, value| {
        let row: InodeRow = rows::decode(key, value)?;
        (counted.inodes, counted.bytes) = (counted.inodes + 1, counted.bytes.wrapping_add(row.attr.allocated));
        tail_bytes += u64::from(row.inline_bytes.saturating_sub(namespace.volume.inline_bytes_max));
        Ok(())
    })?;
    pass.once(|namespace| {
        namespace.put_counters(&Counters {
            inodes: counted.inodes,
            bytes: counted.bytes,
            ..namespace.counters()?
        })?;
        match tail_bytes {
            0 => namespace.remove(&keys::tail_bytes())?,
            _ => namespace.put(keys::tail_bytes(), rows::encode(&tail_bytes))?,
        }
        subvolume::recount(namespace.store)
    })
}

/// Changes a store in bounded writes.
struct Pass<'a> {
    store: &'a mut dyn BatchStore,
    group: GroupId,
    /// The moment of the changes; `None` if they leave no history.
    recording_at: Option<Moment>,
    progress: &'a mut dyn FnMut(u64),
}

impl Pass<'_> {
    /// Runs `change`, and stores its result in one write.
    fn once(&mut self, change: impl FnOnce(&mut Namespace<'_>) -> Result<(), Error>) -> Result<(), Error> {
        let mut overlay = Overlay::new(&*self.store)?;
        let mut namespace = Namespace::open(self.group, &mut overlay)?;
        namespace.is_recording = self.recording_at.is_some();
        namespace.set_moment(self.recording_at.unwrap_or_default());
        change(&mut namespace)?;
        let writes = overlay.into_writes();
        self.store.write(writes)
    }

    /// Calls `change` with the key and value of every row of a kind, with one write per page.
    fn each(
        &mut self,
        kind: u8,
        mut change: impl FnMut(&mut Namespace<'_>, &[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut from = Vec::new();
        loop {
            let page = self.store.scan(&[kind], &from, PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            from = key_after(last);
            self.once(|namespace| page.iter().try_for_each(|(key, value)| change(namespace, key, value)))?;
            (self.progress)(page.len() as u64);
        }
    }

    fn remove(&mut self, kind: u8, is_gone: impl Fn(&[u8]) -> Result<bool, Error>) -> Result<(), Error> {
        self.each(
            kind,
            |namespace, key, _| if is_gone(key)? { namespace.remove(key) } else { Ok(()) },
        )
    }
}

impl Namespace<'_> {
    /// Removes a past row that ends after `moment`. The first such version of a key decides what the live row becomes.
    /// Calls must come in key order; `previous` is the live key that was last decided.
    fn bring_back(&mut self, key: &[u8], value: &[u8], moment: Moment, previous: &mut Vec<u8>) -> Result<(), Error> {
        let version = Version::decode(key, value)?;
        if version.until <= moment {
            return Ok(());
        }
        if *previous != version.key {
            previous.clone_from(&version.key);
            // The past row still has its reference, so a blob that stays never looks like garbage.
            if let Some(live) = self.store.get(&version.key)? {
                self.remove_with_reference(&version.key, &live)?;
            }
            if let Some(then) = version.value_at(moment) {
                version
                    .blob()?
                    .map(|(range, _)| self.add_references(range.blob.id, 1, false))
                    .transpose()?;
                self.put(
                    version.key.clone(),
                    past::stamped(&version.key, then, version.row.since),
                )?;
            }
        }
        let mut recorder = self.recorder()?;
        self.drop_version(&version, key, value, &mut recorder)?;
        self.put_recorder(&recorder)
    }

    /// Removes a live row and, if it is an extent in a blob, its reference to that blob.
    fn remove_with_reference(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.remove(key)?;
        let row = PastRow {
            since: Moment::ZERO,
            value: Some(value.to_vec().into()),
        };
        let blob = Version {
            key: key.to_vec(),
            until: Moment::MAX,
            row,
        }
        .blob()?;
        blob.map_or(Ok(()), |(range, _)| {
            self.add_references(range.blob.id, -1, false).map(drop)
        })
    }

    /// Removes a row without an inode, or what a truncation has left beyond its file's end.
    fn remove_if_left_over(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        let Some(row) = self.inode(keys::inode_of(key)?)? else {
            return self.remove_with_reference(key, value);
        };
        let (size, end) = (
            row.attr.size,
            keys::end_of_extent(key).filter(|_| key[0] == keys::EXTENT),
        );
        let Some(end) = end.filter(|end| *end > size) else {
            return Ok(());
        };
        let ExtentRow { len, source } = rows::decode(key, value)?;
        if source == Source::Zero {
            return Ok(());
        }
        let mut edit = FileEdit::new(self, row);
        edit.clear(end.saturating_sub(len).max(size), end)?;
        let row = edit.finish()?;
        self.put_inode(&row)
    }

    /// Resets the group-wide rows, which have no history, and begins a pass of the pruner under the target's retention.
    fn rewind_settings(&mut self, target: &Target) -> Result<(), Error> {
        for key in [keys::unfinished(), keys::contested(), keys::moves(), keys::correction()] {
            self.remove(&key)?;
        }
        let mut recorder = self.recorder()?;
        // Scans that were under way may have passed rows that are back.
        // A blob may also have left the volume's regions out only after the moment. The scan then brings it back.
        let has_confined_blobs = !self.store.scan(&keys::CONFINED, &[], 1)?.is_empty();
        if let Some(policy) = copies::policy(self.store)?
            && (policy.unscanned.is_some() || recorder.applies_policy || has_confined_blobs)
        {
            self.put(
                keys::policy(),
                rows::encode(&Policy {
                    unscanned: Some((InodeId(0), 0)),
                    ..policy
                }),
            )?;
            recorder.applies_policy = true;
        }
        let built = index::state(self.store)?.filter(|index| index.position.is_none() && index.since <= target.moment);
        if built.is_none() {
            self.begin_index(target.moment)?;
        }
        // A group that is younger than the moment was empty then.
        recorder.since = Some(
            recorder
                .since
                .filter(|since| *since <= target.moment)
                .unwrap_or_default(),
        );
        recorder.begin_pass();
        self.put_recorder(&recorder)?;
        self.put(keys::retention(), rows::encode(&target.retention))?;
        if self.group == GroupId::GLOBAL {
            self.rewind_catalog(target)
        } else {
            Ok(())
        }
    }

    /// Cuts the global group's calendar of beats, its snapshots and its backup status back to the target.
    fn rewind_catalog(&mut self, target: &Target) -> Result<(), Error> {
        let mut catalog = history::catalog(self.store)?;
        let beats = history::beats_through(self.store, &catalog, target.moment)?;
        (beats..catalog.beats).try_for_each(|number| self.remove(&keys::numbered(keys::CALENDAR, number)))?;
        catalog.beats = beats;
        for (_, beat) in catalog.scheduled.iter_mut().flatten() {
            *beat = beats.min(*beat);
        }
        for Snapshot { name, moment, .. } in history::snapshots(self.store)? {
            if target.retention.snapshots.binary_search(&moment).is_err() {
                self.remove(&keys::snapshot(&name))?;
            }
        }
        self.forget_activity()?;
        if backup::status(self.store)?.is_some() {
            let time = history::time_of(self.store, &catalog, target.moment)?;
            self.put(
                keys::backup(),
                rows::encode(&Backup {
                    point: target.moment,
                    time,
                    beats,
                    ..Backup::default()
                }),
            )?;
        }
        self.put(keys::catalog(), rows::encode(&catalog))
    }
}
