//! `globalfs import`: gives the objects of a bucket their names in the volume, without reading them.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more. The *target* is the directory that is imported into.
//!
//! The bucket is listed once, and each object is handled as it arrives, so memory does not grow with their number.
//! Nothing records progress: a file appears whole, and a repetition finds what is left.
//!
//! An import must never overwrite what was changed in the volume. So it replaces or deletes only a file that consists of
//! exactly one version of its own key, and the file's group checks that it is still unchanged. Any other file in the way
//! is a *conflict*, and stays.

mod directories;
mod files;
mod prepare;
mod surplus;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use cluster::units::ByteSize;
use datastore::{BucketConfig, ListedSourceObject};
use fs_client::Client;
use fs_client::connect::client_failure;
use futures::{StreamExt, TryStreamExt};
use health::names::region_name;
use metadata::wire::sources::SourceState;
use serde::Serialize;
use tokio::time::Instant;

use self::directories::Directories;
use self::surplus::ListedPaths;
use crate::operator::Operator;
use crate::source;

pub use prepare::{Prepared, prepare};

/// Objects that are imported at once. Their updates share log flushes.
const OBJECTS_AT_ONCE: usize = 512;
/// Conflicts and failures that the report names.
const PROBLEMS_MAX: usize = 1000;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// What to import where.
pub struct Plan {
    /// Such as `s3://lake/images`.
    pub url: String,
    /// The directory in the volume. It is created if it is missing.
    pub target: String,
    /// The source's name; by default that of its bucket.
    pub name: Option<String>,
    /// How to reach the bucket. Its URL is ignored. Without credentials, those of the registered source are used.
    pub access: BucketConfig,
    /// The credentials may differ from those of the registered source, and then take their place.
    pub replaces_keys: bool,
    /// Also delete the imported files whose objects are gone.
    pub deletes: bool,
    /// Change nothing.
    pub is_dry_run: bool,
    /// Called for each change, with its path below the target.
    pub on_change: Option<OnChange>,
}

/// See [`Plan::on_change`].
pub type OnChange = Box<dyn Fn(Action, &str)>;

/// A change of one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The name was free.
    Create,
    /// The file showed another version of the object.
    Replace,
    /// The object is gone.
    Delete,
}

/// The totals of an import.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    /// The source's name.
    pub source: String,
    /// New files.
    pub created: u64,
    /// Files that show a new version of their object.
    pub replaced: u64,
    /// The total size of the created and the replaced files.
    pub bytes: u64,
    /// Files that showed their object already.
    pub unchanged: u64,
    /// Files whose objects are gone.
    pub deleted: u64,
    /// Files that stay because they were made or changed in the volume.
    pub conflicts: u64,
    /// Objects and files that could not be handled.
    pub failed: u64,
    /// The first conflicts and failures.
    pub problems: Vec<Problem>,
}

/// A conflict or a failure.
#[derive(Debug, Serialize)]
pub struct Problem {
    /// The path below the target.
    pub path: String,
    /// What is wrong.
    pub reason: String,
    /// The file was made or changed in the volume.
    pub is_conflict: bool,
}

/// What has become of one object or file.
enum Outcome {
    /// The change, and the size of the imported object; 0 for a deletion.
    Changed(Action, u64),
    Unchanged,
    /// The object only marks a folder.
    Directory,
    Conflict,
    /// A conflict: the file has a data policy that its directory lacks.
    OwnPolicy,
    Failed(String),
}

/// One pass over the listing.
struct Run<'a> {
    client: &'a Client,
    prepared: &'a Prepared,
    is_dry_run: bool,
    /// `None` for the pass that only adds up what the real one will do.
    observer: Option<(&'a Plan, &'a Progress)>,
    report: RefCell<Report>,
}

/// Imports, and returns the report. Problems with single objects are in it; a failed listing is an error.
pub async fn run(operator: &Operator<'_>, plan: &Plan, prepared: &Prepared) -> Result<Report> {
    let Operator { client, progress, .. } = *operator;
    let pass = |is_dry_run, observer| {
        let report = RefCell::new(Report {
            source: prepared.name.clone(),
            ..Report::default()
        });
        Run {
            client,
            prepared,
            is_dry_run,
            observer,
            report,
        }
    };

    let copied_to = regions_that_get_copies(operator, prepared).await?;
    if !copied_to.is_empty() {
        // A silent dry run adds up the bytes, so that the user can confirm the copying first.
        let estimate = pass(true, None);
        estimate.import_objects(progress, None).await?;
        let bytes = estimate.report.into_inner().bytes;
        let warning = (bytes > 0).then(|| describe_copies(operator.cluster, &copied_to, bytes));
        match plan.is_dry_run {
            true => warning.into_iter().for_each(|warning| progress.notice(warning)),
            false => progress.confirm(warning).await?,
        }
    }

    if !plan.is_dry_run {
        let cluster = source::register(operator, &prepared.name, &prepared.bucket).await?;
        // A group that knows the source as removed would refuse its slices.
        let mut outdated = source::outdated(client, &cluster).await;
        outdated.retain(|(_, name, _)| *name == prepared.name);
        source::update(client, &cluster, &outdated).await?;
        stamp_origin(operator, prepared.origin).await;
    }

    let run = pass(plan.is_dry_run, Some((plan, progress)));
    let mut listed = plan.deletes.then(ListedPaths::default);
    run.import_objects(progress, listed.as_mut()).await?;
    if let Some(listed) = listed {
        run.delete_surplus(operator, listed).await?;
    }
    Ok(run.report.into_inner())
}

