//! The session's part of a [handover](crate::handover): its clock, the groups in which it is registered, and what
//! tells whether a failover has discarded its updates.
//!
//! When a mount's process is replaced, its successor continues the same session. The process keeps these records up to
//! date, so that the successor reads nothing older than programs have seen, keeps the session registered, and reports
//! the discarded updates that are still unreported.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client_core::journal::Journals;
use client_core::session::Session;
use metadata::wire::op::FsOp;
use metadata::wire::types::InodeId;
use multicast::ids::{Generation, GroupId, SessionId, VectorClock};
use parking_lot::Mutex;

use super::Engine;
use super::volume::Volume;
use crate::config::Durability;
use crate::error::{ErrorClass, Result};
use crate::handover::{Handover, Record, RecordList, Recorded};

const RETRY_PAUSE: Duration = Duration::from_secs(1);

pub(super) struct SessionRecords {
    /// `None` if the client has no handover.
    clock: Option<Mutex<RecordList>>,
    /// The groups in which the session may be registered.
    groups: Mutex<RecordList>,
    /// The generation of each group's log, which a failover changes.
    generations: Mutex<RecordList>,
    /// The ranges of inodes with unreported discarded updates, by their first and last inode.
    discarded: Mutex<BTreeMap<(InodeId, InodeId), Recorded>>,
    handover: Handover,
}

impl SessionRecords {
    /// Takes over the previous process's records, and makes the session depend on all that it has seen.
    pub fn restore(handover: Handover, session: &Session) -> SessionRecords {
        let list = || Mutex::new(RecordList::new(handover));
        let records = SessionRecords {
            clock: handover.is_enabled().then(list),
            groups: list(),
            generations: list(),
            discarded: Mutex::default(),
            handover,
        };
        let mut clock = VectorClock::new();
        for record in handover.inherited() {
            match record {
                Record::Registered(group) => records.note_group(group),
                Record::Generation(group, generation) => {
                    session.inherit_generation(group, generation);
                    records.generations.lock().push(record);
                }
                Record::Discarded { first, last } => session.update_positions().inherit_loss(first..=last),
                Record::Moment(moment) => clock.advance_moment(moment),
                Record::Clock { group, index, effects } => {
                    clock.advance(group, index);
                    if effects.0 > 0 {
                        // This process knows the outcome of none of these commands, so they count as another session's.
                        // The inverted id is simply one that differs from the session's own.
                        clock.advance_effects(group, effects, SessionId(!session.id().0));
                    }
                }
                _ => {}
            }
        }
        session.depend(&clock);
        inherit_updates(handover, session, &clock);
        records.note_discarded(session);
        records.note_clock(session);
        records
    }

    pub fn note_generations(&self, newest: &[(GroupId, Generation)]) {
        self.generations.lock().set(
            newest
                .iter()
                .map(|&(group, generation)| Record::Generation(group, generation)),
        );
    }

    pub fn note_discarded(&self, session: &Session) {
        for inodes in session.update_positions().unreported() {
            let (first, last) = inodes.into_inner();
            self.discarded
                .lock()
                .insert((first, last), self.handover.record(Record::Discarded { first, last }));
        }
    }

    pub fn note_reported(&self, ino: InodeId) {
        self.discarded.lock().remove(&(ino, ino));
    }

    pub fn note_clock(&self, session: &Session) {
        let Some(mut records) = self.clock.as_ref().map(Mutex::lock) else {
            return;
        };
        let clock = session.progress().clock();
        let only_effects = clock.iter_effects().filter(|(group, _)| clock.index(*group).0 == 0);
        let part = |(group, _)| Record::Clock {
            group,
            index: clock.index(group),
            effects: clock.effects(group),
        };
        records.set(
            clock
                .iter()
                .chain(only_effects)
                .map(part)
                .chain([Record::Moment(clock.moment())]),
        );
    }

    pub fn note_group(&self, group: GroupId) {
        let mut groups = self.groups.lock();
        if !groups.contains(Record::Registered(group)) {
            groups.push(Record::Registered(group));
        }
    }
}

/// Tells the session which inodes have updates that a failover could still discard: those whose policy has `sync`, and
/// so waits for other regions. The log positions of single updates are not recorded, so each such inode counts as
/// updated at the inherited clock.
fn inherit_updates(handover: Handover, session: &Session, clock: &VectorClock) {
    let unsynced = BTreeSet::from_iter(handover.inherited().filter_map(|record| match record {
        Record::Unsynced(ino) => Some(ino),
        _ => None,
    }));

    for record in handover.inherited() {
        if let Record::Inode {
            node, waits_for_copies, ..
        } = record
            && (waits_for_copies || unsynced.contains(&node.ino))
        {
            session
                .update_positions()
                .inherit_update(node.ino, node.home, clock.index(node.home));
        }
    }
}

impl Engine {
    /// The previous process's locks may have expired unnoticed. A *fence* marks the writes under a lock, so that none
    /// is committed after the lock has expired. With a fence in a group, even the first registration there begins with
    /// a probe that detects such an expiry.
    pub(super) fn inherit_fences(&self) {
        let has_locks = self
            .config
            .handover
            .inherited()
            .any(|record| matches!(record, Record::Lock { .. }));
        let Some(fences) = self.fences().filter(|_| has_locks) else {
            return;
        };
        for record in self.config.handover.inherited() {
            if let Record::Registered(group) = record {
                fences.inherited(group);
            }
        }
    }

    /// Registers in each group in which the previous process had registered: those groups wait for this session's
    /// keep-alives and reports of open files. Call it only once the open files are known; otherwise the removed ones
    /// among them would be released.
    pub(crate) fn resume(self: &Arc<Self>) {
        for record in self.config.handover.inherited() {
            let Record::Registered(group) = record else { continue };
            let engine = self.clone();
            tokio::spawn(async move {
                while engine
                    .resume_in(group)
                    .await
                    .is_err_and(|error| error.class() == ErrorClass::Retry)
                {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            });
        }
    }

    async fn resume_in(&self, home: GroupId) -> Result<()> {
        self.open_session(home).await?;

        // The closing batch ends the previous process's journal, whose leases would otherwise have to time out.
        if self.config.settings.durability == Durability::Fsync {
            let _ = self
                .update(FsOp::Batch(Journals::closing_batch(
                    home,
                    self.config.handover.first_number(),
                )))
                .await?;
        }
        Ok(())
    }
}
