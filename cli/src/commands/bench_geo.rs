//! `globalfs bench geo`, `calibrate` and `report`: the *lab*, which simulates clusters over many regions.
//!
//! A *point* is one combination of settings, and an experiment's *sweep* lists the values that are combined. The
//! *calibration* is the table of CPU, network and disk costs that the simulation charges.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use admin::place;
use clap::Args;
use cluster::config::Follow;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use cluster::units::{ByteSize, TimeSpan};
use cluster::{hint, paths, process};
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions};
use fs_fuse::mounts;
use geo_bench::costs::Calibration;
use geo_bench::experiments;
use geo_bench::geo::calibration::{self, CalibrationPlan};
use geo_bench::geo::real::{self, RealPlan, RepeatPlan};
use geo_bench::geo::{self, GeoPlan};
use geo_bench::report::{MEDIAN_TOLERANCE, Report, Section, Validation, compare, scaling};
use geo_bench::spec::{Experiment, Figure, Op, Ordering, Point, Scope, Sweep};
use strum::IntoEnumIterator;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, say, say_all};
use crate::progress;
use crate::target::Target;

/// How long `--real` waits for the cluster when it creates its directory.
const CREATION_DEADLINE: Duration = Duration::from_secs(30);

/// Options that conflict with `--experiment` and `--measured`, whose files have these settings.
const SET_BY_EXPERIMENTS: [&str; 14] = [
    "regions",
    "rtt",
    "ops",
    "size",
    "locality",
    "elsewhere",
    "multi_group",
    "classic",
    "voters",
    "no_follow",
    "follow_auto",
    "clients",
    "duration",
    "real",
];
/// Options that conflict with `--real`.
const SIMULATED_ONLY: [&str; 7] = [
    "regions",
    "locality",
    "elsewhere",
    "multi_group",
    "classic",
    "clients",
    "threads",
];

/// Options of `bench geo`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs bench geo --experiment scaling --out scaling    the scaling figure, and its chart
  globalfs bench geo --experiment talk --out talk          the figures of the GlobalFS talk
  globalfs bench geo --experiment b --out b                throughput per region at 1, 3, 6 and 9 regions
  globalfs bench geo --experiment a,c,d,e,f,g --out all    the other built-in experiments
  globalfs bench geo --regions 1,3 --ops create --rtt 80ms --locality 1,0.9 --out mine
  globalfs bench geo --experiment my.toml --out mine
  globalfs bench geo --real ./globalfs-data/mnt/us,./globalfs-data/mnt/eu,./globalfs-data/mnt/ap --rtt geo3 --voters 1 \
--out checked
  globalfs bench geo --measured checked --calibration calibration.toml --out again

