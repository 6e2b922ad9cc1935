//! Keeps what was written under a lock from being committed once the lock has ended with its session.
//!
//! A group executes nothing for an expired session, until the client registers it again under the same id. The reply
//! to that does not say whether it had expired. So where a client has locked, a [registration](crate::call) begins with
//! a *probe*, an update without effect. If the group refuses that, its fences expire before the session returns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use multicast::ids::GroupId;
use parking_lot::Mutex;

/// Stands for the locks that a session holds in one group, until it next expires there.
#[derive(Clone, Debug)]
pub struct Fence {
    /// The group that has the locks.
    pub group: GroupId,
    expiries: Arc<AtomicU64>,
    earlier_expiries: u64,
}

impl Fence {
    /// True once the client knows that the locks are gone.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.expiries.load(Ordering::SeqCst) != self.earlier_expiries
    }
}

/// Counts a session's expiries in each group for which a fence was ever issued.
#[derive(Debug, Default)]
pub struct Fences(Mutex<BTreeMap<GroupId, Arc<AtomicU64>>>);

impl Fences {
    /// The fence for a lock that is requested now.
    pub fn current(&self, group: GroupId) -> Fence {
        let first = self.inherited(group);
        Fence { earlier_expiries: first.expiries.load(Ordering::SeqCst), ..first }
    }

    /// The fence for the locks of the mount's previous process. Ask for it before the first registration.
    pub fn inherited(&self, group: GroupId) -> Fence {
        let expiries = self.0.lock().entry(group).or_default().clone();
        Fence { group, expiries, earlier_expiries: 0 }
    }

    pub(crate) fn needs_probe(&self, group: GroupId) -> bool {
        self.0.lock().contains_key(&group)
    }

    pub(crate) fn expire(&self, group: GroupId) {
        self.0.lock().entry(group).or_default().fetch_add(1, Ordering::SeqCst);
    }
}
