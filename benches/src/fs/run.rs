//! Runs each workload on threads until its time or count is reached, and removes its files afterwards. A *site* is one
//! directory under test.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::Context;
use cluster::error::Result;
use cluster::progress::{Counter, Progress};
use hdrhistogram::Histogram;

use super::workload::{Worker, Workload};
use super::{Plan, Report, Row};
use crate::interrupt;
use crate::pace::{HostNoise, NoiseMonitor};

/// Latencies are kept with three digits, up to ten minutes.
const LATENCY_US_MAX: u64 = 600_000_000;
const LATENCY_DIGITS: u8 = 3;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The name prefix of our scratch directories.
const FOLDER: &str = "globalfs-bench";

/// One thread's measurements.
struct ThreadResult {
    latencies: Histogram<u64>,
    ops: u64,
    bytes: u64,
    started: Instant,
    ended: Instant,
    /// The host's interference; only a site's first thread records it.
    noise: Option<HostNoise>,
}

/// Runs the plan. A run that fails is listed in the report and skipped.
pub fn run(plan: &Plan, progress: &Progress) -> Result<Report> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let _watch = interrupt::watch(interrupted.clone())?;
    let runs = progress.count("runs");
    runs.set_total((plan.dirs.len() * plan.workloads.len() * plan.threads.len()) as u64);

    let mut report = Report {
        dirs: plan.dirs.clone(),
        ..Report::default()
    };
    let all: Vec<usize> = (0..plan.dirs.len()).collect();
    // Each chunk of directories is measured at the same time: all of them, or one.
    for together in all.chunks(if plan.together { all.len().max(1) } else { 1 }) {
        let mut homes = Vec::new();
        for &at in together {
            let (dir, next) = (&plan.dirs[at], &plan.dirs[(at + 1) % plan.dirs.len()]);
            match ScratchDir::create_in(dir, progress)
                .and_then(|home| Ok((home, ScratchDir::create_in(next, progress)?)))
            {
                Ok((home, across)) => homes.push((dir, home, across)),
                Err(error) => report.problems.push(format!("{error:#}")),
            }
        }
        let sites: Vec<Site<'_>> = homes
            .iter()
            .map(|(dir, home, across)| Site {
                plan,
                dir,
                home: &home.path,
                across: &across.path,
                interrupted: &interrupted,
                runs: &runs,
                progress,
            })
            .collect();

        for &workload in &plan.workloads {
            for (turn, &threads) in plan.threads.iter().enumerate() {
                let threads = if workload.single_threaded() { 1 } else { threads };
                let pointless = (workload.single_threaded() && turn > 0) || skipped(plan, workload);
                if !pointless && !interrupted.load(Ordering::Relaxed) {
                    for (site, measured) in sites.iter().zip(measure(&sites, workload, threads)) {
                        match measured {
                            Ok(row) => report.rows.push(row),
                            // Files cannot be renamed between file systems.
                            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
                            Err(error) => {
                                report
                                    .problems
                                    .push(format!("{}: {}: {error}", site.dir.display(), workload.name()));
                            }
                        }
                    }
                }
                runs.advance(together.len() as u64);
            }
        }
    }
    report.interrupted = interrupted.load(Ordering::Relaxed);
    Ok(report)
}

/// Runs a workload on all sites at once and returns one result per site.
fn measure(sites: &[Site<'_>], workload: Workload, threads: usize) -> Vec<io::Result<Row>> {
    // Removed only when all sites are done: one site's cleanup must not load another's measurement.
    let mut folders = Vec::new();
    let prepared: Vec<_> = sites
        .iter()
        .map(|site| site.prepare(workload, threads, &mut folders))
        .collect();
    // The threads of all sites start measuring together.
    let ready = &Barrier::new(prepared.iter().flatten().map(Vec::len).sum());
    std::thread::scope(|scope| {
        let mut running = Vec::new();
        for (site, workers) in sites.iter().zip(prepared) {
            running.push(scope.spawn(move || -> io::Result<Row> {
                merge(
                    site.dir,
                    workload,
                    threads,
                    &site.on_threads(workload, workers?, ready)?,
                )
            }));
        }
        let died = |_| Err(io::Error::other("a thread panicked"));
        running
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(died))
            .collect()
    })
}

