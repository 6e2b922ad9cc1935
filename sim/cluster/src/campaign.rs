//! Runs many jobs in parallel, one process for each, and sums up their failures. Also shrinks a failing seed.
//!
//! A *job* is one simulated cluster. Its *timeline* is the text that says what happened at which virtual time. A *seed*
//! is the number from which a job draws its *steps*: commands, faults and disasters.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::process::Stdio;
use std::{io, thread};

use anyhow::{Context, Result, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use multicast::safeguard::Safeguard;
use parking_lot::Mutex;

use crate::job::Job;
use crate::report::Report;
use crate::search;

/// Plays one job, and prints its timeline unless `json` is set. Returns whether the job has passed.
pub fn replay(job: &Job, log: Option<&str>, json: bool) -> Result<bool> {
    let report = job.run(if json { Stdio::null() } else { io::stdout().into() }, log)?;
    show(job, &report, json);
    Ok(report.failures.is_empty())
}

/// Plays the jobs on all processors, with the follow-up jobs that their reports name. Returns whether all have passed.
pub fn run(jobs: impl Iterator<Item = Job> + Send, json: bool) -> Result<bool> {
    let bar = ProgressBar::no_length().with_style(ProgressStyle::with_template("{spinner} {pos} clusters, {elapsed}")?);
    let jobs = Mutex::new(jobs);
    let played = Mutex::new(Vec::new());
    let work = || -> Result<()> {
        let mut sequels = Vec::new();
        while let Some(job) = sequels.pop().or_else(|| jobs.lock().next()) {
            let mut report = job.run(Stdio::null(), None)?;
            bar.suspend(|| show(&job, &report, json));
            bar.inc(1);
            sequels.append(&mut report.sequels);
            played.lock().push((job, report));
        }
        Ok(())
    };

    thread::scope(|scope| {
        let count = thread::available_parallelism().map_or(1, NonZero::get);
        let workers = Vec::from_iter((0..count).map(|_| scope.spawn(work)));
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().expect("a worker only waits for processes"))
    })?;
    bar.finish_and_clear();

    let played = played.into_inner();
    ensure!(!played.is_empty(), "no cluster was played: give --minutes more time");
    if !json {
        sum_up(&played, bar.elapsed().as_secs());
    }
    Ok(played.iter().all(|(_, report)| report.failures.is_empty()))
}

/// Prints a job's whole report as JSON, or for each failure the command line that replays it.
fn show(job: &Job, report: &Report, json: bool) {
    if json {
        return println!("{}", serde_json::json!({ "replay": job.to_string(), "report": report }));
    }
    for failure in &report.failures {
        println!("{job}   # {}", failure.kind);
    }
}

/// Prints how often each kind of failure has occurred, and the totals of the campaign.
fn sum_up(played: &[(Job, Report)], seconds: u64) {
    let mut kinds: BTreeMap<&str, Vec<&Job>> = BTreeMap::new();
    for (job, report) in played {
        for failure in &report.failures {
            kinds.entry(&failure.kind).or_default().push(job);
        }
    }
    for (kind, jobs) in kinds {
        println!("{:5} times: {kind}\n             first in {}", jobs.len(), jobs[0]);
    }

    let failed = played.iter().filter(|(_, report)| !report.failures.is_empty()).count();
    let minutes = played.iter().map(|(_, report)| report.virtual_seconds).sum::<u64>() / 60;
    println!(
        "{} clusters, {failed} failed; {minutes} virtual minutes in {seconds} s",
        played.len()
    );
}

/// Drops each step of a seed without which its first failure is still of the same kind. Returns the remaining steps.
pub fn shrink(seed: u64, steps: Option<Vec<usize>>, without: Option<Safeguard>) -> Result<Vec<usize>> {
    let failure = |steps: &[usize]| -> Result<Option<String>> {
        let report = Job::Seed {
            seed,
            steps: Some(steps.into()),
            without,
        }
        .run(Stdio::null(), None)?;
        Ok(report.failures.into_iter().next().map(|failure| failure.kind))
    };
    let mut steps = steps.unwrap_or_else(|| search::all_steps(seed));
    let wanted = failure(&steps)?.with_context(|| format!("seed {seed} passes, so there is nothing to shrink"))?;

    // Try to drop four steps at a time before single ones, because most steps do not matter.
    for len in [4, 1] {
        for dropped in steps.clone().rchunks(len) {
            let fewer = Vec::from_iter(steps.iter().copied().filter(|step| !dropped.contains(step)));
            if !fewer.is_empty() && failure(&fewer)?.as_ref() == Some(&wanted) {
                steps = fewer;
            }
        }
    }
    Ok(steps)
}
