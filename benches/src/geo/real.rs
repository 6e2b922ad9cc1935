//! `bench geo --real`: checks the accuracy of the *lab*, which simulates clusters in virtual time. It runs the lab's
//! workloads on the mounts of a real cluster, then simulates them, and reports both results side by side.
//!
//! A *case* is one workload: an operation, a scope and a number of applications per region. A *round* measures every
//! case once, in all regions at the same time. Each application is a thread, a `Worker`.
//!
//! Each region has a subtree in a group of its own. The *scope* says where an application works: in its own region's
//! subtree (local), in those of the others (remote), in the root's group (global), or between two subtrees (cross).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context, anyhow};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use strum::IntoEnumIterator;

use super::measurements::{Case, Measurement, Measurements};
use super::op::{MAKERS, in_parallel, make_all, needs_another_author, perform};
use crate::costs::Calibration;
use crate::interrupt;
use crate::report::{Report, Validation};
use crate::rng::Rnd;
use crate::spec::{Op, Scope};
use crate::stats::RouteLatencies;

/// Files per application in its own region, for operations that use each file once.
const ONCE: usize = 1_000;
/// [`ONCE`] for other subtrees, where creating or removing a file takes at least a round trip.
const ONCE_AFAR: usize = 480;
/// Subdirectories over which those files are spread, because changes of one directory are serialised.
const PARTS: usize = 8;
/// Applications per region under load.
const LOADED: usize = 8;
/// The cases that are also measured with [`LOADED`] applications.
const LOADED_CASES: [(Op, Scope); 6] = [
    (Op::Create, Scope::Local),
    (Op::Write, Scope::Local),
    (Op::Rename, Scope::Local),
    (Op::Reread, Scope::Local),
    (Op::Create, Scope::Remote),
    (Op::Write, Scope::Remote),
];
/// Factor on the duration of loaded remote cases, in which the time before queues build up would weigh too much.
const LOADED_AFAR: u32 = 6;
/// A pause that lets replicas in other regions catch up with the one that has acknowledged an update.
const SETTLE: Duration = Duration::from_millis(500);
/// The pause before a single-group case. A group reports its progress to others for ten seconds after a request from a
/// mount that has used them; the simulation starts without that traffic.
const QUIET: Duration = Duration::from_secs(11);
/// The time in which a new directory must reach all mounts.
const APPEARANCE: Duration = Duration::from_secs(10);
/// Attempts to remove a directory that turns out not to be empty.
const REMOVE_TRIES: usize = 5;

/// The settings of `bench geo --real`.
pub struct RealPlan {
    /// One mount per region; its last component is the region's name, which is also its subtree's.
    pub mounts: Vec<PathBuf>,
    /// The name of a top-level directory that is placed on the group `global`. A mount cannot make one, because the
    /// root's rule of `place auto` would place it in the mount's region.
    pub global_subtree: String,
    /// The distances that the cluster emulates, or has.
    pub rtt: String,
    /// Only these operations, if there are any.
    pub ops: Vec<Op>,
    /// Voters of each region's group.
    pub voters: usize,
    /// Each region of the cluster has a replica of the other regions' groups.
    pub follow: bool,
    /// The time limit per workload.
    pub time: Duration,
    /// Bytes of a file.
    pub size: usize,
    /// The simulation's cost table.
    pub calibration: Calibration,
    /// The report's directory.
    pub out: PathBuf,
    /// How often each case is measured.
    pub rounds: usize,
    /// The seed of the simulation.
    pub seed: u64,
}

