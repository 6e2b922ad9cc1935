//! A simulation's timeline and its result. Recording reads no machine's clock, so it does not change the run.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write};
use std::panic::{self, AssertUnwindSafe};
use std::sync::LazyLock;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sim_machine::kernel::{self, Machine};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::job::Job;
use crate::steps;

/// Of each stream of a command, the timeline has this many characters unless it has the logs too.
const QUOTED_CHARS_MAX: usize = 400;

static REPORT: LazyLock<Mutex<Report>> = LazyLock::new(Mutex::default);

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub failures: Vec<Failure>,
    /// How often things have happened, to show that checks had something to check.
    pub counts: BTreeMap<String, u64>,
    /// A hash of the timeline without logs and output, and of every turn of every thread.
    pub trace: u64,
    pub virtual_seconds: u64,
    /// The jobs that only this one's outcome has shown to exist.
    pub sequels: Vec<Job>,
    #[serde(skip)]
    pub is_verbose: bool,
}

/// A check that has failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// What is wrong, without names and numbers, so that like failures can be counted.
    pub kind: String,
    pub detail: String,
}

pub type Checked<T = ()> = Result<T, Failure>;

impl Failure {
    pub fn new(kind: impl Into<String>, detail: impl Display) -> Failure {
        Failure { kind: kind.into(), detail: detail.to_string() }
    }
}

impl<E: std::error::Error> From<E> for Failure {
    #[track_caller]
    fn from(error: E) -> Failure {
        Failure::new("a call fails without a fault", format!("{error}, at {}", panic::Location::caller()))
    }
}

pub fn require(is_so: bool, kind: &str, detail: impl Display) -> Checked {
    if is_so { Ok(()) } else { Err(Failure::new(kind, detail)) }
}

/// Plays a scenario, and prints its report. A panic in any simulated process is a failure.
pub fn record(log: Option<Targets>, play: impl FnOnce() -> Checked) {
    REPORT.lock().is_verbose = log.is_some();
    let filter = log.unwrap_or_default().with_target(steps::TARGET, Level::DEBUG);
    tracing_subscriber::registry().with(Logs).with(filter).init();
    panic::set_hook(Box::new(|panic| {
        let file = panic.location().map_or("", |location| location.file());
        fail(Failure::new(format!("a panic in {file}"), panic));
    }));

    if let Ok(Err(failure)) = panic::catch_unwind(AssertUnwindSafe(play)) {
        fail(failure);
    }

    let mut report = REPORT.lock();
    report.trace ^= kernel::fingerprint();
    report.virtual_seconds = kernel::now().as_secs();
    println!("{}", serde_json::json!(*report));
}

/// Adds a line to the timeline.
pub fn note(who: &str, what: impl Display) {
    let line = print(who, what);
    let mut report = REPORT.lock();
    report.trace = xxh3_64_with_seed(line.as_bytes(), report.trace);
}

/// Shows what a process has printed.
pub fn quote(text: &str) {
    let limit = if REPORT.lock().is_verbose { usize::MAX } else { QUOTED_CHARS_MAX };
    for line in text[..text.floor_char_boundary(limit)].lines().filter(|line| !line.is_empty()) {
        print("", format_args!("  | {line}"));
    }
}

fn print(who: &str, what: impl Display) -> String {
    let line = format!("{:9.3}  {who:12} {what}\n", kernel::now().as_secs_f64());
    let line = line.replace(&format!("{}/", crate::host::root().display()), "");
    // A direct system call, because the C library's would add it to the output of a simulated process.
    let _ = rustix::io::write(rustix::stdio::stderr(), line.as_bytes());
    line
}

/// Records a failure, and lets the scenario go on.
pub fn fail(failure: Failure) {
    print("FAILED", format_args!("{}: {}", failure.kind, failure.detail));
    REPORT.lock().failures.push(failure);
}

pub fn count(what: impl Into<String>) {
    *REPORT.lock().counts.entry(what.into()).or_default() += 1;
}

pub fn continue_with(job: Job) {
    REPORT.lock().sequels.push(job);
}

struct Logs;

impl<S: Subscriber> tracing_subscriber::Layer<S> for Logs {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(&mut |field: &tracing::field::Field, value: &dyn fmt::Debug| {
            let _ =
                if field.name() == "message" { write!(text, "{value:?}") } else { write!(text, " {field}={value:?}") };
        });

        if event.metadata().target() == steps::TARGET {
            return steps::observe(kernel::Process::current(), &text);
        }
        let name = Machine::current().state(|machine| machine.name.clone());
        print(&name, format_args!("  {} {text}", event.metadata().level()));
    }
}