/// `rename-across` needs a second directory.
fn skipped(plan: &Plan, workload: Workload) -> bool {
    workload == Workload::RenameAcross && plan.dirs.len() < 2
}

/// One directory under test.
struct Site<'a> {
    plan: &'a Plan,
    dir: &'a Path,
    /// Our directory in `dir`.
    home: &'a Path,
    /// Our directory in the next directory.
    across: &'a Path,
    interrupted: &'a AtomicBool,
    runs: &'a Counter,
    progress: &'a Progress,
}

impl Site<'_> {
    /// Creates a worker per thread and adds their directories to `folders`.
    fn prepare(&self, workload: Workload, threads: usize, folders: &mut Vec<ScratchDir>) -> io::Result<Vec<Worker>> {
        self.runs
            .set_subject(format!("{} {} x{threads}", self.dir.display(), workload.name()));
        let mut workers = Vec::new();
        for thread in 0..threads {
            let folder = self.home.join(format!("{}-{thread}", workload.name()));
            let other = self.across.join(format!("{}-{thread}-across", workload.name()));
            fs::create_dir(&folder)?;
            folders.push(ScratchDir {
                path: folder.clone(),
                progress: self.progress.clone(),
            });
            if workload == Workload::RenameAcross {
                fs::create_dir(&other)?;
                folders.push(ScratchDir {
                    path: other.clone(),
                    progress: self.progress.clone(),
                });
            }
            let count = if workload.moves_bytes() {
                u64::MAX
            } else {
                self.plan.count
            };
            workers.push(Worker::new(workload, folder, other, count, self.plan.size));
        }
        Ok(workers)
    }

    /// Runs each worker on its own thread. They prepare their files, and start measuring when all have reached `ready`.
    fn on_threads(&self, workload: Workload, workers: Vec<Worker>, ready: &Barrier) -> io::Result<Vec<ThreadResult>> {
        let done = AtomicU64::new(0);
        let threads = workers.len();
        std::thread::scope(|scope| {
            let start = |number: usize, mut worker: Worker| {
                let (done, interrupted, time) = (&done, self.interrupted, self.plan.time);
                scope.spawn(move || {
                    let until = Instant::now() + time;
                    let prepared = worker.prepare(|| Instant::now() < until && !interrupted.load(Ordering::Relaxed));
                    // Wait even after a failure, or the other threads would block here forever.
                    ready.wait();
                    prepared?;
                    let watch = (number == 0).then(NoiseMonitor::start);
                    let mut measured = work(&mut worker, time, interrupted, done)?;
                    measured.noise = watch.map(NoiseMonitor::end);
                    Ok(measured)
                })
            };
            let handles: Vec<_> = workers
                .into_iter()
                .enumerate()
                .map(|(number, worker)| start(number, worker))
                .collect();
            while self.plan.is_verbose && handles.iter().any(|handle| !handle.is_finished()) {
                std::thread::sleep(PROGRESS_INTERVAL);
                let (dir, name, ops) = (self.dir.display(), workload.name(), done.load(Ordering::Relaxed));
                self.runs.set_subject(format!("{dir} {name} x{threads}: {ops} ops"));
            }
            let joined = handles
                .into_iter()
                .map(|handle| handle.join().map_err(|_| io::Error::other("a thread panicked"))?);
            joined.collect()
        })
    }
}

/// Repeats a worker's operation until its time or count is reached. `done` counts the site's operations for the
/// progress display.
fn work(worker: &mut Worker, time: Duration, interrupted: &AtomicBool, done: &AtomicU64) -> io::Result<ThreadResult> {
    let latencies = Histogram::new_with_bounds(1, LATENCY_US_MAX, LATENCY_DIGITS).map_err(io::Error::other)?;
    let started = Instant::now();
    let mut measured = ThreadResult {
        latencies,
        ops: 0,
        bytes: 0,
        started,
        ended: started,
        noise: None,
    };
    while measured.ended - started < time && measured.ops < worker.count() && !interrupted.load(Ordering::Relaxed) {
        let begun = measured.ended;
        let Some(bytes) = worker.step(measured.ops)? else { break };
        measured.ended = Instant::now();
        let latency_us = (measured.ended - begun).as_micros().min(u128::from(LATENCY_US_MAX)) as u64;
        measured.latencies.saturating_record(latency_us.max(1));
        measured.ops += 1;
        measured.bytes += bytes;
        done.fetch_add(1, Ordering::Relaxed);
    }
    // The final sync of a large file counts toward the elapsed time, but not toward any latency.
    if worker.finish()? {
        measured.ended = Instant::now();
    }
    Ok(measured)
}

