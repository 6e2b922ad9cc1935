//! Wrong keys or a wrong bucket would cut a region off from its files. So a change is committed only after this command
//! and each server that answers have tried it, and old keys count as unused only when no region has them.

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
/// Enough for a server to give up on two silent buckets.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(90);

/// Who still needs the old keys after a change.
pub struct Rotated {
    /// The machines that are not known to have the new ones.
    pub lacking: Vec<String>,
    /// The other regions whose buckets have the old ones.
    pub sharing: Vec<String>,
    /// The region had the same keys before.
    pub is_repetition: bool,
}

/// Tries new keys on a region's bucket, and gives them to all machines.
pub async fn rotate(operator: &Operator<'_>, region: &Region, file: &Path) -> Result<Rotated> {
    let cluster = operator.cluster;
    let Some((path, _)) = secret_of(cluster, roster::of(cluster)?, region) else {
        let problem =
            format!("the cluster keeps no keys for the bucket of {}: name the bucket with --bucket too", region.name);
        return Err(Failure::new(ErrorKind::Config, problem));
    };

    let mut keys = read_keys(&region.bucket, file)?;
    keys.inherit_location(&keys_of(region).unwrap_or_default());

    let candidate = Candidate::with_keys(&region.bucket, &keys)?;
    let tried = try_everywhere(operator, region, &candidate, true).await;
    tried.map_err(|failure| {
        Failure::new(
            failure.kind,
            format!("trying the keys in {}: {}; nothing was changed", file.display(), failure.message()),
        )
    })?;

    refuse_copy(operator, region, &candidate).await?;
    commit(operator, region, path, keys).await
}

fn keys_of(region: &Region) -> Option<BucketKeys> {
    read_keys(&region.bucket, region.bucket.credentials_file.as_ref()?).ok()
}

/// A copy of the bucket at another endpoint has its stamp too, but not what was written since.
async fn refuse_copy(operator: &Operator<'_>, Region { name, bucket, .. }: &Region, new: &Candidate) -> Result {
    if bucket.server() == new.config.server() {
        return Ok(());
    }

    let probe = async { Bucket::configure(&new.config)?.is_visible_through(&Bucket::configure(bucket)?).await };
    match probe.await {
        Ok(true) => {}
        Ok(false) => {
            let problem = format!(
                "nothing was changed, because the keys' endpoint has only a copy of the bucket of {name}: to move to \
                 another store, name an empty bucket there with --bucket"
            );
            return Err(Failure::new(ErrorKind::Config, problem));
        }
        Err(error) => operator.progress.warn(format!(
            "the new endpoint may have only an older copy of the bucket of {name}, and the old one cannot tell \
             ({error}): run `globalfs data scrub` before you delete anything"
        )),
    }
    Ok(())
}

/// Replaces the keys at `path` with ones that were tried.
async fn commit(operator: &Operator<'_>, region: &Region, path: &str, keys: BucketKeys) -> Result<Rotated> {
    let Operator { client, cluster, progress, .. } = *operator;
    let sharing = record_sharing(operator, region, path, &keys).await?;
    let is_repetition = keys_of(region).is_some_and(|old| old.is_same_key(&keys));

    let lacking = secrets::publish(client, cluster, checks::secret(path.into(), keys.text.into()), progress).await?;
    Ok(Rotated { lacking, sharing, is_repetition })
}

/// The path and version of a region's keys.
fn secret_of<'a>(cluster: &Cluster, roster: &'a Roster, region: &Region) -> Option<(&'a String, &'a u64)> {
    roster.secrets.iter().find(|(path, _)| region.bucket.credentials_file == Some(cluster.home().0.join(path)))
}

/// Returns the regions that share the old keys. The roster remembers them, because a repeated command no longer has those.
async fn record_sharing(operator: &Operator<'_>, region: &Region, path: &str, new: &BucketKeys) -> Result<Vec<String>> {
    let Operator { client, cluster, .. } = *operator;
    enrolment::refresh(cluster).await?;
    let roster = roster::of(cluster)?;

    let mut shared = roster.replaced_keys.get(path).cloned().unwrap_or_default();
    if let Some(old) = keys_of(region).filter(|old| !old.is_same_key(new)) {
        let users = cluster.regions.iter().filter(|other| keys_of(other).is_some_and(|keys| keys.is_same_key(&old)));
        let secrets = users.filter_map(|other| secret_of(cluster, roster, other)).filter(|(other, _)| *other != path);
        shared.extend(secrets.map(|(path, version)| (path.clone(), *version)));
        let record = |roster: &mut Roster| roster.replaced_keys.entry(path.into()).or_default().extend(shared.clone());
        roster::note(client, cluster, record).await?;
    }

    let is_unchanged = |other: &&Region| {
        secret_of(cluster, roster, other).is_some_and(|(path, version)| shared.get(path) == Some(version))
            && !keys_of(other).is_some_and(|keys| keys.is_same_key(new))
    };
    Ok(cluster.regions.iter().filter(is_unchanged).map(|other| other.name.clone()).collect())
}

