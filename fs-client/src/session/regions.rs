//! Requests to all nodes of one region.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use client_core::session::Expect;
use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use futures::stream::FuturesUnordered;
use metadata::wire::protocol::{DIALECT_OF_MIRRORS, Reply, Request};
use metadata::wire::read::ReadOp;
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, VectorClock};

use super::Engine;
use super::link::Link;
use super::volume::Volume;
use crate::error::{Error, Result};
use crate::waiting;

const PAUSE: Duration = Duration::from_millis(20);
/// Open files in one report.
const REPORTED_MAX: usize = 1 << 14;

impl Engine {
    fn links_in(&self, region: &str) -> Vec<Arc<Link>> {
        self.links.all().into_iter().filter(|link| link.node.region == region).collect()
    }

    /// See [`Volume::await_region`].
    pub(super) async fn await_clock_in(&self, region: &str, home: GroupId) -> Result<()> {
        let (clock, present) = (self.clock(), self.groups());
        let seen = clock.iter().map(|(group, _)| group).filter(|group| present.contains(group));
        let groups: BTreeSet<GroupId> = seen.chain([home]).collect();
        let waits = groups.into_iter().map(|group| self.await_replica(region, group, &clock, group == home));
        try_join_all(waits).await.map(drop)
    }

    /// A replica answers only from entries that are on its disk.
    async fn await_replica(&self, region: &str, group: GroupId, clock: &VectorClock, is_needed: bool) -> Result<()> {
        let since = waiting::since();
        let deadline = since + self.config.patience();
        loop {
            let (links, until) = (self.links_in(region), deadline.min(Instant::now() + self.config.timeouts.attempt));
            let (session, op) = (self.core().id(), ReadOp::Usage);
            let request = Request::Read { group, session, clock: clock.clone(), linearizable: false, op };
            let mut answers: FuturesUnordered<_> =
                links.iter().map(|link| link.call(request.clone(), Expect::Other, until)).collect();
            let mut may_have_replica = false;
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(Reply::Read { .. }) => return Ok(()),
                    Ok(Reply::UnknownGroup { .. }) => {}
                    Ok(_) | Err(_) => may_have_replica = true,
                }
            }
            match (may_have_replica, is_needed) {
                (false, false) => return Ok(()),
                (false, true) => {
                    let remedy = format!("run `globalfs region follow {region}`");
                    return Err(Error::Config(format!(
                        "a file waits for region {region}, which has no replica of group {group}: {remedy}"
                    )));
                }
                (true, _) if Instant::now() + PAUSE >= deadline => {
                    let elapsed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
                    let why = format!(
                        "a file waits for the group's replica in region {region}, which lags or is \
                     unreachable"
                    );
                    return Err(Error::Timeout { group, elapsed_ms, why });
                }
                (true, _) => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// Tells the nodes of this region which files are open here.
    pub async fn report_open(&self, open: &[InodeId]) {
        let until = Instant::now() + self.config.timeouts.attempt;
        let report = |link: Arc<Link>| async move {
            for inodes in open.chunks(REPORTED_MAX) {
                if link.connected(until).await.is_ok() && link.dialect() >= Some(DIALECT_OF_MIRRORS) {
                    let _next_time = link.call(Request::Open(inodes.to_vec()), Expect::Other, until).await;
                }
            }
        };
        join_all(self.links_in(&self.config.region).into_iter().map(report)).await;
    }
}
