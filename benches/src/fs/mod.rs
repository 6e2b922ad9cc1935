//! Measures file systems through their system calls, on threads of their own.

mod run;
pub(crate) mod workload;

use std::path::PathBuf;
use std::time::Duration;

use crate::pace::HostNoise;

pub use run::run;
pub use workload::Workload;

/// The settings of `bench fs`.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The directories under test.
    pub dirs: Vec<PathBuf>,
    /// Thread counts, one run for each.
    pub threads: Vec<usize>,
    /// The time limit per run.
    pub time: Duration,
    /// The maximum number of operations per thread and run.
    pub count: u64,
    /// Length of the large file, in bytes.
    pub size: u64,
    /// The workloads, in order.
    pub workloads: Vec<Workload>,
    /// Load all directories at the same time.
    pub together: bool,
    /// Report the number of operations while a run lasts, which wakes a thread ten times per second.
    pub is_verbose: bool,
}

/// One run's result.
#[derive(Clone, Debug)]
pub struct Row {
    /// The directory under test.
    pub dir: PathBuf,
    /// The workload.
    pub workload: Workload,
    /// Threads in this directory.
    pub threads: usize,
    /// Operations done.
    pub ops: u64,
    /// The bytes read or written; zero except for the sequential workloads.
    pub bytes: u64,
    /// From the first thread's start to the last one's end.
    pub elapsed: Duration,
    /// Median latency.
    pub p50_us: u64,
    /// 99th percentile of the latency.
    pub p99_us: u64,
    /// The host's interference during the run.
    pub noise: Option<HostNoise>,
}

impl Row {
    /// Throughput.
    pub fn ops_per_s(&self) -> f64 {
        self.ops as f64 / self.elapsed.as_secs_f64().max(1e-9)
    }

    /// MiB per second, for the sequential workloads.
    pub fn mib_per_s(&self) -> Option<f64> {
        let seconds = self.elapsed.as_secs_f64().max(1e-9);
        self.workload
            .moves_bytes()
            .then(|| self.bytes as f64 / f64::from(1 << 20) / seconds)
    }
}

/// All results.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The directories, as given.
    pub dirs: Vec<PathBuf>,
    /// The results, in the order of measurement.
    pub rows: Vec<Row>,
    /// Error messages of the runs that failed.
    pub problems: Vec<String>,
    /// Ctrl-C ended the benchmark; the rows are those measured before.
    pub interrupted: bool,
}
