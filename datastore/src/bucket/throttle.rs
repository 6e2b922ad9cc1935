//! Slows the requests of `import` and `copy` down while a store throttles them.
//!
//! The client library repeats each request on its own, so hundreds of them would keep up the rate until all have used
//! their attempts. Here they share the limiter and the breaker that a mount's requests pass. A refusal halves their
//! number, several in a row pause all, and a request gives up only when the store has taken none for a long time.

use std::time::Duration;

use backoff::Backoff;
use http::StatusCode;
use object_store::client::{HttpError, HttpErrorKind, HttpResponse};
use tokio::time::{Instant, sleep, sleep_until};

use super::breaker::{Admission, Breaker};
use super::foreign::REQUESTS_MAX;
use super::limiter::ConcurrencyLimiter;

/// How long a store may refuse all requests.
const PATIENCE: Duration = Duration::from_secs(60);
/// A single object may be refused for ever while others are served.
const ATTEMPTS_MAX: u32 = 40;
/// The pauses between the attempts of one request.
const PAUSE_FIRST: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The message of a request that has given up.
pub(super) const THROTTLED: &str = "the store keeps answering that it is unavailable or gets too many requests";

/// The flow control of one foreign bucket.
pub(super) struct Throttle {
    requests: ConcurrencyLimiter,
    breaker: Breaker,
}

impl std::fmt::Debug for Throttle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Throttle").finish_non_exhaustive()
    }
}

impl Throttle {
    pub(super) fn new() -> Throttle {
        Throttle {
            requests: ConcurrencyLimiter::new(REQUESTS_MAX),
            breaker: Breaker::new(),
        }
    }

    /// Repeats `attempt` until it is not throttled.
    pub(super) async fn send<F>(&self, attempt: impl Fn() -> F) -> Result<HttpResponse, HttpError>
    where
        F: Future<Output = Result<HttpResponse, HttpError>>,
    {
        let began = Instant::now();
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let mut refusals = 0;
        while refusals < ATTEMPTS_MAX && self.requests.idle_since(began).elapsed() < PATIENCE {
            // Slow uploads may hold all slots for minutes, which is no reason to give up.
            let Some(slot) = self.requests.turn(|| Instant::now() + PATIENCE).await else {
                break;
            };
            let permit = match self.breaker.admit() {
                Admission::Go(permit) => permit,
                Admission::Wait(until) => {
                    drop(slot);
                    sleep_until(until).await;
                    continue;
                }
            };

            let response = attempt().await?;
            if ![StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&response.status()) {
                self.requests.record_success();
                self.requests.increase(slot);
                permit.answered();
                return Ok(response);
            }
            self.requests.decrease(slot);
            permit.failed(false);
            refusals += 1;
            sleep(backoff.next_pause(rand::random())).await;
        }
        // The library does not repeat an error of this kind.
        Err(HttpError::new(HttpErrorKind::Unknown, std::io::Error::other(THROTTLED)))
    }
}
