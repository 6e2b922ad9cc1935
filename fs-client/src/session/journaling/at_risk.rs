//! The journals' part of a [handover](crate::handover). Programs outlive a crash of the mount's process, so its
//! uncommitted entries must be reported like those of any lost journal.

use std::collections::BTreeSet;

use client_core::journal::{Journals, Origin};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use parking_lot::Mutex;

use crate::handover::{Handover, Record, RecordList};

/// The inodes and origins that would have to hear of a loss. They change under the journals' lock.
pub(super) struct AtRisk(Mutex<RecordList>);

impl AtRisk {
    pub fn restore(handover: Handover, journals: &mut Journals) -> AtRisk {
        let (mut inodes, mut origins) = (BTreeSet::new(), BTreeSet::new());
        for record in handover.inherited() {
            match record {
                Record::JournaledInode(ino) | Record::LostInode(ino) => _ = inodes.insert(ino),
                Record::JournaledOrigin(origin) => _ = origins.insert(Origin(origin)),
                _ => {}
            }
        }
        journals.resume(handover.first_number(), inodes, origins);
        let at_risk = AtRisk(Mutex::new(RecordList::new(handover)));
        at_risk.refresh(journals);
        at_risk
    }

    /// An update has become an entry.
    pub fn add(&self, op: &FsOp, done: &Done, origin: Option<Origin>) {
        let mut records = self.0.lock();
        let created = if let Done::Node { attr, .. } = done { Some(attr.ino) } else { None };
        for ino in op.guarded_inodes().iter().map(|node| node.ino).chain(created) {
            records.push(Record::JournaledInode(ino));
        }
        if let Some(Origin(origin)) = origin {
            records.push(Record::JournaledOrigin(origin));
        }
    }

    /// Entries were committed, or a loss was reported.
    pub fn refresh(&self, journals: &Journals) {
        let lost = journals.lost_inodes().into_iter().map(Record::LostInode);
        let origins = journals.origins_at_risk().map(|origin| Record::JournaledOrigin(origin.0));
        self.0
            .lock()
            .set(lost.chain(origins).chain(journals.uncommitted_inodes().into_iter().map(Record::JournaledInode)));
    }
}
