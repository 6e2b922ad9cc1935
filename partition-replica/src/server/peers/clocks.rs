//! Compares this node's clock with those of all other nodes, whichever groups they host.
//!
//! A node with a wrong clock would assign wrong timestamps. So if the median of all clocks contradicts its own, its
//! replicas correct their time. Questions and answers are addressed to two group ids that no group has,
//! `CLOCK_QUESTION` and `CLOCK_ANSWER`.

use multicast::Time;
use multicast::ids::{GroupId, ReplicaId};
use multicast::message::Message;

use super::node_messages::{CLOCK_ANSWER, CLOCK_QUESTION};
use super::{Outbox, Router};
use crate::group::mailbox::Input;

impl Router {
    /// What this node's replicas must add to its time: see [`multicast::node_clocks::NodeClocks::correction_ns`].
    /// `None` while too few nodes have answered to expose a wrong clock.
    pub fn clock_correction_ns(&self) -> Option<i64> {
        let other_nodes = self.links.read().len();
        self.clocks.lock().correction_ns(self.clock.now(), other_nodes)
    }

    /// By how many nanoseconds the median of all nodes' clocks is ahead of this node's.
    pub fn median_clock_ahead_ns(&self) -> i64 {
        self.clocks.lock().median_ahead_ns()
    }

    /// Asks all connected nodes for their time.
    pub fn ask_for_clocks(&self) {
        let links = self.links.read().clone();
        for (node, _) in links
            .into_iter()
            .filter(|(_, link)| link.status().connected_since.is_some())
        {
            self.ask_for_clock(node);
        }
    }

    /// Asks a node for its time, as soon as it is connected.
    pub(super) fn ask_for_clock(&self, node: ReplicaId) {
        self.send_clock(CLOCK_QUESTION, node);
    }

    /// Handles a question or an answer. False for any other message.
    pub(super) fn handle_clock(&self, from: ReplicaId, to: GroupId, message: &Message) -> bool {
        match (to, message) {
            (CLOCK_QUESTION, Message::Clock { .. }) => self.send_clock(CLOCK_ANSWER, from),
            (CLOCK_ANSWER, &Message::Clock { now_ns }) => self.learn_clock(from, Time(now_ns)),
            _ => return false,
        }
        true
    }

    fn learn_clock(&self, node: ReplicaId, theirs: Time) {
        let before = self.clock_correction_ns();
        self.clocks.lock().learn(node, self.clock.now(), theirs);
        if self.clock_correction_ns() != before {
            for mailbox in self.mailboxes.read().values() {
                mailbox.push(Input::ClockCorrected);
            }
        }
    }

    fn send_clock(&self, kind: GroupId, node: ReplicaId) {
        let mut outbox = Outbox::new(kind);
        self.post(
            &mut outbox,
            (kind, node),
            Message::Clock {
                now_ns: self.clock.now().0,
            },
        );
        self.flush(&mut outbox);
    }
}
