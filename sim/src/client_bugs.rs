//! Plants bugs in a client by altering the messages of its session, so that the shipped core needs no switches.
//!
//! A *planted bug* is a deliberate defect that the simulator's checks must find. Most of these falsify a vector clock,
//! such as a reply's *dependencies*. A clock has three parts: per group the log index that was seen; per group its
//! *effects*, the index up to which its commands may have been seen executed in other groups; and a *moment*, the
//! logical time of history.

use client_core::session::{ConnectionId, Expect, Session};
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::protocol::{Reply, Request};
use metadata::wire::read::ReadAnswer;
use multicast::ids::{SessionId, VectorClock};

use crate::planted::Bug;

/// Passes all messages on unchanged unless the run has a bug.
#[derive(Debug)]
pub struct ClientBugs {
    bug: Option<Bug>,
    session: SessionId,
    /// Dependencies that the session has not seen. Requests still carry them: only the cache is to be wrong.
    withheld: VectorClock,
}

impl ClientBugs {
    pub fn new(bug: Option<Bug>, session: SessionId) -> ClientBugs {
        ClientBugs {
            bug,
            session,
            withheld: VectorClock::new(),
        }
    }

    pub fn alter_request(&self, request: &mut Request) {
        match request {
            Request::Read { clock, .. } if self.bug == Some(Bug::SkipClock) => *clock = VectorClock::new(),
            Request::Read { clock, .. } => clock.merge(&self.withheld),
            Request::Update { command, .. } if self.bug == Some(Bug::DropMoment) => {
                // Rebuilding the clock group by group leaves out the moment.
                let all = std::mem::take(&mut command.clock);
                all.iter().for_each(|(group, _)| command.clock.merge(&all.only(group)));
            }
            Request::Update { command, .. } => command.clock.merge(&self.withheld),
            _ => {}
        }
    }

    /// Hides a part of the dependencies from the session, so that it trusts its cache for too long. `CacheBehindClock`
    /// hides the seen indexes, `CachePastEffects` the effects, and `OwnHidesOthers` those effects of other sessions
    /// that precede one of this session.
    pub fn alter_dependencies(&mut self, dependencies: &mut VectorClock) {
        let Some(bug @ (Bug::CacheBehindClock | Bug::CachePastEffects | Bug::OwnHidesOthers)) = self.bug else {
            return;
        };
        let all = std::mem::take(dependencies);
        self.withheld.merge(&all);
        if bug != Bug::CacheBehindClock {
            *dependencies = all.iter().collect();
        }
        for (group, index) in all.iter_effects().filter(|_| bug != Bug::CachePastEffects) {
            if bug == Bug::OwnHidesOthers && all.effects_beside(group, self.session) < index {
                dependencies.advance_effects(group, index, self.session);
            } else {
                dependencies.merge_effects(&all, group);
            }
        }
    }

    pub fn handle_reply(&mut self, session: &Session, connection: ConnectionId, mut expect: Expect, reply: &Reply) {
        let Some(bug) = self.bug else {
            return session.handle_reply(connection, expect, reply);
        };
        let mut reply = reply.clone();
        match (bug, &mut expect, &mut reply) {
            (Bug::ForgetRefusal, _, Reply::Updated { outcome: Err(_), .. }) => return,
            (
                Bug::PieceForWhole,
                _,
                Reply::Read {
                    result: Ok(ReadAnswer::Entries { end, .. }),
                    ..
                },
            ) => *end = true,
            (
                Bug::KeepOwnElsewhere,
                Expect::Update {
                    group, destinations, ..
                },
                Reply::Updated { outcome, is_noted, .. },
            ) if destinations.len() > 1 => {
                // The session learns nothing from the outcome, and drops the changed keys of the answering group only.
                (*outcome, *is_noted) = (Err(OpError::Errno(Errno::Busy)), false);
                let mut altered = destinations.to_vec();
                for other in altered.iter_mut().filter(|other| other.group != *group) {
                    other.footprint.clear();
                }
                *destinations = altered.into();
            }
            (
                _,
                Expect::Read { group, .. } | Expect::Update { group, .. },
                Reply::Read { position, .. } | Reply::Updated { position, .. },
            ) => {
                // The reply is ahead if the stream of invalidations from its group has not reached its index.
                let is_ahead = session
                    .progress()
                    .stream(*group)
                    .is_none_or(|(_, at)| at < position.index);
                if bug == Bug::CacheBehindClock && is_ahead {
                    self.withheld.advance(*group, std::mem::take(&mut position.index));
                }
                self.alter_dependencies(&mut position.dependencies);
            }
            _ => {}
        }
        session.handle_reply(connection, expect, &reply);
    }
}

#[cfg(test)]
mod tests {
    use client_core::session::SessionConfig;
    use metadata::wire::protocol::Position;
    use metadata::wire::read::ReadOp;
    use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
    use multicast::Elsewhere;
    use multicast::ids::{GroupId, LogIndex, ReplicaId};

    use super::*;

    /// This bug needs two updates of the same two groups and a cached read within one round trip. Random runs show that
    /// too seldom, so this test builds the case by hand.
    #[test]
    fn planted_bug_lets_an_own_update_hide_what_others_have_done_before_it() {
        let (id, group, connection) = (
            SessionId(5),
            GroupId(1),
            ConnectionId {
                node: ReplicaId(1),
                generation: 1,
            },
        );
        let config = SessionConfig {
            id,
            first_sequence: 1,
            cache_entries_max: 1000,
            answers_from_cache: true,
            silence_max_ms: 0,
        };
        let answers = |bug| {
            let session = Session::new(config, vec![(group, Vec::new())], 0);
            let position = Position {
                index: LogIndex(10),
                dependencies: VectorClock::new(),
                settled: LogIndex::ZERO,
            };
            assert!(session.follow(group, connection));
            session.handle_reply(connection, Expect::Stream(group), &Reply::Session(position.clone()));
            let node = NodeRef {
                ino: InodeId(7),
                kind: FileKind::Directory,
                home: group,
            };
            let expect = Expect::Read {
                group,
                op: ReadOp::GetAttr { ino: node.ino },
                effects: LogIndex::ZERO,
            };
            let result = Ok(ReadAnswer::Attr(Box::new(Attr::blank(node))));
            session.handle_reply(connection, expect, &Reply::Read { result, position });
            assert!(
                session.cache().attr(group, node.ino).is_some(),
                "nothing newer is known"
            );
            // Another group's answer shows an own update that is to execute here, and a stranger's before it.
            session.progress().see_own(&Elsewhere {
                group,
                index: LogIndex(9),
            });
            let mut dependencies = VectorClock::new();
            dependencies.advance_effects(group, LogIndex(9), id);
            dependencies.advance_effects(group, LogIndex(8), SessionId(6));
            ClientBugs::new(bug, id).alter_dependencies(&mut dependencies);
            session.depend(&dependencies);
            session.cache().attr(group, node.ino).is_some()
        };
        assert!(!answers(None));
        assert!(answers(Some(Bug::OwnHidesOthers)));
    }
}
