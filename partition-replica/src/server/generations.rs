//! Announces the generations of a node's replicas to its clients.
//!
//! A failover can give a group's log indexes to other entries, which begins a new [`Generation`]. So a client must know
//! the generation of every log position that it receives, and replies have no field for that.
//!
//! A replica therefore records its generation here before it publishes a state, and each connection sends the list
//! before its next message whenever the list has changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metadata::wire::protocol::ToClient;
use multicast::ids::{Generation, GroupId};
use parking_lot::Mutex;

/// The generations of a node's replicas.
#[derive(Debug, Default)]
pub struct Generations {
    by_group: Mutex<BTreeMap<GroupId, Generation>>,
    /// Counts the changes of `by_group`, and changes only under its lock. Connections check it without locking.
    version: AtomicU64,
}

impl Generations {
    /// Records the generation of the state that a replica is about to publish.
    pub fn record(&self, group: GroupId, generation: Generation) {
        let mut by_group = self.by_group.lock();
        if by_group.insert(group, generation) != Some(generation) {
            self.version.fetch_add(1, Ordering::Release);
        }
    }
}

/// Sends the list of generations on one connection whenever it has changed.
pub(super) struct Announcer {
    generations: Arc<Generations>,
    /// The `Generations::version` of the list that was last queued.
    sent: AtomicU64,
}

impl Announcer {
    pub(super) fn new(generations: Arc<Generations>) -> Announcer {
        Announcer {
            generations,
            sent: AtomicU64::new(0),
        }
    }

    /// Passes the list to `queue` if it has changed. On return the current list has been queued, by this call or
    /// another.
    pub(super) fn announce(&self, queue: impl FnOnce(&ToClient)) {
        let Generations { by_group, version } = &*self.generations;
        if self.sent.load(Ordering::Acquire) == version.load(Ordering::Acquire) {
            return;
        }

        let by_group = by_group.lock();
        queue(&ToClient::Generations(by_group.clone().into_iter().collect()));
        // `sent` advances only after the list is queued, so no concurrent caller's message can overtake the list.
        self.sent.store(version.load(Ordering::Acquire), Ordering::Release);
    }
}
