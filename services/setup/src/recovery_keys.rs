//! Finds the keys for all buckets at a restore, even if the recovery file is outdated.
//!
//! A recovery file may be older than a change of keys or buckets. Each bucket has a record of the cluster's later
//! buckets, but opening those takes keys that only the operator has, and supplies with `--keys-of`.
//!
//! So a restore first follows these records, and gives each bucket of a region the supplied keys that open it. A bucket
//! that only lacks keys does not count as lost: the restore refuses to start, and asks for them.
//!
//! `draft` is the unfinished configuration that was unpacked from the recovery file. A *secret* is a versioned file of
//! keys in the machine's directory. A *stamp* is the object that says which cluster and region a bucket belongs to.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use admin::backup;
use admin::region::shown;
use cluster::config::home::{self, Secret};
use cluster::config::roster::Kind;
use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::{Bucket, BucketConfig, BucketKeys};

use crate::candidate::{Candidate, read_keys};
use crate::checks;

/// One option `--keys-of`.
pub(crate) struct Supplied {
    pub region: String,
    pub file: PathBuf,
    pub bytes: Vec<u8>,
}

/// Writes the supplied keys that work into the draft's directory. Returns the cluster with the newest topology that the
/// buckets' records have, if any.
pub(crate) async fn install(draft: &Cluster, supplied: &[Supplied], progress: &Progress) -> Result<Option<Cluster>> {
    let mut known = None;
    let mut installed = BTreeSet::new();
    let mut results = Vec::from_iter(supplied.iter().map(|_| None));

    // New keys may open a bucket with a newer record, which may name further buckets. So repeat until no keys are
    // added.
    loop {
        let before = installed.len();
        let cluster = known.as_ref().unwrap_or(draft);
        for (keys, result) in supplied.iter().zip(&mut results) {
            let Ok(region) = cluster.region(&keys.region) else {
                continue;
            };
            let tried = keys.try_on(draft, region).await;
            if let Ok(secret) = &tried
                && installed.insert(secret.path.clone())
            {
                // `install` alone would keep old keys whose version is from a clock that was ahead.
                draft.home().write(&secret.path, &secret.bytes)?;
                draft.home().install(std::slice::from_ref(secret))?;
            }

            // Keep an earlier success, and otherwise the latest result.
            *result = result.take().filter(Result::is_ok).or(Some(tried));
        }

        if known.is_some() && installed.len() == before {
            break;
        }
        known = backup::newest_topology(draft)
            .await?
            .map(|topology| draft.clone().with_topology(&topology));
        if known.is_none() {
            break;
        }
    }

    for (keys @ Supplied { region, file, .. }, result) in supplied.iter().zip(results) {
        match result {
            Some(Ok(_)) => {}
            Some(Err(failure)) => progress.warn(format!(
                "--keys-of {region}={} is not used: {}",
                file.display(),
                failure.message()
            )),
            None => {
                progress.warn(format!(
                    "--keys-of: no region {region} was found so far; check its spelling"
                ));
                draft.home().install(keys.for_unknown_bucket().as_slice())?;
            }
        }
    }
    Ok(known)
}

impl Supplied {
    /// The keys as the first secret of a region that no record names. The backup's log may still have that region, if
    /// it joined after the last record. Its kind of store is unknown, so each kind is tried.
    fn for_unknown_bucket(&self) -> Option<Secret> {
        let extract = |url| BucketKeys::extract(&BucketConfig::new(url), &self.file, &self.bytes).ok();
        let keys = ["s3://unknown", "az://unknown", "gs://unknown"]
            .into_iter()
            .find_map(extract)?;
        Some(checks::secret(home::bucket_keys(&self.region, 0), keys.text.into()))
    }

    /// The keys as the region's secret. Fails unless they lead to a bucket with a stamp or a backup.
    async fn try_on(&self, draft: &Cluster, region: &Region) -> Result<Secret> {
        let refusal = |why| Failure::new(ErrorKind::Config, format!("the bucket {} {why}", shown(&region.bucket)));
        let path = secret_path(draft, region).ok_or_else(|| refusal("uses no keys that the cluster keeps"))?;
        let mut keys = BucketKeys::extract(&region.bucket, &self.file, &self.bytes).or_kind(ErrorKind::Config)?;
        keys.inherit_location(&read_keys(&region.bucket, &draft.home().0.join(path)).unwrap_or_default());

        let candidate = Candidate::with_keys(&region.bucket, &keys)?;
        let bucket = Bucket::configure(&candidate.config)?;
        if bucket.stamp().await?.is_none() && !bucket.has_named(maintenance::backup::names::FOLDER).await? {
            return Err(refusal("is empty where these keys lead"));
        }
        Ok(checks::secret(path.into(), keys.text.into()))
    }
}

/// The path of a region's keys within the machine's directory, if they are a secret that the cluster keeps.
fn secret_path<'a>(draft: &Cluster, region: &'a Region) -> Option<&'a str> {
    let path = region
        .bucket
        .credentials_file
        .as_ref()?
        .strip_prefix(draft.home().0)
        .ok()?;
    path.to_str().filter(|path| home::is_for(Kind::Client, path))
}

/// Warns of missing or outdated keys when a recovery file is verified. The other findings would not name the keys as
/// their cause.
pub(crate) async fn warn_of_lacking(draft: &Cluster, progress: &Progress) {
    if let Err(refusal) = require(draft, None).await {
        progress.warn(format!("`setup --restore` would say: {}", refusal.message()));
    }
}

/// Fails if a bucket has no keys here, or refuses them. `known` is the result of [`install`].
pub(crate) async fn require(draft: &Cluster, known: Option<&Cluster>) -> Result {
    let mut lacking = Vec::new();
    for region @ Region { name, bucket, .. } in &known.unwrap_or(draft).regions {
        if region.lost.is_some() || secret_path(draft, region).is_none() {
            continue;
        }

        let why = match Bucket::configure(bucket) {
            Ok(opened) => opened.denial().await,
            Err(_) => (!bucket.credentials_file.as_deref().is_some_and(Path::exists))
                .then(|| "the recovery file has no keys for it".into()),
        };
        lacking.extend(why.map(|why| format!("--keys-of {name}=FILE for {}: {why}", shown(bucket))));
    }
    if lacking.is_empty() {
        return Ok(());
    }

    let problem = format!(
        "nothing was changed, because keys are missing or outdated. Use a newer recovery file, or pass:\n  {}",
        lacking.join("\n  ")
    );
    Err(Failure::new(
        if known.is_some() {
            ErrorKind::Damaged
        } else {
            ErrorKind::Config
        },
        problem,
    ))
}
