//! The open files' part of a [handover](crate::handover).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metadata::wire::types::{InodeId, NodeRef};

use super::Fs;
use crate::errno::Errno;
use crate::handover::{Handover, Record};

impl Fs {
    /// The state that a mount passes from one process to the next.
    pub fn handover(&self) -> Handover {
        self.table.handover
    }

    /// Opens what the previous process had open, with its locks and unreported errors.
    pub(super) fn reopen_inherited(self: &Arc<Self>) {
        let (mut handles, mut writers) = (BTreeSet::new(), BTreeMap::<InodeId, usize>::new());
        for record in self.handover().inherited() {
            if let Record::Handle { number, ino, may_write, .. } = record {
                let NodeRef { kind, home, .. } = self.node(ino);
                self.table.open(ino, kind, home);
                handles.insert(number);
                *writers.entry(ino).or_default() += usize::from(may_write);
            }
        }
        for record in self.handover().inherited() {
            match record {
                Record::Inode { node: NodeRef { ino, .. }, stands_for: Some(other), .. }
                    if self.table.is_open(ino) && self.table.stands_for(ino).is_none() =>
                {
                    self.table.stand_for(ino, self.node(other));
                }
                Record::Loss { ino, errno, reported } if writers.get(&ino).is_some_and(|open| *open > reported) => {
                    if let Some(file) = self.table.file(ino) {
                        self.writes().with_state(&file, |state| state.note_loss(Errno(errno)));
                    }
                }
                Record::Unsynced(ino) => _ = self.table.file(ino).inspect(|file| file.unsynced.lock().inherit()),
                Record::Lock { ino, owner, handle } => {
                    self.locks().inherit(ino, owner, handle);
                    // The release of a closed handle's locks was under way.
                    if !handles.contains(&handle) {
                        let fs = self.clone();
                        tokio::spawn(async move { fs.locks().unlock_closed(fs.node(ino), owner, handle).await });
                    }
                }
                _ => {}
            }
        }
    }
}
