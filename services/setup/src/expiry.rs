//! Takes clients off the roster that have been gone for longer than their token allows.
//!
//! An autoscaling fleet discards its clients without notice, and they would fill the roster. So clients that can expire
//! send heartbeats, and the server that leads `global` asks all servers how long each client has been silent.
//!
//! A client expires when no server that answers has heard from it for the allowed time. The answering servers must
//! include half of those in the client's region, because a region that is cut off goes on working. Servers count only
//! their own uptime, so neither a wrong date nor an outage of the cluster expires anybody.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::roster;
use cluster::config::roster::{Machine, Roster};
use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use fs_client::connect::enrolment::{self, Request};
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::as_operator;

/// The pause between two searches for expired clients.
const INTERVAL: Duration = Duration::from_secs(10);

/// How long a server has not heard from each client, by the id of the client's key.
type Silences = BTreeMap<String, Duration>;

/// When this server last heard from each client that can expire. For a client that it has never heard from, the time
/// when it was first asked about that client.
#[derive(Default)]
pub(crate) struct LastHeard(BTreeMap<String, Instant>);

impl LastHeard {
    /// Records a heartbeat of the client whose key has this id.
    pub fn note(&mut self, id: String) {
        self.0.insert(id, Instant::now());
    }

    /// The silence of each client that can expire. Forgets the clients that have left the roster.
    pub fn silences(&mut self, roster: &Roster) -> Silences {
        self.0.retain(|id, _| roster.machines.contains_key(id));
        expiring(roster)
            .map(|(id, _)| {
                (
                    id.clone(),
                    self.0.entry(id.clone()).or_insert_with(Instant::now).elapsed(),
                )
            })
            .collect()
    }
}

/// The clients that can expire, with the ids of their keys.
fn expiring(roster: &Roster) -> impl Iterator<Item = (&String, &Machine)> {
    roster
        .machines
        .iter()
        .filter(|(_, machine)| machine.absence_max_s.is_some())
}

/// One server's region, and its answer if it has given one.
struct Report<'a> {
    region: &'a str,
    silences: Option<Silences>,
}

fn has_expired(id: &str, client: &Machine, reports: &[Report<'_>]) -> bool {
    let near = reports
        .iter()
        .filter(|report| client.region.as_deref() == Some(report.region));
    let is_region_heard = 2 * near.clone().filter(|report| report.silences.is_some()).count() >= near.count();

    // The shortest silence counts. A server that does not know the client yet prevents its expiry.
    let answers = reports.iter().filter_map(|report| report.silences.as_ref());
    let silence = answers
        .map(|silences| silences.get(id).map_or(0, Duration::as_secs))
        .min();
    is_region_heard
        && silence
            .zip(client.absence_max_s)
            .is_some_and(|(silence, max)| silence > max)
}

/// Removes expired clients whenever this server leads the global group. Never returns.
pub(crate) async fn run(present: watch::Receiver<Cluster>, leads: watch::Receiver<bool>) {
    loop {
        sleep(INTERVAL).await;

        let cluster = present.borrow().clone();
        let is_leader = *leads.borrow();
        if is_leader && let Err(failure) = round(&cluster).await {
            tracing::warn!(
                problem = failure.message(),
                "cannot remove expired clients; trying again later"
            );
        }
    }
}

async fn round(cluster: &Cluster) -> Result {
    let Some(roster) = cluster
        .roster
        .as_deref()
        .filter(|roster| expiring(roster).next().is_some())
    else {
        return Ok(());
    };

    let endpoint = enrolment::endpoint(cluster)?;
    let mut servers = enrolment::servers(cluster);
    servers.retain(|server| cluster.region(&server.region).is_ok_and(Region::is_in_use));
    let answers = join_all(
        servers
            .iter()
            .map(|server| enrolment::call(&endpoint, server, &Request::Silences)),
    )
    .await;
    let reports = Vec::from_iter(
        servers
            .into_iter()
            .zip(answers)
            .map(|(Node { region, .. }, answer)| Report {
                region,
                silences: answer.ok(),
            }),
    );

    let expired = BTreeMap::from_iter(expiring(roster).filter(|(id, client)| has_expired(id, client, &reports)));
    if expired.is_empty() {
        return Ok(());
    }

    let remove = |roster: &mut Roster| roster.machines.retain(|id, _| !expired.contains_key(id));
    as_operator(cluster, async |client| roster::note(client, cluster, remove).await).await?;
    for client in expired.values() {
        tracing::info!(client = client.name, "a client has expired");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cluster::config::roster::Kind;

    use super::*;

    #[test]
    fn client_expires_only_if_its_region_answers_and_no_server_has_heard_it() {
        let client = Machine {
            name: "app".into(),
            kind: Kind::Client,
            token: None,
            region: Some("eu".into()),
            absence_max_s: Some(60),
        };
        let expires = |seconds: [Option<u64>; 4]| {
            let silences = seconds.map(|seconds| Some([("id".into(), Duration::from_secs(seconds?))].into()));
            let reports = ["us", "eu", "eu", "eu"]
                .into_iter()
                .zip(silences)
                .map(|(region, silences)| Report { region, silences });
            has_expired("id", &client, &Vec::from_iter(reports))
        };

        assert!(expires([None, Some(61), Some(61), None]));
        assert!(!expires([Some(5), Some(61), Some(61), Some(61)]));
        assert!(!expires([Some(61), Some(61), None, None]));
        assert!(!has_expired("id", &client, &[]));
    }
}
