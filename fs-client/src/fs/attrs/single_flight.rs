//! Concurrent reads of one inode's attributes share a request.
//!
//! A read must include all that the client has seen before it. A caller therefore joins a pending request only if the
//! client has seen nothing newer of the inode's home group since that request was made.

use std::collections::HashMap;
use std::sync::Arc;

use metadata::wire::types::{Attr, InodeId, NodeRef};
use multicast::ids::LogIndex;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::errno::Errno;
use crate::fs::{Fs, FsResult};
use crate::waiting;

type Answer = Option<FsResult<Arc<Attr>>>;

/// The pending requests; at most one per caller.
#[derive(Debug, Default)]
pub struct SingleFlight {
    flying: Mutex<HashMap<InodeId, Flight>>,
}

#[derive(Debug)]
struct Flight {
    /// The client's position when the request was made.
    seen: Position,
    answer: watch::Receiver<Answer>,
}

/// How much the client has seen of an inode's home. A caller may share a request whose position covers its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    index: LogIndex,
    /// Effects of commands prepared up to this index were seen in other groups. The home's log may not have them yet.
    effects: LogIndex,
}

impl Position {
    fn covers(self, other: Position) -> bool {
        self.index >= other.index && self.effects >= other.effects
    }
}

impl SingleFlight {
    /// Sends a request, or waits for a pending one that is recent enough.
    pub async fn get_attr(&self, fs: &Arc<Fs>, node: NodeRef) -> FsResult<Arc<Attr>> {
        let cache = fs.volume.cache();
        let seen = Position {
            index: cache.seen(node.home),
            effects: cache.effects(node.home),
        };
        let (sender, receiver) = watch::channel(None);
        let joined = {
            let mut flying = self.flying.lock();
            match flying.get(&node.ino) {
                Some(flight) if flight.seen.covers(seen) => Some(flight.answer.clone()),
                _ => {
                    flying.insert(node.ino, Flight { seen, answer: receiver });
                    None
                }
            }
        };
        if let Some(mut answer) = joined {
            let until = waiting::since() + fs.timeouts.deadline;
            let landed = tokio::time::timeout_at(until.into(), answer.wait_for(Option::is_some)).await;
            return match landed.map(|shared| shared.ok().and_then(|answer| answer.clone())) {
                Ok(Some(answer)) if answer != Err(Errno::ETIMEDOUT) => answer,
                // The caller that made the request was cancelled, or had less time left.
                Ok(_) => fs.attrs().ask_attr(node).await,
                Err(_) => Err(Errno::ETIMEDOUT),
            };
        }
        let guard = FlightGuard {
            flights: self,
            ino: node.ino,
            seen,
        };
        let answer = fs.attrs().ask_attr(node).await;
        drop(guard);
        sender.send_replace(Some(answer.clone()));
        answer
    }
}

/// Unregisters a request, even if its caller is cancelled.
struct FlightGuard<'a> {
    flights: &'a SingleFlight,
    ino: InodeId,
    seen: Position,
}

impl Drop for FlightGuard<'_> {
    fn drop(&mut self) {
        let mut flying = self.flights.flying.lock();
        // A newer request may have replaced this one.
        if flying.get(&self.ino).is_some_and(|flight| flight.seen == self.seen) {
            flying.remove(&self.ino);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use metadata::wire::types::FileKind;
    use multicast::ids::{GroupId, VectorClock};

    use super::*;
    use crate::testing::MemCluster;

    #[tokio::test(start_paused = true)]
    async fn question_from_before_an_effect_was_seen_does_not_answer_who_saw_it() {
        let cluster = MemCluster::new(1);
        let client = cluster.client();
        let fs = Fs::start(client.clone(), &cluster.config(), None);
        let root = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GroupId::GLOBAL,
        };
        let (_asker, answer) = watch::channel(None);
        let seen = Position {
            index: LogIndex(9),
            effects: LogIndex(0),
        };
        fs.attrs
            .attr_flights
            .flying
            .lock()
            .insert(root.ino, Flight { seen, answer });
        let get_attr = || tokio::time::timeout(Duration::from_millis(300), fs.attrs.attr_flights.get_attr(&fs, root));
        assert!(get_attr().await.is_err(), "shares the question");
        let mut clock = VectorClock::new();
        clock.advance_effects(root.home, LogIndex(3), multicast::ids::SessionId(1));
        client.depend(&clock);
        assert!(get_attr().await.unwrap().is_ok(), "asks its own");
    }
}
