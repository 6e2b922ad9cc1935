//! Gives new keys to all machines. They travel only between machines on the roster, and never through a log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use admin::roster;
use cluster::config::home::{self, MASTER_KEYS, Secret};
use cluster::config::roster::{Kind, Versions};
use cluster::config::{self, Cluster, Node, Region, template};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::{Bucket, BucketConfig};
use fs_client::connect::enrolment::{self, Request};
use fs_client::connect::members::Members;
use fs_client::{Client, GroupId};
use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{checks, recovery};

/// A client that runs has fetched a new secret within this time.
const PROPAGATION: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A process notices a changed file of keys within this time.
const RELOAD: Duration = Duration::from_secs(1);

/// Stores secrets on the servers, and returns the names of those that have them. Fails without a quorum of `global`.
pub(crate) async fn spread(client: &Client, cluster: &Cluster, secrets: &[Secret]) -> Result<BTreeSet<String>> {
    let endpoint = enrolment::endpoint(cluster)?;
    let request = Request::Store { secrets: secrets.into(), topology_version: cluster.topology_version };
    let store =
        async |server: &Node| enrolment::call(&endpoint, server, &request).await.ok().map(|()| server.name.clone());
    let (stored, members) =
        tokio::join!(join_all(enrolment::servers(cluster).into_iter().map(store)), Members::ask(client, cluster));

    let holders = BTreeSet::from_iter(stored.into_iter().flatten());
    let voters = members.voters(GroupId::GLOBAL);
    if 2 * voters.iter().filter(|voter| holders.contains(&voter.name)).count() <= voters.len() {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            "too few servers have stored the new keys: keep the old ones valid, see `globalfs status`, and repeat the command",
        ));
    }
    Ok(holders)
}

/// Makes a file the secret at `path`. Returns the names of the machines that need it, and are not known to have it.
async fn publish(
    client: &Client,
    cluster: &Cluster,
    path: &str,
    file: &Path,
    progress: &Progress,
) -> Result<Vec<String>> {
    // A machine that was removed a moment ago must not get it, and without a quorum nobody does.

    let cluster = &roster::change(client, cluster, |_| Ok(())).await?;
    let secret = checks::secret_from(file, path.into(), roster::of(cluster)?.secrets.get(path).copied().unwrap_or(0))?;
    let version = secret.version;
    let mut holders = spread(client, cluster, &[secret]).await?;

    let raise = |roster: &mut config::roster::Roster| {
        roster.secrets.entry(path.into()).and_modify(|known| *known = version.max(*known)).or_insert(version);
        Ok(())
    };
    let cluster = &roster::change(client, cluster, raise).await?;
    recovery::update(cluster).await?;
    progress.notice(format!("the recovery file has changed: save {} again", recovery::path(cluster).display()));

    let machines = roster::of(cluster)?.machines.values();
    let mut lacking =
        Vec::from_iter(machines.filter(|machine| home::is_for(Kind::Client, path) || machine.kind == Kind::Server));
    let counter = progress.count("machines");
    let total = lacking.len();
    counter.set_total(total as u64);

    let endpoint = enrolment::endpoint(cluster)?;
    let until = Instant::now() + PROPAGATION;
    loop {
        lacking.retain(|machine| !holders.contains(&machine.name));
        counter.set_done((total - lacking.len()) as u64);
        if Instant::now() > until || lacking.iter().all(|machine| machine.kind != Kind::Client) {
            sleep(RELOAD).await;
            return Ok(lacking.iter().map(|machine| format!("{} ({})", machine.name, machine.kind)).collect());
        }

        sleep(POLL_INTERVAL).await;
        let ask = |server| enrolment::call::<BTreeMap<String, Versions>>(&endpoint, server, &Request::Holders);
        let reports = join_all(enrolment::servers(cluster).into_iter().map(ask)).await.into_iter().flatten().flatten();
        holders.extend(reports.filter(|(_, has)| has.get(path) >= Some(&version)).map(|(name, _)| name));
    }
}

/// Tries new keys on a region's bucket, and gives them to all machines. Returns those that still lack them.
pub async fn rotate(
    client: &Client,
    cluster: &Cluster,
    region: &Region,
    keys: &Path,
    progress: &Progress,
) -> Result<Vec<String>> {
    let name = &region.name;
    let mut paths = roster::of(cluster)?.secrets.keys();
    let Some(path) = paths.find(|path| region.bucket.credentials_file == Some(cluster.home().0.join(path))) else {
        return Err(Failure::new(
            ErrorKind::Config,
            format!("the cluster keeps no keys for the bucket of {name}: name the bucket with --bucket too"),
        ));
    };

    let trying = async {
        let owner = cluster.owner_of_bucket(region)?;
        let bucket = Bucket::configure(&BucketConfig { credentials_file: Some(keys.into()), ..region.bucket.clone() })?;
        bucket
            .stamp_id(&owner)
            .await?
            .ok_or_else(|| anyhow::anyhow!("they lead to a bucket without this region's stamp"))?;
        bucket.has_blobs().await?;
        Result::<_>::Ok(bucket.check().await?)
    };
    trying.await.map_err(|failure| failure.error).or_kind_with(ErrorKind::Config, || {
        format!("nothing was changed, because the keys in {} do not work", keys.display())
    })?;
    publish(client, cluster, path, keys, progress).await
}

/// The file of keys that a bucket's table names, if the cluster must give it to its other machines.
pub fn keys_in(cluster: &Cluster, bucket: &str) -> Option<PathBuf> {
    let file = config::bucket_option(bucket).ok()?.credentials_file?;
    cluster.roster.is_some().then(|| cluster.home().0.join(file))
}

/// Gives all machines the keys of a region's next bucket, and returns that bucket as a table which names them.
pub async fn prepare_bucket(
    client: &Client,
    cluster: &Cluster,
    region: &Region,
    bucket: &str,
    keys: &Path,
    progress: &Progress,
) -> Result<String> {
    let mut bucket = BucketConfig { credentials_file: Some(keys.into()), ..config::bucket_option(bucket)? };
    Bucket::open(&bucket).await.or_kind(ErrorKind::Config)?;

    // A repeated command may have switched the region already.
    let is_new = config::place_of(&bucket) != config::place_of(&region.bucket);
    let path = home::bucket_keys(&region.name, region.history.replaced.len() + usize::from(is_new));
    publish(client, cluster, &path, keys, progress).await?;
    bucket.credentials_file = Some(path.into());
    Ok(template::inline_table(&bucket))
}

/// Gives this server's master keys to the others. Returns those that still lack them.
pub async fn share_master_keys(client: &Client, cluster: &Cluster, progress: &Progress) -> Result<Vec<String>> {
    publish(client, cluster, MASTER_KEYS, &cluster.key_file(), progress).await
}
