//! Timeouts whose clock stands still while bytes move, so that a slow line is not taken for a dead one.
//!
//! The code that sees bytes move calls [`credit`] with the time that they took. That time is added to every [`timeout`]
//! and [`Progress`] that encloses the call in the same task, and postpones those timeouts. A task that waits for
//! another task's transfers gets their credit if it [follows](Progress::follow) their `Progress`.
//!
//! For example, task A downloads a blob, and task B waits for that download:
//!
//! 1. A runs `progress.record(download)`. As bytes arrive, the download calls `credit`, which calls `add` on
//!    `progress`. So `record` carries credit from a task into a `Progress`.
//! 2. B runs `timeout(limit, progress.follow(wait))`. Through `watch`, it sees the total of `progress` rise and calls
//!    `credit` in B, which postpones B's timeout. So `follow` carries credit from a `Progress` into a task.
//!
//! A timeout's clock stops, but is never reset: a server that takes each body and then fails still uses up the
//! deadline.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio::time::error::Elapsed;

/// How often progress is looked for. Shorter transfers get no credit.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// A slower transfer, below 1 kB/s, counts as stalled. If 64 transfers share a line of 1 Mbit/s, each
/// gets about 2 kB/s, so they still count as moving.
const TIME_PER_BYTE_MAX: Duration = Duration::from_millis(1);

tokio::task_local! {
    /// Every `Progress` whose `record` encloses the running code.
    static RECORDING: Vec<Progress>;
}

/// The time during which some transfers have moved. Clones are handles.
#[derive(Clone, Debug, Default)]
pub struct Progress(Arc<Mutex<Credited>>);

#[derive(Debug, Default)]
struct Credited {
    time: Duration,
    /// The end of the last credited span. No time before it is credited again.
    until: Option<Instant>,
}

impl Progress {
    /// The total so far. Time in which several transfers moved counts once.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.0.lock().time
    }

    pub(crate) fn has_moved_within(&self, time: Duration) -> bool {
        self.0.lock().until.is_some_and(|until| until.elapsed() < time)
    }

    /// Credits the time from `since` until now.
    pub(crate) fn add(&self, since: Instant) {
        let mut credited = self.0.lock();
        let now = Instant::now();
        let since = credited.until.map_or(since, |until| until.max(since));
        *credited = Credited {
            time: credited.time + (now - since),
            until: Some(now),
        };
    }

    /// Runs `work`, and adds up what it credits.
    pub fn record<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        // Boxed here and below, because each wrapper would otherwise double the future's size.
        let work = Box::pin(work);
        async move {
            let mut recording = RECORDING.try_with(Vec::clone).unwrap_or_default();
            recording.push(self.clone());
            RECORDING.scope(recording, work).await
        }
    }

    /// Runs `work`, which waits for these transfers, and credits their progress to this task.
    pub fn follow<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        watch(|| self.time(), work)
    }
}

/// Says that this task's bytes have been moving from `since` until now.
pub fn credit(since: Instant) {
    let _ = RECORDING.try_with(|recording| recording.iter().for_each(|progress| progress.add(since)));
}

/// Runs `work`, and polls `counter` every `INTERVAL`. Each rise credits the time since the previous one, or since the
/// start.
pub(crate) fn watch<C: Ord, F: Future>(counter: impl Fn() -> C, work: F) -> impl Future<Output = F::Output> {
    let mut work = Box::pin(work);
    async move {
        let mut highest = counter();
        let mut since = Instant::now();
        loop {
            let ended = tokio::time::timeout(INTERVAL, &mut work).await;
            if let Ok(output) = ended {
                return output;
            }

            let count = counter();
            if count > highest {
                highest = count;
                credit(std::mem::replace(&mut since, Instant::now()));
            }
        }
    }
}

/// As tokio's `timeout`, but the time that `work` credits does not count.
pub fn timeout<F: Future>(limit: Duration, work: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(Instant::now() + limit, work)
}

/// As tokio's `timeout_at`, but the time that `work` credits postpones the deadline.
pub fn timeout_at<F: Future>(deadline: Instant, work: F) -> impl Future<Output = Result<F::Output, Elapsed>> {
    let work = Box::pin(work);
    async move {
        let progress = Progress::default();
        let mut work = std::pin::pin!(progress.record(work));
        loop {
            let credited = progress.time();
            match tokio::time::timeout_at(deadline + credited, &mut work).await {
                Err(_) if progress.time() > credited => {}
                ended => return ended,
            }
        }
    }
}

/// Credits the time of a download, from its first bytes on, in spans of at least `INTERVAL` in which enough arrives.
#[derive(Debug, Default)]
pub struct Meter {
    /// The start of the current span.
    since: Option<Instant>,
    /// The bytes that have arrived in the current span.
    bytes: u32,
}

impl Meter {
    /// Counts bytes that have arrived. If that credits some time, returns its start.
    pub fn count(&mut self, bytes: usize) -> Option<Instant> {
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        self.bytes = self.bytes.saturating_add(bytes.try_into().unwrap_or(u32::MAX));
        if now - since < INTERVAL {
            return None;
        }

        let is_moving = now - since <= TIME_PER_BYTE_MAX * self.bytes;
        *self = Meter {
            since: Some(now),
            bytes: 0,
        };
        is_moving.then_some(since).inspect(|since| credit(*since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Receives `bytes` each second for a minute, and then hangs.
    async fn download(bytes: usize) {
        let mut meter = Meter::default();
        for _ in 0..=60 {
            meter.count(bytes);
            tokio::time::sleep(SECOND).await;
        }
        std::future::pending().await
    }

    async fn seconds_until_timeout(work: impl Future) -> u64 {
        let began = Instant::now();
        assert!(timeout(10 * SECOND, work).await.is_err());
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn clock_stands_still_while_bytes_move() {
        assert_eq!(seconds_until_timeout(download(2000)).await, 70);
        assert_eq!(seconds_until_timeout(timeout(20 * SECOND, download(2000))).await, 70);
        assert_eq!(
            seconds_until_timeout(futures::future::join(download(2000), download(2000))).await,
            70
        );
        assert_eq!(seconds_until_timeout(download(10)).await, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn other_transfers_count_only_for_who_follows_them() {
        let progress = Progress::default();
        let waited = tokio::join!(
            seconds_until_timeout(progress.record(download(2000))),
            seconds_until_timeout(progress.follow(std::future::pending::<()>())),
            seconds_until_timeout(std::future::pending::<()>()),
        );
        assert_eq!(waited, (70, 70, 10));
    }
}
