//! One *pass* of an import over its source's listing: it feeds the objects to their directories, and counts the outcomes.
//!
//! Neighbouring objects of one directory form a *batch*, whose names are looked up in one read. Many batches are under
//! way at once, so their updates share log flushes.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Counter;
use cluster::text::plain;
use datastore::ListedSourceObject;
use fs_client::Client;
use fs_client::connect::client_failure;
use fs_client::fs::FsResult;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::{Mutex, Semaphore};

use super::directories::{Directories, LatestMark, PendingDirectory};
use super::keys::{HeldObjects, Placed};
use super::report::{Action, Outcome, Problem, Report};
use super::surplus::ListedPaths;
use super::{OnChange, Prepared};
use crate::operator::Operator;

/// Objects that are imported at once.
pub(super) const OBJECTS_AT_ONCE: usize = 512;
const BATCH_OBJECTS_MAX: usize = 64;
/// Requests for single objects that the source gets at once. Each needs a connection.
const REQUESTS_AT_ONCE: usize = 128;
/// Conflicts and failures that the report names.
const PROBLEMS_MAX: usize = 1000;
/// After so many requests for single objects, the user hears what they cost.
const NOTICED_REQUESTS: u64 = 1000;
/// A pass remembers this many obstacles. Further ones are reported, and the next import finds their way cleared.
const OBSTACLES_MAX: usize = 100_000;

/// How much a pass does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Real,
    DryRun,
    /// A silent dry run, which only adds up what the real one will do.
    Estimate,
}

pub(super) struct Pass<'a> {
    pub(super) operator: &'a Operator<'a>,
    pub(super) client: &'a Client,
    pub(super) prepared: &'a Prepared,
    pub(super) mode: Mode,
    pub(super) brings_back: bool,
    /// An empty listing deletes all files, if the user agrees. Otherwise it deletes none.
    pub(super) may_delete_all: bool,
    pub(super) on_change: Option<&'a OnChange>,
    report: RefCell<Report>,
    /// The paths of the names that are of the wrong kind for their objects, while deletions are still to come. Each
    /// with whether a file at or below it was deleted.
    obstacles: RefCell<BTreeMap<String, bool>>,
    awaits_deletions: Cell<bool>,
    has_named_cost: Cell<bool>,
    pub(super) latest_mark: Mutex<LatestMark>,
    objects_under_way: Semaphore,
    pub(super) requests_under_way: Semaphore,
}

