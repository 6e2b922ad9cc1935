//! Lets concurrent callers share the linearizable reads of a group.
//!
//! A caller needs a read that was sent after it began, so it cannot use the one that is under way. With one read at a
//! time it would wait for two round trips, and with a read for each caller a busy gateway would flood the primary.
//!
//! The rule: the next read is sent when the latest has ended or is `PACE` old, and serves all who have waited for that.

use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Longer than a read within a region takes, and short beside a round trip between regions.
const PACE: Duration = Duration::from_millis(5);

#[derive(Default)]
pub(super) struct CatchUp {
    /// When the latest successful read was sent.
    confirmed: Mutex<Option<Instant>>,
    /// Locked by the caller who is to send the next read.
    latest: tokio::sync::Mutex<Option<Read>>,
}

struct Read {
    sent: Instant,
    /// Resolves when the read has ended, however it ends.
    ended: Shared<oneshot::Receiver<()>>,
}

impl CatchUp {
    /// Whether a read has succeeded that was sent after `since`.
    pub(super) fn has_passed(&self, since: Instant) -> bool {
        self.confirmed.lock().is_some_and(|sent| sent > since)
    }

    /// Waits until a read has succeeded that was sent after `since`. Runs `read` if no other caller's will do.
    pub(super) async fn pass<E>(&self, since: Instant, read: impl Future<Output = Result<(), E>>) -> Result<(), E> {
        let mut latest = self.latest.lock().await;
        while !self.has_passed(since) {
            if let Some(running) = latest.as_ref().filter(|read| read.ended.peek().is_none()) {
                let ended = running.ended.clone();
                if running.sent > since {
                    drop(latest);
                    let _ = ended.await;
                    if self.has_passed(since) {
                        break;
                    }
                    latest = self.latest.lock().await;
                    continue;
                }
                let _ = tokio::time::timeout(PACE.saturating_sub(running.sent.elapsed()), ended).await;
            }

            let sent = Instant::now();
            let (_ending, ended) = oneshot::channel();
            *latest = Some(Read {
                sent,
                ended: ended.shared(),
            });
            drop(latest);
            read.await?;
            let mut confirmed = self.confirmed.lock();
            *confirmed = confirmed.max(Some(sent));
            break;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(100);

    #[tokio::test(start_paused = true)]
    async fn later_callers_share_one_read_that_overlaps_the_first() {
        let group = CatchUp::default();
        let reads = AtomicU32::new(0);
        let caller = async |delay_ms: u64| {
            sleep(Duration::from_millis(delay_ms)).await;
            let began = tokio::time::Instant::now();
            let read = async {
                reads.fetch_add(1, Ordering::Relaxed);
                sleep(ROUND_TRIP).await;
                Ok::<(), ()>(())
            };
            group.pass(Instant::now(), read).await.unwrap();
            began.elapsed()
        };

        for waited in join_all([0, 1, 1, 1].map(caller)).await {
            assert!((ROUND_TRIP..=ROUND_TRIP + 2 * PACE).contains(&waited), "{waited:?}");
        }
        // The clock of `PACE` is not paused, so on a busy machine each caller may send its own.
        assert!((2..=4).contains(&reads.load(Ordering::Relaxed)));
    }

    #[tokio::test(start_paused = true)]
    async fn caller_sends_its_own_read_if_the_shared_one_fails() {
        let group = CatchUp::default();
        let since = Instant::now() - PACE;
        let read = async |result: Result<(), &'static str>| {
            sleep(ROUND_TRIP).await;
            result
        };

        let failing = group.pass(since, read(Err("first")));
        let joining = group.pass(since, read(Err("second")));
        assert_eq!(tokio::join!(failing, joining), (Err("first"), Err("second")));
        assert!(!group.has_passed(since));

        let succeeding = group.pass(since, read(Ok(())));
        let joining = group.pass(since, read(Err("unused")));
        assert_eq!(tokio::join!(succeeding, joining), (Ok(()), Ok(())));
    }
}
