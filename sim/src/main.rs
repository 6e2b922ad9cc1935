//! `sim --seeds 1000`: plays whole clusters and says what went wrong.

use std::hash::{BuildHasher, RandomState};
use std::ops::AddAssign;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::Parser;
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use sim::buckets::{self, BucketBug};
use sim::campaign::{FailedRun, Plan, Summary, play};
use sim::journals::{self, JournalBug};
use sim::planted::Bug;
use sim::run::run;
use sim::tenants::{self, TenantBug};

/// Simulates GlobalFS clusters in virtual time, each from one seed and with faults, and checks their behaviour.
///
/// Exit codes: 0 success, 10 safety violation, 11 liveness violation, 12 panic, 2 invalid usage.
#[derive(Debug, Parser)]
#[command(version)]
struct Arguments {
    /// Run only this seed and write its trace.
    #[arg(long, conflicts_with_all = ["seeds", "minutes"])]
    seed: Option<u64>,
    /// Number of seeds to run [default: 100, or unlimited if --minutes is given].
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed to run.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Start at a random seed.
    #[arg(long, conflicts_with_all = ["seed", "first"])]
    fresh: bool,
    /// Stop after this many minutes.
    #[arg(long)]
    minutes: Option<f64>,
    /// Number of seeds to run in parallel [default: one per CPU].
    #[arg(long)]
    threads: Option<usize>,
    /// Continue after failures.
    #[arg(long)]
    keep_going: bool,
    /// Plant a bug in the cluster simulation; some seed should find it.
    #[arg(long)]
    bug: Option<Bug>,
    /// Simulate mounts with journals against groups without replicas, instead of whole clusters.
    #[arg(long, conflicts_with_all = ["minutes", "threads", "keep_going", "bug", "traces"])]
    journals: bool,
    /// Plant a bug in the journal simulation.
    #[arg(long, requires = "journals")]
    journal_bug: Option<JournalBug>,
    /// Simulate the copying and collection of blobs against groups without logs, instead of whole clusters.
    #[arg(long, conflicts_with_all = ["minutes", "threads", "keep_going", "bug", "traces", "journals"])]
    buckets: bool,
    /// Plant a bug in the bucket simulation.
    #[arg(long, requires = "buckets")]
    bucket_bug: Option<BucketBug>,
    /// Simulate a tenant that sends arbitrary requests to groups without logs, instead of whole clusters.
    #[arg(long, conflicts_with_all = ["minutes", "threads", "keep_going", "bug", "traces", "journals", "buckets"])]
    tenants: bool,
    /// Plant a bug in the tenant simulation.
    #[arg(long, requires = "tenants")]
    tenant_bug: Option<TenantBug>,
    /// Directory for trace files.
    #[arg(long, default_value = ".")]
    traces: PathBuf,
    /// Print the summary as JSON.
    #[arg(long)]
    json: bool,
}

fn main() -> anyhow::Result<ExitCode> {
    let arguments = Arguments::parse();
    if arguments.journals {
        return smaller(&arguments, "journals", |seed| {
            journals::run(seed, arguments.journal_bug)
        });
    }
    if arguments.buckets {
        return smaller(&arguments, "buckets", |seed| buckets::run(seed, arguments.bucket_bug));
    }
    if arguments.tenants {
        return smaller(&arguments, "tenants", |seed| tenants::run(seed, arguments.tenant_bug));
    }
    // Panics are results here: they are caught and reported with their seed.
    std::panic::set_hook(Box::new(|_| {}));
    match arguments.seed {
        Some(seed) => one(&arguments, seed),
        None => many(&arguments),
    }
}

/// Plays one of the smaller simulations, which the option `--name` selects, and stops at the first failure. `Coverage`
/// counts what the runs have exercised.
fn smaller<Coverage: Default + AddAssign + Serialize>(
    arguments: &Arguments,
    name: &str,
    run: impl Fn(u64) -> Result<Coverage, String>,
) -> anyhow::Result<ExitCode> {
    let first = arguments
        .seed
        .unwrap_or_else(|| if arguments.fresh { fresh_seed() } else { arguments.first });
    let seeds = if arguments.seed.is_some() {
        1
    } else {
        arguments.seeds.unwrap_or(100)
    };
    let mut all = Coverage::default();
    for seed in ProgressBar::new(seeds).wrap_iter(first..first.saturating_add(seeds)) {
        match run(seed) {
            Ok(coverage) => all += coverage,
            Err(what) => {
                eprintln!("seed {seed} with --{name}: {what}");
                // The exit code of a safety violation.
                return Ok(ExitCode::from(10));
            }
        }
    }
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&all)?);
    } else {
        let counts = serde_json::to_value(&all)?;
        let counts = counts.as_object().into_iter().flatten();
        let counts: Vec<String> = counts
            .map(|(what, count)| format!("{count} {}", what.replace('_', " ")))
            .collect();
        println!(
            "{seeds} runs of {name} from seed {first}, none failed: {}",
            counts.join(", ")
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Plays one seed, and writes its trace.
fn one(arguments: &Arguments, seed: u64) -> anyhow::Result<ExitCode> {
    // `true` asks for a readable trace.
    let outcome = run(seed, arguments.bug, true);
    let path = write_trace(&arguments.traces, seed, &outcome.lines)?;
    let summary = Summary::of(&outcome);
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&summary)?);
    } else {
        println!(
            "seed {seed}: {} ms, {} events, {} commands, {} reads, trace hash {:016x}, trace in {}",
            outcome.simulated_ms,
            outcome.events,
            outcome.executed,
            outcome.reads,
            outcome.trace_hash,
            path.display()
        );
        if let Some((kind, what)) = outcome.verdict.failure() {
            println!("{kind}: {what}");
        }
    }
    Ok(ExitCode::from(summary.exit_code()))
}

