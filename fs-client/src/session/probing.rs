//! Probes silent groups in the background, and fails calls at once that would wait for them in vain.
//!
//! Without this, each call to a group that is cut off would wait a whole deadline. A call that waits long marks its
//! groups as silent, and a task then sends them *probes*, small reads, until they answer. Once a probe has failed and
//! the silence has lasted a deadline, new calls fail at once. With `OnCut::Block` nothing is probed, and calls wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use metadata::wire::read::ReadOp;
use multicast::ids::GroupId;
use tokio::task::JoinHandle;

use super::Engine;
use super::reach::Purpose;
use crate::config::OnCut;
use crate::error::{Error, Result};
use crate::waiting;

/// A group that keeps a call waiting for this long is probed.
const SUSPICIOUS: Duration = Duration::from_secs(1);
/// The pause between two probes.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
/// The time that a group has to answer a probe.
const PROBE_PATIENCE: Duration = Duration::from_secs(2);

impl Engine {
    /// Starts the task that keeps one probing task running for each silent group and purpose.
    pub(super) fn spawn_prober(self: &Arc<Self>) {
        let (weak, reach) = (Arc::downgrade(self), self.reach.clone());
        tokio::spawn(async move {
            let mut probed = BTreeMap::<_, JoinHandle<()>>::new();
            while Engine::unless_closed(&weak).is_some() {
                let _ = tokio::time::timeout(PROBE_PATIENCE, reach.news.notified()).await;
                probed.retain(|_, probing| !probing.is_finished());
                for (group, purpose) in reach.silent() {
                    let weak = weak.clone();
                    let spawn = || tokio::spawn(probe_until_answered(weak, group, purpose));
                    probed.entry((group, purpose)).or_insert_with(spawn);
                }
            }
        });
    }

    /// Fails if one of the groups has been silent for a whole deadline.
    pub(super) fn check_reach(&self, groups: &[GroupId], purpose: Purpose) -> Result<()> {
        let (patience, now) = (self.config.timeouts.deadline, Instant::now());
        for &group in groups {
            if let Some(silent) = self.reach.silent_for(group, purpose, patience, now) {
                let silent_ms = u64::try_from(silent.as_millis()).unwrap_or(u64::MAX);
                return Err(Error::Unreachable { group, silent_ms });
            }
        }
        Ok(())
    }

    /// Awaits `asking`, and has its groups probed if that takes long.
    pub(super) async fn watched<T>(
        &self,
        groups: &[GroupId],
        purpose: Purpose,
        asking: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        if self.config.settings.on_cut == OnCut::Block {
            return asking.await;
        }
        // Silence counts from the start of the system call, so its next request fails at once after a timeout.
        let since = waiting::since();
        let patience = SUSPICIOUS.min(self.config.timeouts.deadline / 4);
        tokio::pin!(asking);
        let result = match tokio::time::timeout(patience, &mut asking).await {
            Ok(result) => result,
            Err(_) => {
                for group in groups.iter() {
                    self.reach.miss(*group, since);
                }
                asking.await
            }
        };
        if result.is_ok() {
            for group in groups.iter() {
                self.reach.answered(*group, purpose);
            }
        }
        result
    }
}

async fn probe_until_answered(weak: Weak<Engine>, group: GroupId, purpose: Purpose) {
    let mut is_first = true;
    while let Some(engine) = Engine::unless_closed(&weak) {
        if !engine.reach.silent().contains(&(group, purpose)) || engine.group(group).is_err() {
            return;
        }
        // The first probe ends before the callers' deadline; later ones give a far group more time.
        let first = PROBE_PATIENCE.min(engine.config.timeouts.deadline / 2);
        let patience = if is_first { first } else { PROBE_PATIENCE };
        is_first = false;
        match engine.ask(group, ReadOp::Usage, None, purpose, patience).await {
            Ok(_) => return,
            Err(error) => {
                tracing::debug!(%group, %error, "the group did not answer a probe");
                engine.reach.confirm(group, purpose);
            }
        }
        drop(engine);
        tokio::time::sleep(PROBE_PAUSE).await;
    }
}
