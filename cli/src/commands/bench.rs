//! `globalfs bench`: dispatches to the benchmarks, and has `bench fs`, which measures any file systems side by side.
//! The simulated experiments are in [`super::bench_geo`].

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::hint;
use cluster::units::{ByteSize, TimeSpan};
use geo_bench::fs::{self, Plan, Report, Workload};
use serde_json::json;
use strum::IntoEnumIterator;

use super::{bench_geo, bench_multicast};
use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{DEV_BUILD_NOTE, Table, bold, say, say_all, tell};
use crate::progress;

/// Options of `bench`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  globalfs bench fs /mnt/globalfs/eu /var/tmp      side by side
  globalfs bench geo --experiment b --out b        throughput per region at 1, 3, 6 and 9 regions
  globalfs bench multicast --outstanding 1,16      the ordering protocol alone
  globalfs bench report a/report.json b/report.json"
)]
pub struct BenchArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Measure the file systems that contain the given directories
    Fs(FsArgs),
    /// Simulate a cluster over 1 to 27 regions, or compare a running cluster with its simulation
    Geo(bench_geo::GeoArgs),
    /// Measure the ordering protocol alone, on real processes
    Multicast(bench_multicast::MulticastArgs),
    /// One replica process of `bench multicast`
    #[command(hide = true)]
    MulticastMember,
    /// Measure this machine's CPU, network and disk costs, for `bench geo`
    Calibrate(bench_geo::CalibrateArgs),
    /// Compare two reports of `bench geo`
    Report(bench_geo::ReportArgs),
}

#[derive(Debug, Args)]
#[command(after_help = format!("Examples:
  globalfs bench fs /mnt/globalfs/eu
  globalfs bench fs ./globalfs-data/mnt/us/us ./globalfs-data/mnt/us/eu /var/tmp    side by side
  globalfs bench fs ./globalfs-data/mnt/us/us ./globalfs-data/mnt/eu/eu --together     load two regions at once
  globalfs bench fs /mnt/globalfs/eu --only create,stat --threads 8 --time 10s --json

Each workload runs in a temporary directory, once for each number of threads, until it reaches the time limit or the \
count. With several directories, `rename-across` moves files from each to the next; it is skipped between different \
file systems. Latencies are in microseconds. `pace` is the time that a small fixed computation took during the run, \
and `taken` is the share of CPU time that the host of a virtual machine stole. Rows with a different pace or much \
stolen time are not comparable.

Workloads: {}", Vec::from_iter(Workload::iter().map(Workload::name)).join(", ")))]
struct FsArgs {
    /// Directories to work in
    #[arg(required = true)]
    dirs: Vec<PathBuf>,
    /// Threads per directory; one run for each number
    #[arg(long, value_delimiter = ',', default_value = "1,16", value_name = "N,N")]
    threads: Vec<usize>,
    /// Time limit per workload and number of threads
    #[arg(long, default_value = "5s", value_name = "TIME")]
    time: TimeSpan,
    /// Limit of operations per thread in each run
    #[arg(long, default_value_t = 20_000, value_name = "N")]
    count: u64,
    /// Size of the file for the sequential workloads
    #[arg(long, default_value = "256MiB", value_name = "SIZE")]
    size: ByteSize,
    /// Run only these workloads
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    only: Vec<String>,
    /// Load all directories at the same time, such as the mounts of several regions
    #[arg(long)]
    together: bool,
    #[command(flatten)]
    output: OutputArgs,
    /// Do not show progress
    #[arg(long)]
    quiet: bool,
}

const THREADS_MAX: usize = 1024;

/// Measures and reports.
pub fn run(globals: &Globals, args: &BenchArgs) -> Result<Exit> {
    if let (Some(note), Action::Fs(_) | Action::Multicast(_) | Action::Calibrate(_)) = (DEV_BUILD_NOTE, &args.action) {
        tell!("globalfs: {note}");
    }
    match &args.action {
        Action::Fs(args) => run_fs(args),
        Action::Geo(args) => bench_geo::run(globals, args),
        Action::Multicast(args) => bench_multicast::run(args),
        Action::MulticastMember => bench_multicast::member(),
        Action::Calibrate(args) => bench_geo::calibrate(args),
        Action::Report(args) => bench_geo::report(args),
    }
}