/// Opens the origin's bucket, which gives it a *stamp*, the object that names its owner. Replicators copy only into a
/// bucket that has its region's stamp, which the region's first writer leaves there. The import may be that writer. The
/// import needs no bucket itself, so it goes on after a failure.
async fn stamp_origin(operator: &Operator<'_>, origin: u16) {
    let Some(region) = operator.cluster.numbered_region(origin) else {
        return;
    };
    if let Err(failure) = fs_client::connect::open_bucket(operator.cluster, region).await {
        operator.progress.warn(format!(
            "a later `globalfs source adopt` may fail: {}",
            failure.message()
        ));
    }
}

/// The regions whose buckets get the imported bytes, by the target's data policies or by an adoption.
async fn regions_that_get_copies(operator: &Operator<'_>, prepared: &Prepared) -> Result<BTreeSet<u16>> {
    let top = &prepared.nearest_directory;
    let own = operator.client.fs().writes().inode_policy(top.node()).await;
    let own = own.map_err(|errno| client_failure(errno.into()))?;
    let of_group = operator.client.copies(top.placement).await.map_err(client_failure)?;

    let mut regions = BTreeSet::from_iter(own.regions);
    regions.extend(of_group.policy.into_iter().flat_map(|policy| policy.regions));
    let state = operator.cluster.sources.get(&prepared.name).map(|source| source.state);
    // The origin gets the bytes too if writers wait for copies (`sync`), or if the source's adoption has begun.
    if own.sync > 0 || state.is_some_and(|state| state != SourceState::Open) {
        regions.insert(prepared.origin);
    }
    Ok(regions)
}

fn describe_copies(cluster: &Cluster, regions: &BTreeSet<u16>, bytes: u64) -> String {
    let names = Vec::from_iter(regions.iter().map(|region| region_name(cluster, *region)));
    format!(
        "the nodes will copy {} from the source to each of the buckets of {}",
        ByteSize(bytes),
        names.join(", ")
    )
}

impl Run<'_> {
    /// Lists the source, and imports each object. Adds each path to `listed`.
    async fn import_objects(&self, progress: &Progress, mut listed: Option<&mut ListedPaths>) -> Result {
        let Prepared { listing, folder, .. } = self.prepared;
        let counter = progress.count("objects");
        counter.set_subject(if self.observer.is_some() {
            "importing"
        } else {
            "adding up"
        });
        let mut directories = Directories::new(self);
        let (mut listed_count, mut shown_at) = (0, Instant::now());

        let start = |object: std::io::Result<ListedSourceObject>| {
            let object = object.map_err(|error| self.prepared.listing_failure(error))?;
            let path = self.prepared.path_of(&object.key).to_owned();
            if let Some(listed) = &mut listed {
                listed.add(&path)?;
            }

            // The number of objects is known only at the end, so the bar's end moves.
            listed_count += 1;
            if shown_at.elapsed() >= PROGRESS_INTERVAL {
                shown_at = Instant::now();
                counter.set_total(listed_count);
                counter.set_done(listed_count.saturating_sub(OBJECTS_AT_ONCE as u64));
            }

            let parent = files::check(&object, &path).map(|()| directories.parent_of(&path));
            Ok(async move {
                let outcome = match parent {
                    Ok(parent) => self.import_object(parent.await, &path, object).await,
                    Err(reason) => Ok(Outcome::Failed(reason)),
                };
                self.note(&path, outcome)
            })
        };
        let objects = listing
            .objects(folder)
            .map_err(|error| self.prepared.listing_failure(error))?;
        objects
            .map(start)
            .try_buffer_unordered(OBJECTS_AT_ONCE)
            .try_collect()
            .await
    }

    /// Adds an outcome to the report. Fails if the cluster does not answer, because all further objects would wait in
    /// vain too.
    fn note(&self, path: &str, outcome: fs_client::fs::FsResult<Outcome>) -> Result {
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(errno) => match client_failure(errno.into()) {
                failure if failure.kind == ErrorKind::Unavailable => {
                    let problem = format!("{}; the same command continues with what is left", failure.message());
                    return Err(Failure::new(failure.kind, problem));
                }
                _ => Outcome::Failed(std::io::Error::from(errno).to_string()),
            },
        };

        let mut report = self.report.borrow_mut();
        let (reason, is_conflict) = match outcome {
            Outcome::Changed(action, bytes) => {
                report.count(action, bytes);
                self.observer
                    .iter()
                    .flat_map(|(plan, _)| &plan.on_change)
                    .for_each(|call| call(action, path));
                return Ok(());
            }
            Outcome::Unchanged => {
                report.unchanged += 1;
                return Ok(());
            }
            Outcome::Directory => return Ok(()),
            Outcome::Conflict => ("kept, because it was made or changed here".to_owned(), true),
            Outcome::OwnPolicy => {
                let reason = "kept, because it has a data policy that its directory lacks";
                (reason.to_owned(), true)
            }
            Outcome::Failed(reason) => (reason, false),
        };

        *(if is_conflict {
            &mut report.conflicts
        } else {
            &mut report.failed
        }) += 1;
        if let Some((_, progress)) = self.observer.filter(|_| report.problems.len() < PROBLEMS_MAX) {
            progress.warn(format!("{}: {reason}", plain(path)));
            report.problems.push(Problem {
                path: path.to_owned(),
                reason,
                is_conflict,
            });
        }
        Ok(())
    }
}

impl Report {
    fn count(&mut self, action: Action, bytes: u64) {
        self.bytes += bytes;
        match action {
            Action::Create => self.created += 1,
            Action::Replace => self.replaced += 1,
            Action::Delete => self.deleted += 1,
        }
    }
}
