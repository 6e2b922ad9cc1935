//! The journals' part of a [handover](crate::handover). Programs outlive a crash of the mount's process, so its
//! uncommitted entries must be reported like those of any lost journal.
//!
//! The process therefore keeps records of the inodes that such entries change, and of their *origins*: the logins or
//! services that made them. The next process counts all of those entries as lost.

use std::collections::BTreeSet;

use client_core::journal::{Journals, Origin};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use parking_lot::Mutex;

use crate::handover::{Handover, Record, RecordList};

/// The records of the inodes and origins to which a loss would have to be reported. They change under the journals'
/// lock.
pub(super) struct AtRisk(Mutex<RecordList>);

impl AtRisk {
    /// Tells `journals` of the losses that the previous process has left, and records them for this process.
    pub fn restore(handover: Handover, journals: &mut Journals) -> AtRisk {
        let (mut inodes, mut origins) = (BTreeSet::new(), BTreeSet::new());

        // Whether the next commit of the whole mount must report a loss.
        let mut owes_loss = false;
        for record in handover.inherited() {
            match record {
                Record::JournaledInode(ino) => {
                    inodes.insert(ino);
                    owes_loss = true;
                }
                Record::LostInode(ino) => _ = inodes.insert(ino),
                Record::JournalOwes(owes) => owes_loss |= owes,
                Record::JournaledOrigin(origin) => _ = origins.insert(Origin(origin)),
                _ => {}
            }
        }

        journals.resume(handover.first_number(), inodes, origins, owes_loss);
        let at_risk = AtRisk(Mutex::new(RecordList::new(handover)));
        at_risk.refresh(journals);
        at_risk
    }

    /// Records the inodes and the origin of an update that has become an entry.
    pub fn add(&self, op: &FsOp, done: &Done, origin: Option<Origin>) {
        let mut records = self.0.lock();
        let created = if let Done::Node { attr, .. } = done {
            Some(attr.ino)
        } else {
            None
        };
        for ino in op.guarded_inodes().iter().map(|node| node.ino).chain(created) {
            records.push(Record::JournaledInode(ino));
        }
        if let Some(Origin(origin)) = origin {
            records.push(Record::JournaledOrigin(origin));
        }
    }

    /// Replaces all records, after entries were committed or a loss was reported.
    pub fn refresh(&self, journals: &Journals) {
        let lost = journals.lost_inodes().into_iter().map(Record::LostInode);
        let origins = journals
            .origins_at_risk()
            .map(|origin| Record::JournaledOrigin(origin.0));
        let uncommitted = journals.uncommitted_inodes().into_iter().map(Record::JournaledInode);
        self.0.lock().set(
            lost.chain(origins)
                .chain(uncommitted)
                .chain([Record::JournalOwes(journals.owes_loss())]),
        );
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::wire::types::InodeId;
    use multicast::ids::SessionId;

    use super::*;

    #[test]
    fn each_report_of_a_loss_is_made_once_across_reloads() {
        let ino = Some(InodeId(7));
        for reports in [[None, ino], [ino, None]] {
            let mut handover = Handover::create(0, None).unwrap();
            std::mem::forget(handover.record(Record::JournaledInode(InodeId(7))));
            for (generation, report) in (1..).zip(reports.repeat(2)) {
                let memory = handover.descriptor().unwrap().try_clone_to_owned().unwrap();
                handover = Handover::create(generation, Some(memory)).unwrap();
                let mut journals = Journals::new(SessionId(1), 0);
                let at_risk = AtRisk::restore(handover, &mut journals);
                handover.discard_inherited();
                assert_eq!(
                    journals.take_loss(report),
                    generation <= 2,
                    "{report:?} in process {generation}"
                );
                at_risk.refresh(&journals);
                // As when the process ends.
                std::mem::forget(at_risk);
            }
        }
    }
}