impl<'a> Pass<'a> {
    pub(super) fn new(operator: &'a Operator<'a>, prepared: &'a Prepared, mode: Mode) -> Pass<'a> {
        let report = Report {
            source: prepared.name.clone(),
            ..Report::default()
        };
        Pass {
            operator,
            client: operator.client,
            prepared,
            mode,
            brings_back: false,
            may_delete_all: false,
            on_change: None,
            report: RefCell::new(report),
            obstacles: RefCell::default(),
            awaits_deletions: Cell::new(false),
            has_named_cost: Cell::new(false),
            latest_mark: Mutex::default(),
            objects_under_way: Semaphore::new(OBJECTS_AT_ONCE),
            requests_under_way: Semaphore::new(REQUESTS_AT_ONCE),
        }
    }

    pub(super) fn finish(self) -> Report {
        let mut report = self.report.into_inner();
        report.requests = self.prepared.listing.requests();
        report
    }

    pub(super) fn is_dry_run(&self) -> bool {
        self.mode != Mode::Real
    }

    /// Imports all objects, and then deletes the files that have none if asked to.
    pub(super) async fn import_all(&self, deletes: bool) -> Result {
        let Prepared { listing, folder, .. } = self.prepared;
        if !deletes {
            return self.import_objects(listing.objects(folder), |_| Ok(true)).await;
        }

        let mut listed = ListedPaths::default();
        self.awaits_deletions.set(true);
        self.import_objects(listing.objects(folder), |placed| listed.add(placed).map(|()| true))
            .await?;
        self.delete_surplus(listed).await?;
        self.awaits_deletions.set(false);

        // An object has become a folder, or the reverse. Its way is clear now.
        if self.obstacles.borrow().is_empty() {
            return Ok(());
        }
        self.import_objects(listing.objects(folder), |placed| self.is_to_be_retried(placed))
            .await
    }

    fn is_to_be_retried(&self, placed: &Placed) -> Result<bool> {
        if placed.problem().is_some() {
            return Ok(false);
        }
        let Some(obstacle) = self.obstacle_of(&placed.path) else {
            return Ok(false);
        };
        // A dry run has deleted nothing, and would meet the obstacle again.
        if self.is_dry_run() && self.obstacles.borrow().get(obstacle) == Some(&true) {
            if !placed.is_marker() {
                self.note(&placed.path, Ok(Outcome::Changed(Action::Create, placed.object.size)))?;
            }
            return Ok(false);
        }
        Ok(true)
    }

    /// The obstacle at or above a path.
    fn obstacle_of<'p>(&self, path: &'p str) -> Option<&'p str> {
        let obstacles = self.obstacles.borrow();
        let above = path.match_indices('/').map(|(slash, _)| &path[..slash]);
        above.chain([path]).find(|prefix| obstacles.contains_key(*prefix))
    }

    /// Imports the objects of a listing that `select` accepts.
    pub(super) async fn import_objects(
        &self,
        objects: BoxStream<'_, io::Result<ListedSourceObject>>,
        mut select: impl FnMut(&Placed) -> Result<bool>,
    ) -> Result {
        let counter = self.operator.progress.count("objects");
        counter.set_subject(if self.mode == Mode::Estimate {
            "adding up"
        } else {
            "importing"
        });
        let counter = &counter;
        let mut directories = Directories::new(self);
        let mut held = HeldObjects::default();
        let mut selected_count = 0;

        // `None` stands for the end of the listing.
        let pages = objects
            .ready_chunks(OBJECTS_AT_ONCE)
            .map(Some)
            .chain(stream::iter([None]));
        let batches = pages.map(|page| -> Result<_> {
            let mut selected = Vec::new();
            for placed in self.settle(&mut held, page)? {
                if !select(&placed)? {
                    continue;
                }
                match placed.problem() {
                    Some(problem) => self.note(&placed.path, Ok(Outcome::Failed(problem)))?,
                    None => selected.push(placed),
                }
            }
            // The number of objects is known only at the end, so the bar's end moves.
            selected_count += selected.len() as u64;
            counter.set_total(selected_count);

            let mut started = Vec::new();
            for batch in batches_of(selected) {
                let directory = directories.open(&batch[0]);
                started.push(Ok(self.run_batch(directory, batch, counter)));
            }
            Ok(stream::iter(started))
        });
        batches
            .try_flatten()
            .try_buffer_unordered(OBJECTS_AT_ONCE)
            .try_collect()
            .await
    }

    /// The objects whose paths are certain after this page.
    fn settle(&self, held: &mut HeldObjects, page: Option<Vec<io::Result<ListedSourceObject>>>) -> Result<Vec<Placed>> {
        let mut settled = Vec::new();
        let Some(page) = page else {
            held.finish(&mut settled);
            return Ok(settled);
        };
        for object in page {
            let object = object.map_err(|error| self.prepared.listing_failure(error))?;
            held.push(self.prepared.place(object), &mut settled);
        }
        Ok(settled)
    }

    async fn run_batch(&self, directory: PendingDirectory<'_>, batch: Vec<Placed>, counter: &Counter) -> Result {
        let _turn = self.objects_under_way.acquire_many(batch.len() as u32).await;
        let outcomes = self.import_batch(directory.await, &batch).await;
        for (placed, outcome) in batch.iter().zip(outcomes) {
            if placed.object.is_archived && matches!(outcome, Ok(Outcome::Changed(..) | Outcome::Unchanged)) {
                self.note_archived(&placed.path);
            }
            self.note(&placed.path, outcome)?;
        }
        counter.advance(batch.len() as u64);
        self.name_cost_once();
        Ok(())
    }

    fn name_cost_once(&self) {
        let is_costly =
            self.prepared.options.reads_metadata && self.prepared.listing.requests().reads > NOTICED_REQUESTS;
        if is_costly && !self.has_named_cost.replace(true) {
            self.operator.progress.notice(
                "each new object is asked for its mode and time, which takes one request ($0.40 for a million on S3): \
                 --no-metadata declines",
            );
        }
    }

    fn note_archived(&self, path: &str) {
        let mut report = self.report.borrow_mut();
        report.archived += 1;
        if report.archived == 1 && self.mode != Mode::Estimate {
            self.operator.progress.warn(format!(
                "archived objects, such as {}, cannot be read until they are restored at their cloud",
                plain(path)
            ));
        }
    }

    /// Adds an outcome to the report. Fails if the cluster does not answer, because all further objects would wait in
    /// vain too.
    pub(super) fn note(&self, path: &str, outcome: FsResult<Outcome>) -> Result {
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(errno) => match client_failure(errno.into()) {
                failure if failure.kind == ErrorKind::Unavailable => {
                    let problem = format!("{}; the same command continues with what is left", failure.message());
                    return Err(Failure::new(failure.kind, problem));
                }
                _ => Outcome::Failed(io::Error::from(errno).to_string()),
            },
        };

        match outcome {
            Outcome::Changed(action, bytes) => self.note_change(path, action, bytes),
            Outcome::Unchanged => self.report.borrow_mut().unchanged += 1,
            Outcome::LeftAway => self.report.borrow_mut().left_away += 1,
            Outcome::Nothing => {}
            Outcome::FileInTheWay(obstacle) if self.postpones(&obstacle) => {}
            Outcome::DirectoryInTheWay if self.postpones(path) => {}
            Outcome::FileInTheWay(obstacle) => {
                let reason = format!(
                    "{} is not a directory: remove it, or pass --delete if its object is gone",
                    plain(&obstacle)
                );
                self.note_problem(path, reason, false);
            }
            Outcome::DirectoryInTheWay => {
                let reason = "kept, because it is a directory; --delete removes one whose objects are gone";
                self.note_problem(path, reason.to_owned(), true);
            }
            Outcome::Conflict => self.note_problem(path, "kept, because it was made or changed here".to_owned(), true),
            Outcome::OwnPolicy => {
                let reason = "kept, because it has a data policy that its directory lacks";
                self.note_problem(path, reason.to_owned(), true);
            }
            Outcome::Failed(reason) => self.note_problem(path, reason, false),
        }
        Ok(())
    }

    /// True if the objects behind an obstacle will be tried again after the deletions.
    fn postpones(&self, obstacle: &str) -> bool {
        let mut obstacles = self.obstacles.borrow_mut();
        if !self.awaits_deletions.get() || (obstacles.len() >= OBSTACLES_MAX && !obstacles.contains_key(obstacle)) {
            return false;
        }
        obstacles.insert(obstacle.to_owned(), false);
        true
    }

    fn note_change(&self, path: &str, action: Action, bytes: u64) {
        self.report.borrow_mut().count(action, bytes);
        if action == Action::Delete
            && let Some(obstacle) = self.obstacle_of(path)
        {
            self.obstacles.borrow_mut().insert(obstacle.to_owned(), true);
        }
        if let Some(on_change) = self.on_change {
            on_change(action, path);
        }
    }

    fn note_problem(&self, path: &str, reason: String, is_conflict: bool) {
        let mut report = self.report.borrow_mut();
        if is_conflict {
            report.conflicts += 1;
        } else {
            report.failed += 1;
        }
        if self.mode != Mode::Estimate && report.problems.len() < PROBLEMS_MAX {
            self.operator.progress.warn(format!("{}: {reason}", plain(path)));
            report.problems.push(Problem {
                path: path.to_owned(),
                reason,
                is_conflict,
            });
        }
    }
}

/// Whether two objects can be in one batch.
fn are_neighbours(first: &Placed, other: &Placed) -> bool {
    let is_plain = !first.is_marker() && !other.is_marker() && !first.is_rclone_link() && !other.is_rclone_link();
    is_plain && first.directory() == other.directory()
}

/// No batch is empty. A marker, or a link of rclone, is alone in its own.
fn batches_of(objects: Vec<Placed>) -> Vec<Vec<Placed>> {
    let mut batches: Vec<Vec<Placed>> = Vec::new();
    for placed in objects {
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_OBJECTS_MAX && are_neighbours(&batch[0], &placed) => batch.push(placed),
            _ => batches.push(vec![placed]),
        }
    }
    batches
}
