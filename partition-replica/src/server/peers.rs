//! Routes messages between replicas: from mailbox to mailbox within a node, otherwise batched into frames over one link
//! per peer. Each group's entries have a lane of their own there, so one group's backlog holds up no votes.
//!
//! A frame is a version byte followed, for each message, by the receiver's group (u16), the sender's group (u16), the
//! length (u32), all little-endian, and the encoded message. The connection's certificate identifies the sending node.
//!
//! A frame also carries its sender's *mark*, which identifies the sending process and so exposes a clone of a node: see
//! the `marks` module. Marks and clock readings are sent as messages to reserved group numbers.

mod clocks;
mod marks;
mod node_messages;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use multicast::ids::{GroupId, ReplicaId};
use multicast::message::Message;
use multicast::node_clocks::NodeClocks;
use multicast::{Level, Membership};
use net::{ChannelKind, LinkReceiver, PeerLink};
use parking_lot::{Mutex, RwLock};
use replica::identity::Mark;

use self::marks::{Held, NOTICE};
use self::node_messages::{MARK, encode_mark};
use crate::clock::Clock;
use crate::group::mailbox::{Burst, Input, Mailbox};
use crate::identity::Identities;
use crate::members::Members;

/// The channel between nodes.
pub const PEER_CHANNEL: ChannelKind = ChannelKind::new(2, 1);
/// A starting node opens this channel, without data, to the nodes that dial it, so that they redial at once.
pub const KNOCK_CHANNEL: ChannelKind = ChannelKind::new(5, 1);

const FRAME_VERSION: u8 = 1;
const MESSAGE_HEADER_LEN: usize = 8;
/// A frame is sent once it exceeds this size, even in the middle of a turn.
const FRAME_BYTES_ENOUGH: usize = 1 << 20;
/// A frame's least initial capacity, in bytes: it usually holds several messages.
const FRAME_ROOM: usize = 2 << 10;
/// Cap on the expected frame length, in bytes; longer frames grow on demand.
const FRAME_ROOM_MAX: usize = 64 << 10;
/// The size charged for a message within a node, which is never encoded.
const LOCAL_MESSAGE_BYTES: usize = 256;
const RECEIVE_FRAMES_MAX: usize = 256;
/// Lookups of unknown groups are limited in rate and number, because clients can invent group numbers.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(200);
const LOOKUPS_MAX: usize = 64;
/// After this long without an answer the group is assumed not to exist. Links to new nodes may take a while to open.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// A lookup that is not requested again within this time is forgotten.
const LOOKUP_IDLE_MAX: Duration = Duration::from_secs(2);

/// Frames that one replica's thread is filling.
pub struct Outbox {
    from: GroupId,
    /// By peer, and by whether their messages are [bulk](Message::is_bulk).
    frames: BTreeMap<(ReplicaId, bool), Frame>,
}

/// The frame being filled for one peer.
#[derive(Default)]
struct Frame {
    bytes: BytesMut,
    /// Recent frame length, used to preallocate: repeated growth is expensive.
    expected_len: usize,
    /// The last mark in the frame.
    mark: Option<Mark>,
}

impl Frame {
    fn take(&mut self) -> Bytes {
        let len = self.bytes.len();
        self.expected_len = len.max((3 * self.expected_len + len) / 4).min(FRAME_ROOM_MAX);
        self.mark = None;
        self.bytes.split().freeze()
    }
}

fn put_message(frame: &mut BytesMut, to: GroupId, from: GroupId, message: &Message) {
    frame.put_u16_le(to.0);
    frame.put_u16_le(from.0);
    // The length is filled in below, once the message is encoded.
    frame.put_u32_le(0);
    let start = frame.len();
    message.encode_behind(frame);
    let len = u32::try_from(frame.len() - start).expect("a message is shorter than 4 GiB");
    frame[start - 4..start].copy_from_slice(&len.to_le_bytes());
}

/// What has become of a frame.
#[derive(Debug, PartialEq, Eq)]
enum Delivery {
    /// All messages of the frame were handled.
    Done,
    /// The frame's mark names a process that this node has not registered.
    UnknownProcess,
}

impl Outbox {
    /// Creates an empty outbox for the replica of `from`.
    pub fn new(from: GroupId) -> Outbox {
        Outbox {
            from,
            frames: BTreeMap::new(),
        }
    }
}

/// Routes messages to any replica in the cluster.
pub struct Router {
    own: ReplicaId,
    mailboxes: RwLock<BTreeMap<GroupId, Arc<Mailbox>>>,
    links: RwLock<BTreeMap<ReplicaId, Arc<PeerLink>>>,
    /// See [`Router::require_level`]. It changes only under the lock of `links`.
    dialect_min: AtomicU16,
    members: Members,
    /// Running lookups of unknown groups.
    asked: Mutex<BTreeMap<GroupId, MemberLookup>>,
    clock: Clock,
    clocks: Mutex<NodeClocks>,
    /// `None` in benchmarks of the ordering alone.
    identities: Option<Arc<Identities>>,
}