/// Runs all workloads on the mounts, then in the simulation. Ctrl-C keeps what is done.
pub fn run(plan: &RealPlan, progress: &Progress) -> Result<Report> {
    super::make_folder(&plan.out)?;
    let stop = Arc::new(AtomicBool::new(false));
    let _watch = interrupt::watch(stop.clone())?;
    let names = names(plan)?;
    await_global_subtree(plan)?;
    let (cases, begun) = (cases(plan), Instant::now());
    let mut found = Measurements::new(plan.mounts.len(), &plan.rtt, plan.voters, plan.size);
    found.follow = plan.follow;
    for round in 0..plan.rounds {
        let mut real = Vec::new();
        let outcome = one_round(plan, &names, &cases, round, &mut real, &stop, progress);
        // Save a partial round too, for `--measured`.
        if !real.is_empty() {
            found.rounds.push(real);
            found.save(&plan.out)?;
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
        outcome?;
    }
    // After Ctrl-C, the finished measurements are still simulated and reported.
    let interrupted = stop.swap(false, Ordering::Relaxed);
    let mut report = simulate(&[found], &plan.calibration, plan.seed, &stop, progress)?;
    report.conditions.interrupted |= interrupted;
    report.conditions.took_s = begun.elapsed().as_secs_f64();
    super::save(&report, &plan.out)?;
    Ok(report)
}

/// The settings of `bench geo --measured`.
pub struct RepeatPlan {
    /// The measurements of earlier runs. Those that have only cost samples are ignored.
    pub measured: Vec<Measurements>,
    /// The simulation's cost table.
    pub calibration: Calibration,
    /// The seed of the simulation.
    pub seed: u64,
    /// The report's directory.
    pub out: PathBuf,
}

/// Simulates the workloads of earlier runs again, and writes the report.
pub fn resimulate(plan: RepeatPlan, progress: &Progress) -> Result<Report> {
    let mut found = plan.measured;
    // A file with only cost samples has no regions.
    found.retain(|run| run.regions > 0);
    if found.is_empty() {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "--measured: these directories contain only cost samples; add the output of a --real run",
        ));
    }
    let how = |run: &Measurements| (run.regions, run.voters, run.follow, run.size);
    if found.iter().any(|run| how(run) != how(&found[0])) {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "--measured: the runs differ in regions, voters, following or file size",
        ));
    }
    let stop = Arc::new(AtomicBool::new(false));
    let _watch = interrupt::watch(stop.clone())?;
    let report = simulate(&found, &plan.calibration, plan.seed, &stop, progress)?;
    super::save(&report, &plan.out)?;
    Ok(report)
}

