//! Runs whole clusters of the shipped program on [simulated machines](sim_machine), and checks them as a user would.
//!
//! Servers and commands are real command lines of `globalfs`. They run in virtual time, and a seed decides every
//! choice, so each failure can be replayed. A *promise* is the protection that was asked for a directory tree, such as
//! copies in two regions. There are three kinds of run:
//!
//! - [`search`] draws a cluster and a sequence of commands and faults from a seed.
//! - [`table`] plays every kind of promise against every command.
//! - [`scenario`] plays a fixed race.
//!
//! See `docs/internals/simulated-clusters.md`.

mod campaign;
#[cfg(test)]
mod coverage;
mod fleet;
mod host;
mod job;
mod mount;
mod report;
mod scenario;
mod search;
mod steps;
mod table;

use std::num::NonZero;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Result, ensure};
use clap::{ArgGroup, Parser};
use multicast::safeguard::Safeguard;

use crate::job::Job;
use crate::scenario::Scenario;

const EXIT_USAGE: u8 = 2;
const EXIT_FAILED: u8 = 10;

/// Runs whole clusters of the shipped program in virtual time.
#[derive(Parser)]
#[command(group(ArgGroup::new("mode").required(true).args(["seed", "seeds", "minutes", "table", "scenario", "job"])))]
#[command(after_help = "Examples:
  ./x sim cluster --minutes 10 --fresh       search on all processors
  ./x sim cluster --seed 7                   one cluster, with its timeline
  ./x sim cluster --seed 7 --shrink          the same without the steps that its failure does not need
  ./x sim cluster --table                    the whole table of promises
  ./x sim cluster --table 'node drain'       the clusters whose names begin so

Exit code 10 if a check fails.")]
struct Args {
    /// Play one seed, and print its timeline
    #[arg(long)]
    seed: Option<u64>,
    /// Play only these of its steps
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',', requires = "seed")]
    steps: Option<Vec<usize>>,
    /// First leave out each step without which the seed still fails in the same way
    #[arg(long, requires = "seed")]
    shrink: bool,
    /// Switch a safeguard off, to see whether the search finds its fault; a wrong name lists all
    #[arg(long, value_name = "SAFEGUARD", conflicts_with = "table", value_parser = safeguard_named)]
    without: Option<Safeguard>,
    /// Play this many seeds
    #[arg(long, value_name = "COUNT")]
    seeds: Option<NonZero<usize>>,
    /// Play seeds for this long
    #[arg(long)]
    minutes: Option<f64>,
    /// The first of those seeds
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    from: u64,
    /// Take the first seed from the clock
    #[arg(long, conflicts_with = "from")]
    fresh: bool,
    /// Play the table of promises; a single cluster of it prints its timeline
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "")]
    table: Option<String>,
    /// Kill each of the table's commands at only one of its steps
    #[arg(long, requires = "table")]
    sample: bool,
    /// Play a fixed scenario, and print its timeline
    #[arg(long, value_name = "NAME")]
    scenario: Option<Scenario>,
    /// Add the commands' whole output and the processes' logs to a timeline, such as `info` or `warn,admin=debug`
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Print one JSON object for each cluster, and no timeline
    #[arg(long)]
    json: bool,
    /// Be the process of one simulation
    #[arg(long, hide = true)]
    job: Option<String>,
}

fn safeguard_named(name: &str) -> serde_json::Result<Safeguard> {
    serde_json::from_value(name.into())
}

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(EXIT_FAILED),
        Err(error) => {
            eprintln!("sim-cluster: {error:#}");
            ExitCode::from(EXIT_USAGE)
        }
    }
}

/// Returns whether all checks have passed.
fn run(args: &Args) -> Result<bool> {
    if let Some(job) = &args.job {
        // On success, `simulate_here` exits the process.
        match serde_json::from_str::<Job>(job)?.simulate_here(args.log.as_deref())? {}
    }

    if let Some(seed) = args.seed {
        let steps = if args.shrink {
            Some(campaign::shrink(seed, args.steps.clone(), args.without)?)
        } else {
            args.steps.clone()
        };
        return campaign::replay(
            &Job::Seed {
                seed,
                steps,
                without: args.without,
            },
            args.log.as_deref(),
            args.json,
        );
    }

    if let Some(scenario) = args.scenario {
        let job = Job::Scenario {
            scenario,
            without: args.without,
        };
        return campaign::replay(&job, args.log.as_deref(), args.json);
    }

    if let Some(name) = &args.table {
        let job = |part| Job::Table {
            part,
            is_sample: args.sample,
        };

        // An exact name selects one cluster, with its timeline. Any other name is a prefix.
        if let Some(part) = table::Part::named(name) {
            return campaign::replay(&job(part), args.log.as_deref(), args.json);
        }
        let parts = Vec::from_iter(table::Part::all().filter(|part| part.to_string().starts_with(name)));
        ensure!(
            !parts.is_empty(),
            "no cluster of the table begins with {name:?}: see sim/cluster/src/table/actions.rs"
        );
        return campaign::run(parts.into_iter().map(job), args.json);
    }

    let first = if args.fresh {
        SystemTime::UNIX_EPOCH.elapsed()?.as_micros() as u64
    } else {
        args.from
    };
    let time = args
        .minutes
        .map_or(Ok(Duration::MAX), |minutes| Duration::try_from_secs_f64(minutes * 60.0))?;
    let began = Instant::now();
    let seeds = (first..u64::MAX)
        .take(args.seeds.map_or(usize::MAX, NonZero::get))
        .take_while(|_| began.elapsed() < time);
    campaign::run(
        seeds.map(|seed| Job::Seed {
            seed,
            steps: None,
            without: args.without,
        }),
        args.json,
    )
}
