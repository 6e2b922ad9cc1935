//! Raises the group's level, and knows from when on clients of an older release are refused.
//!
//! Such a client would ignore the rules that the new level gives to clients. The record that raises the level takes a
//! while to commit, and an update that the primary accepts meanwhile is ordered behind it. So the primary refuses the
//! client from the moment at which it logs that record. Updates that it has accepted before are executed and answered.

use multicast::ids::LogIndex;
use multicast::{ChangeRefused, Level, Time};

use super::ReplicaCore;
use crate::client::Ticket;
use crate::upgrade::Readiness;

impl<T: Ticket> ReplicaCore<T> {
    /// Raises the group's level: see [`multicast::Core::raise_level`].
    ///
    /// # Errors
    /// If nothing was logged.
    pub fn raise_level(&mut self, now: Time, level: Level) -> Result<LogIndex, ChangeRefused> {
        let index = self.ordering.raise_level(now, level)?;
        self.logged_level = self.logged_level.max(level);
        Ok(index)
    }

    /// Raises the level if [that is due](crate::upgrade), and returns whether it has. Call it about once a second.
    ///
    /// Only a ready primary knows the group's level. Any other replica may still be applying entries of an older one,
    /// and logs nothing.
    pub fn handle_readiness(&mut self, now: Time, readiness: &Readiness) -> bool {
        if self.quarantine.is_some() || !readiness.is_raise_due(self.next_level()) {
            return false;
        }
        self.raise_level(now, Level::NEWEST).is_ok()
    }

    /// The level at which an entry that is logged now will execute.
    pub(super) fn next_level(&self) -> Level {
        self.ordering.order().level().max(self.logged_level)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use bytes::Bytes;
    use metadata::wire::protocol::{OUTDATED, Reply};
    use multicast::command::{Command, Destination, Key, Mode};
    use multicast::core::Durable;
    use multicast::ids::{CommandId, GroupId, ReplicaId, SessionId, VectorClock};
    use multicast::{Config, Core, Inert, OrderState};

    use super::*;
    use crate::client::ClientMessage;
    use crate::client::tests::{OLDER_RELEASE, Peer, TestTicket};
    use crate::core::{DIGEST_INTERVAL, Output, ReplicaConfig};

    const GROUP: GroupId = GroupId(0);
    const NOW: Time = Time(1_000_000_000);

    /// The only voter of a group that it founds at `level`, before it has applied anything.
    fn founder(level: Level) -> ReplicaCore<TestTicket> {
        let mut config = Config::new(GROUP, ReplicaId(1), [(GROUP, vec![ReplicaId(1)])].into());
        config.founding_level = level;
        let mut ordering = Core::new(NOW, config, Durable::default(), OrderState::new(GROUP)).unwrap();
        ordering.handle_timeout(NOW);

        let config = ReplicaConfig {
            group: GROUP,
            session_lease_ms: 10_000,
            batch_entries_max: 100,
            digest_interval: DIGEST_INTERVAL,
        };
        ReplicaCore::new(config, ordering)
    }

    /// Commits and applies all that is logged, and returns the level after that.
    fn settle(replica: &mut ReplicaCore<TestTicket>) -> Level {
        while let Some(output) = replica.poll_output(NOW) {
            if let Output::Persist { token, .. } = output {
                replica.handle_persisted(NOW, token);
            }
            while replica.ordering.apply_next(NOW, &mut Inert::default()).is_some() {}
        }
        replica.ordering.order().level()
    }

    fn is_refused_as_outdated(replica: &mut ReplicaCore<TestTicket>, client: Peer) -> bool {
        let command = Command {
            id: CommandId {
                session: SessionId(client.0),
                sequence: 1,
            },
            acknowledged_below: 0,
            clock: VectorClock::new(),
            destinations: vec![Destination {
                group: GROUP,
                footprint: vec![(Key(1), Mode::Write)].into(),
            }],
            payload: Bytes::new(),
        };
        replica.handle_update(NOW, Arc::new(command), TestTicket(client, 1));

        let mut messages = std::iter::from_fn(|| replica.poll_client_message());
        messages.any(|message| matches!(message, ClientMessage::Reply(_, Reply::Invalid(why)) if why == OUTDATED))
    }

    #[test]
    fn old_group_logs_one_raise() {
        let mut replica = founder(Level(7));
        assert_eq!(settle(&mut replica), Level(7));

        assert!(replica.handle_readiness(NOW, &Readiness::default()));
        assert!(!replica.handle_readiness(NOW, &Readiness::default()));
        assert_eq!(settle(&mut replica), Level::NEWEST);
    }

    #[test]
    fn replica_that_has_yet_to_apply_the_previous_level_does_not_raise_it() {
        let mut replica = founder(Level::PREVIOUS);
        assert_eq!(replica.next_level(), Level::FIRST);
        assert!(!replica.handle_readiness(NOW, &Readiness::default()));

        settle(&mut replica);
        assert!(!replica.handle_readiness(NOW, &Readiness::default()));
        assert_eq!(settle(&mut replica), Level::PREVIOUS);
    }

    #[test]
    fn older_client_is_refused_as_soon_as_the_raise_is_logged() {
        let mut replica = founder(Level::PREVIOUS);
        settle(&mut replica);
        assert!(!is_refused_as_outdated(&mut replica, OLDER_RELEASE));

        replica.raise_level(NOW, Level::NEWEST).unwrap();
        assert_eq!(replica.ordering.order().level(), Level::PREVIOUS);
        assert!(is_refused_as_outdated(&mut replica, OLDER_RELEASE));
        assert!(!is_refused_as_outdated(&mut replica, Peer(1)));
    }
}