/// Simulates the workloads of these runs, and returns a report that compares the results.
fn simulate(
    found: &[Measurements],
    calibration: &Calibration,
    seed: u64,
    stop: &AtomicBool,
    progress: &Progress,
) -> Result<Report> {
    let begun = Instant::now();
    let mut report = super::empty(calibration.clone(), seed, false);
    let mut checked = Vec::new();
    for run in found {
        progress.step(format!("simulating the workloads measured under {}", run.rtt));
        checked.extend(run.compared(calibration, seed, stop, progress)?);
    }
    report.validation = Validation::medians(&checked);
    report.conditions.interrupted = stop.load(Ordering::Relaxed);
    report.conditions.took_s = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Measures all cases on the mounts and appends the results to `real`, which keeps them after an error.
fn one_round(
    plan: &RealPlan,
    names: &[String],
    cases: &[Case],
    round: usize,
    real: &mut Vec<Measurement>,
    stop: &AtomicBool,
    progress: &Progress,
) -> Result<()> {
    let say = |what: String| {
        progress.step(format!("round {} of {}: {what}", round + 1, plan.rounds));
    };
    let site = Site::prepare(plan, names, cases, round, progress)?;
    // While it created the directories, each mount has used every group.
    let mut last = Scope::Cross;
    for &work in cases {
        let Case { op, scope, clients, .. } = work;
        if stop.load(Ordering::Relaxed) {
            break;
        }
        // A single-group case needs the long pause if the mounts have just used other groups: in a case of another
        // scope, or to create files for another region.
        let is_alone = matches!(scope, Scope::Local | Scope::Global);
        let settles = last != scope || needs_another_author(op);
        last = scope;
        let settle = if is_alone && settles { QUIET } else { SETTLE };
        let (routes, per_second) = site.measure(work, settle)?;
        let typical_ms = routes.typical_ms();
        say(format!(
            "{} {} x{clients}: {typical_ms:.2} ms, {per_second:.0}/s",
            op.name(),
            scope.name()
        ));
        real.push(Measurement {
            work,
            typical_ms,
            per_second,
        });
    }
    Ok(())
}

/// The regions' names: the last components of the mount points.
fn names(plan: &RealPlan) -> Result<Vec<String>> {
    let name = |mount: &PathBuf| mount.file_name().map(|name| name.to_string_lossy().into_owned());
    let names: Option<Vec<String>> = plan.mounts.iter().map(name).collect();
    let names = names.ok_or_else(|| {
        Failure::new(
            ErrorKind::InvalidInput,
            "--real: each mount point must end with its region's name",
        )
    })?;
    for (mount, name) in plan.mounts.iter().zip(&names) {
        if !mount.join(name).is_dir() {
            let problem = format!(
                "--real: {} has no subtree {name:?}, which `globalfs up` would create",
                mount.display()
            );
            return Err(Failure::new(ErrorKind::InvalidInput, problem));
        }
    }
    Ok(names)
}

/// Waits until every mount shows the global subtree, which another client has just created.
fn await_global_subtree(plan: &RealPlan) -> Result<()> {
    let deadline = Instant::now() + APPEARANCE;
    for mount in &plan.mounts {
        let subtree = mount.join(&plan.global_subtree);
        while !subtree.is_dir() {
            if Instant::now() >= deadline {
                let problem = format!(
                    "--real: {} does not appear: name mounts of the root of one cluster",
                    subtree.display()
                );
                return Err(Failure::new(ErrorKind::InvalidInput, problem));
            }
            std::thread::sleep(SETTLE);
        }
    }
    Ok(())
}

/// The cases to measure, in order.
fn cases(plan: &RealPlan) -> Vec<Case> {
    let regions = plan.mounts.len();
    let mut cases: Vec<_> = LOADED_CASES
        .into_iter()
        .map(|(op, scope)| (op, scope, LOADED))
        .collect();
    for scope in [Scope::Local, Scope::Remote, Scope::Global] {
        cases.extend(Op::iter().filter(|&op| op != Op::Move).map(|op| (op, scope, 1)));
    }
    cases.push((Op::Move, Scope::Cross, 1));
    cases.retain(|&(op, scope, _)| {
        let is_possible = regions > 1 || matches!(scope, Scope::Local | Scope::Global);
        is_possible && (plan.ops.is_empty() || plan.ops.contains(&op))
    });
    // Group the cases so that few need the long pause, `QUIET`.
    cases.sort_by_key(|&(op, scope, _)| (scope, needs_another_author(op)));
    cases
        .into_iter()
        .enumerate()
        .map(|(number, (op, scope, clients))| Case {
            number,
            op,
            scope,
            clients,
        })
        .collect()
}

impl Case {
    /// The subtrees in which a region's applications work; `None` is the global one.
    fn groups(self, region: usize, regions: usize) -> Vec<Option<usize>> {
        match self.scope {
            Scope::Local | Scope::Cross => vec![Some(region)],
            Scope::Remote => (1..regions).map(|step| Some((region + step) % regions)).collect(),
            Scope::Global => vec![None],
        }
    }

    /// The subtrees to which a region's applications move files.
    fn others(self, region: usize, regions: usize) -> Vec<Option<usize>> {
        let count = if self.scope == Scope::Cross { regions } else { 1 };
        (1..count).map(|step| Some((region + step) % regions)).collect()
    }
}

/// One round's directories on the mounts, removed on drop. Each case has its own, so that its files do not slow down
/// the next.
struct Site<'a> {
    plan: &'a RealPlan,
    names: &'a [String],
    cases: &'a [Case],
    progress: &'a Progress,
    /// The prefix of the directories' names, unique to this process and round.
    tag: String,
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        let remove = |folder: &PathBuf| {
            let mut removed = fs::remove_dir_all(folder);
            // The listing may have missed a file that another mount has just moved here.
            for _ in 1..REMOVE_TRIES {
                if !removed
                    .as_ref()
                    .is_err_and(|error| error.kind() == io::ErrorKind::DirectoryNotEmpty)
                {
                    break;
                }
                std::thread::sleep(SETTLE);
                removed = fs::remove_dir_all(folder);
            }
            if let Err(error) = removed
                && error.kind() != io::ErrorKind::NotFound
            {
                let path = folder.display();
                self.progress
                    .warn(format!("cannot remove {path}: {error}; remove it manually"));
            }
        };

        // Remove through the nearest mount, and in parallel, because the global group is far from all of them.
        let folder =
            |(work, region, group): (_, _, Option<usize>)| self.folder_of(work, group.unwrap_or(0), region, group);
        let parts = self
            .folders()
            .filter(|&(work, ..)| is_once(work.op))
            .map(folder)
            .flat_map(|whole| parts_of(&whole));
        // The subdirectories of single-use files go first, so that several threads share a large directory's files.
        for folders in [parts.collect::<Vec<_>>(), self.folders().map(folder).collect()] {
            std::thread::scope(|scope| {
                for part in 0..MAKERS {
                    let own = folders.iter().skip(part).step_by(MAKERS);
                    scope.spawn(move || {
                        for folder in own {
                            remove(folder);
                        }
                    });
                }
            });
        }
    }
}

