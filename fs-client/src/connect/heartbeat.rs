//! Heartbeats of a client machine that the servers take off the roster when it has been absent for too long.
//!
//! All processes of the machine share one schedule: the modification time of a file in its directory is the time of the
//! last heartbeat that a server has answered.

use std::time::Duration;

use cluster::config::home::Home;
use cluster::config::{Cluster, Node};
use cluster::error::Result;
use futures::future::join_all;

use super::enrolment::{self, Request};

const FILE_NAME: &str = "heartbeat";
/// The number of heartbeats that are due within the time after which the client would expire.
const HEARTBEATS: u32 = 10;

/// The absence after which this machine expires, or `None` if it never does.
fn absence_max(cluster: &Cluster) -> Option<Duration> {
    cluster
        .enrolment
        .as_ref()?
        .machine
        .absence_max_s
        .map(Duration::from_secs)
}

/// The time since a server has last answered.
fn silence(cluster: &Cluster) -> Option<Duration> {
    cluster
        .home()
        .0
        .join(FILE_NAME)
        .metadata()
        .ok()?
        .modified()
        .ok()?
        .elapsed()
        .ok()
}

/// Records that a server has answered.
fn record_answer(home: &Home) -> Result {
    home.write(FILE_NAME, "\n")
}

/// If a heartbeat is due, sends it to all servers of the machine's region or, if none of those answers, to all others.
pub(super) async fn send_if_due(cluster: &Cluster) -> Result {
    if absence_max(cluster).is_none_or(|max| silence(cluster).is_some_and(|silence| silence < max / HEARTBEATS)) {
        return Ok(());
    }

    let endpoint = enrolment::endpoint(cluster)?;
    let is_near = |server: &&Node| {
        cluster
            .enrolment
            .as_ref()
            .is_some_and(|own| own.region == server.region)
    };
    let (near, far): (Vec<_>, Vec<_>) = enrolment::servers(cluster).into_iter().partition(is_near);
    let mut result = Ok(());
    for servers in [near, far] {
        let calls = Vec::from_iter(
            servers
                .into_iter()
                .map(|server| enrolment::call::<()>(&endpoint, server, &Request::Heartbeat)),
        );
        for answer in join_all(calls).await {
            if answer.is_ok() {
                let _may_be_read_only = record_answer(&cluster.home());
                return answer;
            }
            result = answer;
        }
    }
    result
}
