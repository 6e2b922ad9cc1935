//! Checks an import's plan against the cluster and the bucket, before anything is changed.
//!
//! An import turns the objects of a foreign bucket, the *source*, into files without copying them. The blobs of such a
//! file are *slices*, which are read from the source. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more.

use std::io;

use cluster::config::Cluster;
use cluster::config::dependencies::User;
use cluster::config::sources::FileOptions;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::plain;
use datastore::{BucketConfig, ListedSourceObject, SourceListing};
use fs_client::connect::attachment::learn_rules;
use fs_client::connect::members::Members;
use fs_client::connect::{client_failure, path_failure};
use fs_client::{Attr, Errno, Error, FileKind};
use metadata::wire::imports::FolderId;
use metadata::wire::sources::SourceState;
use metadata::wire::types::SourceObject;
use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::Plan;
use super::access::source_failure;
use super::keys::{Placed, name_problem};
use crate::operator::Operator;
use crate::source;

/// A plan that has passed its checks.
pub struct Prepared {
    /// The source's name.
    pub name: String,
    /// The source as it is to be registered. The caller may replace its `credentials_file` by one that all machines get.
    pub bucket: BucketConfig,
    pub(super) listing: SourceListing,
    /// The prefix of the keys, without slashes at its ends.
    pub(super) folder: String,
    /// The target, or else the deepest directory above it that exists.
    pub(super) nearest_directory: Attr,
    /// The names that lead from `nearest_directory` to the target.
    pub(super) missing_names: Vec<String>,
    /// The region whose bucket is to adopt the slices.
    pub(super) origin: u16,
    /// The region by whose rules new directories are placed.
    pub(super) region: String,
    pub(super) options: FileOptions,
}

impl Prepared {
    /// The URL that is imported.
    pub(super) fn url(&self) -> String {
        plain(format!("{}/{}", self.bucket.url, self.folder).trim_end_matches('/'))
    }

    /// An object's path below the target.
    pub(super) fn path_of<'k>(&self, key: &'k str) -> &'k str {
        match key.strip_prefix(&self.folder) {
            Some(rest) if !self.folder.is_empty() => rest.strip_prefix('/').unwrap_or(rest),
            _ => key,
        }
    }

    /// The inverse of [`Prepared::path_of`].
    pub(super) fn key_of(&self, path: &str) -> String {
        if self.folder.is_empty() {
            path.to_owned()
        } else {
            format!("{}/{path}", self.folder)
        }
    }

    pub(super) fn place(&self, object: ListedSourceObject) -> Placed {
        let path = self.path_of(&object.key).to_owned();
        Placed::new(object, &path, self.options.reads_metadata)
    }

    /// The folder that has a key.
    pub(super) fn folder_above(&self, key: &str) -> FolderId {
        FolderId::above(&self.bucket.url, key)
    }

    /// Stands for a link of rclone in its record. That is not its folder, where another object may have the same name.
    pub(super) fn folder_of_link(&self, key: &str) -> FolderId {
        self.folder_above(&format!("{key}/"))
    }

    /// The folder in an object's record.
    pub(super) fn folder_of(&self, placed: &Placed) -> FolderId {
        if placed.is_rclone_link() {
            self.folder_of_link(&placed.object.key)
        } else {
            self.folder_above(&placed.object.key)
        }
    }

    pub(super) fn listing_failure(&self, error: io::Error) -> Failure {
        source_failure(&format!("cannot list {}, so nothing is deleted", self.url()), &error)
    }
}

/// Checks the plan, and tries the source's credentials. `own_region` is that of the command's client.
pub async fn prepare(operator: &Operator<'_>, plan: &Plan, own_region: &str) -> Result<Prepared> {
    let SourceUrl {
        bucket_url,
        bucket_name,
        folder,
    } = split_url(&plan.url)?;
    let name = plan
        .name
        .clone()
        .unwrap_or_else(|| bucket_name.replace(['.', '_'], "-"));
    check_name(&name)?;
    let bucket = choose_access(
        operator.cluster,
        &name,
        BucketConfig {
            url: bucket_url,
            ..plan.access.clone()
        },
    )?;
    refuse_own_buckets(operator.cluster, &bucket, &folder)?;
    if plan.deletes {
        refuse_deletion_after_adoption(operator.cluster, &name)?;
    }

    // The import's directories are placed as those of a mount would be.
    learn_rules(operator.client, operator.cluster, own_region);
    let (nearest_directory, missing_names) = find_target(operator, &plan.target).await?;
    let origin = choose_origin(operator, &nearest_directory, own_region).await?;
    let level = operator
        .client
        .level(nearest_directory.home)
        .await
        .map_err(client_failure)?;
    if level < IMPORT_RECORDS_LEVEL {
        let problem = "an import needs the newest level: run `globalfs upgrade finish` first";
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let listing = SourceListing::open(&bucket).or_kind(ErrorKind::Config)?;
    let prepared = Prepared {
        name,
        bucket,
        listing,
        folder,
        nearest_directory,
        missing_names,
        origin,
        region: own_region.to_owned(),
        options: plan.options,
    };

    let has_objects = prepared.try_access(&prepared.folder, operator.progress).await?;
    // An empty listing is accepted only with `--delete` and an existing target, where there may be files to delete.
    let may_be_empty = plan.deletes && prepared.missing_names.is_empty();
    if !has_objects && !may_be_empty {
        return Err(invalid(format!(
            "there are no objects below {}/: check the URL",
            prepared.url()
        )));
    }
    // The files of earlier imports will be read with the new keys too.
    if plan.replaces_keys
        && let Some(entry) = operator.cluster.sources.get(&prepared.name)
        && entry.state == SourceState::Open
    {
        for folder in entry.folders.iter().filter(|folder| **folder != prepared.folder) {
            prepared.try_access(folder, operator.progress).await?;
        }
    }
    Ok(prepared)
}

/// False if a source's objects may have been deleted because the cluster has adopted them.
pub(super) fn may_delete(cluster: &Cluster, name: &str) -> bool {
    cluster
        .sources
        .get(name)
        .is_none_or(|entry| entry.state == SourceState::Open)
}

pub(super) fn refuse_deletion_after_adoption(cluster: &Cluster, name: &str) -> Result {
    if may_delete(cluster, name) {
        return Ok(());
    }
    let problem = format!(
        "source {name} was adopted, so a file may be the only copy of its object: leave out --delete, and remove \
         unwanted files by hand"
    );
    Err(Failure::new(ErrorKind::Conflict, problem))
}

fn invalid(problem: String) -> Failure {
    Failure::new(ErrorKind::InvalidInput, problem)
}

/// The parts of a URL such as `s3://lake/images`.
struct SourceUrl<'a> {
    bucket_url: String,
    bucket_name: &'a str,
    folder: String,
}