/// A query to all nodes for an unknown group's members.
struct MemberLookup {
    /// When the lookup began.
    since: Instant,
    /// When the nodes were last asked.
    sent: Instant,
    /// When a caller last requested the lookup.
    wanted: Instant,
}

impl Router {
    /// Creates a router without mailboxes or links.
    pub(crate) fn new(own: ReplicaId, members: Members, clock: Clock, identities: Option<Arc<Identities>>) -> Router {
        let (mailboxes, links, asked) = (RwLock::default(), RwLock::default(), Mutex::default());
        let clocks = Mutex::new(NodeClocks::new(clock.now()));
        Router {
            own,
            mailboxes,
            links,
            dialect_min: AtomicU16::new(0),
            members,
            asked,
            clock,
            clocks,
            identities,
        }
    }

    /// Registers the link to a node.
    pub fn connect(&self, node: ReplicaId, link: PeerLink) {
        let mut links = self.links.write();
        link.require_dialect(self.dialect_min.load(Ordering::Relaxed));
        links.insert(node, Arc::new(link));
        drop(links);
        self.ask_for_clock(node);
    }

    /// From now on, exchanges no messages with nodes whose programs do not know this level. They would accept the
    /// record that raises it, and then execute the log differently.
    pub fn require_level(&self, level: Level) {
        let links = self.links.read();
        self.dialect_min.fetch_max(level.0, Ordering::Relaxed);
        for link in links.values() {
            link.require_dialect(level.0);
        }
    }

    /// Drops the link to a node that was removed from the cluster.
    pub fn disconnect(&self, node: ReplicaId) {
        self.links.write().remove(&node);
        self.clocks.lock().forget(node);
    }

    /// Registers a local replica's mailbox.
    pub fn open(&self, group: GroupId, mailbox: Arc<Mailbox>) {
        self.mailboxes.write().insert(group, mailbox);
    }

    /// Unregisters a local replica's mailbox.
    pub fn close(&self, group: GroupId) {
        self.mailboxes.write().remove(&group);
    }

    /// The memberships known on this node.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Records a membership that the replica of `from` has learned and, if it is new, passes it to the other local
    /// replicas.
    pub fn learn_members(&self, from: GroupId, group: GroupId, members: &Membership) {
        if self.members.learn(group, members) {
            self.broadcast_members(from, group, members);
        }
    }

    fn broadcast_members(&self, from: GroupId, group: GroupId, members: &Membership) {
        let mailboxes = self.mailboxes.read();
        for mailbox in mailboxes
            .iter()
            .filter(|(id, _)| **id != from && **id != group)
            .map(|(_, mailbox)| mailbox)
        {
            mailbox.push(Input::Members {
                group,
                members: members.clone(),
            });
        }
    }

    /// Finds the members of a group that a local replica, or the whole node, does not know. All nodes are asked; their
    /// answers go to one local replica, which passes them on. False if the lookup has timed out or too many are
    /// running.
    pub fn discover_members(&self, group: GroupId) -> bool {
        if let Some(members) = self.members.of(group) {
            self.broadcast_members(group, group, &members);
            return true;
        }
        let now = Instant::now();
        let (is_due, is_hopeful) = {
            let mut all = self.asked.lock();
            all.retain(|_, asked| now.duration_since(asked.wanted) < LOOKUP_IDLE_MAX);
            if all.len() >= LOOKUPS_MAX && !all.contains_key(&group) {
                return false;
            }
            let is_new = !all.contains_key(&group);
            let asked = all.entry(group).or_insert(MemberLookup {
                since: now,
                sent: now,
                wanted: now,
            });
            asked.wanted = now;
            let is_due = is_new || now.duration_since(asked.sent) >= LOOKUP_INTERVAL;
            if is_due {
                asked.sent = now;
            }
            (is_due, now.duration_since(asked.since) < LOOKUP_TIMEOUT)
        };
        if is_due {
            self.ask_all(group);
        }
        is_hopeful
    }

    fn ask_all(&self, group: GroupId) {
        let Some(asker) = self.mailboxes.read().keys().next().copied() else {
            return;
        };
        let nodes: Vec<ReplicaId> = self.links.read().keys().copied().collect();
        let mut outbox = Outbox::new(asker);
        for node in nodes {
            self.post(&mut outbox, (group, node), Message::AskMembers { version: 0 });
        }
        self.flush(&mut outbox);
    }

