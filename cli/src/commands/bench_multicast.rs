//! `globalfs bench multicast`: measures the ordering protocol alone, on real processes.
//!
//! A *point* is one combination of settings. A *member* is a replica process, which is this program started again.

use std::path::PathBuf;

use clap::Args;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use cluster::units::{ByteSize, TimeSpan};
use geo_bench::multicast::series::{self, Plan, Report, median};
use geo_bench::multicast::{Figures, Latency, Point, run_member};
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{Table, say, say_all};
use crate::progress;

/// The arguments that start this program as a member.
const MEMBER: [&str; 2] = ["bench", "multicast-member"];

/// Options of `bench multicast`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs bench multicast                                        1, 2 and 3 destinations, 16 outstanding per process
  globalfs bench multicast --outstanding 1,4,16,64 --no-flush     do not flush the log to disk
  globalfs bench multicast --destinations 2,3 --contributions     exchange contributions, as file system commands do
  globalfs bench multicast --destinations 1 --rate 2000,8000      open loop, commands per second and group
  globalfs bench multicast --destinations 2 --share 0,0.1 --wan geo3 --rate 300 --json

Each group has a process per voter on loopback, with the node's log, its QUIC links with mutual TLS, and the ordering \
core; commands execute nothing and conflict with nothing unless --keys is given. The clients run inside each \
primary's process. In a closed loop they keep --outstanding commands in flight for each process of the group. Latency \
is measured from submission (in an open loop: from the scheduled time) to the reply.")]
pub struct MulticastArgs {
    /// Number of groups
    #[arg(long, default_value_t = 3, value_name = "N")]
    groups: u16,
    /// Voters of each group: 1, 3 or 5
    #[arg(long, default_value_t = 3, value_name = "N")]
    voters: u32,
    /// Number of destination groups per command; one run for each
    #[arg(long, value_delimiter = ',', default_value = "1,2,3", value_name = "N,N")]
    destinations: Vec<u16>,
    /// Share of commands with that many destinations, while the rest have one; one run for each
    #[arg(long, value_delimiter = ',', default_value = "1", value_name = "SHARE")]
    share: Vec<f64>,
    /// Closed loop: commands in flight per process; one run for each
    #[arg(long, value_delimiter = ',', default_value = "16", value_name = "N,N")]
    outstanding: Vec<usize>,
    /// Open loop: commands per second and group; one run for each
    #[arg(long, value_delimiter = ',', value_name = "N,N")]
    rate: Vec<f64>,
    /// Size of a command's payload; one run for each
    #[arg(long, value_delimiter = ',', default_value = "64B", value_name = "SIZE")]
    payload: Vec<ByteSize>,
    /// Each command writes one of N keys [default: a different key for each command]
    #[arg(long, value_name = "N")]
    keys: Option<u64>,
    /// Destinations exchange contributions and wait for them, as the file system's commands do
    #[arg(long)]
    contributions: bool,
    /// Do not flush the log to the disk
    #[arg(long)]
    no_flush: bool,
    /// Emulated network between the groups: a preset (geo3) or a file
    #[arg(long, value_name = "PRESET|FILE")]
    wan: Option<String>,
    /// Measured time of each run
    #[arg(long, default_value = "3s", value_name = "TIME")]
    time: TimeSpan,
    /// Unmeasured time before each run
    #[arg(long, default_value = "1s", value_name = "TIME")]
    warm_up: TimeSpan,
    /// Repeat all runs N times and report medians
    #[arg(long, default_value_t = 3, value_name = "N")]
    runs: usize,
    /// Directory for the logs during the benchmark [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs one replica process.
pub fn member() -> Result<Exit> {
    run_member().or_kind(ErrorKind::Other)?;
    Ok(Exit::Done)
}

/// Measures and reports.
pub fn run(args: &MulticastArgs) -> Result<Exit> {
    if args.runs == 0 {
        return Err(Failure::new(ErrorKind::InvalidInput, "--runs must be at least 1"));
    }
    let points = points(args);
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let plan = Plan {
        points: &points,
        runs: args.runs,
        member_args: &MEMBER,
        dir: &dir,
    };
    let progress = if args.output.json {
        Progress::default()
    } else {
        progress::on_terminal(false)
    };
    let Report {
        figures,
        load_before,
        load_after,
    } = series::run(&plan, &progress)?;

    if args.output.json {
        let rows: Vec<_> = points
            .iter()
            .zip(&figures)
            .map(|(point, runs)| json!({ "point": point, "median": median(runs), "runs": runs }))
            .collect();
        say!(
            "{}",
            json!({ "schema": 1, "load_average": [load_before, load_after], "rows": rows })
        );
    } else {
        say_all(&as_text(&points, &figures));
        say!("load average {load_before} before, {load_after} after");
    }
    Ok(Exit::Done)
}

// All combinations of the options that take a list.
fn points(args: &MulticastArgs) -> Vec<Point> {
    let mut points = Vec::new();
    let ms = |time: TimeSpan| u64::try_from(time.0.as_millis()).unwrap_or(u64::MAX);
    // (commands in flight per process, commands per second). With a rate, the first number has no effect on the load.
    let loads: Vec<(usize, Option<f64>)> = match args.rate.as_slice() {
        [] => args
            .outstanding
            .iter()
            .map(|&outstanding| (outstanding, None))
            .collect(),
        rates => rates.iter().map(|&rate| (1, Some(rate))).collect(),
    };
    for &destinations in &args.destinations {
        for &multi_share in &args.share {
            for payload in &args.payload {
                for &(outstanding, rate) in &loads {
                    points.push(Point {
                        groups: args.groups,
                        voters: args.voters,
                        destinations,
                        multi_share,
                        outstanding,
                        rate,
                        payload: usize::try_from(payload.0).unwrap_or(usize::MAX),
                        keys: args.keys,
                        contributions: args.contributions,
                        flush: !args.no_flush,
                        wan: args.wan.clone(),
                        warm_up_ms: ms(args.warm_up),
                        measure_ms: ms(args.time),
                    });
                }
            }
        }
    }
    points
}

// `figures` has the results of all runs for each of `points`.
fn as_text(points: &[Point], figures: &[Vec<Figures>]) -> String {
    let headings = [
        "destinations",
        "load",
        "payload",
        "per s",
        "min",
        "max",
        "CPU us",
        "local p50/p95/p99 ms",
        "multi p50/p95/p99 ms",
        "failed",
    ];
    let mut table = Table::new(headings).right(&[0, 2, 3, 4, 5, 6, 9]);
    for (point, runs) in points.iter().zip(figures) {
        let Some(middle) = median(runs) else { continue };
        let rates = || runs.iter().map(|run| run.per_s);
        let load = point
            .rate
            .map_or_else(|| format!("{}", point.outstanding), |rate| format!("{rate}/s"));
        let share = if point.multi_share < 1.0 {
            format!(" ({})", point.multi_share)
        } else {
            String::new()
        };
        table.row(vec![
            format!("{}{share}", point.destinations),
            load,
            point.payload.to_string(),
            format!("{:.0}", middle.per_s),
            format!("{:.0}", rates().fold(f64::INFINITY, f64::min)),
            format!("{:.0}", rates().fold(0.0, f64::max)),
            format!("{:.1}", middle.cpu_us),
            latency(middle.local),
            latency(middle.multi),
            (middle.failed + middle.missed).to_string(),
        ]);
    }
    table.render()
}

fn latency(latency: Option<Latency>) -> String {
    latency.map_or_else(String::new, |latency| {
        format!("{:.2} / {:.2} / {:.2}", latency.p50, latency.p95, latency.p99)
    })
}