fn split_url(url: &str) -> Result<SourceUrl<'_>> {
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let (bucket, folder) = rest.split_once('/').unwrap_or((rest, ""));
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    if !["s3", "gs", "az"].contains(&scheme) || bucket.is_empty() || !bucket.bytes().all(is_name) {
        let problem = "the source must be s3://, gs:// or az:// with a bucket's name, such as s3://lake/images";
        return Err(invalid(format!("{problem}; for a directory, use `globalfs copy`")));
    }
    Ok(SourceUrl {
        bucket_url: format!("{scheme}://{bucket}"),
        bucket_name: bucket,
        folder: folder.trim_matches('/').to_owned(),
    })
}

fn check_name(name: &str) -> Result {
    const _: () = assert!(net::pki::NAME_LEN_MAX <= SourceObject::SOURCE_BYTES_MAX);
    net::pki::check_name(name).map_err(|error| invalid(format!("{error}: give the source a name with --name")))
}

/// The given settings if they have credentials, and otherwise those of the registered source.
fn choose_access(cluster: &Cluster, name: &str, given: BucketConfig) -> Result<BucketConfig> {
    let known = cluster.sources.get(name);
    let has_credentials = given.credentials_file.is_some() || given.credentials.is_some() || given.anonymous;
    let has_settings = given != BucketConfig::new(&given.url);
    match known {
        Some(known) if known.state == SourceState::Closed => Err(source::being_removed(name)),
        Some(known) if known.bucket.url != given.url => Err(source::name_taken(name, known)),
        Some(known) if !has_settings && known.state != SourceState::Removed => Ok(known.bucket.clone()),
        // The files of earlier imports would look for their objects on the other server.
        Some(known) if has_credentials && known.bucket.server() != given.server() => {
            Err(source::name_taken(name, known))
        }
        _ if has_credentials => Ok(given),
        _ => Err(invalid(format!(
            "all machines will read {}, so say how: with --keys FILE, --machine-role or --anonymous",
            given.url
        ))),
    }
}

/// Fails if the imported folder overlaps a region's own bucket. The collector deletes blobs from those buckets, and
/// their objects are of no use as files.
fn refuse_own_buckets(cluster: &Cluster, bucket: &BucketConfig, folder: &str) -> Result {
    let imported = BucketConfig {
        url: format!("{}/{folder}", bucket.url),
        ..bucket.clone()
    };
    for dependency in cluster.dependencies() {
        if matches!(dependency.user, User::Region(_)) && dependency.overlaps(&imported) {
            return Err(invalid(format!(
                "the source overlaps {dependency}: name another folder"
            )));
        }
    }
    Ok(())
}

/// The deepest directory on the way to the target, and the names that are missing below it.
async fn find_target(operator: &Operator<'_>, target: &str) -> Result<(Attr, Vec<String>)> {
    let mut names = Vec::from_iter(target.split('/').filter(|name| !name.is_empty()));
    let mut missing_names = Vec::new();
    let found = loop {
        match operator.client.stat(&format!("/{}", names.join("/"))).await {
            Err(Error::Posix(Errno::ENOENT)) if !names.is_empty() => {
                missing_names.extend(names.pop().map(String::from))
            }
            found => break found.map_err(|error| path_failure(target, error))?,
        }
    };
    missing_names.reverse();

    let shown = plain(target);
    if found.kind != FileKind::Directory || missing_names.iter().any(|name| name_problem(name).is_some()) {
        return Err(invalid(format!("{shown} cannot be a directory: choose another target")));
    }
    if fs_client::is_past(found.ino) {
        return Err(invalid(format!(
            "{shown} is in a snapshot, which cannot change: choose another target"
        )));
    }
    if found.label().is_encrypted() {
        return Err(invalid(format!(
            "{shown} is encrypted, and the source is not: use `globalfs copy`"
        )));
    }
    Ok((found, missing_names))
}

/// Chooses the origin of the slices: the region of the target's group, where its files are used. If that group spans
/// regions, the origin is the command's own region.
pub(super) async fn choose_origin(operator: &Operator<'_>, target: &Attr, own_region: &str) -> Result<u16> {
    let members = Members::ask(operator.client, operator.cluster).await;
    let voters = members.voters(target.placement);
    let only_region = voters
        .first()
        .filter(|first| voters.iter().all(|voter| voter.region == first.region));

    let region = operator
        .cluster
        .region(only_region.map_or(own_region, |voter| &voter.region))?;
    if !region.is_in_use() || region.is_read_only() {
        let problem = format!(
            "region {} takes no writes: choose a target or a --region that does",
            region.name
        );
        return Err(Failure::new(ErrorKind::NotPermitted, problem));
    }
    Ok(region.number)
}