/// Combines the threads' measurements into one row.
fn merge(dir: &Path, workload: Workload, threads: usize, measured: &[ThreadResult]) -> io::Result<Row> {
    let mut latencies =
        Histogram::<u64>::new_with_bounds(1, LATENCY_US_MAX, LATENCY_DIGITS).map_err(io::Error::other)?;
    for one in measured {
        latencies.add(&one.latencies).map_err(io::Error::other)?;
    }
    let first = measured.iter().map(|one| one.started).min();
    let last = measured.iter().map(|one| one.ended).max();
    let elapsed = first.zip(last).map_or(Duration::ZERO, |(first, last)| last - first);
    Ok(Row {
        dir: dir.into(),
        workload,
        threads,
        ops: measured.iter().map(|one| one.ops).sum(),
        bytes: measured.iter().map(|one| one.bytes).sum(),
        elapsed,
        p50_us: latencies.value_at_quantile(0.5),
        p99_us: latencies.value_at_quantile(0.99),
        noise: measured.iter().find_map(|one| one.noise),
    })
}

/// A directory that is removed with its contents on drop.
struct ScratchDir {
    path: PathBuf,
    progress: Progress,
}

impl ScratchDir {
    /// Creates a directory with a unique name in `dir`.
    fn create_in(dir: &Path, progress: &Progress) -> anyhow::Result<ScratchDir> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = dir.join(format!("{FOLDER}-{}-{number}", std::process::id()));
        fs::create_dir(&path).with_context(|| path.display().to_string())?;
        Ok(ScratchDir {
            path,
            progress: progress.clone(),
        })
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            let path = self.path.display();
            self.progress
                .warn(format!("cannot remove {path}: {error}; remove it manually"));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use strum::IntoEnumIterator;

    use super::*;

    fn plan(dirs: Vec<PathBuf>) -> Plan {
        Plan {
            dirs,
            threads: vec![1, 3],
            time: test_tier::HANG,
            count: 7,
            size: (2 << 20) + 5,
            workloads: Workload::iter().collect(),
            together: false,
            is_verbose: false,
        }
    }

    #[test]
    fn every_workload_counts_and_leaves_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let dirs = ["a", "b"].map(|name| folder.path().join(name));
        for dir in &dirs {
            fs::create_dir(dir).unwrap();
        }
        let reports = [false, true].map(|together| {
            run(
                &Plan {
                    together,
                    ..plan(dirs.to_vec())
                },
                &Progress::default(),
            )
            .unwrap()
        });
        for report in &reports {
            assert_eq!(report.problems, Vec::<String>::new());
            // Two directories; nine workloads with one and with three threads, two with one only.
            assert_eq!(report.rows.len(), 2 * (9 * 2 + 2));
        }
        for row in reports.iter().flat_map(|report| &report.rows) {
            assert!(
                row.ops > 0 && row.noise.and_then(|noise| noise.pace_us).is_some_and(|pace| pace > 0.0),
                "{row:?}"
            );
            assert!(
                row.workload.moves_bytes() || row.ops <= 7 * row.threads as u64,
                "{row:?}"
            );
            if row.workload.moves_bytes() {
                assert_eq!(row.bytes, (2 << 20) + 5);
            }
        }
        for dir in dirs {
            assert_eq!(fs::read_dir(dir).unwrap().count(), 0);
        }
    }

    #[test]
    fn one_directory_has_no_across_and_errors_are_told() {
        let folder = tempfile::tempdir().unwrap();
        let plan = Plan {
            workloads: vec![Workload::RenameAcross],
            ..plan(vec![folder.path().into()])
        };
        assert!(run(&plan, &Progress::default()).unwrap().rows.is_empty());
        let plan = Plan {
            dirs: vec!["/proc".into()],
            ..plan
        };
        assert_eq!(run(&plan, &Progress::default()).unwrap().problems.len(), 1);
    }
}
