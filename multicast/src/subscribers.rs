//! Replicas of other groups that subscribe to this group's commit index.
//!
//! A client learns of commits here as they happen, and soon *claims* them in another group: the clock of its next
//! command there says that it has seen them. The primary of that group must verify the claim before it logs the
//! command. If it asked only then, each such command would wait for a wide-area round trip. So a replica that asks gets
//! progress reports for a while, and learns of commits about when the client does. An idle group sends nothing and sets
//! no timer.
//!
//! Most clients learn of a commit from the primary's reply, and a client that alternates between groups claims it a
//! moment later. So a primary reports faster than other replicas: on average one message per millisecond, shared among
//! its subscribers. That costs a few percent of a processor per group, so it ends soon after the last question: a
//! client that changed groups only once does not cause that cost for long.

use std::collections::BTreeMap;

use crate::config::Config;
use crate::ids::{GroupId, LogIndex, ReplicaId};
use crate::time::Time;

/// The subscribers and the last index reported to them. Volatile: a subscriber that hears nothing asks again.
#[derive(Clone, Debug)]
pub(crate) struct Subscribers {
    /// How long a subscription lasts after a question.
    keep_ms: u64,
    /// The least time between two reports at the normal rate.
    pause_ms: u64,
    /// How long after a question a primary reports at the faster rate.
    eager_ms: u64,
    count_max: usize,
    /// When each subscription ends.
    ends: BTreeMap<(GroupId, ReplicaId), Time>,
    reported: LogIndex,
    reported_at: Option<Time>,
    /// Until this time a primary reports at the faster rate.
    eager_until: Time,
}

impl Subscribers {
    pub(crate) fn new(config: &Config) -> Self {
        Subscribers {
            keep_ms: config.timing.subscription_ms,
            pause_ms: config.timing.progress_ms,
            eager_ms: config.timing.eager_ms,
            count_max: config.limits.subscribers_max,
            ends: BTreeMap::new(),
            reported: LogIndex::ZERO,
            reported_at: None,
            eager_until: Time::default(),
        }
    }

    /// Adds or renews a subscription, unless the limit is reached. The caller answers the question in either case.
    pub(crate) fn subscribe(&mut self, now: Time, replica: (GroupId, ReplicaId), committed: LogIndex) {
        if self.ends.len() >= self.count_max {
            self.ends.retain(|_, end| *end > now);
        }
        if self.ends.is_empty() {
            self.reported = committed;
        }
        if self.ends.len() < self.count_max || self.ends.contains_key(&replica) {
            self.ends.insert(replica, now.after_ms(self.keep_ms));
            self.eager_until = now.after_ms(self.eager_ms);
        }
    }

    /// When the next report is due; `None` if there is nothing to report.
    pub(crate) fn due(&self, committed: LogIndex, is_primary: bool) -> Option<Time> {
        let is_news = !self.ends.is_empty() && committed > self.reported;
        let Some(reported_at) = self.reported_at else {
            return is_news.then(Time::default);
        };
        let is_eager = is_primary && reported_at < self.eager_until;
        // The faster rate is a pause of one millisecond per subscriber.
        let pause_ms = if is_eager {
            self.pause_ms.min(self.ends.len() as u64)
        } else {
            self.pause_ms
        };
        is_news.then(|| reported_at.after_ms(pause_ms))
    }

