//! Hedged requests: one that takes far longer than others of its kind is sent a second time, and the first answer
//! counts. Object stores have a long tail, and a reader of many blobs would otherwise wait for the slowest.
//!
//! A repetition costs credit, which successful requests earn, so that a store that is slow for all requests does not
//! get twice the load.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A request is slow after this multiple of the usual time.
const SLOW_FACTOR: u32 = 4;
/// No request is repeated on credit sooner than this: shorter delays are as likely to come from this machine.
const DELAY_MIN: Duration = Duration::from_millis(100);
/// Requests that earn one repetition: 2 % more at most.
const REQUESTS_PER_HEDGE: u32 = 50;
/// Repetitions that can be saved up.
const HEDGES_MAX: u32 = 8;
/// The weight of the earlier requests in the usual time, against one for the latest.
const SMOOTHING: u32 = 15;
/// Puts are compared with others of about their length: below 128 KiB, and then for each doubling.
const PUT_CLASSES: usize = 7;
const PUT_CLASS_BYTES: usize = 64 << 10;

/// The kinds of requests to one bucket.
#[derive(Default)]
pub(super) struct Hedges {
    /// Timed until the response begins, which does not depend on the length.
    gets: Hedge,
    puts: [Hedge; PUT_CLASSES],
}

impl Hedges {
    pub(super) fn of_gets(&self) -> &Hedge {
        &self.gets
    }

    pub(super) fn of_puts(&self, len_bytes: usize) -> &Hedge {
        let class = (len_bytes / PUT_CLASS_BYTES).max(1).ilog2() as usize;
        &self.puts[class.min(PUT_CLASSES - 1)]
    }
}

/// One kind of request.
#[derive(Default)]
pub(super) struct Hedge(Mutex<State>);

#[derive(Default)]
struct State {
    /// The moving average of the times of successful requests.
    usual: Option<Duration>,
    /// Each successful request adds one, and a repetition costs [`REQUESTS_PER_HEDGE`].
    credit: u32,
}

impl Hedge {
    /// Sends a request, which must be safe to repeat. After `delay_max` it is repeated even without credit.
    pub(super) async fn run<T, E, F>(&self, delay_max: Option<Duration>, request: impl Fn() -> F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let began = Instant::now();
        let second = async {
            self.await_turn(began, delay_max).await;
            request().await
        };
        let answer = tokio::select! {
            biased;
            answer = request() => answer,
            answer = second => answer,
        };
        if answer.is_ok() {
            let (mut state, took) = (self.0.lock(), began.elapsed());
            state.usual = Some(
                state
                    .usual
                    .map_or(took, |usual| (usual * SMOOTHING + took) / (SMOOTHING + 1)),
            );
            state.credit = (state.credit + 1).min(HEDGES_MAX * REQUESTS_PER_HEDGE);
        }
        answer
    }

    /// Returns when the request is to be sent again, which may be never.
    async fn await_turn(&self, began: Instant, delay_max: Option<Duration>) {
        let delay = self.0.lock().usual.map(|usual| (usual * SLOW_FACTOR).max(DELAY_MIN));
        if let Some(delay) = delay.filter(|delay| delay_max.is_none_or(|max| *delay < max)) {
            sleep_until(began + delay).await;
            if self.spend() {
                return;
            }
        }
        match delay_max {
            Some(delay) => sleep_until(began + delay).await,
            None => std::future::pending().await,
        }
    }

    fn spend(&self) -> bool {
        let mut state = self.0.lock();
        state
            .credit
            .checked_sub(REQUESTS_PER_HEDGE)
            .map(|left| state.credit = left)
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The time for 1,000 requests of 20 ms, of which every `nth` takes a second, and how many were sent.
    async fn run_with_tail(nth: u32) -> (Duration, u32) {
        let (hedge, sent, began) = (Hedge::default(), Cell::new(0_u32), Instant::now());
        let request = || async {
            sent.set(sent.get() + 1);
            tokio::time::sleep(Duration::from_millis(if sent.get().is_multiple_of(nth) {
                1000
            } else {
                20
            }))
            .await;
            Ok::<(), ()>(())
        };
        for _ in 0..1000 {
            assert_eq!(hedge.run(None, request).await, Ok(()));
        }
        (began.elapsed(), sent.get())
    }

    #[tokio::test(start_paused = true)]
    async fn rare_slow_requests_are_repeated() {
        let (took, sent) = run_with_tail(100).await;
        assert_eq!(sent, 1010);
        assert!(took < Duration::from_secs(23), "{took:?}, and 30 s without repetitions");
    }

    #[tokio::test(start_paused = true)]
    async fn repetitions_add_two_percent_at_most() {
        assert!((1010..=1020).contains(&run_with_tail(10).await.1));
    }
}