    /// Queues a message; it is sent by [`Router::flush`] at the latest.
    pub fn post(&self, outbox: &mut Outbox, to: (GroupId, ReplicaId), message: Message) {
        let (group, replica) = to;
        if replica == self.own {
            if let Some(mailbox) = self.mailboxes.read().get(&group) {
                let from = (outbox.from, self.own);
                mailbox.push(Input::Message {
                    from,
                    message,
                    bytes: LOCAL_MESSAGE_BYTES,
                });
            }
            return;
        }
        let way = (replica, message.is_bulk());
        let entry = outbox.frames.entry(way).or_default();
        let frame = &mut entry.bytes;
        if frame.is_empty() {
            frame.reserve(FRAME_ROOM.max(entry.expected_len + entry.expected_len / 4));
            frame.put_u8(FRAME_VERSION);
        }
        // The mark precedes a frame's first message, and is repeated only when it has changed.
        if let Some(mark) = self.identities.as_ref().map(|identities| identities.mark())
            && entry.mark.replace(mark) != Some(mark)
        {
            put_message(frame, MARK, outbox.from, &encode_mark(mark));
        }
        put_message(frame, group, outbox.from, &message);
        if frame.len() > FRAME_BYTES_ENOUGH {
            self.send(outbox.from, way, entry.take());
        }
    }

    /// Sends all partly filled frames.
    pub fn flush(&self, outbox: &mut Outbox) {
        for (&way, frame) in &mut outbox.frames {
            if !frame.bytes.is_empty() {
                self.send(outbox.from, way, frame.take());
            }
        }
    }

    fn send(&self, from: GroupId, (to, is_bulk): (ReplicaId, bool), frame: Bytes) {
        // Frames may be lost: the protocol resends unanswered messages.
        if let Some(link) = self.links.read().get(&to) {
            _ = if is_bulk {
                link.send_bulk(from.0.into(), frame)
            } else {
                link.send(frame)
            };
        }
    }

    /// The link to a node.
    pub fn link(&self, to: ReplicaId) -> Option<Arc<PeerLink>> {
        self.links.read().get(&to).cloned()
    }

    /// Delivers a peer's messages to the local mailboxes until the link is gone.
    pub async fn receive(self: Arc<Router>, from: ReplicaId, mut receiver: LinkReceiver) {
        let mut frames = Vec::new();
        let mut held = Held::default();
        while receiver.recv_many(&mut frames, RECEIVE_FRAMES_MAX).await > 0 {
            let mut burst = Burst::default();
            for frame in frames.drain(..) {
                // A notice may register the sending process, which releases the frames that were held for it.
                if let Some(notice) = frame.strip_prefix(&[NOTICE]) {
                    for frame in self.handle_notice(from, notice, &mut held).await.unwrap_or_default() {
                        self.deliver(from, frame, &mut burst);
                    }
                    continue;
                }
                match self.deliver(from, frame.clone(), &mut burst) {
                    Some(Delivery::Done) => {}
                    Some(Delivery::UnknownProcess) => self.hold(from, frame, &mut held),
                    None => tracing::warn!(peer = %from, "ignored a malformed frame; check the peer's version"),
                }
            }
            // Let frames that have arrived from other nodes join the same turn.
            tokio::task::yield_now().await;
        }
    }

    /// Passes a frame's messages to their mailboxes. `None` if the frame is malformed.
    fn deliver(&self, from: ReplicaId, mut frame: Bytes, burst: &mut Burst) -> Option<Delivery> {
        if frame.try_get_u8().ok()? != FRAME_VERSION {
            return None;
        }
        while !frame.is_empty() {
            if frame.len() < MESSAGE_HEADER_LEN {
                return None;
            }
            let (to, sender) = (GroupId(frame.get_u16_le()), GroupId(frame.get_u16_le()));
            let len = frame.get_u32_le() as usize;
            if frame.len() < len {
                return None;
            }
            let message = Message::decode(&frame.split_to(len)).ok()?;
            if to == MARK && !self.hear_mark(from, &message) {
                return Some(Delivery::UnknownProcess);
            }
            if to == MARK || self.handle_clock(from, to, &message) {
                continue;
            }
            let mailboxes = self.mailboxes.read();
            match mailboxes.get(&to) {
                // For a message from another group, the core checks that the group has a voter on that node.
                Some(mailbox) => burst.push(
                    mailbox,
                    Input::Message {
                        from: (sender, from),
                        message,
                        bytes: len,
                    },
                ),
                None => self.redirect(to, (sender, from), &message),
            }
        }
        Some(Delivery::Done)
    }

