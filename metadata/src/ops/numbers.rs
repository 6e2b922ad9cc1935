//! Inode numbers that clients give to files before anybody else knows of these.
//!
//! Numbers are never used twice, whatever a client says: the group notes which ones each session has left. What a session does not
//! use is lost when it ends.

use std::mem;

use multicast::ids::SessionId;

use crate::namespace::Namespace;
use crate::outcome::{Done, Errno};
use crate::rows::{NumberBlock, Reserved};
use crate::store::StoreMut;
use crate::types::InodeId;
use crate::verdict::{EarlyExit, OpResult, Rank};
use crate::{keys, rows};

/// Numbers in one reservation.
const NUMBERS: u32 = 512;
/// Reservations of which a session has something left, at most: it asks for the next one before it has used up the last, and files may stay
/// open for a while before they are made.
const BLOCKS_MAX: usize = 8;

impl<S: StoreMut> Namespace<S> {
    pub(crate) fn reserve_numbers(&mut self, session: SessionId) -> OpResult<Done> {
        // Nobody would ever take them back from a session that is not known here.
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
        reserved.blocks.push(NumberBlock { first, left: vec![u8::MAX; NUMBERS as usize / 8].into() });
        self.put(key, rows::encode(&reserved))?;
        Ok(Done::Reserved { first, count: NUMBERS })
    }

    /// Gives a number away, if the session has it: none of its rows has ever been there.
    pub(super) fn use_number(&mut self, session: SessionId, ino: InodeId) -> OpResult<()> {
        let key = keys::reserved(session);
        let mut reserved: Reserved = self.read(&key)?.unwrap_or_default();
        if !reserved.blocks.iter_mut().any(|block| take(block, ino)) {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Invalid));
        }
        Ok(self.put(key, rows::encode(&reserved))?)
    }
}

/// True if it was left.
fn take(block: &mut NumberBlock, ino: InodeId) -> bool {
    let Some(offset) = ino.0.checked_sub(block.first.0) else { return false };
    let (at, bit) = (offset / 8, 1 << (offset % 8));
    let Some(at) = usize::try_from(at).ok().filter(|at| block.left.get(*at).is_some_and(|byte| byte & bit != 0)) else {
        return false;
    };
    // Nobody else has these bytes, so they are not copied.
    let mut left = Vec::from(mem::take(&mut block.left));
    left[at] &= !bit;
    block.left = left.into();
    true
}
