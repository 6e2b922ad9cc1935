//! Changes the keys of a region's bucket, or prepares the keys of its next bucket, for `globalfs region set`.
//!
//! Wrong keys or a wrong bucket would cut a region off from its files. So a change is committed only after this command
//! and each server that answers have tried it.
//!
//! The operator must also learn when the old keys can be deleted. Several regions may use the same keys, so old keys
//! count as unused only when no region has them. The roster remembers replaced (*retired*) keys by their checksums.
//!
//! The *roster* is the cluster's stored list of its machines, which also has the version of each *secret*, a file of
//! keys that machines pass to each other. `enrolment::refresh` fetches the secrets of which this machine has an older
//! version. A *candidate* is a bucket's settings with the keys to try. A *stamp* is the object that says which cluster
//! and region a bucket belongs to.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use admin::operator::Operator;
use admin::roster;
use cluster::config::roster::Roster;
use cluster::config::{self, Cluster, Node, Region, home, template};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::{Bucket, BucketKeys};
use fs_client::connect::enrolment::{self, BucketWithKeys, Request};
use futures::future::join_all;
use tokio::time::timeout;

use crate::candidate::{Candidate, read_keys};
use crate::{checks, secrets};

const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a server may take to try a bucket. This is enough for it to give up on two silent buckets.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(90);

/// Who still needs the old keys after a change.
pub struct Rotated {
    /// The machines that are not known to have the new keys.
    pub lacking: Vec<String>,
    /// The other regions whose buckets use the old keys.
    pub sharing: Vec<String>,
    /// The region had the same keys before.
    pub is_repetition: bool,
}

/// Tries the keys in `file` on a region's bucket, and gives them to all machines. `is_forced` skips the check that they
/// lead to the bucket itself and not to a copy.
pub async fn rotate(operator: &Operator<'_>, region: &Region, file: &Path, is_forced: bool) -> Result<Rotated> {
    let cluster = operator.cluster;
    let Some((path, _)) = secret_of(cluster, roster::of(cluster)?, region) else {
        let problem = format!(
            "the cluster keeps no keys for the bucket of {}: name the bucket with --bucket too",
            region.name
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    };

    let mut keys = read_keys(&region.bucket, file)?;
    keys.inherit_location(&keys_of(region).unwrap_or_default());

    let candidate = Candidate::with_keys(&region.bucket, &keys)?;
    let tried = try_everywhere(operator, region, &candidate, true).await;
    tried.map_err(|failure| {
        Failure::new(
            failure.kind,
            format!(
                "trying the keys in {}: {}; nothing was changed",
                file.display(),
                failure.message()
            ),
        )
    })?;

    if !is_forced {
        refuse_copy(region, &candidate).await?;
    }
    commit(operator, region, path, keys).await
}

fn keys_of(region: &Region) -> Option<BucketKeys> {
    read_keys(&region.bucket, region.bucket.credentials_file.as_ref()?).ok()
}

/// Fails if the new keys name another endpoint, unless that shows what is written through the present one. A copy of
/// the bucket would have the right stamp too, but not what was written since it was made.
async fn refuse_copy(Region { name, bucket, .. }: &Region, new: &Candidate) -> Result {
    if bucket.server() == new.config.server() {
        return Ok(());
    }

    let probe = async {
        Bucket::configure(&new.config)?
            .is_visible_through(&Bucket::configure(bucket)?)
            .await
    };
    let doubt = match probe.await {
        Ok(true) => return Ok(()),
        Ok(false) => "it lacks what is written to the present one".into(),
        Err(error) => format!("the present one cannot be compared: {error}"),
    };
    let problem = format!(
        "nothing was changed, because the keys' endpoint may have only a copy of the bucket of {name} ({doubt}). To \
         move, name an empty bucket there with --bucket. If it has all contents, add --force"
    );
    Err(Failure::new(ErrorKind::Config, problem))
}

/// Replaces the keys at `path` with ones that were tried.
async fn commit(operator: &Operator<'_>, region: &Region, path: &str, keys: BucketKeys) -> Result<Rotated> {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    enrolment::refresh(cluster).await?;
    let new = keys.checksum();
    let old = checksum_of(region);
    let is_repetition = old.is_some() && old == new;

    // A repeated command no longer has the old keys, so the roster remembers them.
    if let Some(old) = old.filter(|_| !is_repetition) {
        let in_use = BTreeSet::from_iter(cluster.regions.iter().filter_map(checksum_of));
        let record = |roster: &mut Roster| {
            let retired = roster.retired_keys.entry(region.name.clone()).or_default();
            retired.retain(|checksum| in_use.contains(checksum));
            retired.insert(old);
        };
        roster::note(client, cluster, record).await?;
    }

    let lacking = secrets::publish(client, cluster, checks::secret(path.into(), keys.text.into()), progress).await?;
    Ok(Rotated {
        lacking,
        sharing: users_of_retired_keys(operator, region, new).await?,
        is_repetition,
    })
}

fn checksum_of(region: &Region) -> Option<u32> {
    keys_of(region)?.checksum()
}

/// The path and version of a region's keys.
fn secret_of<'a>(cluster: &Cluster, roster: &'a Roster, region: &Region) -> Option<(&'a String, &'a u64)> {
    roster
        .secrets
        .iter()
        .find(|(path, _)| region.bucket.credentials_file == Some(cluster.home().0.join(path)))
}

