//! A circuit breaker for one bucket, so that callers do not each wait for a bucket that is down. Consecutive failures
//! *open* the breaker, which then admits no requests. After a pause it admits one, the *probe*. Any answer closes it.

use std::time::Duration;

use backoff::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Consecutive failures that open the breaker.
const FAILURES_MAX: u32 = 3;
/// The first pause; doubles while the bucket keeps failing.
const PAUSE_FIRST: Duration = Duration::from_millis(200);
/// The longest pause: the end of an outage is noticed within this time.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Decides whether a request may be sent to a bucket.
#[derive(Debug)]
pub(crate) struct Breaker {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    failures: u32,
    /// When the bucket last answered.
    answered: Option<Instant>,
    /// While set, only a probe after this time is admitted.
    open_until: Option<Instant>,
    /// A probe is in flight; no other request is admitted until it ends.
    probing: bool,
    backoff: Backoff,
}

/// The result of [`Breaker::admit`].
pub(crate) enum Admission<'a> {
    /// Send the request, and report its result to the permit.
    Go(Permit<'a>),
    /// Do not try again before this time.
    Wait(Instant),
}

impl Breaker {
    pub(crate) fn new() -> Breaker {
        let state = State {
            failures: 0,
            answered: None,
            open_until: None,
            probing: false,
            backoff: Backoff::new(PAUSE_FIRST, PAUSE_MAX),
        };
        Breaker {
            state: Mutex::new(state),
        }
    }

    /// May the bucket be asked now?
    pub(crate) fn admit(&self) -> Admission<'_> {
        let mut state = self.state.lock();
        let now = Instant::now();
        match state.open_until {
            None => Admission::Go(Permit {
                breaker: self,
                probe: false,
                since: now,
            }),
            Some(until) if until > now => Admission::Wait(until),
            // The probe's end is not known; look again soon.
            Some(_) if state.probing => Admission::Wait(now + PAUSE_FIRST / 4),
            Some(_) => {
                state.probing = true;
                Admission::Go(Permit {
                    breaker: self,
                    probe: true,
                    since: now,
                })
            }
        }
    }

    /// Failures since the last success.
    pub(crate) fn failures(&self) -> u32 {
        self.state.lock().failures
    }

    /// Whether the breaker is open, and so admits only probes.
    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().open_until.is_some()
    }
}

/// One admitted request. Dropped without a report (a cancelled request), it says nothing about the bucket.
pub(crate) struct Permit<'a> {
    breaker: &'a Breaker,
    probe: bool,
    /// When the request was admitted.
    since: Instant,
}

impl Permit<'_> {
    /// Whether the breaker has opened since this request was admitted. False for a probe.
    pub(crate) fn is_outdated(&self) -> bool {
        !self.probe && self.breaker.is_open()
    }

    /// Records an answer, even a refusal, and closes the breaker.
    pub(crate) fn answered(self) {
        let mut state = self.breaker.state.lock();
        state.failures = 0;
        state.answered = Some(Instant::now());
        state.open_until = None;
        state.backoff.reset();
    }

    /// Records a missing answer or a server error. A timeout (`slow`) is costly and opens the breaker at once, unless
    /// the bucket has answered other requests meanwhile: then only this request was slow.
    pub(crate) fn failed(self, slow: bool) {
        let mut state = self.breaker.state.lock();
        if slow && state.answered.is_some_and(|answered| answered > self.since) {
            return;
        }
        state.failures = state.failures.saturating_add(if slow { FAILURES_MAX } else { 1 });
        // Requests that were in flight when the breaker opened must not prolong the pause.
        let first = state.open_until.is_none();
        if state.failures >= FAILURES_MAX && (first || self.probe) {
            state.open_until = Some(Instant::now() + state.backoff.next_pause(rand::random()));
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        if self.probe {
            self.breaker.state.lock().probing = false;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn go(breaker: &Breaker) -> Permit<'_> {
        match breaker.admit() {
            Admission::Go(permit) => permit,
            Admission::Wait(_) => panic!("the breaker is closed off"),
        }
    }

    fn waits(breaker: &Breaker) -> bool {
        matches!(breaker.admit(), Admission::Wait(_))
    }

    #[tokio::test(start_paused = true)]
    async fn breaker_failures_in_a_row_close_off_and_one_probe_reopens() {
        let breaker = Breaker::new();
        go(&breaker).failed(false);
        go(&breaker).failed(false);
        go(&breaker).answered();
        go(&breaker).failed(false);
        go(&breaker).failed(false);
        assert!(!waits(&breaker));
        go(&breaker).failed(false);
        assert!(waits(&breaker));
        tokio::time::sleep(PAUSE_FIRST).await;
        let probe = go(&breaker);
        assert!(waits(&breaker), "only one probe at a time");
        drop(probe);
        let probe = go(&breaker);
        probe.failed(false);
        assert!(waits(&breaker));
        tokio::time::sleep(PAUSE_FIRST * 2).await;
        go(&breaker).answered();
        assert!(!breaker.is_open());
        assert_eq!(breaker.failures(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn breaker_one_slow_request_among_others_that_are_answered_closes_nothing() {
        let breaker = Breaker::new();
        let slow = go(&breaker);
        tokio::time::sleep(Duration::from_secs(1)).await;
        go(&breaker).answered();
        slow.failed(true);
        assert!(!breaker.is_open());
        let slow = go(&breaker);
        tokio::time::sleep(Duration::from_secs(1)).await;
        slow.failed(true);
        assert!(breaker.is_open(), "no request succeeded meanwhile");
    }

    #[tokio::test(start_paused = true)]
    async fn breaker_long_outage_is_probed_at_least_every_few_seconds() {
        let breaker = Breaker::new();
        for _ in 0..50 {
            while waits(&breaker) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            go(&breaker).failed(true);
        }
        tokio::time::sleep(PAUSE_MAX).await;
        assert!(!waits(&breaker));
    }
}
