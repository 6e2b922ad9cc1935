//! Keeps the messages of a cloned node from the replicas.
//!
//! Two processes that were started from copies of one disk have the same certificate, and could vote twice. So each
//! frame begins with its sender's *mark*: the id of the process, and the number of batches in its log. The mark is
//! repeated in the frame when it has changed. Messages are delivered only if this node has registered that process.
//!
//! A process normally registers when it starts. If this node was unreachable then, it holds the process's frames, and
//! exchanges [`Notice`]s with it to register it now.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multicast::ids::ReplicaId;
use multicast::message::Message;
use replica::identity::{Question, Refusal, Starts};
use serde::{Deserialize, Serialize};

use super::Router;
use super::node_messages::{MARK, decode_mark};

/// The first byte of a frame that holds a [`Notice`].
pub(super) const NOTICE: u8 = 2;
/// The most bytes of one link that wait for their sender's registration. The oldest frames are dropped beyond that,
/// which is safe because the protocol repeats what is lost.
const HELD_BYTES_MAX: usize = 256 << 10;
/// The least time between two questions to an unregistered process.
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// The messages that register a process whose request at its start this node has not answered.
#[derive(Serialize, Deserialize)]
enum Notice {
    /// Asks the process for the record of its disk's starts.
    AskStarts,
    /// The answer, by which the asking node decides whether the process is a clone.
    Starts(Starts),
    /// Tells the process with this id that it was not registered.
    Refused { process: u64, refusal: Refusal },
}

/// One link's frames from a process that is not registered.
#[derive(Default)]
pub(super) struct Held {
    /// The oldest first.
    frames: VecDeque<Bytes>,
    /// The total length of `frames`.
    bytes: usize,
    /// When the sender was last asked to register.
    asked: Option<Instant>,
}

impl Router {
    /// True if the messages after this mark may be delivered.
    pub(super) fn hear_mark(&self, from: ReplicaId, message: &Message) -> bool {
        let Some(mark) = decode_mark(message) else { return false };
        self.identities
            .as_ref()
            .is_none_or(|identities| identities.hear(from, mark))
    }

    /// Keeps a frame of an unregistered process, and asks that process to register.
    pub(super) fn hold(&self, from: ReplicaId, frame: Bytes, held: &mut Held) {
        held.bytes += frame.len();
        held.frames.push_back(frame);
        while held.bytes > HELD_BYTES_MAX
            && let Some(oldest) = held.frames.pop_front()
        {
            held.bytes -= oldest.len();
        }

        if held.asked.is_none_or(|at| at.elapsed() >= ASK_INTERVAL) {
            held.asked = Some(Instant::now());
            self.notify(from, &Notice::AskStarts);
        }
    }

    /// Handles a step of a registration. Returns the held frames if their sender is now registered.
    pub(super) async fn handle_notice(
        &self,
        from: ReplicaId,
        notice: &[u8],
        held: &mut Held,
    ) -> Option<VecDeque<Bytes>> {
        let identities = self.identities.as_ref()?;
        let name = self.link(from)?.node().to_owned();
        match postcard::from_bytes(notice).ok()? {
            Notice::AskStarts => self.notify(from, &Notice::Starts(identities.starts().clone())),
            Notice::Starts(starts) => match identities
                .answer(Question::Register, (from, &name), None, &starts)
                .await
            {
                Ok(()) => return Some(std::mem::take(held).frames),
                Err(refusal) => self.notify(
                    from,
                    &Notice::Refused {
                        process: starts.process(),
                        refusal,
                    },
                ),
            },
            Notice::Refused { process, refusal } if process == identities.starts().process() => {
                identities.give_up(&name, refusal);
            }
            // The refusal is for a clone of this node, which had the link before this process.
            Notice::Refused { .. } => {}
        }
        None
    }

    fn notify(&self, to: ReplicaId, notice: &Notice) {
        if let Ok(frame) = postcard::to_vec(&(NOTICE, notice)) {
            // `MARK` stands in for the sending group, and `false` says that the frame is not bulk data.
            self.send(MARK, (to, false), frame.into());
        }
    }
}
