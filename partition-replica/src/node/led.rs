//! Reads of a primary's state by the background services of its own process.

use std::sync::Weak;

use metadata::Store;
use multicast::ids::{GroupId, Level};

use crate::group::view::View;

/// A group of which this node was the primary a moment ago.
#[derive(Clone)]
pub struct LedGroup {
    /// The group.
    pub id: GroupId,
    /// Its level.
    pub level: Level,
    pub(super) view: Weak<View>,
}

impl LedGroup {
    /// Runs a bounded read of the group's state, during which it does not advance. `None` if the replica has ended or
    /// cannot read its rows.
    pub fn read<T>(&self, read: impl FnOnce(&dyn Store) -> Result<T, metadata::Error>) -> Option<T> {
        self.view.upgrade().filter(|view| !view.is_closed())?.with_state(read)
    }
}
