//! The timeline and the result of the simulation in this process.
//!
//! The *timeline* is the text on standard error that says what happened at which virtual time. Recording reads no
//! machine's clock, so it does not change the run.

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
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::job::Job;
use crate::steps;

/// The timeline quotes at most this many bytes of each output stream of a command. With `--log` it quotes all.
const QUOTED_BYTES_MAX: usize = 400;

static REPORT: LazyLock<Mutex<Report>> = LazyLock::new(Mutex::default);

#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub failures: Vec<Failure>,
    /// How often each named event has happened. This shows that the checks had something to check.
    pub counts: BTreeMap<String, u64>,
    /// A hash of the timeline without logs and output, and of every turn of every thread. A replay must give the same
    /// hash.
    pub trace: u64,
    pub virtual_seconds: u64,
    /// Follow-up jobs that only this run could determine, such as one for each step at which a command can be killed.
    pub sequels: Vec<Job>,
    /// Whether `--log` was given.
    #[serde(skip)]
    pub is_verbose: bool,
}

/// A check that has failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// What is wrong, without names and numbers, so that like failures can be counted.
    pub kind: String,
    /// The particulars of this occurrence, such as a path or a command's output.
    pub detail: String,
}

pub type Checked<T = ()> = Result<T, Failure>;

impl Failure {
    pub fn new(kind: impl Into<String>, detail: impl Display) -> Failure {
        Failure {
            kind: kind.into(),
            detail: detail.to_string(),
        }
    }
}

/// Lets `?` turn an error that the scenario does not expect into a failure, with the place of the `?`.
impl<E: std::error::Error> From<E> for Failure {
    #[track_caller]
    fn from(error: E) -> Failure {
        Failure::new(
            "a call fails without a fault",
            format!("{error}, at {}", panic::Location::caller()),
        )
    }
}

/// Fails with `kind` and `detail` unless the condition holds.
pub fn require(holds: bool, kind: &str, detail: impl Display) -> Checked {
    if holds { Ok(()) } else { Err(Failure::new(kind, detail)) }
}

/// Plays a scenario, and prints its report. A panic in any simulated process is a failure.
pub fn record(log: Option<Targets>, play: impl FnOnce() -> Checked) {
    REPORT.lock().is_verbose = log.is_some();

    // The events of steps are needed to interrupt commands, whatever `--log` says.
    let filter = log.unwrap_or_default().with_target(steps::TARGET, Level::DEBUG);
    let subscriber = tracing_subscriber::registry().with(Logs).with(filter);
    tracing::subscriber::set_global_default(subscriber).expect("a process captures its logs only once");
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

/// Adds a line to the timeline, and to the hash `Report::trace`.
pub fn note(who: &str, what: impl Display) {
    let line = print(who, what);
    let mut report = REPORT.lock();
    report.trace = xxh3_64_with_seed(line.as_bytes(), report.trace);
}

/// Adds a process's output to the timeline, but not to the hash.
pub fn quote(text: &str) {
    let limit = if REPORT.lock().is_verbose {
        usize::MAX
    } else {
        QUOTED_BYTES_MAX
    };
    for line in text[..text.floor_char_boundary(limit)]
        .lines()
        .filter(|line| !line.is_empty())
    {
        print("", format_args!("  | {line}"));
    }
}

fn print(who: &str, what: impl Display) -> String {
    let line = format!("{:9.3}  {who:12} {what}\n", kernel::now().as_secs_f64());

    // The machines' directory has another name in each run, which must not change the timeline or its hash.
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

/// Asks the campaign to play `job` after this one.
pub fn continue_with(job: Job) {
    REPORT.lock().sequels.push(job);
}

/// Passes the events of commands' steps to `steps`, and prints all other log events in the timeline.
struct Logs;

impl<S: Subscriber> tracing_subscriber::Layer<S> for Logs {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = String::new();
        event.record(&mut |field: &tracing::field::Field, value: &dyn fmt::Debug| {
            let _ = if field.name() == "message" {
                write!(text, "{value:?}")
            } else {
                write!(text, " {field}={value:?}")
            };
        });

        if event.metadata().target() == steps::TARGET {
            return steps::observe(kernel::Process::current(), &text);
        }
        let name = Machine::current().state(|machine| machine.name.clone());
        print(&name, format_args!("  {} {text}", event.metadata().level()));
    }
}