impl<'a> Site<'a> {
    /// Creates the directories of all cases, each through the mount of the region that works in it.
    fn prepare(
        plan: &'a RealPlan,
        names: &'a [String],
        cases: &'a [Case],
        round: usize,
        progress: &'a Progress,
    ) -> Result<Site<'a>> {
        let site = Site {
            plan,
            names,
            cases,
            progress,
            tag: format!("globalfs-geo-{}-{round}", std::process::id()),
        };
        let make = |region: usize| {
            let own = site.folders().filter(|(_, whose, _)| *whose == region);
            own.map(|(work, _, group)| site.folder_of(work, region, region, group))
                .try_for_each(|folder| fs::create_dir(&folder).with_context(|| folder.display().to_string()))
        };
        in_parallel(0..site.names.len(), make)?;
        Ok(site)
    }

    /// Each directory as: its case, the region that works in it, and the subtree that holds it (`None`: the global
    /// one).
    fn folders(&self) -> impl Iterator<Item = (Case, usize, Option<usize>)> {
        let regions = self.names.len();
        self.cases.iter().flat_map(move |&work| {
            let all = move |region| {
                work.groups(region, regions)
                    .into_iter()
                    .chain(work.others(region, regions))
            };
            (0..regions).flat_map(move |region| all(region).map(move |group| (work, region, group)))
        })
    }

    /// The path through `mount` where `region` works in a group's subtree; `None` is the global group.
    fn folder_of(&self, work: Case, mount: usize, region: usize, group: Option<usize>) -> PathBuf {
        let subtree = match group {
            Some(group) => &self.names[group],
            None => &self.plan.global_subtree,
        };
        let own = format!("{}-{}-{region}", self.tag, work.number);
        self.plan.mounts[mount].join(subtree).join(own)
    }

    /// Returns latencies and operations per second. `settle` is the pause between preparation and measurement.
    fn measure(&self, work: Case, settle: Duration) -> Result<(RouteLatencies, f64)> {
        let Case { op, scope, clients, .. } = work;
        let count = self.names.len() * clients;
        let is_afar = clients > 1 && scope == Scope::Remote;
        let time = self.plan.time * if is_afar { LOADED_AFAR } else { 1 };
        let over = AtomicBool::new(false);
        let failed = |error: io::Error| anyhow!("{} {}: {error}", op.name(), scope.name());
        let mut workers = in_parallel(0..count, |number| Worker::prepare(self, work, number, count)).map_err(failed)?;
        std::thread::sleep(settle);
        in_parallel(workers.iter_mut(), |worker| worker.work(time, &over)).map_err(failed)?;
        let (mut all, mut rate) = (RouteLatencies::default(), 0.0);
        for worker in workers {
            rate += worker.latencies.count() as f64 / worker.took.as_secs_f64().max(1e-6);
            all.add(&worker.latencies);
        }
        Ok((all, rate))
    }
}

/// True if the operation uses each file only once.
fn is_once(op: Op) -> bool {
    matches!(op, Op::Read | Op::Stat | Op::Unlink)
}

fn part_of(folder: &Path, part: usize) -> PathBuf {
    folder.join(format!("part-{part}"))
}

fn parts_of(folder: &Path) -> Vec<PathBuf> {
    (0..PARTS).map(|part| part_of(folder, part)).collect()
}

/// One application.
struct Worker {
    region: usize,
    op: Op,
    size: usize,
    /// The working directories, one per subtree.
    folders: Vec<PathBuf>,
    /// The prefix of this worker's file names.
    name: String,
    /// The existing files: one per directory, or all in the order of use if the operation uses each only once.
    files: Vec<PathBuf>,
    /// The directory in another region's subtree to and from which the file is moved.
    other: PathBuf,
    random: Rnd,
    /// Operations done, including the warm-up.
    done: usize,
    /// Latencies, excluding the warm-up.
    latencies: RouteLatencies,
    /// The duration of the measurement.
    took: Duration,
}

