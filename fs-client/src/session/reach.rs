//! Records which groups are silent, and since when.
//!
//! After one call has waited a whole deadline for a group, later calls fail at once until the group answers a probe.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// What a group is needed for. The two are tracked apart, because a group without a quorum may still answer reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// A causal read: some replica.
    Read,
    /// An update, a session, a linearizable read: the primary and its quorum.
    Quorum,
}

/// The silent groups: at most two entries for each.
#[derive(Debug, Default)]
pub struct Reach {
    silent: Mutex<BTreeMap<(GroupId, Purpose), Silence>>,
    /// Wakes the prober when a group has fallen silent.
    pub news: Notify,
}

#[derive(Clone, Copy, Debug)]
struct Silence {
    since: Instant,
    /// A probe has failed too, so the silence is not that of one call alone.
    is_confirmed: bool,
}

impl Reach {
    /// A call has been waiting for the group since `since`.
    pub fn miss(&self, group: GroupId, since: Instant) {
        let new = Silence {
            since,
            is_confirmed: false,
        };
        let mut silent = self.silent.lock();
        // Both purposes are probed, so that a call with the other one need not wait a deadline of its own.
        for purpose in [Purpose::Read, Purpose::Quorum] {
            silent.entry((group, purpose)).or_insert(new);
        }
        drop(silent);
        self.news.notify_one();
    }

    /// A probe has failed.
    pub fn confirm(&self, group: GroupId, purpose: Purpose) {
        if let Some(silence) = self.silent.lock().get_mut(&(group, purpose)) {
            silence.is_confirmed = true;
        }
    }

    /// The group has answered.
    pub fn answered(&self, group: GroupId, purpose: Purpose) {
        let mut silent = self.silent.lock();
        if silent.is_empty() {
            return;
        }
        silent.remove(&(group, purpose));
        if purpose == Purpose::Quorum {
            // A group whose quorum answers can also answer causal reads.
            silent.remove(&(group, Purpose::Read));
        }
    }

    /// The groups to probe.
    pub fn silent(&self) -> Vec<(GroupId, Purpose)> {
        self.silent.lock().keys().copied().collect()
    }

    /// How long the group has been silent, if that is at least `patience` and a failed probe has confirmed the silence.
    pub fn silent_for(&self, group: GroupId, purpose: Purpose, patience: Duration, now: Instant) -> Option<Duration> {
        let silent = self.silent.lock();
        let silence = silent.get(&(group, purpose)).filter(|silence| silence.is_confirmed)?;
        Some(now.saturating_duration_since(silence.since)).filter(|elapsed| *elapsed >= patience)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: GroupId = GroupId(1);
    const PATIENCE: Duration = Duration::from_secs(2);

    #[test]
    fn group_is_out_of_reach_when_it_was_silent_long_enough_and_asked_again() {
        let (reach, start) = (Reach::default(), Instant::now());
        let silent = |purpose, ms| reach.silent_for(G, purpose, PATIENCE, start + Duration::from_millis(ms));
        reach.miss(G, start);
        assert_eq!(silent(Purpose::Quorum, 5000), None, "one was unlucky, perhaps");
        reach.confirm(G, Purpose::Quorum);
        assert_eq!(silent(Purpose::Quorum, 1999), None, "too early");
        assert_eq!(silent(Purpose::Quorum, 2000), Some(PATIENCE));
        assert_eq!(
            silent(Purpose::Read, 5000),
            None,
            "a replica may answer without a quorum"
        );
        assert_eq!(
            reach.silent(),
            [(G, Purpose::Read), (G, Purpose::Quorum)],
            "both are asked"
        );
        reach.miss(G, start + Duration::from_secs(4));
        assert!(silent(Purpose::Quorum, 5000).is_some(), "the first counts");
        reach.answered(G, Purpose::Read);
        assert_eq!(reach.silent(), [(G, Purpose::Quorum)]);
        assert!(silent(Purpose::Quorum, 5000).is_some());
        reach.answered(G, Purpose::Quorum);
        assert_eq!(silent(Purpose::Quorum, 5000), None);
        assert!(reach.silent().is_empty());
    }
}
