//! Messages from node to node, encoded as messages between the replicas of groups that cannot exist.
//!
//! Every release drops a message for a group that it does not host, so older nodes safely ignore these messages.

use multicast::ids::{GroupId, LogIndex};
use multicast::message::Message;
use replica::identity::Mark;

/// The destination of a [`Message::Clock`] that asks a node for its time. The time in the question is not used: it may
/// have waited for a connection.
pub(crate) const CLOCK_QUESTION: GroupId = GroupId(u16::MAX);
/// The destination of the [`Message::Clock`] that answers with a node's time.
pub(crate) const CLOCK_ANSWER: GroupId = GroupId(u16::MAX - 1);
/// The destination of a [`Mark`], which is encoded as a [`Message::Digest`]. A *mark* has the id of the sending process
/// and the number of batches in its log, by which the receiver recognises clones of a node's disk.
pub(crate) const MARK: GroupId = GroupId(u16::MAX - 2);

pub(crate) fn encode_mark(mark: Mark) -> Message {
    Message::Digest {
        index: LogIndex(mark.batches),
        digest: mark.process.into(),
    }
}

pub(crate) fn decode_mark(message: &Message) -> Option<Mark> {
    let &Message::Digest { index, digest } = message else {
        return None;
    };
    Some(Mark {
        process: digest as u64,
        batches: index.0,
    })
}