Experiments: a throughput by operation, b regions, c latency by distance, d multi-group commands, e faults, f far \
readers, g what crosses the wide area, scaling (also h), talk, small. A simulation runs the real ordering, namespace and session code in virtual time; \
the same seed gives the same numbers. With --real the workloads run on mounts of a cluster, one per region in the \
order of --rtt, and the report compares them with the simulation. Operations: read, reread, stat, create, write, \
mkdir, chmod, rename, unlink, move.")]
pub struct GeoArgs {
    /// Built-in experiments, or experiment files
    #[arg(long, value_delimiter = ',', value_name = "NAMES|FILES", conflicts_with_all = SET_BY_EXPERIMENTS)]
    experiment: Vec<String>,
    /// Numbers of regions, one run for each
    #[arg(long, value_delimiter = ',', value_name = "N,N", default_value = "1,3")]
    regions: Vec<usize>,
    /// Latencies: lan3, geo3, geo3-fast, ec2-9, a file, or a round trip for all pairs such as 80ms
    #[arg(long, value_delimiter = ',', value_name = "PRESET|FILE|TIME", default_value = "geo3")]
    rtt: Vec<String>,
    /// Operations, one run for each [default: read, create, write; all with --real]
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    ops: Vec<String>,
    /// Size of a file, up to 4KiB
    #[arg(long, default_value = "1KiB", value_name = "SIZE")]
    size: ByteSize,
    /// Share of operations in the subtree of the application's region, from 0 to 1
    #[arg(long, value_delimiter = ',', value_name = "SHARE", default_value = "1")]
    locality: Vec<f64>,
    /// Target of the other operations: remote or global
    #[arg(long, value_name = "PLACE", default_value = "remote")]
    elsewhere: String,
    /// Share of commands that move files between two regions' subtrees
    #[arg(long, value_delimiter = ',', value_name = "SHARE", default_value = "0")]
    multi_group: Vec<f64>,
    /// All commands conflict with each other: classic atomic multicast
    #[arg(long)]
    classic: bool,
    /// Voters of each region's group: 1, 3 or 5
    #[arg(long, default_value_t = 3, value_name = "N")]
    voters: usize,
    /// The regions have no learners of each other's groups, as after `init --no-follow`
    #[arg(long)]
    no_follow: bool,
    /// The planner chooses the learners, as in a cluster by default
    #[arg(long, conflicts_with_all = ["no_follow", "real"])]
    follow_auto: bool,
    /// Applications in each region
    #[arg(long, default_value_t = 64, value_name = "N")]
    clients: usize,
    /// Duration of the measurement, in virtual time
    #[arg(long, default_value = "2s", value_name = "TIME")]
    duration: TimeSpan,
    /// Seed of the simulation; the same seed gives the same numbers
    #[arg(long, default_value_t = 1, value_name = "S")]
    seed: u64,
    /// Run each point with N consecutive seeds, and print the spread [default: 1, or what the experiment says]
    #[arg(long, value_name = "N", conflicts_with_all = ["real", "measured"])]
    seeds: Option<usize>,
    /// Number of parallel runs [default: the number of CPUs]
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// Cost table from `globalfs bench calibrate` [default: measured on a machine with 2 CPUs]
    #[arg(long, value_name = "FILE")]
    calibration: Option<PathBuf>,
    /// Mounts of a running cluster, one per region
    #[arg(long, value_delimiter = ',', value_name = "DIR,DIR", conflicts_with_all = SIMULATED_ONLY)]
    real: Vec<PathBuf>,
    /// With --real: repeat all workloads N times and report medians
    #[arg(long, default_value_t = 1, value_name = "N", requires = "real")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Simulate earlier --real runs again: their directories, plus any of `globalfs bench calibrate --keep` for the
    /// costs
    #[arg(long, value_delimiter = ',', value_name = "DIR,DIR", conflicts_with_all = SET_BY_EXPERIMENTS)]
    #[arg(conflicts_with_all = ["experiment", "threads"])]
    measured: Vec<PathBuf>,
    /// Directory for report.html, report.json and report.csv and, with --real, the measurements
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Do not show progress
    #[arg(long)]
    quiet: bool,
}

/// Options of `bench calibrate`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs bench calibrate --out calibration.toml
  globalfs bench calibrate --rounds 1 --keep costs

Measures the cores, the codecs, messages and disk flushes. The other costs come from the built-in table; \
CPU times are scaled by the speed of the cores here. Takes a few seconds. The machine should be idle.")]
pub struct CalibrateArgs {
    /// File for the cost table
    #[arg(long, value_name = "FILE", default_value = "calibration.toml")]
    out: PathBuf,
    /// A directory on the disk that will hold logs
    #[arg(long, value_name = "DIR", default_value = ".")]
    disk: PathBuf,
    /// Repeat all measurements N times and use medians
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Save the samples in this directory, for `globalfs bench geo --measured`, instead of writing a cost table
    #[arg(long, value_name = "DIR", conflicts_with = "out")]
    keep: Option<PathBuf>,
}

