//! Who holds a removed inode. A *holder* is a session that may still have the inode open, and the inode is deleted only
//! when it has no holder left.
//!
//! Opening a file asks no group, so a group does not know who has it open. Below
//! [`HOLDERS_LEVEL`](multicast::levels::HOLDERS_LEVEL) every session therefore holds every removed inode, and releases
//! it with an update. From that level on:
//!
//! 1. A removal leaves the inode *undecided*.
//! 2. Each session sends the voters a [`Holding`](crate::wire::protocol::Holding) about once a second, outside the log.
//!    A holding lists the session's open inodes, and the log index up to which the session has seen removals.
//! 3. When all holdings have passed the removal, the primary logs a [`Decision`] for many inodes at once. It deletes
//!    those that nobody has listed. The others get holders, which release them as on lower levels.
//!
//! A session that sends no holding in time, because it is cut off or has too many open files, becomes a holder of all
//! inodes in the decision.

use multicast::ids::{LogIndex, SessionId};
use serde::{Deserialize, Serialize};

use crate::wire::types::InodeId;

/// A primary's finding on who holds some undecided inodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    /// It applies only to inodes that have been undecided since this index or an earlier one.
    pub through: LogIndex,
    /// The sessions whose holdings have not reached `through`.
    pub silent: Vec<SessionId>,
    /// Each inode with the sessions that have it open.
    pub inodes: Vec<(InodeId, Vec<SessionId>)>,
}
