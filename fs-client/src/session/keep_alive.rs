//! Keeps the session alive and registered. A group closes a session that stays silent, and may then remove files that
//! are still open here.

use std::sync::Arc;

use client_core::session::Expect;
use metadata::wire::protocol::Request;
use multicast::ids::GroupId;

use super::Engine;
use crate::config::Timeouts;

/// After this many unanswered keep-alives in a row, a group may have closed the session, or will soon.
const MISSED_MAX: u32 = 3;

/// Milliseconds since the machine started, including suspension, during which the groups' leases run on.
pub(super) fn now_ms() -> u64 {
    net::since_boot().as_millis() as u64
}

/// After how many milliseconds of silence a group may have closed the session, or will soon.
pub(super) fn silence_max_ms(timeouts: &Timeouts) -> u64 {
    u64::try_from((timeouts.keep_alive * MISSED_MAX).as_millis()).unwrap_or(u64::MAX)
}

impl Engine {
    pub(super) fn spawn_keep_alive(self: &Arc<Self>) {
        let (weak, dispatcher) = (Arc::downgrade(self), self.dispatcher.clone());
        let mut ticks = tokio::time::interval(self.config.timeouts.keep_alive);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = ticks.tick() => {}
                    () = dispatcher.keep_alive.notified() => {}
                }
                let Some(engine) = Engine::unless_closed(&weak) else {
                    return;
                };
                engine.keep_alive();
            }
        });
    }

    fn keep_alive(self: &Arc<Self>) {
        let (session, now_ms) = (self.core(), now_ms());
        for (&id, group) in session.groups().iter().filter(|(_, group)| group.is_registered()) {
            // Any voter may become primary, and only keep-alives that reach the primary count.
            let voters = group.route().voters();
            for link in voters.iter().filter_map(|id| self.links.get(*id)) {
                link.want();
            }
            if self.needs_renewal(id, now_ms) {
                tokio::spawn(self.clone().register_again(id));
            }
        }
        for link in self.links.all() {
            // A keep-alive that cannot be sent is not repeated: the next one is soon enough.
            link.post(
                Request::KeepAlive { session: session.id() },
                Expect::Alive { sent_ms: now_ms },
            );
        }
    }

    /// Changes nothing if the group still knows the session. After a failure the next keep-alive tries again.
    async fn register_again(self: Arc<Self>, group: GroupId) {
        let Ok(permits) = self.permits(group) else { return };
        let Ok(_registering) = permits.registering.try_lock() else {
            return;
        };
        match tokio::time::timeout(self.config.timeouts.deadline, self.register(group)).await {
            Ok(Ok(())) => tracing::info!(%group, "the session is registered again after a silence"),
            failed => tracing::debug!(%group, ?failed, "the session could not be registered again yet"),
        }
    }
}
