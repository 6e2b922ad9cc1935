//! Messages from node to node.
//!
//! A frame holds only messages between replicas, so these are addressed to groups that cannot exist.

use multicast::ids::{GroupId, LogIndex};
use multicast::message::Message;
use replica::identity::Mark;

/// The destination of a [`Message::Clock`] that asks a node for its time. The time in the question is not used: it may
/// have waited for a connection.
pub(super) const CLOCK_QUESTION: GroupId = GroupId(u16::MAX);
/// The destination of the [`Message::Clock`] that answers with a node's time.
pub(super) const CLOCK_ANSWER: GroupId = GroupId(u16::MAX - 1);
/// The destination of a [`Mark`], which is encoded as a [`Message::Digest`]. A *mark* has the id of the sending process
/// and the number of batches in its log, by which the receiver recognises clones of a node's disk.
pub(super) const MARK: GroupId = GroupId(u16::MAX - 2);

pub(super) fn encode_mark(mark: Mark) -> Message {
    Message::Digest {
        index: LogIndex(mark.batches),
        digest: mark.process.into(),
    }
}

pub(super) fn decode_mark(message: &Message) -> Option<Mark> {
    let &Message::Digest { index, digest } = message else {
        return None;
    };
    Some(Mark {
        process: digest as u64,
        batches: index.0,
    })
}