/// Options of `bench report`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  globalfs bench report before/report.json after/report.json")]
pub struct ReportArgs {
    /// The first run
    a: PathBuf,
    /// The second run
    b: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs experiments and writes the report.
pub fn run(globals: &Globals, args: &GeoArgs) -> Result<Exit> {
    let (calibration, measured) = calibration::load(args.calibration.as_deref(), &args.measured)?;
    let progress = progress::on_terminal(!args.quiet && std::io::stderr().is_terminal());

    // Three modes: simulate saved measurements again (`--measured`), only simulate, or measure mounts (`--real`).
    let report = if !measured.is_empty() {
        let plan = RepeatPlan {
            measured,
            calibration,
            seed: args.seed,
            out: args.out.clone(),
        };
        real::resimulate(plan, &progress)?
    } else if args.real.is_empty() {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let with_seeds = |one: Experiment| Experiment {
            seeds: args.seeds.unwrap_or(one.seeds),
            ..one
        };
        let plan = GeoPlan {
            experiments: experiments(args)?.into_iter().map(with_seeds).collect(),
            costs: calibration,
            seed: args.seed,
            threads: args.threads.unwrap_or(cpus),
            out: args.out.clone(),
        };
        geo::run(&plan, &progress)?
    } else {
        measure_mounts(globals, args, calibration, &progress)?
    };

    say_all(&as_text(&report));
    say!("{}", args.out.join("report.html").display());
    Ok(if report.conditions.interrupted {
        Exit::Interrupted
    } else {
        Exit::Done
    })
}

/// Runs the workloads on the mounts of `--real`, and then in the simulation.
fn measure_mounts(globals: &Globals, args: &GeoArgs, calibration: Calibration, progress: &Progress) -> Result<Report> {
    let plan = RealPlan {
        mounts: args.real.clone(),
        global_subtree: format!("globalfs-geo-{}", std::process::id()),
        rtt: args.rtt.first().cloned().unwrap_or_default(),
        ops: ops(args)?,
        voters: args.voters,
        follow: !args.no_follow,
        time: args.duration.0,
        size: args.size.0 as usize,
        calibration,
        out: args.out.clone(),
        rounds: usize::from(args.rounds),
        seed: args.seed,
    };
    let global_subtree = plan.mounts[0].join(&plan.global_subtree);
    create_on_global(globals, &global_subtree)?;

    let report = real::run(&plan, progress);
    if let Err(error) = std::fs::remove_dir(&global_subtree) {
        let path = global_subtree.display();
        progress.warn(format!("cannot remove {path}: {error}; remove it manually"));
    }
    report
}

/// Creates a directory in a mount, and places it on the group `global`.
fn create_on_global(globals: &Globals, path: &Path) -> Result {
    let resolved = paths::resolve(path, false).or_kind_with(ErrorKind::InvalidInput, || path.display().to_string())?;
    if mounts::holding_resolved(&resolved)?.is_none() {
        let problem = format!("--real: {} is not in a mount of GlobalFS", path.display());
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }

    let target = Target::find(globals, path)?;
    let options = ClientOptions::tool(&target.cluster, target.region.as_deref(), CREATION_DEADLINE)?;
    let creation = connect::with_any_client(&target.cluster, &options, async |client| {
        let created = place::make_directory(client, &target.path, Some(GroupId::GLOBAL)).await;
        created.map_err(|error| connect::path_failure(&target.path, error))?;
        Ok(())
    });
    process::runtime()?.block_on(creation)
}

// The experiments that `--experiment` names, or else one that is made of the other options.
fn experiments(args: &GeoArgs) -> Result<Vec<Experiment>> {
    if !args.experiment.is_empty() {
        return args
            .experiment
            .iter()
            .map(|name| experiments::find(name).or_kind(ErrorKind::InvalidInput))
            .collect();
    }

    let usage = |problem: String| Failure::new(ErrorKind::InvalidInput, problem);
    let asked = ops(args)?;
    let ops = if asked.is_empty() {
        vec![Op::Read, Op::Create, Op::Write]
    } else {
        asked
    };
    let Ok(elsewhere @ (Scope::Remote | Scope::Global)) = args.elsewhere.parse() else {
        return Err(usage(format!(
            "--elsewhere {}: must be remote or global",
            args.elsewhere
        )));
    };

    let base = Point {
        size: usize::try_from(args.size.0).unwrap_or(usize::MAX),
        elsewhere,
        ordering: if args.classic {
            Ordering::Classic
        } else {
            Ordering::ConflictAware
        },
        voters: args.voters,
        follow: if args.follow_auto {
            Follow::Auto
        } else {
            (!args.no_follow).into()
        },
        clients: args.clients,
        duration_ms: u64::try_from(args.duration.0.as_millis()).unwrap_or(u64::MAX),
        ..Point::default()
    };
    let sweep = Sweep {
        regions: args.regions.clone(),
        rtt: args.rtt.clone(),
        ops,
        locality: args.locality.clone(),
        multi_group: args.multi_group.clone(),
        ..Sweep::default()
    };
    let figure = if args.regions.len() > 1 {
        Figure::Normalised
    } else {
        Figure::Bars
    };
    let experiment = Experiment {
        name: "custom".into(),
        title: "As asked for on the command line".into(),
        question: "Settings are with each number below.".into(),
        caveat: String::new(),
        figure,
        seeds: 1,
        base,
        sweep,
    };

    let points = experiment.points().or_kind(ErrorKind::InvalidInput)?;
    if points.is_empty() {
        return Err(usage("nothing to run: these settings need more than one region".into()));
    }
    Ok(vec![experiment])
}

/// Parses `--ops`; empty if it was not given.
fn ops(args: &GeoArgs) -> Result<Vec<Op>> {
    let unknown = |name: &String| {
        let problem = format!(
            "unknown operation {name:?}{}",
            hint::suggestion(name, Op::iter().map(Op::name))
        );
        Failure::new(ErrorKind::InvalidInput, problem)
    };
    args.ops
        .iter()
        .map(|name| name.parse::<Op>().map_err(|_| unknown(name)))
        .collect()
}

fn operations_table(part: &Section) -> Table {
    let heading = ["settings", "operation", "ops/s/region", "p50 ms", "p95 ms", "p99 ms"];
    let mut table = Table::new(heading).right(&[2, 3, 4, 5]);
    for outcome in &part.outcomes {
        for op in &outcome.ops {
            table.row(vec![
                outcome.point.label(),
                format!("{} {}", op.op.name(), op.scope.name()),
                format!("{:.0}", op.per_second / outcome.point.regions as f64),
                format!("{:.2}", op.latency.p50_ms),
                format!("{:.2}", op.latency.p95_ms),
                format!("{:.2}", op.latency.p99_ms),
            ]);
        }
    }
    table
}

// A share is a region's throughput relative to that of a cluster with one region.
fn shares_table(part: &Section) -> Table {
    let heading = ["metadata", "regions", "ops/s/region", "share", "over the seeds"];
    let mut table = Table::new(heading).right(&[1, 2, 3, 4]);
    for share in scaling::shares(&part.outcomes) {
        table.row(vec![
            scaling::replicas(share.follow).into(),
            share.regions.to_string(),
            format!("{:.0}", share.per_second),
            format!("{:.2}", share.median),
            format!("{:.2} to {:.2}", share.least, share.most),
        ]);
    }
    table
}

fn seeds_table(part: &Section) -> Table {
    let mut table = Table::new(["settings", "ops/s/region with each seed"]);
    for outcome in &part.outcomes {
        let rates = Vec::from_iter(outcome.per_region_by_seed().iter().map(|rate| format!("{rate:.0}")));
        table.row(vec![outcome.point.label(), rates.join(" ")]);
    }
    table
}

fn as_text(report: &Report) -> String {
    let mut text = String::new();
    for part in &report.parts {
        text.push_str(&format!(
            "{}\n{}\n",
            part.experiment.title,
            operations_table(part).render()
        ));
        if part.experiment.figure == Figure::Scaling {
            text.push_str(&format!("{}\n", shares_table(part).render()));
        } else if part.experiment.seeds > 1 {
            text.push_str(&format!("{}\n", seeds_table(part).render()));
        }
    }

    // Measurements of real mounts, each beside its simulation.
    if !report.validation.is_empty() {
        let heading = [
            "network",
            "operation",
            "applications",
            "real ms",
            "min–max",
            "simulated",
            "ratio",
            "real ops/s",
            "simulated",
            "ratio",
        ];
        let mut table = Table::new(heading).right(&[2, 3, 4, 5, 6, 7, 8, 9]);
        for line in &report.validation {
            table.row(vec![
                line.rtt.clone(),
                format!("{} {}", line.op.name(), line.scope.name()),
                line.clients.to_string(),
                format!("{:.2}", line.real_ms),
                format!(
                    "{:.2}–{:.2}{}",
                    line.real_ms_range.0,
                    line.real_ms_range.1,
                    if line.is_steady() { "" } else { " (!)" }
                ),
                format!("{:.2}", line.simulated_ms),
                format!("{:.2}", line.median_ratio()),
                format!("{:.0}", line.real_per_second),
                format!("{:.0}", line.simulated_per_second),
                format!("{:.2}", line.throughput_ratio()),
            ]);
        }

        // Counts the lines whose ratio differs from 1 by at most `most`.
        let within = |ratio: fn(&Validation) -> f64, most: f64| {
            report
                .validation
                .iter()
                .filter(|line| (ratio(line) - 1.0).abs() <= most)
                .count()
        };
        text.push_str(&format!(
            "Simulator against reality\n{}\n{} of {} medians agree within 15 % ({} with one of the rounds, or between \
             them), {} throughputs within 25 %; (!): in {} lines the real medians differ by more than that\n",
            table.render(),
            within(Validation::median_ratio, MEDIAN_TOLERANCE),
            report.validation.len(),
            report.validation.iter().filter(|line| line.is_among_rounds()).count(),
            within(Validation::throughput_ratio, 0.25),
            report.validation.iter().filter(|line| !line.is_steady()).count()
        ));
    }
    text
}

/// Measures this machine.
pub fn calibrate(args: &CalibrateArgs) -> Result<Exit> {
    let plan = CalibrationPlan {
        disk: args.disk.clone(),
        rounds: args.rounds,
        out: args.out.clone(),
        keep: args.keep.clone(),
    };
    if let Some(table) = calibration::run(&plan)? {
        say_all(&table);
    }
    Ok(Exit::Done)
}

/// Compares two runs.
pub fn report(args: &ReportArgs) -> Result<Exit> {
    let a = Report::load(&args.a).or_kind(ErrorKind::InvalidInput)?;
    let b = Report::load(&args.b).or_kind(ErrorKind::InvalidInput)?;
    let lines = compare(&a, &b);
    if lines.is_empty() {
        return Err(Failure::new(
            ErrorKind::Damaged,
            "the two reports have no settings in common",
        ));
    }
    if args.output.json {
        say!("{}", serde_json::json!({ "schema": 1, "lines": lines }));
        return Ok(Exit::Done);
    }

    let heading = [
        "point", "ops/s A", "ops/s B", "B/A", "p50 A", "p50 B", "B/A", "p99 A", "p99 B", "B/A",
    ];
    let mut table = Table::new(heading).right(&[1, 2, 3, 4, 5, 6, 7, 8, 9]);
    for line in lines {
        let mut cells = vec![line.what];
        for ((a, b), digits) in [(line.per_second, 0), (line.p50_ms, 2), (line.p99_ms, 2)] {
            let ratio = if a > 0.0 { format!("{:.2}", b / a) } else { "–".into() };
            cells.extend([format!("{a:.digits$}"), format!("{b:.digits$}"), ratio]);
        }
        table.row(cells);
    }
    say_all(&table.render());
    Ok(Exit::Done)
}
