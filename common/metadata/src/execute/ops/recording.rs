//! Saves the rows that updates replace, and drops them when no moment needs them; see [`crate::rows::history`].
//!
//! A *moment* is a logical time that names one consistent state of all groups. A live row's *stamp* is the moment of
//! its writing. The first update of a row in a later moment saves the old value as a *past row*; further updates in
//! that moment save nothing, because only the state at the end of a moment can be read.
//!
//! The `Retention` says which moments are kept: the snapshots, and all after the *horizon*. The *pruner* passes over
//! the past rows in bounded steps, and drops those that no kept moment needs. The `Recorder` row holds the totals of
//! the past rows and the pruner's progress.

use multicast::Moment;
use multicast::levels::PAST_REFERENCES_LEVEL;

use super::copies::Reference;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::history::past::{self, Version};
use crate::rows::history::{self, PastRow, visibility};
use crate::rows::{self, copies, keys};
use crate::wire::copies::InodePolicy;
use crate::wire::history::{Recorder, Retention};
use crate::wire::types::FileKind;
use crate::wire::values::{COOKIE_RESERVED_MAX, InodeRow};

/// The pauses between the pruner's passes keep its average below this many rows per second.
const PRUNED_PER_BEAT: u64 = 2000;

impl Namespace<'_> {
    /// Saves the row that is about to get `value`, or to be removed. Returns the stamp for the new value.
    pub(crate) fn save(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<Moment, Error> {
        let (old, is_xattr) = (self.store.get(key)?, key[0] == keys::XATTR);
        let since = old.as_ref().map_or(Moment::ZERO, |old| past::since(key, old));
        if key[0] == keys::DIRENT {
            let unsaved = old.as_deref().filter(|_| since >= self.moment);
            self.index_entry(key, unsaved, value.map(|value| (value, since.max(self.moment))))?;
        }

        // An xattr has no stamp, so a new one would seem to have always existed: its absence is saved too. A stamp
        // later than this command's moment means that the command finishes late; see `amend`.
        if since < self.moment && (old.is_some() || (is_xattr && value.is_some())) {
            let value = old.map(|old| if is_xattr { old } else { rows::unstamped(old) }.into());
            self.add_version(Version {
                key: key.to_vec(),
                until: self.moment,
                row: PastRow { since, value },
            })?;
        } else if let (Some(old), Some(new), keys::INODE) = (old, value, key[0])
            && since > self.moment
        {
            self.amend(key, &rows::decode(key, &old)?, &rows::decode(key, new)?)?;
        }
        Ok(since.max(self.moment))
    }

    /// Writes a past row, unless the same key has one already that ends at the same moment.
    fn add_version(&mut self, version: Version) -> Result<(), Error> {
        let (key, value) = (past::key(&version.key, version.until), rows::encode(&version.row));
        if self.store.get(&key)?.is_some() {
            return Ok(());
        }
        let mut recorder = self.recorder()?;
        if let Some((range, len)) = version.blob()? {
            // Add this reference before the file's is removed: at a count of zero the blob's copies would be forgotten.
            self.add_past_reference(&key, range.blob.id, 1)?;
            recorder.content_bytes = recorder.content_bytes.saturating_add(len);
            // A new data policy is being applied, and the scans of live and of past extents may both miss this extent.
            if copies::policy(self.store)?.is_some_and(|policy| policy.unscanned.is_some()) {
                self.want_copies(&range.blob, &InodePolicy::default(), Reference::Scanned)?;
            }
        }
        recorder.rows += 1;
        recorder.row_bytes += (key.len() + value.len()) as u64;
        recorder.note_due(version.until.previous());
        self.put_recorder(&recorder)?;
        self.put(key, value)
    }

    /// Applies a late change of a directory, from `before` to `after`, to its past rows from the command's moment on.
    ///
    /// A command of several groups can finish after commands of later moments have changed the same directory, because
    /// changes of different entries do not conflict. The versions that those commands have saved lack this change.
    fn amend(&mut self, key: &[u8], before: &InodeRow, after: &InodeRow) -> Result<(), Error> {
        if before.attr.kind != FileKind::Directory {
            return Ok(());
        }
        let moment = self.moment;
        for (past, old) in self
            .store
            .scan(&past::versions(key), &past::key(key, moment.next()), usize::MAX)?
        {
            let Version { row, .. } = Version::decode(&past, &old)?;
            let Some(value) = &row.value else { continue };
            let mut dir: InodeRow = rows::decode(key, value)?;
            let since = row.since.max(moment);

            // Split a version that began earlier: the moments before the command's keep the unchanged row.
            if row.since < moment {
                self.add_version(Version {
                    key: key.to_vec(),
                    until: moment,
                    row,
                })?;
            }
            dir.attr.size = (dir.attr.size + after.attr.size).saturating_sub(before.attr.size);
            dir.attr.nlink = (dir.attr.nlink + after.attr.nlink).saturating_sub(before.attr.nlink);
            if after.cookie_last != before.cookie_last {
                dir.cookie_last = after.cookie_last;
            }
            // Listings end at the cookie that `data_version` and `size` imply.
            dir.attr.data_version = (2 * dir.cookie_last).saturating_sub(2 * COOKIE_RESERVED_MAX + dir.attr.size);
            if after.attr.parent != before.attr.parent {
                dir.attr.parent = after.attr.parent;
            }
            match after.attr.data_version == before.attr.data_version {
                true => self.touch(self.now).changed(&mut dir.attr),
                false => self.touch(self.now).modified(&mut dir),
            }
            let new = rows::encode(&PastRow {
                since,
                value: Some(rows::encode(&dir).into()),
            });
            let mut recorder = self.recorder()?;
            recorder.row_bytes = (recorder.row_bytes + new.len() as u64).saturating_sub(old.len() as u64);
            self.put_recorder(&recorder)?;
            self.put(past, new)?;
        }
        Ok(())
    }

    /// Adopts a retention that the global group has decided, unless this group has the same or a newer one.
    pub(crate) fn retain(&mut self, retention: &Retention) -> Result<(), Error> {
        let known = history::retention(self.store)?;
        if retention.version <= known.version {
            return Ok(());
        }
        let mut recorder = self.recorder()?;
        if retention.is_on && recorder.since.is_none() {
            self.begin_index(self.moment)?;
            if recorder.rows == 0 {
                self.skip_census()?;
            }
        }
        recorder.since = retention.is_on.then(|| recorder.since.unwrap_or(self.moment));
        let is_dropped = |moment: &Moment| retention.snapshots.binary_search(moment).is_err();

        // Past rows of any age may have become unneeded, so a pass of the pruner is due at once.
        if !retention.is_on || known.snapshots.iter().any(is_dropped) {
            recorder.note_due(Moment::ZERO);
        }
        self.is_recording = retention.is_on;
        self.put_recorder(&recorder)?;
        self.put(keys::retention(), rows::encode(retention))
    }

    /// Begins a pass of the pruner if that may drop something.
    pub(crate) fn begin_pass_if_due(&mut self) -> Result<(), Error> {
        let Some(mut recorder) = history::recorder(self.store)?.filter(|found| found.position.is_none()) else {
            return Ok(());
        };
        let retention = history::retention(self.store)?;
        if recorder.pause_beats > 0 {
            recorder.pause_beats -= 1;
        } else if recorder
            .due
            .is_some_and(|due| due <= retention.horizon || !retention.is_on)
        {
            recorder.begin_pass();
        }
        self.put_recorder(&recorder)
    }

    /// Has the pruner apply a new data policy to the past extents.
    pub(super) fn apply_policy_to_history(&mut self) -> Result<(), Error> {
        let Some(mut recorder) = history::recorder(self.store)? else {
            return Ok(());
        };
        recorder.begin_pass();
        recorder.applies_policy = true;
        self.put_recorder(&recorder)
    }

    /// Continues the pruner's pass by one step.
    pub(crate) fn prune(&mut self) -> Result<(), Error> {
        let Some(mut recorder) = history::recorder(self.store)? else {
            return Ok(());
        };
        let Some(from) = recorder.position.take() else {
            return Ok(());
        };
        let retention = history::retention(self.store)?;
        let page = self.store.scan(&[keys::PAST], &from, self.step_rows)?;
        let is_exact = self.level >= PAST_REFERENCES_LEVEL;
        let mut previous: Option<Version> = None;
        for (key, value) in &page {
            let version = Version::decode(key, value)?;
            // An xattr has no stamp, but was not valid before its previous version ended.
            let ended = previous
                .as_ref()
                .filter(|previous| previous.key == version.key)
                .map(|previous| previous.until);
            let earliest = version.row.since.max(ended.unwrap_or_default());

            // Drop a version that spans no kept moment or, with `is_exact`, cannot be seen at any.
            if !retention.keeps_any(earliest, version.until)
                || (is_exact && !visibility::is_seen(self.store, &retention, &version, earliest)?)
            {
                self.drop_version(&version, key, value, &mut recorder)?;
                self.unindex(&version)?;
                if is_exact && version.key[0] == keys::XATTR {
                    if !retention.snapshots.is_empty() {
                        // An earlier version may have stayed only to hide this one.
                        recorder.note_due(retention.horizon);
                    }
                    // The next version takes over the moments of this one.
                    continue;
                }
            } else {
                // A version that reaches into the window may be dropped once the horizon has passed it.
                if version.until.previous() > retention.horizon {
                    recorder.note_due(version.until.previous());
                }
                if let Some((range, _)) = version.blob()?.filter(|_| recorder.applies_policy) {
                    self.want_copies(&range.blob, &InodePolicy::default(), Reference::Scanned)?;
                }
            }
            previous = Some(version);
        }

        // After a full page the pass continues at the next key. Otherwise it ends, and a pause begins.
        match page.last().filter(|_| page.len() == self.step_rows) {
            Some((last, _)) => recorder.position = Some([last.as_slice(), &[0]].concat()),
            None => (recorder.pause_beats, recorder.applies_policy) = (recorder.rows / PRUNED_PER_BEAT, false),
        }
        self.put_recorder(&recorder)
    }

    /// Removes a past row with its reference.
    pub(super) fn drop_version(
        &mut self,
        version: &Version,
        key: &[u8],
        value: &[u8],
        recorder: &mut Recorder,
    ) -> Result<(), Error> {
        self.remove(key)?;
        recorder.rows = recorder.rows.saturating_sub(1);
        recorder.row_bytes = recorder.row_bytes.saturating_sub((key.len() + value.len()) as u64);
        if let Some((range, len)) = version.blob()? {
            recorder.content_bytes = recorder.content_bytes.saturating_sub(len);
            self.add_past_reference(key, range.blob.id, -1)?;
        }
        Ok(())
    }

    pub(super) fn recorder(&self) -> Result<Recorder, Error> {
        Ok(history::recorder(self.store)?.unwrap_or_default())
    }

    /// Stores the recorder, or removes its row once history is off and no past row is left.
    pub(super) fn put_recorder(&mut self, recorder: &Recorder) -> Result<(), Error> {
        match recorder.since.is_none() && recorder.rows == 0 {
            true => self.remove(&keys::recorder()),
            false => self.put(keys::recorder(), rows::encode(recorder)),
        }
    }
}

impl Recorder {
    /// Asks for a pass of the pruner no later than when the horizon reaches `moment`.
    pub(super) fn note_due(&mut self, moment: Moment) {
        self.due = Some(self.due.map_or(moment, |due| due.min(moment)));
    }

    /// Starts a pass at the first past row. Clears `due`, which the pass computes anew from the rows that it keeps.
    pub(super) fn begin_pass(&mut self) {
        (self.position, self.due) = (Some(Vec::new()), None);
    }
}