/// The other regions that use keys which `region` has retired. They may have got them while this command ran, so the
/// topology is read again. `new` is the checksum of the region's new keys.
async fn users_of_retired_keys(operator: &Operator<'_>, region: &Region, new: Option<u32>) -> Result<Vec<String>> {
    let cluster =
        &Cluster::load(&operator.cluster.file)?.with_topology(&crate::agreed_topology(operator.client).await?);
    enrolment::refresh(cluster).await?;
    let Some(retired) = roster::of(cluster)?.retired_keys.get(&region.name) else {
        return Ok(Vec::new());
    };

    let is_retired = |checksum: u32| retired.contains(&checksum) && Some(checksum) != new;
    let users = cluster
        .regions
        .iter()
        .filter(|other| other.name != region.name && checksum_of(other).is_some_and(is_retired));
    Ok(users.map(|other| other.name.clone()).collect())
}

/// Tries a region's next bucket, and gives its keys to all machines. Returns a value for the option `--bucket` that
/// names the shared keys. If the bucket stays the same, also returns who needs the old keys.
pub async fn prepare_bucket(
    operator: &Operator<'_>,
    region: &Region,
    option: &str,
    keys: Option<&Path>,
) -> Result<(String, Option<Rotated>)> {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    if cluster.token_roster().is_none() && keys.is_none() {
        return Ok((option.into(), None));
    }
    roster::of(cluster)?;

    let mut bucket = admin::region::chosen_bucket(cluster, Some(option), None)?;
    bucket.credentials_file = keys.map(Into::into).or(bucket.credentials_file);
    // The keys may name the server, so only now is it known where the trial below would write.
    cluster.refuse_imported(&bucket)?;
    let candidate = Candidate::read(bucket)?;

    // A repeated command may have switched the region already.
    let is_same_bucket = config::place_of(&candidate.config) == config::place_of(&region.bucket);
    let tried = try_everywhere(operator, region, &candidate, false).await;
    tried.map_err(|failure| Failure::new(failure.kind, format!("{}; nothing was changed", failure.message())))?;

    // The present keys must stay as they are for as long as the present settings are in use. So they are replaced in
    // place only if no other setting of the bucket changes.
    let present = secret_of(cluster, roster::of(cluster)?, region).filter(|_| is_same_bucket);
    let in_place = present.map(|(path, _)| path.clone()).filter(|_| {
        let credentials_file = region.bucket.credentials_file.clone();
        region.bucket
            == datastore::BucketConfig {
                credentials_file,
                create: region.bucket.create,
                ..candidate.config.clone()
            }
    });
    let path = in_place.unwrap_or_else(|| unused_path(cluster, region));

    let (bucket, Some(secret)) = candidate.shared(path.clone()) else {
        return Ok((option.into(), None));
    };
    let rotated = match candidate.config.credentials_file.as_ref().filter(|_| is_same_bucket) {
        Some(file) => Some(commit(operator, region, &path, read_keys(&bucket, file)?).await?),
        None => secrets::publish(client, cluster, secret, progress)
            .await
            .map(|_| None)?,
    };

    // A repeated move to another bucket finds the same bucket and keys, but has replaced no keys: report no rotation.
    let has_retired = roster::of(cluster)?.retired_keys.contains_key(&region.name);
    let rotated = rotated.filter(|rotated| has_retired || !rotated.is_repetition);
    Ok((template::inline_table(&bucket), rotated))
}