impl Worker {
    /// Creates application `number` out of `of`, with the files that it needs, and warms it up.
    fn prepare(site: &Site<'_>, work: Case, number: usize, of: usize) -> io::Result<Worker> {
        let Case { op, scope, .. } = work;
        let regions = site.names.len();
        let (region, name) = (
            number % regions,
            format!("{}-{}-{of}-{number}", op.name(), scope.name()),
        );
        let groups = work.groups(region, regions);
        let folders: Vec<PathBuf> = groups
            .iter()
            .map(|&group| site.folder_of(work, region, region, group))
            .collect();
        // Spread a region's workers over the other regions, round-robin.
        let other = Some((region + 1 + number / regions % (regions - 1).max(1)) % regions);
        let other = site.folder_of(work, region, region, other);
        let size = site.plan.size;
        let random = Rnd::new(site.plan.seed, number as u64);
        let (files, latencies) = (Vec::new(), RouteLatencies::default());
        let mut worker = Worker {
            region,
            op,
            size,
            folders,
            name,
            files,
            other,
            random,
            done: 0,
            latencies,
            took: Duration::ZERO,
        };

        // `author` is the region whose mount creates the files. For reads and `stat` it is another one, so that this
        // worker's mount has not cached them.
        let author = if needs_another_author(op) {
            (region + 1) % regions
        } else {
            region
        };
        let count = match scope {
            _ if !is_once(op) => groups.len(),
            Scope::Local => ONCE,
            _ => ONCE_AFAR,
        };
        if matches!(op, Op::Create | Op::Mkdir) {
            worker.begin()?;
            return Ok(worker);
        }

        // The files' paths through a given mount. They alternate between the subtrees.
        let paths = |mount: usize| -> Vec<PathBuf> {
            let folder = |at: usize| {
                let whole = site.folder_of(work, mount, region, groups[at % groups.len()]);
                if is_once(op) {
                    part_of(&whole, at * PARTS / count)
                } else {
                    whole
                }
            };
            (0..count)
                .map(|at| folder(at).join(format!("{}-{at}", worker.name)))
                .collect()
        };
        if is_once(op) {
            let wholes = groups.iter().map(|&group| site.folder_of(work, author, region, group));
            wholes
                .flat_map(|whole| parts_of(&whole))
                .try_for_each(fs::create_dir_all)?;
        }
        make_all(&paths(author), size)?;

        worker.files = paths(region);
        if op == Op::Reread {
            worker.files.iter().try_for_each(|path| fs::read(path).map(drop))?;
        }
        if needs_another_author(op) {
            std::thread::sleep(SETTLE);
        }
        worker.begin()?;
        Ok(worker)
    }

    /// Does one unmeasured operation in each directory, because the first one opens sessions and streams, and the mount
    /// may have last used another group.
    fn begin(&mut self) -> io::Result<()> {
        let bytes = vec![b'x'; self.size];
        (0..self.folders.len()).try_for_each(|_| self.step(&bytes).map(drop))
    }

    /// Runs until the time is up or any worker runs out of files, so that fast regions are not underweighted.
    fn work(&mut self, time: Duration, over: &AtomicBool) -> io::Result<()> {
        let bytes = vec![b'x'; self.size];
        let begun = Instant::now();
        loop {
            let since = Instant::now();
            if since - begun >= time || over.load(Ordering::Relaxed) {
                break;
            }
            let Some(place) = self.step(&bytes)? else {
                over.store(true, Ordering::Relaxed);
                break;
            };
            self.latencies
                .record((self.region, place), since.elapsed().as_nanos() as u64);
        }
        self.took = begun.elapsed();
        Ok(())
    }

    /// Picks the next operation's directory: each once, then at random as in the simulation (round-robin would put the
    /// regions in lockstep). Single-use files are taken in the order of their creation.
    fn place(&mut self, number: usize) -> usize {
        let places = self.folders.len();
        if is_once(self.op) {
            return number % places;
        }
        if number < places {
            number
        } else {
            self.random.below(places as u64) as usize
        }
    }

    /// Does one operation and returns its directory's index; `None` if no file is left.
    fn step(&mut self, bytes: &[u8]) -> io::Result<Option<usize>> {
        let number = self.done;
        let place = self.place(number);
        let fresh = self.folders[place].join(format!("{}-new-{number}", self.name));
        let at = if is_once(self.op) { number } else { place };
        if is_once(self.op) && number >= self.files.len() {
            return Ok(None);
        }
        let to = match self.op {
            Op::Move => {
                let there = if number.is_multiple_of(2) {
                    &self.other
                } else {
                    &self.folders[0]
                };
                there.join(format!("{}-moved-{number}", self.name))
            }
            _ => fresh,
        };
        let file = self.files.get(at).map_or(Path::new(""), PathBuf::as_path);
        perform(self.op, file, &to, number, bytes)?;
        if matches!(self.op, Op::Rename | Op::Move) {
            self.files[at] = to;
        }
        self.done += 1;
        Ok(Some(place))
    }
}