fn run_fs(args: &FsArgs) -> Result<Exit> {
    let plan = plan(args)?;
    let report = fs::run(&plan, &progress::on_terminal(plan.is_verbose))?;
    if args.output.json {
        say!("{}", as_json(args, &report));
    } else {
        say_all(&as_text(&report));
    }
    for problem in &report.problems {
        tell!("globalfs: {problem}");
    }
    Ok(match (report.interrupted, report.problems.is_empty()) {
        (true, _) => Exit::Interrupted,
        (false, true) => Exit::Done,
        (false, false) => Exit::Partly,
    })
}

fn plan(args: &FsArgs) -> Result<Plan> {
    let usage = |problem: String| Failure::new(ErrorKind::InvalidInput, problem);
    if let Some(bad) = args
        .threads
        .iter()
        .find(|threads| !(1..=THREADS_MAX).contains(*threads))
    {
        return Err(usage(format!("--threads {bad}: must be from 1 to {THREADS_MAX}")));
    }
    if args.time.0 < Duration::from_millis(10) || args.count == 0 {
        return Err(usage("--time must be at least 10ms and --count at least 1".into()));
    }

    let mut workloads = Vec::new();
    for name in &args.only {
        let unknown = || {
            usage(format!(
                "unknown workload {name:?}{}",
                hint::suggestion(name, Workload::iter().map(Workload::name))
            ))
        };
        workloads.push(name.parse::<Workload>().map_err(|_| unknown())?);
    }
    if workloads.is_empty() {
        workloads = Workload::iter().collect();
    }

    for dir in &args.dirs {
        if !dir.is_dir() {
            return Err(usage(format!("{} is not a directory", dir.display())));
        }
    }

    Ok(Plan {
        dirs: args.dirs.clone(),
        threads: args.threads.clone(),
        time: args.time.0,
        count: args.count,
        size: args.size.0.max(1),
        workloads,
        together: args.together,
        is_verbose: !args.quiet && !args.output.json && std::io::stderr().is_terminal(),
    })
}

fn as_text(report: &Report) -> String {
    let mut text = String::new();
    for dir in &report.dirs {
        let heading = [
            "workload", "threads", "ops", "ops/s", "p50 us", "p99 us", "MiB/s", "pace us", "taken %",
        ];
        let mut table = Table::new(heading).right(&[1, 2, 3, 4, 5, 6, 7, 8]);
        for row in report.rows.iter().filter(|row| row.dir == *dir) {
            table.row(vec![
                row.workload.name().into(),
                row.threads.to_string(),
                row.ops.to_string(),
                rounded(row.ops_per_s()),
                row.p50_us.to_string(),
                row.p99_us.to_string(),
                row.mib_per_s().map(rounded).unwrap_or_default(),
                row.noise
                    .and_then(|noise| noise.pace_us)
                    .map(rounded)
                    .unwrap_or_default(),
                row.noise
                    .map(|noise| format!("{:.0}", 100.0 * noise.taken))
                    .unwrap_or_default(),
            ]);
        }
        text.push_str(&format!("{}\n{}\n", bold(&dir.display().to_string()), table.render()));
    }
    text
}

/// These measurements have about three significant digits.
fn rounded(value: f64) -> String {
    match value {
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

fn as_json(args: &FsArgs, report: &Report) -> serde_json::Value {
    let rows: Vec<_> = report
        .rows
        .iter()
        .map(|row| {
            json!({
                "dir": row.dir, "workload": row.workload.name(), "threads": row.threads, "ops": row.ops,
                "seconds": row.elapsed.as_secs_f64(), "ops_per_s": row.ops_per_s(), "p50_us": row.p50_us,
                "p99_us": row.p99_us, "bytes": row.bytes, "mib_per_s": row.mib_per_s(),
                "pace_us": row.noise.and_then(|noise| noise.pace_us), "taken": row.noise.map(|noise| noise.taken),
            })
        })
        .collect();
    json!({
        "schema": 1, "time": args.time, "count": args.count, "size": args.size, "rows": rows,
        "problems": report.problems, "interrupted": report.interrupted,
    })
}
