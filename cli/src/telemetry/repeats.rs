//! Limits repeated log lines, for all code at once.
//!
//! A program that retries a failing call, or a peer that keeps reconnecting, could fill a disk with one message.
//!
//! The rule: each statement logs a limited number of lines per minute, and one further line counts the rest. Errors count
//! as repeated only if their values are equal too, because each may name other lost data. Debug lines are never limited.

use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata};
use tracing_subscriber::layer::{Context, Filter};

const PERIOD: Duration = Duration::from_mins(1);
/// The most lines of one kind in a period.
const LINES_MAX: u64 = 60;

/// Lines count as repetitions of each other if they have the same statement, and the same hash of their values.
type Kind = (Identifier, u64);

/// A filter for the layer that writes the log.
pub(super) struct RepeatLimit {
    length: Duration,
    period: Mutex<Arc<Period>>,
}

struct Period {
    end: Instant,
    counts: Mutex<HashMap<Kind, u64>>,
}

impl Period {
    fn begin(length: Duration) -> Arc<Period> {
        Arc::new(Period {
            end: Instant::now() + length,
            counts: Mutex::default(),
        })
    }

    /// Counts a line, and returns its number among those of its kind.
    fn count(&self, kind: &Kind) -> u64 {
        let mut counts = self.counts.lock();
        let count = counts.entry(kind.clone()).or_default();
        *count += 1;
        *count
    }

    /// Waits for the period's end, and says how many lines of this kind were left out.
    fn report(&self, kind: &Kind, statement: &Metadata<'_>) {
        std::thread::sleep(self.end.saturating_duration_since(Instant::now()));
        let count = self.counts.lock().get(kind).copied().unwrap_or_default();
        tracing::warn!(
            lines = count.saturating_sub(LINES_MAX),
            from = statement.target(),
            "further repetitions of a line were left out of the log"
        );
    }
}

impl RepeatLimit {
    pub(super) fn new() -> RepeatLimit {
        RepeatLimit::with_period(PERIOD)
    }

    fn with_period(length: Duration) -> RepeatLimit {
        RepeatLimit {
            length,
            period: Mutex::new(Period::begin(length)),
        }
    }

    fn present_period(&self) -> Arc<Period> {
        let mut period = self.period.lock();
        if Instant::now() >= period.end {
            *period = Period::begin(self.length);
        }
        period.clone()
    }
}

fn kind_of(event: &Event<'_>) -> Kind {
    let mut values = DefaultHasher::new();
    if *event.metadata().level() == Level::ERROR {
        event.record(&mut |_: &Field, value: &dyn Debug| format!("{value:?}").hash(&mut values));
    }
    (event.metadata().callsite(), values.finish())
}

impl<S> Filter<S> for RepeatLimit {
    fn event_enabled(&self, event: &Event<'_>, _: &Context<'_, S>) -> bool {
        let statement = event.metadata();
        if matches!(*statement.level(), Level::DEBUG | Level::TRACE) {
            return true;
        }

        let kind = kind_of(event);
        let period = self.present_period();
        let number = period.count(&kind);
        if number == LINES_MAX + 1 {
            // A filter cannot log by itself, and no further line may come.
            let reporter = std::thread::Builder::new().name("log-repeats".into());
            let _ = reporter.spawn(move || period.report(&kind, statement));
        }
        number <= LINES_MAX
    }

    // These leave it to the other filter which statements are on, so that the others go on costing nothing.

    fn enabled(&self, _: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        true
    }

    fn callsite_enabled(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::always()
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::TRACE)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    /// The number of lines that `work` gets into the log.
    fn lines_of(period: Duration, work: impl FnOnce()) -> u64 {
        let file = tempfile::NamedTempFile::new().unwrap();
        let lines = tracing_subscriber::fmt::layer().with_writer(file.reopen().unwrap());
        let limited = lines.with_filter(RepeatLimit::with_period(period));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(limited), work);
        std::fs::read_to_string(file.path()).unwrap().lines().count() as u64
    }

    fn warn_often() {
        for attempt in 0..1000 {
            tracing::warn!(attempt, "repeated");
        }
    }

    #[test]
    fn repeated_line_is_limited_and_does_not_silence_another() {
        let lines = lines_of(PERIOD, || {
            warn_often();
            tracing::warn!("another");
        });
        assert_eq!(lines, LINES_MAX + 1);
    }

    #[test]
    fn errors_about_other_things_and_debug_lines_are_all_logged() {
        let lines = lines_of(PERIOD, || {
            for ino in 0..1000 {
                tracing::error!(ino, "lost");
                tracing::error!(ino = 1, "lost again");
                tracing::debug!("step");
            }
        });
        assert_eq!(lines, 2000 + LINES_MAX);
    }

    #[test]
    fn line_is_logged_again_in_the_next_period() {
        let period = Duration::from_millis(50);
        let lines = lines_of(period, || {
            warn_often();
            std::thread::sleep(period);
            warn_often();
        });
        assert!(lines >= 2 * LINES_MAX, "{lines}");
    }
}
