//! Keeps the messages of a cloned node from the replicas.
//!
//! Each frame begins with its sender's [`Mark`], and repeats it when it has changed. Frames may be queued before the
//! peer's dialect is known, so a mark is a [`Message::Digest`] for a number that no group can have, which older releases
//! ignore. A [`Notice`] only ever answers a mark or another notice, so they get none.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multicast::ids::{GroupId, LogIndex, ReplicaId};
use multicast::message::Message;
use replica::identity::{Mark, Question, Refusal, Starts};
use serde::{Deserialize, Serialize};

use super::Router;

pub(super) const MARK: GroupId = GroupId(u16::MAX - 2);
/// The first byte of a frame that holds a [`Notice`].
pub(super) const NOTICE: u8 = 2;
/// Bytes that wait for their sender's registration. The protocol sends the rest again.
const HELD_BYTES_MAX: usize = 256 << 10;
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// Registers a process that this node has not answered at its start.
#[derive(Serialize, Deserialize)]
enum Notice {
    AskStarts,
    Starts(Starts),
    Refused { process: u64, refusal: Refusal },
}

/// One link's frames from a process that is not registered.
#[derive(Default)]
pub(super) struct Held {
    frames: VecDeque<Bytes>,
    bytes: usize,
    asked: Option<Instant>,
}

pub(super) fn message(mark: Mark) -> Message {
    Message::Digest { index: LogIndex(mark.batches), digest: mark.process.into() }
}

impl Router {
    /// True if the messages after this mark may be delivered.
    pub(super) fn hear_mark(&self, from: ReplicaId, message: &Message) -> bool {
        let &Message::Digest { index, digest } = message else { return false };
        let mark = Mark { process: digest as u64, batches: index.0 };
        self.identities.as_ref().is_none_or(|identities| identities.hear(from, mark))
    }

    /// Keeps a frame, and asks who has sent it.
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

    /// Returns the held frames if their sender is now registered.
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
            Notice::Starts(starts) => match identities.answer(Question::Register, (from, &name), None, &starts).await {
                Ok(()) => return Some(std::mem::take(held).frames),
                Err(refusal) => self.notify(from, &Notice::Refused { process: starts.process(), refusal }),
            },
            Notice::Refused { process, refusal } if process == identities.starts().process() => {
                identities.give_up(&name, refusal);
            }
            // The link has gone back from a clone to this process.
            Notice::Refused { .. } => {}
        }
        None
    }

    fn notify(&self, to: ReplicaId, notice: &Notice) {
        if let Ok(frame) = postcard::to_allocvec(&(NOTICE, notice)) {
            self.send(MARK, (to, false), frame.into());
        }
    }
}
