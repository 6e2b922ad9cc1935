//! Gives new keys to all machines. A *secret* is a file of keys with a version.
//!
//! Secrets travel only between machines on the roster, and never through a log, because a former server can decrypt the
//! backup. The roster has only their versions. A new secret is first stored on a majority of the voters of `global`.
//! Then its version is raised in the roster, and each machine with an older version fetches it from a server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use admin::operator::Operator;
use admin::{roster, source};
use cluster::config::home::{self, MASTER_KEYS, Secret};
use cluster::config::roster::{Kind, Versions};
use cluster::config::{self, Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;

use fs_client::connect::enrolment::{self, Request};
use fs_client::connect::members::Members;
use fs_client::{Client, GroupId};
use futures::future::join_all;
use metadata::wire::sources::SourceState;
use tokio::time::{Instant, sleep};

use crate::{checks, files, recovery};

/// A client that runs has fetched a new secret within this time.
const PROPAGATION: Duration = Duration::from_secs(12);
/// How often the servers are asked which machines have fetched the secret.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A process notices a changed file of keys within this time.
const RELOAD: Duration = Duration::from_secs(1);

/// Stores secrets on the servers, and returns the names of those that have them. Fails unless these include a majority
/// of the voters of `global`.
pub(crate) async fn spread(client: &Client, cluster: &Cluster, secrets: &[Secret]) -> Result<BTreeSet<String>> {
    let endpoint = enrolment::endpoint(cluster)?;
    let request = Request::Store {
        secrets: secrets.into(),
        topology_version: cluster.topology_version,
    };
    let store = async |server: &Node| {
        enrolment::call(&endpoint, server, &request)
            .await
            .ok()
            .map(|()| server.name.clone())
    };
    let (stored, members) = tokio::join!(
        join_all(enrolment::servers(cluster).into_iter().map(store)),
        Members::ask(client, cluster)
    );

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

/// Commits a secret. Returns the names of the machines that need it, and are not known to have it.
pub(crate) async fn publish(
    client: &Client,
    cluster: &Cluster,
    mut secret: Secret,
    progress: &Progress,
) -> Result<Vec<String>> {
    // This empty change reads the current roster: a machine that was removed a moment ago must not get the secret, and
    // without a quorum nobody does.
    let cluster = &roster::change(client, cluster, |_| Ok(())).await?;
    let path = &secret.path.clone();
    let known = roster::of(cluster)?.secrets.get(path).copied().unwrap_or(0);

    secret.version = secret.version.max(known + 1);
    let version = secret.version;
    let mut holders = spread(client, cluster, &[secret]).await?;

    let raise = |roster: &mut config::roster::Roster| {
        roster
            .secrets
            .entry(path.into())
            .and_modify(|known| *known = version.max(*known))
            .or_insert(version);

        Ok(())
    };
    let cluster = &roster::change(client, cluster, raise).await?;
    recovery::update(cluster).await?;
    progress.notice(format!(
        "the recovery file has changed: save {} again",
        recovery::path(cluster).display()
    ));

    let machines = roster::of(cluster)?.machines.values();
    let mut lacking =
        Vec::from_iter(machines.filter(|machine| home::is_for(Kind::Client, path) || machine.kind == Kind::Server));
    let counter = progress.count("machines");
    let total = lacking.len();
    counter.set_total(total as u64);

    // Wait until all clients have fetched the secret, or until those that run must have.
    let endpoint = enrolment::endpoint(cluster)?;
    let until = Instant::now() + PROPAGATION;
    loop {
        lacking.retain(|machine| !holders.contains(&machine.name));
        counter.set_done((total - lacking.len()) as u64);
        if Instant::now() > until || lacking.iter().all(|machine| machine.kind != Kind::Client) {
            sleep(RELOAD).await;
            // A newer version has replaced these keys, unless they are master keys, which are only ever added.
            if path != MASTER_KEYS && cluster.home().versions().get(path) > Some(&version) {
                let problem = "another command has changed these keys meanwhile: delete none, and repeat the right one";
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }

            return Ok(lacking
                .iter()
                .map(|machine| format!("{} ({})", machine.name, machine.kind))
                .collect());
        }

        sleep(POLL_INTERVAL).await;
        let ask = |server| enrolment::call::<BTreeMap<String, Versions>>(&endpoint, server, &Request::Holders);
        let reports = join_all(enrolment::servers(cluster).into_iter().map(ask))
            .await
            .into_iter()
            .flatten()
            .flatten();
        holders.extend(
            reports
                .filter(|(_, has)| has.get(path) >= Some(&version))
                .map(|(name, _)| name),
        );
    }
}

/// Gives this server's master keys to the other servers. Returns the servers that still lack them.
pub async fn share_master_keys(client: &Client, cluster: &Cluster, progress: &Progress) -> Result<Vec<String>> {
    let secret = checks::secret(MASTER_KEYS.into(), files::read_input(&cluster.key_file())?);
    publish(client, cluster, secret, progress).await
}

/// Empties the keys of a removed source on all machines, so that those that join later do not get them either.
///
/// The secret stays on the roster, because its version must go on rising if the source comes back.
pub async fn withdraw_source_keys(operator: &Operator<'_>, source: &str) -> Result {
    let cluster = &source::newest_cluster(operator).await?;
    let path = home::source_keys(source);
    let is_shared = cluster
        .token_roster()
        .is_some_and(|roster| roster.secrets.contains_key(&path));
    if !is_shared || !is_removed(cluster, source) {
        return Ok(());
    }
    enrolment::refresh(cluster).await?;
    if cluster
        .home()
        .0
        .join(&path)
        .metadata()
        .is_ok_and(|file| file.len() == 0)
    {
        return Ok(());
    }

    publish(
        operator.client,
        cluster,
        checks::secret(path, Vec::new()),
        operator.progress,
    )
    .await?;
    if is_removed(&source::newest_cluster(operator).await?, source) {
        return Ok(());
    }
    let problem = format!(
        "source {source} was imported again while its keys were withdrawn: keep its objects, and repeat that import \
         with --keys and --replace-keys"
    );
    Err(Failure::new(ErrorKind::Conflict, problem))
}

fn is_removed(cluster: &Cluster, source: &str) -> bool {
    cluster
        .sources
        .get(source)
        .is_some_and(|entry| entry.state == SourceState::Removed)
}