/// A path for the keys of a region's next bucket. It skips paths in use, because a restore may have given the next one
/// to the present bucket.
fn unused_path(cluster: &Cluster, region: &Region) -> String {
    let is_used = |path: &String| {
        cluster
            .regions
            .iter()
            .any(|other| other.bucket.credentials_file == Some(cluster.home().0.join(path)))
    };
    let mut paths = (region.history.replaced.len() + 1..).map(|generation| home::bucket_keys(&region.name, generation));
    paths.find(|path| !is_used(path)).unwrap_or_default()
}

/// Tries the candidate in this process and on every server. A server that does not answer only causes a warning. If it
/// `is_same_bucket`, the bucket must have the region's stamp.
async fn try_everywhere(
    operator: &Operator<'_>,
    region: &Region,
    candidate: &Candidate,
    is_same_bucket: bool,
) -> Result {
    let cluster = operator.cluster;
    candidate
        .check(is_same_bucket.then_some(&cluster.owner_of_bucket(region)?))
        .await?;

    let endpoint = enrolment::endpoint(cluster)?;
    let request = Request::Try {
        region: region.name.clone(),
        candidate: candidate.for_service().into(),
        is_same_bucket,
    };
    let ask = async |server: &Node| {
        let connection = timeout(DIAL_TIMEOUT, endpoint.dial(&server.address, &server.name))
            .await
            .ok()?
            .ok()?;
        timeout(TRIAL_TIMEOUT, enrolment::ask::<Option<String>>(&connection, &request))
            .await
            .ok()?
            .ok()
    };

    // A server that was removed a moment ago must not get the keys.
    let cluster = &cluster
        .clone()
        .with_topology(&crate::agreed_topology(operator.client).await?);
    let servers = enrolment::servers(cluster);
    for (Node { name, .. }, answer) in servers.iter().zip(join_all(servers.iter().copied().map(ask)).await) {
        match answer {
            Some(None) => {}
            Some(Some(problem)) => {
                let problem =
                    format!("server {name}, which has its own user and environment, cannot use the bucket: {problem}");
                return Err(Failure::new(ErrorKind::Config, problem));
            }
            None => operator.progress.warn(format!(
                "server {name} has not tried the bucket, because it does not answer"
            )),
        }
    }
    Ok(())
}

/// A server's answer to [`Request::Try`]: why it cannot use the candidate, or `None`. A server of another region
/// objects only if it can use the present bucket, and so would lose access.
pub(crate) async fn objection(
    cluster: &Cluster,
    region: &Region,
    candidate: BucketWithKeys,
    is_same_bucket: bool,
) -> Result<Option<String>> {
    let owner = cluster.owner_of_bucket(region)?;
    let Err(failure) = Candidate::new(candidate)?.check(is_same_bucket.then_some(&owner)).await else {
        return Ok(None);
    };

    let is_own = cluster.enrolment.as_ref().is_some_and(|own| own.region == region.name);
    Ok((is_own || Bucket::open(&region.bucket).await.is_ok()).then(|| failure.message()))
}