    /// Answers a message for a group that is not hosted here with the group's membership, if known.
    fn redirect(&self, group: GroupId, from: (GroupId, ReplicaId), message: &Message) {
        if let Some(members) = self.members.of(group).filter(|_| message.looks_for_members()) {
            let mut outbox = Outbox::new(group);
            self.post(&mut outbox, from, Message::Members(members));
            self.flush(&mut outbox);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use multicast::core::DeferrableInputs;
    use multicast::ids::Ballot;
    use proptest::prelude::*;

    use super::*;

    fn router() -> (Router, Arc<Mailbox>) {
        let mailbox = Arc::new(Mailbox::new(GroupId(1), 10, 1 << 20));
        let folder = tempfile::tempdir().unwrap();
        let members = Members::open(folder.path().join("members"), &[]).unwrap();
        let router = Router::new(ReplicaId(1), members, Clock::start(), None);
        router.open(GroupId(1), mailbox.clone());
        (router, mailbox)
    }

    fn messages(mailbox: &Mailbox) -> Vec<((GroupId, ReplicaId), Message)> {
        let mut inputs = Vec::new();
        mailbox.take(&mut inputs, Duration::ZERO, DeferrableInputs::default());
        let message = |input| match input {
            Input::Message { from, message, .. } => Some((from, message)),
            _ => None,
        };
        inputs.into_iter().filter_map(message).collect()
    }

    #[test]
    fn frame_delivers_its_messages_to_their_groups_in_order() {
        let (router, mailbox) = router();
        let mut outbox = Outbox::new(GroupId(7));
        let message = |round| Message::Campaign {
            ballot: Ballot { round, owner: None },
        };
        for round in 1..=3 {
            router.post(&mut outbox, (GroupId(1), ReplicaId(2)), message(round));
        }
        router.post(&mut outbox, (GroupId(2), ReplicaId(2)), message(4));
        let frame = outbox.frames.remove(&(ReplicaId(2), false)).unwrap().take();
        assert_eq!(
            router.deliver(ReplicaId(9), frame.clone(), &mut Burst::default()),
            Some(Delivery::Done)
        );
        let from = (GroupId(7), ReplicaId(9));
        assert_eq!(
            messages(&mailbox),
            [(from, message(1)), (from, message(2)), (from, message(3))]
        );
        assert_eq!(
            router.deliver(ReplicaId(9), frame.slice(..frame.len() - 1), &mut Burst::default()),
            None
        );
    }

    #[test]
    fn message_to_a_replica_here_takes_no_link() {
        let (router, mailbox) = router();
        let mut outbox = Outbox::new(GroupId(7));
        let message = Message::NotPrimary { hint: None };
        router.post(&mut outbox, (GroupId(1), ReplicaId(1)), message.clone());
        assert_eq!(messages(&mailbox), [((GroupId(7), ReplicaId(1)), message)]);
    }

    #[test]
    fn replicas_of_a_node_tell_each_other_who_belongs_to_a_group_once() {
        let (router, mailbox) = router();
        let members = Membership {
            version: 4,
            ..Membership::genesis(&[ReplicaId(7)])
        };
        router.learn_members(GroupId(2), GroupId(3), &members);
        router.learn_members(GroupId(2), GroupId(3), &members);
        // A group's own members it knows from its log.
        router.learn_members(GroupId(2), GroupId(1), &members);
        let mut inputs = Vec::new();
        mailbox.take(&mut inputs, Duration::ZERO, DeferrableInputs::default());
        assert!(matches!(&inputs[..], [Input::Members { group: GroupId(3), members: told }] if *told == members));
        assert_eq!(router.members().of(GroupId(1)), Some(members));
    }

    #[test]
    fn replica_that_has_missed_a_group_is_told_what_the_node_knows() {
        let (router, mailbox) = router();
        router.discover_members(GroupId(3));
        assert_eq!(router.asked.lock().len(), 1, "no local replica knows the group");
        let members = Membership::genesis(&[ReplicaId(7)]);
        router.members().learn(GroupId(3), &members);
        router.discover_members(GroupId(3));
        let mut inputs = Vec::new();
        mailbox.take(&mut inputs, Duration::ZERO, DeferrableInputs::default());
        assert!(matches!(&inputs[..], [Input::Members { group: GroupId(3), members: told }] if *told == members));
    }

    #[test]
    fn made_up_groups_are_asked_about_a_few_at_a_time() {
        let (router, _mailbox) = router();
        (100..1000).for_each(|group| _ = router.discover_members(GroupId(group)));
        assert_eq!(router.asked.lock().len(), LOOKUPS_MAX);
        assert!(router.discover_members(GroupId(100)) && !router.discover_members(GroupId(999)));
    }

    proptest! {
        #[test]
        fn frame_of_random_bytes_never_panics(bytes in proptest::collection::vec(0u8..12, 0..200)) {
            let (router, _) = router();
            let frame = [vec![FRAME_VERSION], bytes].concat();
            router.deliver(ReplicaId(2), frame.into(), &mut Burst::default());
        }
    }
}
