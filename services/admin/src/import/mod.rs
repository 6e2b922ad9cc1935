//! `globalfs import`: gives the objects of a bucket their names in the volume, without reading them.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more. The *target* is the directory that is imported into.
//!
//! The bucket is listed once, and each object is handled as it arrives, so memory does not grow with their number.
//! Nothing records progress: a file appears whole, and a repetition finds what is left.
//!
//! An import must never undo what was done in the volume. So it replaces or deletes only a file that still equals a
//! version of its own key, and the file's group checks that it is unchanged. Any other file in the way is a *conflict*,
//! and stays. A name that a user has removed stays away. The directories' [records](metadata::wire::imports) tell these
//! cases apart.

mod access;
mod directories;
mod files;
mod following;
mod keys;
mod pass;
mod prepare;
mod register;
mod report;
mod stored;
mod surplus;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::sources::FileOptions;
use cluster::error::Result;
use cluster::text::counted;
use cluster::units::ByteSize;
use datastore::BucketConfig;
use fs_client::connect::client_failure;
use health::names::region_name;
use metadata::wire::types::BLOB_BYTES_MAX;

use self::pass::{Mode, Pass};
use crate::operator::Operator;
use crate::source;

pub use following::{refresh, repeat};
pub use prepare::{Prepared, prepare};
pub use register::unfollow;
pub use report::{Action, Problem, Report};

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
    /// How new files are made.
    pub options: FileOptions,
    /// Also delete the imported files whose objects are gone.
    pub deletes: bool,
    /// Also import the objects whose files were removed or moved in the volume.
    pub brings_back: bool,
    /// Let the nodes repeat the import at this interval, with deletions.
    pub follow_interval: Option<Duration>,
    /// Change nothing.
    pub is_dry_run: bool,
    /// Called for each change, with its path below the target.
    pub on_change: Option<OnChange>,
}

/// See [`Plan::on_change`].
pub type OnChange = Box<dyn Fn(Action, &str)>;

/// Imports, and returns the report. Problems with single objects are in it; a failed listing is an error.
pub async fn run(operator: &Operator<'_>, plan: &Plan, prepared: &Prepared) -> Result<Report> {
    announce_copies(operator, plan, prepared).await?;

    if !plan.is_dry_run {
        let cluster = register::register(operator, prepared).await?;
        // A group that knows the source as removed would refuse its slices.
        let mut outdated = source::outdated(operator.client, &cluster).await;
        outdated.retain(|(_, name, _)| *name == prepared.name);
        source::update(operator.client, &cluster, &outdated).await?;
        stamp_origin(operator, prepared.origin).await;
    }

    let mode = if plan.is_dry_run { Mode::DryRun } else { Mode::Real };
    let mut pass = Pass::new(operator, prepared, mode);
    pass.brings_back = plan.brings_back;
    pass.on_change = plan.on_change.as_ref();
    pass.may_delete_all = plan.deletes;
    let follows_deletions = plan.follow_interval.is_some() && prepare::may_delete(operator.cluster, &prepared.name);
    pass.import_all(plan.deletes || follows_deletions).await?;

    if let Some(interval) = plan.follow_interval
        && !plan.is_dry_run
    {
        register::follow(operator, prepared, &plan.target, interval).await?;
    }
    Ok(pass.finish())
}

/// If the nodes are going to copy the imported bytes, says how much that is, and lets the user decline.
async fn announce_copies(operator: &Operator<'_>, plan: &Plan, prepared: &Prepared) -> Result {
    let regions = regions_that_get_copies(operator, prepared).await?;
    if regions.is_empty() {
        return Ok(());
    }
    let mut estimate = Pass::new(operator, prepared, Mode::Estimate);
    estimate.brings_back = plan.brings_back;
    estimate.import_all(false).await?;
    let totals = estimate.finish();
    if totals.bytes == 0 {
        return Ok(());
    }

    let names = Vec::from_iter(regions.iter().map(|region| region_name(operator.cluster, *region)));
    // Each slice is fetched and stored by itself.
    let slices = (totals.created + totals.replaced).max(totals.bytes.div_ceil(BLOB_BYTES_MAX.into()));
    let mut warning = format!(
        "the nodes will copy {} from the source to each of the buckets of {}, with about {} for each",
        ByteSize(totals.bytes),
        names.join(", "),
        counted(2 * slices, "request"),
    );
    if !prepared.options.is_exempt && prepare::may_delete(operator.cluster, &prepared.name) {
        warning.push_str("; --no-copies declines, except for data policies with --sync");
    }
    if plan.is_dry_run {
        operator.progress.notice(warning);
        return Ok(());
    }
    operator.progress.confirm([warning]).await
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
    let status = operator.client.copies(top.placement).await.map_err(client_failure)?;

    let mut regions = BTreeSet::new();
    let is_adopting = !prepare::may_delete(operator.cluster, &prepared.name);
    if own.sync > 0 || !prepared.options.is_exempt {
        regions.extend(own.regions);
        if !own.skips_volume {
            regions.extend(status.policy.unwrap_or_default().regions);
        }
    }
    // The origin gets the bytes too if writers wait for copies (`sync`), or if the source's adoption has begun.
    if own.sync > 0 || is_adopting {
        regions.insert(prepared.origin);
    }
    Ok(regions)
}