/// The bits of a fresh seed. JSON readers may hold numbers as doubles, which are exact only up to 53 bits.
const FRESH_BITS: u32 = 53;

/// A random seed, from a range so large that campaigns practically never overlap.
fn fresh_seed() -> u64 {
    RandomState::new().hash_one(SystemTime::now()) >> (u64::BITS - FRESH_BITS)
}

/// Plays a *campaign*: many seeds in parallel.
fn many(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let endless = arguments.minutes.is_some();
    let first = if arguments.fresh { fresh_seed() } else { arguments.first };
    let seeds = arguments.seeds.unwrap_or(if endless { u64::MAX - first } else { 100 });
    let threads = arguments
        .threads
        .or_else(|| std::thread::available_parallelism().ok().map(Into::into))
        .unwrap_or(1);
    let time = arguments
        .minutes
        .map(|minutes| Duration::from_secs_f64(minutes.max(0.0) * 60.0));
    let stop_at_failure = !arguments.keep_going;
    let plan = Plan {
        first,
        seeds,
        time,
        bug: arguments.bug,
        threads,
        stop_at_failure,
    };
    let bar = if seeds < u64::MAX / 2 {
        ProgressBar::new(seeds)
    } else {
        ProgressBar::no_length()
    };
    let style = "{elapsed_precise} {bar:40} {pos}/{len} seeds, {per_sec}, {eta} remaining {msg}";
    bar.set_style(ProgressStyle::with_template(style).context("the progress bar's template")?);
    let summary = play(&plan, |outcome| {
        bar.inc(1);
        if let Some((kind, what)) = outcome.verdict.failure() {
            bar.set_message(format!("seed {} failed", outcome.seed));
            // Report at once, in case the campaign is interrupted.
            if arguments.keep_going {
                bar.suspend(|| eprintln!("seed {}: {kind}: {}", outcome.seed, shortened(what)));
            }
        }
    });
    bar.finish_and_clear();
    for failed in &summary.failed {
        tell(arguments, failed)?;
    }
    if arguments.json {
        println!("{}", serde_json::to_string_pretty(&summary)?);
    } else {
        println!(
            "seeds {} to {}: {} runs, {} failed: {} commands, {} reads, {} events in {:.2} simulated hours, {:.1} s \
             ({:.0} simulated hours per hour)",
            summary.first,
            summary.last,
            summary.runs,
            summary.failed.len(),
            summary.executed,
            summary.reads,
            summary.events,
            summary.simulated_hours,
            summary.wall_seconds,
            summary.simulated_hours_per_hour
        );
        println!(
            "{} membership changes, {} disks lost, {} state transfers, {} replicas quarantined",
            summary.changes, summary.disks, summary.copies, summary.quarantined
        );
        println!(
            "{} runs with forced memberships, {} of them with lost entries",
            summary.forced, summary.forced_with_loss
        );
        println!(
            "checked for linearizability: {} whole histories, {} parts of others; {} parts were too large",
            summary.histories_searched, summary.pieces_searched, summary.pieces_too_big
        );
    }
    Ok(ExitCode::from(summary.exit_code()))
}

/// Prints a command that reproduces a failure. The seed is played again, this time with a readable trace.
fn tell(arguments: &Arguments, failed: &FailedRun) -> anyhow::Result<()> {
    let bug = arguments
        .bug
        .map(|bug| format!(" --bug {}", bug.name()))
        .unwrap_or_default();
    let outcome = run(failed.seed, arguments.bug, true);
    let path = write_trace(&arguments.traces, failed.seed, &outcome.lines)?;
    eprintln!(
        "./x sim --seed {}{bug}  # {}: {} (trace: {})",
        failed.seed,
        failed.kind,
        shortened(&failed.what),
        path.display()
    );
    Ok(())
}

fn shortened(what: &str) -> String {
    what.chars().take(400).collect()
}

fn write_trace(folder: &Path, seed: u64, lines: &[String]) -> anyhow::Result<PathBuf> {
    let path = folder.join(format!("sim-{seed}.trace"));
    let mut text = lines.join("\n");
    text.push('\n');
    std::fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}
