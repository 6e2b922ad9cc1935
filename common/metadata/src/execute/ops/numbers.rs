//! Reserved inode numbers, which clients assign to files before the group knows of them.
//!
//! Numbers are never used twice, whatever a client says: the group notes which ones each session has left. Unused
//! numbers are lost when the session ends.

use std::mem;

use multicast::ids::SessionId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::{self, Counters, NumberBlock, Reserved, keys};
use crate::wire::contribution::Rank;
use crate::wire::outcome::{Done, Errno};
use crate::wire::types::InodeId;

/// Numbers in one reservation.
const NUMBERS: u32 = 512;
/// Most partly used reservations per session. A client requests the next one early, and files may stay open for a while
/// before they are created.
const BLOCKS_MAX: usize = 8;
/// More inode numbers than a group issues in weeks at its highest rate.
const LOST_NUMBERS_MAX: u64 = 1 << 36;

impl Namespace<'_> {
    /// Skips many inode numbers, in a group that may have lost its last log entries. Mounts and other groups may know
    /// inodes that the lost entries have created, whose numbers must never lead to other files.
    pub(crate) fn skip_lost_numbers(&mut self) -> Result<(), Error> {
        let counters = self.counters()?;
        self.put_counters(&Counters {
            inode_last: counters.inode_last + LOST_NUMBERS_MAX,
            ..counters
        })
    }

    pub(crate) fn reserve_numbers(&mut self, session: SessionId) -> OpResult<Done> {
        // The reservations of an unknown session would never be removed.
        if self.store.get(&keys::session(session))?.is_none() {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Invalid));
        }
        let mut counters = self.counters()?;
        let first = counters.inode_last + 1;
        counters.inode_last += u64::from(NUMBERS);
        self.put_counters(&counters)?;
        let key = keys::reserved(session);
        let mut reserved: Reserved = self.read(&key)?.unwrap_or_default();
        reserved.blocks.retain(|block| block.left.iter().any(|byte| *byte != 0));
        if reserved.blocks.len() >= BLOCKS_MAX {
            reserved.blocks.remove(0);
        }
        let first = InodeId::new(self.group, first);
        reserved.blocks.push(NumberBlock {
            first,
            left: vec![u8::MAX; NUMBERS as usize / 8].into(),
        });
        self.put(key, rows::encode(&reserved))?;
        Ok(Done::Reserved { first, count: NUMBERS })
    }

    /// Consumes one of the session's reserved numbers. On success, no row has ever existed for it.
    pub(super) fn use_number(&mut self, session: SessionId, ino: InodeId) -> OpResult<()> {
        let key = keys::reserved(session);
        let mut reserved: Reserved = self.read(&key)?.unwrap_or_default();
        if !reserved.blocks.iter_mut().any(|block| take(block, ino)) {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Invalid));
        }
        Ok(self.put(key, rows::encode(&reserved))?)
    }
}

/// Marks `ino` as used. True if it was available in this block.
fn take(block: &mut NumberBlock, ino: InodeId) -> bool {
    let Some(offset) = ino.0.checked_sub(block.first.0) else {
        return false;
    };
    let (at, bit) = (offset / 8, 1 << (offset % 8));
    let Some(at) = usize::try_from(at)
        .ok()
        .filter(|at| block.left.get(*at).is_some_and(|byte| byte & bit != 0))
    else {
        return false;
    };
    // The buffer is not shared, so this does not copy.
    let mut left = Vec::from(mem::take(&mut block.left));
    left[at] &= !bit;
    block.left = left.into();
    true
}
