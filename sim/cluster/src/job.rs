//! A job is one simulated cluster: a seed of the search, a part of the table of promises, or a fixed scenario.
//!
//! The simulator takes over the process that it runs in. Each job therefore runs in a child process of this program,
//! with an empty environment and directory. The child prints its report as JSON on standard output, and its timeline on
//! standard error.

use std::convert::Infallible;
use std::fmt;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use cluster::text::shell_word;
use multicast::safeguard::Safeguard;
use rustix::process::{Resource, Rlimit, Signal, set_parent_process_death_signal, setrlimit};
use serde::{Deserialize, Serialize};

use crate::report::{self, Failure, Report};
use crate::scenario::{self, Scenario};
use crate::{search, table};

/// A job's limit of processor time, which ends an endless loop. Unlike a timeout, it does not depend on the real
/// machine's load.
const CPU_SECONDS_MAX: u64 = 600;
/// Where a job's directory is made. The machines' files are small and short-lived, so they are kept in memory.
const SCRATCH: &str = "/dev/shm";

#[derive(Clone, Serialize, Deserialize)]
pub enum Job {
    /// Plays the given `steps` of a seed, or all if `None`. `without` plants a bug by switching a safeguard off.
    Seed {
        seed: u64,
        steps: Option<Vec<usize>>,
        without: Option<Safeguard>,
    },
    /// Plays a part of the table. With `is_sample`, each command is killed at only one of its steps.
    Table { part: table::Part, is_sample: bool },
    /// Plays a fixed race.
    Scenario {
        scenario: Scenario,
        without: Option<Safeguard>,
    },
}

impl Job {
    /// Runs the job in a child process, which writes its timeline to `timeline`. A crash of the child is a failure in
    /// the report.
    pub fn run(&self, timeline: Stdio, log: Option<&str>) -> Result<Report> {
        let folder = tempfile::Builder::new()
            .prefix("globalfs-sim-")
            .tempdir_in(SCRATCH)
            .context(SCRATCH)?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg("--job")
            .arg(serde_json::to_string(self)?)
            .args(log.map(|filter| format!("--log={filter}")));
        command
            .env_clear()
            .env("TMPDIR", folder.path())
            .current_dir(&folder)
            .stderr(timeline);
        let output = command.output().context("starting a simulation")?;

        Ok(serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            let failure = Failure::new("the simulation has crashed", output.status);
            Report {
                failures: vec![failure],
                ..Report::default()
            }
        }))
    }

    /// The child's side of `run`: plays the job in this process, prints its report, and exits.
    pub fn simulate_here(self, log: Option<&str>) -> Result<Infallible> {
        setrlimit(
            Resource::Cpu,
            Rlimit {
                current: Some(CPU_SECONDS_MAX),
                maximum: Some(CPU_SECONDS_MAX),
            },
        )?;
        set_parent_process_death_signal(Some(Signal::KILL))?;
        let filter = log.map(str::parse).transpose().context("--log")?;
        let seed = if let Job::Seed { seed, .. } = self { seed } else { 0 };

        if let Job::Seed {
            without: Some(safeguard),
            ..
        }
        | Job::Scenario {
            without: Some(safeguard),
            ..
        } = self
        {
            ensure!(
                safeguard.disable(),
                "--without needs a build with all features: use ./x sim cluster"
            );
        }
        sim_machine::simulate(seed, move || {
            report::record(filter, || match &self {
                Job::Seed { seed, steps, .. } => search::play(*seed, steps.as_deref()),
                Job::Table { part, is_sample } => table::play(part, *is_sample),
                Job::Scenario { scenario, .. } => scenario::play(*scenario),
            });
            0
        })
    }
}

/// Formats the command line that replays the job.
impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("./x sim cluster ")?;
        match self {
            Job::Seed { seed, steps, without } => {
                write!(f, "--seed {seed}")?;
                if let Some(steps) = steps {
                    write!(
                        f,
                        " --steps {}",
                        Vec::from_iter(steps.iter().map(usize::to_string)).join(",")
                    )?;
                }
                without.map_or(Ok(()), |safeguard| write!(f, " --without {safeguard:?}"))
            }
            Job::Table { part, is_sample } => {
                write!(
                    f,
                    "--table {}{}",
                    shell_word(&part.to_string()),
                    if *is_sample { " --sample" } else { "" }
                )
            }
            Job::Scenario { scenario, without } => {
                write!(
                    f,
                    "--scenario {}",
                    scenario.to_possible_value().ok_or(fmt::Error)?.get_name()
                )?;
                without.map_or(Ok(()), |safeguard| write!(f, " --without {safeguard:?}"))
            }
        }
    }
}
