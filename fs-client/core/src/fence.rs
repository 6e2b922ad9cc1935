//! Keeps data that were written under a lock from being committed after the lock has expired.
//!
//! A group ends a session's locks when the session expires, and another client may then take them. A late write of the
//! former holder would overwrite that client's data. So each lock gets a *fence*: the number of times that the session
//! had expired in the lock's group. Writes carry the fence, and are not sent once that number has grown.
//!
//! The client must therefore learn of every expiry. A group executes nothing for an expired session, until the client
//! registers it again under the same id, but the reply to that does not say whether the session had expired. So in a
//! group where the client has locked, a [registration](crate::call) begins with a *probe*, an update without effect.
//! If the group refuses the probe, the client expires that group's fences before it registers.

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
    /// How often the session has expired in the group. All fences of the group share this counter.
    expiries: Arc<AtomicU64>,
    /// The value of `expiries` when the fence was issued.
    expiries_at_issue: u64,
}

impl Fence {
    /// True once the client knows that the locks are gone.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.expiries.load(Ordering::SeqCst) != self.expiries_at_issue
    }
}

/// Counts a session's expiries in each group for which a fence was ever issued.
#[derive(Debug, Default)]
pub struct Fences(Mutex<BTreeMap<GroupId, Arc<AtomicU64>>>);

impl Fences {
    /// The fence for a lock that is requested now.
    pub fn current(&self, group: GroupId) -> Fence {
        let first = self.inherited(group);
        Fence {
            expiries_at_issue: first.expiries.load(Ordering::SeqCst),
            ..first
        }
    }

    /// The fence for the locks of the mount's previous process. Ask for it before the first registration.
    pub fn inherited(&self, group: GroupId) -> Fence {
        let expiries = self.0.lock().entry(group).or_default().clone();
        Fence {
            group,
            expiries,
            expiries_at_issue: 0,
        }
    }

    /// Whether a registration in this group must begin with a probe.
    pub(crate) fn needs_probe(&self, group: GroupId) -> bool {
        self.0.lock().contains_key(&group)
    }

    /// Expires all fences that were issued for this group so far.
    pub(crate) fn expire(&self, group: GroupId) {
        self.0.lock().entry(group).or_default().fetch_add(1, Ordering::SeqCst);
    }
}