/// Tries a region's next bucket, and gives its keys to all machines. Returns the option `--bucket` that names them,
/// and more if only the keys change.
pub async fn prepare_bucket(
    operator: &Operator<'_>,
    region: &Region,
    option: &str,
    keys: Option<&Path>,
) -> Result<(String, Option<Rotated>)> {
    let Operator { client, cluster, progress, .. } = *operator;
    if cluster.roster.is_none() && keys.is_none() {
        return Ok((option.into(), None));
    }
    roster::of(cluster)?;

    let mut bucket = admin::region::chosen_bucket(cluster, Some(option), None)?;
    bucket.credentials_file = keys.map(Into::into).or(bucket.credentials_file);
    let candidate = Candidate::read(bucket)?;

    // A repeated command may have switched the region already.
    let is_same_bucket = config::place_of(&candidate.config) == config::place_of(&region.bucket);
    let tried = try_everywhere(operator, region, &candidate, false).await;
    tried.map_err(|failure| Failure::new(failure.kind, format!("{}; nothing was changed", failure.message())))?;

    // The present keys must stay as they are for as long as the present settings are in use.
    let present = secret_of(cluster, roster::of(cluster)?, region).filter(|_| is_same_bucket);
    let in_place = present.map(|(path, _)| path.clone()).filter(|_| {
        let credentials_file = region.bucket.credentials_file.clone();
        region.bucket
            == datastore::BucketConfig { credentials_file, create: region.bucket.create, ..candidate.config.clone() }
    });
    let path = in_place.clone().unwrap_or_else(|| unused_path(cluster, region));

    let (bucket, Some(secret)) = candidate.shared(path) else { return Ok((option.into(), None)) };
    let rotated = match in_place.zip(candidate.config.credentials_file.as_ref()) {
        Some((path, file)) => Some(commit(operator, region, &path, read_keys(&bucket, file)?).await?),
        None => secrets::publish(client, cluster, secret, progress).await.map(|_| None)?,
    };
    Ok((template::inline_table(&bucket), rotated))
}

/// For the keys of a region's next bucket. A restore may have given that path to the present one.
fn unused_path(cluster: &Cluster, region: &Region) -> String {
    let is_used = |path: &String| {
        cluster.regions.iter().any(|other| other.bucket.credentials_file == Some(cluster.home().0.join(path)))
    };
    let mut paths = (region.history.replaced.len() + 1..).map(|generation| home::bucket_keys(&region.name, generation));
    paths.find(|path| !is_used(path)).unwrap_or_default()
}

async fn try_everywhere(
    operator: &Operator<'_>,
    region: &Region,
    candidate: &Candidate,
    is_same_bucket: bool,
) -> Result {
    let cluster = operator.cluster;
    candidate.check(is_same_bucket.then_some(&cluster.owner_of_bucket(region)?)).await?;

    let endpoint = enrolment::endpoint(cluster)?;
    let request =
        Request::Try { region: region.name.clone(), candidate: candidate.for_service().into(), is_same_bucket };
    let ask = async |server: &Node| {
        let connection = timeout(DIAL_TIMEOUT, endpoint.dial(&server.address, &server.name)).await.ok()?.ok()?;
        timeout(TRIAL_TIMEOUT, enrolment::ask::<Option<String>>(&connection, &request)).await.ok()?.ok()
    };

    // A server that was removed a moment ago must not get the keys.
    let cluster = &cluster.clone().with_topology(&crate::agreed_topology(operator.client).await?);
    let servers = enrolment::servers(cluster);
    for (Node { name, .. }, answer) in servers.iter().zip(join_all(servers.iter().copied().map(ask)).await) {
        match answer {
            Some(None) => {}
            Some(Some(problem)) => {
                let problem =
                    format!("server {name}, which has its own user and environment, cannot use the bucket: {problem}");
                return Err(Failure::new(ErrorKind::Config, problem));
            }
            None => operator
                .progress
                .warn(format!("server {name} has not tried the bucket, because it is down or of an older release")),
        }
    }
    Ok(())
}

/// A server's answer to [`Request::Try`]. One of another region objects only if it would lose an access that it has.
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
