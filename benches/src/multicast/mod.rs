//! Benchmarks multicast alone: one process per replica over loopback, with the node's log, links and mailbox around the
//! ordering core ([`partition_replica::ordering_only`]). Clients run on the thread of each group's primary.
//!
//! The parent process (`lab.rs`) controls each replica's process, a *member*, by lines on its stdin and stdout. It
//! sends a `Plan`, waits for `ready` from the primaries, sends `go`, and receives a `Report` from every member.

mod lab;
mod load;
mod member;
pub mod series;

use serde::{Deserialize, Serialize};

pub use lab::run_point;
pub use member::run_member;

/// The settings of one measurement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Point {
    /// How many groups there are.
    pub groups: u16,
    /// The number of voters per group, each in its own process.
    pub voters: u32,
    /// The number of destinations of a multi-group command.
    pub destinations: u16,
    /// The share of such commands; the others concern the own group only.
    pub multi_share: f64,
    /// Closed loop: commands in flight per process. A group's primary submits those of its followers too.
    pub outstanding: usize,
    /// Open loop: commands per second and group. If set, `outstanding` has no effect on the load.
    pub rate: Option<f64>,
    /// Bytes of a command's payload.
    pub payload: usize,
    /// Each command writes a random one of this many keys. With `None` each has its own key, so that none conflict.
    pub keys: Option<u64>,
    /// Whether the destinations of a command exchange their verdicts on it (*contributions*) before they execute it, as
    /// file system commands do. Otherwise they only agree on its place in the order.
    pub contributions: bool,
    /// Whether the log is flushed to the disk.
    pub flush: bool,
    /// Emulated distances, each group in a region of its own: a preset or a file.
    pub wan: Option<String>,
    /// Unmeasured time at the start.
    pub warm_up_ms: u64,
    /// Measured time.
    pub measure_ms: u64,
}

/// The results of one measurement.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Figures {
    /// Commands executed per second, in all groups together, each counted once.
    pub per_s: f64,
    /// CPU of all processes per command, in microseconds.
    pub cpu_us: f64,
    /// Commands of one group.
    pub local: Option<Latency>,
    /// Commands of several groups.
    pub multi: Option<Latency>,
    /// Commands that were declined or rejected during the measured time.
    pub failed: u64,
    /// Open loop: commands that were not submitted, because too many were in flight.
    pub missed: u64,
}

/// The time in milliseconds from a command's submission until its reply leaves the primary. In an open loop it counts
/// from when the command was due.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// The number of commands.
    pub count: u64,
    /// Median.
    pub p50: f64,
    /// 95th percentile.
    pub p95: f64,
    /// 99th percentile.
    pub p99: f64,
}

/// A member's instructions, sent as one line of JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Plan {
    point: Point,
    /// The member's number, from 1; it determines the group.
    number: u32,
    /// All members' UDP ports on loopback, by number.
    ports: Vec<u16>,
    /// Where its log goes, beside its certificate.
    dir: std::path::PathBuf,
}

/// A member's results, sent as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Report {
    /// The process's CPU time during the measured time.
    cpu_us: f64,
    /// The histogram of single-group commands, as pairs of a latency in microseconds and a count.
    local: Vec<(u64, u64)>,
    /// The same for multi-group commands.
    multi: Vec<(u64, u64)>,
    failed: u64,
    missed: u64,
}
