//! Executes the batches of a [journal](crate::wire::journal).
//!
//! A mount that has a *lease* on an inode, the sole right to change it, answers updates from its own copy and commits
//! them later as the *entries* of a batch. The group executes the entries in order, and then decides on further leases.
//! An update of another client that meets a lease *recalls* it, and the mount must then end its journal.
//!
//! A batch declares no keys: its leases already exclude every other update of its inodes. So it never waits for a
//! command of several groups, which may itself be waiting for a region that is cut off.

use std::collections::BTreeSet;

use multicast::ids::SessionId;
use multicast::levels::RENEWAL_LEVEL;

use crate::error::Error;
use crate::execute::namespace::{Namespace, Surroundings};
use crate::rows::{self, JournalRow, keys};
use crate::wire::codec;
use crate::wire::journal::{Batch, BatchOutcome, Entry, JournalEnd, LeaseRequest, Numbers};
use crate::wire::op::FsOp;
use crate::wire::outcome::{Errno, OpError, Outcome};
use crate::wire::subvolume::Amount;
use crate::wire::types::{Attr, InodeId, TimeNs};
use crate::wire::validate::validate;

/// A journal gets this many further inode numbers when it has fewer left: more than a mount's uncommitted entries use.
const NUMBERS: u64 = 8192;
/// A journal whose leases fill this many rows gets no further numbers, which bounds the work of ending it.
const BLOCKS_MAX: usize = 1024;

impl Namespace<'_> {
    pub(crate) fn run_batch(
        &mut self,
        now: TimeNs,
        session: SessionId,
        batch: &Batch,
        around: Surroundings<'_>,
    ) -> Result<BatchOutcome, Error> {
        let mut outcome = BatchOutcome {
            index: self.index,
            time: now,
            ..BatchOutcome::default()
        };
        let Some(mut journal) = self.continue_journal(session, batch)? else {
            return Ok(BatchOutcome {
                end: Some(JournalEnd::Revoked),
                ..outcome
            });
        };

        // The subvolumes that the entries have changed.
        let mut labels = BTreeSet::new();
        for entry in &batch.entries {
            match self.run_entry(session, &mut journal, entry)? {
                Ok(done) => labels.extend(done.inodes().map(Attr::label)),
                Err(error) => {
                    // The mount's copy has accepted this entry, so the copy no longer matches the group.
                    self.revoke(session, journal)?;
                    return Ok(BatchOutcome {
                        end: Some(JournalEnd::Refused(error)),
                        ..outcome
                    });
                }
            }
            outcome.executed += 1;
        }

        // Entries may exceed a quota, so a journal must end when a subvolume's share is nearly used up.
        for label in labels {
            outcome.is_recalled |= !self.has_room_for_journal(label)?;
        }
        if let Some(recall) = &mut journal.recall {
            // The batch shows that the holder is alive, which postpones a revocation.
            recall.since_batch = 0;
            if self.level >= RENEWAL_LEVEL && batch.requests.contains(&LeaseRequest::RENEWAL) {
                recall.in_all = 0;
            }
            outcome.is_recalled = true;
        } else if !batch.ends && !outcome.is_recalled {
            self.grant(now, session, &mut journal, batch, around.locked, &mut outcome)?;
        }

        // A journal without blocks holds no lease.
        if batch.ends || journal.blocks.is_empty() {
            self.end_journal(session, journal)?;
            return Ok(BatchOutcome {
                end: Some(JournalEnd::Returned),
                ..outcome
            });
        }
        if journal.numbers.count() < NUMBERS && journal.blocks.len() < BLOCKS_MAX {
            self.add_numbers(&mut journal.numbers)?;
        }
        self.put(keys::journal(session), rows::encode(&journal))?;
        Ok(BatchOutcome {
            numbers: journal.numbers,
            ..outcome
        })
    }

    /// The journal that the batch continues or begins; `None` if that has ended.
    fn continue_journal(&mut self, session: SessionId, batch: &Batch) -> Result<Option<JournalRow>, Error> {
        // Nothing would end the journal of an unknown session.
        if self.store.get(&keys::session(session))?.is_none() {
            return Ok(None);
        }
        let last: JournalRow = self.read(&keys::journal(session))?.unwrap_or_default();
        if !batch.begins {
            return Ok((last.id == batch.journal && !last.blocks.is_empty()).then_some(last));
        }
        if batch.journal <= last.id {
            return Ok(None);
        }
        // The overdraft is what a tenant's entries have added beyond a quota. Each journal starts without any.
        self.set_overdraft(session, Amount::ZERO)?;
        let ended = self.end_journal(session, last)?;
        Ok(Some(JournalRow {
            id: batch.journal,
            ..ended
        }))
    }

    /// Executes an entry if the journal has all leases that it needs. A new inode is leased from its birth.
    fn run_entry(&mut self, session: SessionId, journal: &mut JournalRow, entry: &Entry) -> Result<Outcome, Error> {
        let op = codec::decode_op(&entry.op)
            .ok()
            .filter(|op| !codec::is_from_tenant(&entry.op) && op.journal_home() == Some(self.group));
        let Some(op) = op else {
            return Ok(Err(OpError::Errno(Errno::Malformed)));
        };

        for node in op.guarded_inodes() {
            if self.holder(node.ino)? != Some(session) {
                return Ok(Err(OpError::Errno(Errno::NotPermitted)));
            }
        }
        if !self.may_overdraw(session, &op)? {
            return Ok(Err(OpError::Errno(Errno::QuotaExceeded)));
        }

        let (outcome, born) = self.run_leased(entry.time, session, &op, &mut journal.numbers)?;
        if let Some(ino) = born {
            self.add_lease(session, journal, ino)?;
        }
        if let Ok(done) = &outcome {
            self.record_uncovered(&op, done)?;
            let touched = op
                .destinations()
                .into_iter()
                .flat_map(|destination| destination.footprint);
            self.note_changed(
                &op,
                done,
                touched.filter(|(_, mode)| mode.changes()).map(|(key, _)| key),
            );
        }
        Ok(outcome)
    }

    /// Executes an update of leased inodes, alike in the group and on the mount's copy. Also returns the inode that it
    /// has created.
    pub(crate) fn run_leased(
        &mut self,
        time: TimeNs,
        session: SessionId,
        op: &FsOp,
        numbers: &mut Numbers,
    ) -> Result<(Outcome, Option<InodeId>), Error> {
        if let Err(errno) = validate(op) {
            return Ok((Err(OpError::Errno(errno)), None));
        }
        if !op.outline().is_joint {
            return Ok((self.run_alone(time, session, op)?, None));
        }
        let mut part = self.contribution(op)?;
        // A new inode takes the journal's next number instead of the group's, so that mount and group agree on it.
        if part.facts.fresh.is_some() {
            let Some(ino) = numbers.first() else {
                return Ok((Err(OpError::Errno(Errno::NoSpace)), None));
            };
            numbers.use_up_to(ino);
            part.facts.fresh = Some(ino);
        }
        let born = part.facts.fresh;
        Ok((self.run_joint(time, session, op, Some(vec![part]))?.0, born))
    }

    /// Sets the group's next inode numbers aside for a journal.
    fn add_numbers(&mut self, numbers: &mut Numbers) -> Result<(), Error> {
        let mut counters = self.counters()?;
        let first = InodeId::new(self.group, counters.inode_last + 1).0;
        counters.inode_last += NUMBERS;
        numbers.push(first..first + NUMBERS);
        self.put_counters(&counters)
    }
}