    /// Returns the subscribers to report to now, and records the report as sent.
    pub(crate) fn take_due(&mut self, now: Time, committed: LogIndex, is_primary: bool) -> Vec<(GroupId, ReplicaId)> {
        if self.due(committed, is_primary).is_none_or(|due| due > now) {
            return Vec::new();
        }
        self.ends.retain(|_, end| *end > now);
        self.reported = committed;
        self.reported_at = Some(now);
        self.ends.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn subscribers(count_max: usize) -> Subscribers {
        let mut config = Config::new(GroupId(0), ReplicaId(1), BTreeMap::new());
        config.limits.subscribers_max = count_max;
        Subscribers::new(&config)
    }

    fn ms(ms: u64) -> Time {
        Time(1 << 60).after_ms(ms)
    }

    const ONE: (GroupId, ReplicaId) = (GroupId(1), ReplicaId(1));
    const TWO: (GroupId, ReplicaId) = (GroupId(1), ReplicaId(2));
    const THREE: (GroupId, ReplicaId) = (GroupId(2), ReplicaId(3));

    #[test]
    fn subscribers_are_told_of_progress_and_of_nothing_else() {
        let mut subscribers = subscribers(10);
        assert_eq!(subscribers.due(LogIndex(5), false), None, "there are no subscribers");
        subscribers.subscribe(ms(0), ONE, LogIndex(5));
        assert_eq!(
            subscribers.due(LogIndex(5), false),
            None,
            "the subscriber has been answered"
        );
        assert_eq!(
            subscribers.take_due(ms(1), LogIndex(6), false),
            [ONE],
            "at once after a pause"
        );
        assert_eq!(
            subscribers.due(LogIndex(6), false),
            None,
            "a group that rests is not woken"
        );
        subscribers.subscribe(ms(2), TWO, LogIndex(6));
        assert_eq!(subscribers.due(LogIndex(7), false), Some(ms(11)));
        assert!(subscribers.take_due(ms(10), LogIndex(8), false).is_empty());
        assert_eq!(subscribers.take_due(ms(11), LogIndex(9), false), [ONE, TWO]);
    }

    #[test]
    fn primary_tells_few_subscribers_soon_and_many_as_rarely_as_others_do() {
        let mut subscribers = subscribers(100);
        subscribers.subscribe(ms(0), ONE, LogIndex(5));
        subscribers.subscribe(ms(0), THREE, LogIndex(5));
        assert_eq!(subscribers.take_due(ms(1), LogIndex(6), true), [ONE, THREE]);
        assert_eq!(
            subscribers.due(LogIndex(7), true),
            Some(ms(3)),
            "a millisecond for each"
        );
        assert_eq!(subscribers.due(LogIndex(7), false), Some(ms(11)));
        for replica in 10..50 {
            subscribers.subscribe(ms(1), (GroupId(1), ReplicaId(replica)), LogIndex(7));
        }
        assert_eq!(subscribers.due(LogIndex(7), true), Some(ms(11)));
    }

    #[test]
    fn primary_tells_sooner_only_for_a_while_after_a_question() {
        let mut subscribers = subscribers(100);
        subscribers.subscribe(ms(0), ONE, LogIndex(5));
        assert_eq!(subscribers.take_due(ms(1_999), LogIndex(6), true), [ONE]);
        assert_eq!(subscribers.due(LogIndex(7), true), Some(ms(2_000)));
        assert_eq!(subscribers.take_due(ms(2_000), LogIndex(7), true), [ONE]);
        assert_eq!(subscribers.due(LogIndex(8), true), Some(ms(2_010)));
        subscribers.subscribe(ms(2_005), ONE, LogIndex(7));
        assert_eq!(
            subscribers.due(LogIndex(8), true),
            Some(ms(2_001)),
            "a subscriber needs the index again"
        );
    }

    #[test]
    fn subscriptions_end_unless_renewed() {
        let mut subscribers = subscribers(10);
        subscribers.subscribe(ms(0), ONE, LogIndex(5));
        subscribers.subscribe(ms(0), TWO, LogIndex(5));
        subscribers.subscribe(ms(5_000), TWO, LogIndex(5));
        assert_eq!(subscribers.take_due(ms(10_000), LogIndex(6), false), [TWO]);
        assert!(subscribers.take_due(ms(15_000), LogIndex(7), false).is_empty());
        assert_eq!(subscribers.due(LogIndex(8), false), None);
    }

    #[test]
    fn subscribers_are_bounded() {
        let mut subscribers = subscribers(2);
        for replica in [ONE, TWO, THREE] {
            subscribers.subscribe(ms(0), replica, LogIndex(5));
        }
        subscribers.subscribe(ms(1), ONE, LogIndex(5));
        assert_eq!(
            subscribers.take_due(ms(2), LogIndex(6), false),
            [ONE, TWO],
            "existing subscribers may stay"
        );
        subscribers.subscribe(ms(10_000), THREE, LogIndex(6));
        assert_eq!(
            subscribers.take_due(ms(10_000), LogIndex(7), false),
            [ONE, THREE],
            "an expired subscription frees its place"
        );
    }
}
