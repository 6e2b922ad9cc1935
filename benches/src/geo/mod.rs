//! Runs experiments of the *lab*, which simulates clusters in virtual time, and writes their report. An experiment is a
//! list of *points*, each one combination of settings. Ctrl-C keeps the finished results.

pub mod calibration;
pub mod measurements;
mod op;
pub mod real;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;

use crate::costs::Calibration;
use crate::distances::Distances;
use crate::interrupt;
use crate::report::{Conditions, Report, SCHEMA, Section};
use crate::spec::Experiment;
use crate::sweep::{self, Settings};

/// The settings of a simulated `bench geo` run.
pub struct GeoPlan {
    /// The experiments, run in this order.
    pub experiments: Vec<Experiment>,
    /// The cost table.
    pub costs: Calibration,
    /// The seed of every point.
    pub seed: u64,
    /// The number of points simulated in parallel.
    pub threads: usize,
    /// Where the report goes after each experiment.
    pub out: PathBuf,
}

/// Runs all experiments. After each one the report is written.
pub fn run(plan: &GeoPlan, progress: &Progress) -> Result<Report> {
    let stop = Arc::new(AtomicBool::new(false));
    let _watch = interrupt::watch(stop.clone())?;
    let begun = Instant::now();
    let mut report = empty(plan.costs.clone(), plan.seed, true);
    // Report a bad point or an unusable directory before simulating anything.
    let mut sweeps = Vec::new();
    for experiment in &plan.experiments {
        let points = experiment.points().or_kind(ErrorKind::InvalidInput)?;
        for point in &points {
            Distances::load(&point.rtt, point.regions).or_kind(ErrorKind::InvalidInput)?;
        }
        sweeps.push((experiment, points));
    }
    make_folder(&plan.out)?;
    for (experiment, points) in sweeps {
        let runs = progress.count("runs");
        runs.set_total((points.len() * experiment.seeds) as u64);
        runs.set_subject(&experiment.title);
        let settings = Settings {
            costs: &plan.costs,
            seed: plan.seed,
            seeds: experiment.seeds,
            threads: plan.threads,
        };
        let done = |point: &crate::spec::Point| {
            runs.set_subject(format!("{}: {}", experiment.name, point.label()));
            runs.advance(1);
        };
        let played = sweep::run(&points, settings, &stop, &done);
        drop(runs);
        let (mut outcomes, mut failure) = (Vec::new(), None);
        for outcome in played {
            match outcome {
                Ok(outcome) => outcomes.extend(outcome),
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        report.conditions.interrupted = stop.load(Ordering::Relaxed);
        report.conditions.took_s = begun.elapsed().as_secs_f64();
        if !outcomes.is_empty() {
            report.parts.push(Section {
                experiment: experiment.clone(),
                outcomes,
            });
        }
        if let Some(error) = failure {
            if !report.parts.is_empty() {
                save(&report, &plan.out)?;
            }
            return Err(error).or_kind(ErrorKind::Other);
        }
        save(&report, &plan.out)?;
        if report.conditions.interrupted {
            break;
        }
    }
    Ok(report)
}

/// Creates the directory for a report if it is missing.
fn make_folder(out: &Path) -> Result<()> {
    std::fs::create_dir_all(out).with_context(|| format!("creating {}", out.display()))?;
    Ok(())
}

/// Writes a report. An empty one is an error, so that it does not replace an earlier report.
fn save(report: &Report, out: &Path) -> Result<()> {
    if report.parts.is_empty() && report.validation.is_empty() {
        let exit = if report.conditions.interrupted {
            ErrorKind::Interrupted
        } else {
            ErrorKind::Other
        };
        return Err(Failure::new(exit, "nothing was measured: no report was written"));
    }
    report.save(out).or_kind(ErrorKind::Other)
}

/// A report without results. `simulated` is false if the results will come from real mounts.
fn empty(calibration: Calibration, seed: u64, simulated: bool) -> Report {
    let conditions = Conditions {
        simulated,
        seed,
        commit: commit(),
        date: now(),
        machine: machine(),
        took_s: 0.0,
        calibration,
        interrupted: false,
    };
    Report {
        schema: SCHEMA,
        conditions,
        parts: Vec::new(),
        validation: Vec::new(),
    }
}

/// The program's version, with the commit of its source directory if that exists on this machine.
fn commit() -> String {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let git = |args: &[&str]| {
        let output = Command::new("git").arg("-C").arg(folder).args(args).output().ok()?;
        output
            .status
            .success()
            .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let version = env!("CARGO_PKG_VERSION");
    match git(&["rev-parse", "--short=10", "HEAD"]) {
        Some(commit) => {
            let changed =
                git(&["status", "--porcelain", "--untracked-files=no"]).is_some_and(|changes| !changes.is_empty());
            format!("{commit}{} ({version})", if changed { " with changes" } else { "" })
        }
        None => version.to_owned(),
    }
}

/// Describes this machine: CPUs, processor model, memory and kernel.
fn machine() -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let info = read("/proc/cpuinfo");
    let model = info
        .lines()
        .find_map(|line| line.strip_prefix("model name"))
        .unwrap_or("unknown processor");
    let model = model.trim_start_matches([' ', '\t', ':']).trim();
    let memory = read("/proc/meminfo");
    let kib = memory.lines().find_map(|line| line.strip_prefix("MemTotal:"));
    let kib: u64 = kib
        .and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .unwrap_or(0);
    let release = read("/proc/sys/kernel/osrelease");
    format!(
        "{cpus} CPUs, {model}, {} GiB, Linux {}",
        kib.div_ceil(1 << 20),
        release.trim()
    )
}

/// The date and time in UTC.
fn now() -> String {
    let seconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    // Days to a date of the Gregorian calendar, counted in eras of 400 years that begin in March.
    let shifted = days + 719_468;
    let (era, day_of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    format!(
        "{year}-{month:02}-{day:02} {:02}:{:02} UTC",
        rest / 3600,
        rest / 60 % 60
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn report_of_a_small_experiment_is_written_and_read_again() {
        let folder = tempfile::tempdir().unwrap();
        let plan = GeoPlan {
            experiments: vec![crate::experiments::find("small").unwrap()],
            costs: Calibration::checked_in(),
            seed: 5,
            threads: 2,
            out: folder.path().into(),
        };
        let report = run(&plan, &Progress::default()).unwrap();
        assert_eq!(Report::load(&folder.path().join("report.json")).unwrap(), report);
        let page = std::fs::read_to_string(folder.path().join("report.html")).unwrap();
        assert!(page.contains("<svg") && !page.contains("<script"));
        assert!(
            std::fs::read_to_string(folder.path().join("report.csv"))
                .unwrap()
                .lines()
                .count()
                > 8
        );
        assert!(now().starts_with("20") && !machine().is_empty());
    }
}
