//! Inode numbers for past states.
//!
//! `cp` and `diff` treat two files with one number as the same file, and the kernel allows a directory only one path.
//! So each entry of a `.snapshots` directory is a *view* with numbers of its own.
//!
//! A number consists of the reserved group, a *slot*, and the low bits of the real number. The slot stands for the
//! view, the inode's group and the high bits of the real number, so there is no table of single inodes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use metadata::wire::types::{InodeId, NodeRef};
use multicast::Moment;
use multicast::ids::GroupId;

use crate::handover::{Handover, Record, Recorded};

/// This many low bits of the real number are kept.
const LOW_BITS: u32 = 24;
const LOW_MASK: u64 = (1 << LOW_BITS) - 1;
/// The slots that a number has room for. They are never reused, so that an old number cannot name another file.
const SLOTS_IN_ALL: u64 = 1 << 24;
/// Slots that are remembered, at about 150 bytes each. Numbers in older ones are stale.
const SLOTS_MAX: usize = 1 << 16;

/// The tree below one entry of a `.snapshots` directory.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct View {
    /// The real directory at its top.
    pub(super) top: InodeId,
    /// A hash of the entry's name.
    pub(super) name: u64,
    pub(super) moment: Moment,
}

/// What a number stands for.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PastInode {
    /// `None` for the `.snapshots` directory of a real directory.
    pub(super) view: Option<Arc<View>>,
    pub(super) ino: InodeId,
    /// The real inode's group at that moment.
    pub(super) home: GroupId,
}

/// The slots in use.
#[derive(Debug, Default)]
pub(super) struct Numbers {
    /// Each slot, by the first inode of its range: the one whose low bits are zero.
    slots: HashMap<PastInode, u64>,
    /// The inverse of `slots`, with each slot's record for the mount's next process.
    meanings: BTreeMap<u64, (PastInode, Recorded)>,
    handover: Handover,
    /// The next unused slot.
    issued: u64,
}

/// True for the number of an inode in a past state.
#[must_use]
pub fn is_past(ino: InodeId) -> bool {
    ino.birth_group() == GroupId::RESERVED
}

impl PastInode {
    pub(super) fn record(&self, slot: Option<u64>) -> Record {
        let view = self.view.as_ref().map(|view| (view.top, view.name, view.moment));
        Record::Past {
            slot,
            view,
            ino: self.ino,
            home: self.home,
        }
    }
}

impl Numbers {
    /// The numbers that earlier processes of the mount have issued, and the root of a mounted snapshot.
    pub(super) fn restore(handover: Handover) -> (Numbers, Option<PastInode>) {
        let (mut numbers, mut root) = (
            Numbers {
                handover,
                ..Numbers::default()
            },
            None,
        );
        for record in handover.inherited() {
            let Record::Past { slot, view, ino, home } = record else {
                continue;
            };
            let inode = PastInode {
                view: view.map(|(top, name, moment)| Arc::new(View { top, name, moment })),
                ino,
                home,
            };
            if let Some(slot) = slot {
                numbers.issued = numbers.issued.max(slot + 1);
                numbers.insert(slot, inode);
            } else {
                handover.record_permanently(record);
                root = Some(inode);
            }
        }
        (numbers, root)
    }

    /// The reference by which the mount knows an inode of a view. `None` when all slots are used up.
    pub(super) fn issue(&mut self, view: Option<&Arc<View>>, real: NodeRef) -> Option<NodeRef> {
        let first = PastInode {
            view: view.cloned(),
            ino: InodeId(real.ino.0 & !LOW_MASK),
            home: real.home,
        };
        let slot = match self.slots.get(&first) {
            Some(slot) => *slot,
            None => self.add(first)?,
        };
        let ino = InodeId::new(GroupId::RESERVED, slot << LOW_BITS | real.ino.0 & LOW_MASK);
        Some(NodeRef {
            ino,
            kind: real.kind,
            home: GroupId::RESERVED,
        })
    }

    fn add(&mut self, first: PastInode) -> Option<u64> {
        // The last number of the last slot would be the kernel's "no inode".
        let slot = Some(self.issued).filter(|slot| slot + 1 < SLOTS_IN_ALL)?;
        self.issued += 1;
        if self.meanings.len() == SLOTS_MAX
            && let Some((_, (oldest, _))) = self.meanings.pop_first()
        {
            self.slots.remove(&oldest);
        }
        self.insert(slot, first);
        Some(slot)
    }

    fn insert(&mut self, slot: u64, first: PastInode) {
        let recorded = self.handover.record(first.record(Some(slot)));
        self.slots.insert(first.clone(), slot);
        self.meanings.insert(slot, (first, recorded));
    }

    /// The inverse of `issue`. `None` if the number's slot is forgotten.
    pub(super) fn meaning(&self, number: InodeId) -> Option<PastInode> {
        let (first, _) = self.meanings.get(&(number.0 >> LOW_BITS & (SLOTS_IN_ALL - 1)))?;
        Some(PastInode {
            ino: InodeId(first.ino.0 | number.0 & LOW_MASK),
            ..first.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::wire::types::FileKind;

    use super::*;

    #[test]
    fn each_view_has_its_own_numbers_and_forgotten_ones_are_not_reused() {
        let real = NodeRef {
            ino: InodeId::new(GroupId(3), 1 << 47 | 9),
            kind: FileKind::File,
            home: GroupId(2),
        };
        let view = |moment| {
            Arc::new(View {
                top: InodeId::ROOT,
                name: 1,
                moment: Moment(moment),
            })
        };
        let mut numbers = Numbers::default();
        let first = numbers.issue(Some(&view(0)), real).unwrap();
        assert!(is_past(first.ino) && numbers.issue(Some(&view(0)), real) == Some(first));
        assert_eq!(
            numbers.meaning(first.ino),
            Some(PastInode {
                view: Some(view(0)),
                ino: real.ino,
                home: real.home
            })
        );
        for moment in 1..=SLOTS_MAX as u64 {
            assert_ne!(numbers.issue(Some(&view(moment)), real), Some(first));
        }
        assert_eq!((numbers.meaning(first.ino), numbers.slots.len()), (None, SLOTS_MAX));
    }
}
