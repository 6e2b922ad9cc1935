//! Requests to all nodes of a region: waits until its replicas have a group's log, and a mirror's reports of open
//! files.
//!
//! A commit is durable on a quorum, which may lie within one region. Under a policy with `sync`, a file must outlive
//! the loss of regions, so `close` and `fsync` wait until enough regions have each group's log up to the client's
//! clock. `client_core::copies` decides which regions count. A region *confirms* by answering a read at that clock.
//!
//! The wait for the file's own group, its *home*, lasts until the deadline. The wait for another group may end early,
//! if that group loses its quorum: its replicas may then never get its last entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use client_core::copies::{Writer, log_need, may_give_up};
use client_core::session::Expect;
use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use futures::stream::FuturesUnordered;
use metadata::wire::protocol::{Reply, Request};
use metadata::wire::read::ReadOp;
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, LogIndex, VectorClock};
use parking_lot::Mutex;

use super::Engine;
use super::link::Link;
use super::volume::Volume;
use crate::enough::enough;
use crate::error::{Error, Result};
use crate::waiting;

/// The pause before nodes are asked again.
const PAUSE: Duration = Duration::from_millis(20);
/// Open files in one report.
const REPORTED_MAX: usize = 1 << 14;
/// A voter of a third region that is silent for this long no longer holds up files with `sync`.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A clock's index and newest effect in one group.
type Position = (LogIndex, LogIndex);

/// The position up to which each region is known to have each group's log. The entry without a region is the position
/// up to which waiting was given up, because the group had lost its quorum.
#[derive(Default)]
pub(super) struct Confirmed(Mutex<BTreeMap<(GroupId, Option<String>), Position>>);

impl Confirmed {
    fn has(&self, group: GroupId, region: Option<&String>, (index, effect): Position) -> bool {
        self.0
            .lock()
            .get(&(group, region.cloned()))
            .is_some_and(|known| known.0 >= index && known.1 >= effect)
    }

    fn note(&self, group: GroupId, region: Option<&String>, position: Position) {
        let mut all = self.0.lock();
        let known = all.entry((group, region.cloned())).or_insert(position);
        *known = (known.0.max(position.0), known.1.max(position.1));
    }
}

impl Engine {
    fn links_in(&self, region: &str) -> Vec<Arc<Link>> {
        self.links
            .all()
            .into_iter()
            .filter(|link| link.node.region == region)
            .collect()
    }

    /// The links to a group's voters.
    fn voter_links(&self, group: GroupId) -> Result<Vec<Arc<Link>>> {
        let voters = self.group(group)?.route().voters();
        Ok(voters.into_iter().filter_map(|voter| self.links.get(voter)).collect())
    }

    pub(super) fn voter_regions(&self, group: GroupId) -> Result<Vec<String>> {
        Ok(self
            .voter_links(group)?
            .iter()
            .map(|link| link.node.region.clone())
            .collect())
    }

    /// Whether the region has a replica of the group. If none is known, the region's nodes are asked, because this
    /// client may not have heard of a new learner yet.
    pub(super) async fn has_replica_in(&self, region: &str, group: GroupId) -> Result<bool> {
        let members = self.group(group)?.route().members();
        let is_known = members
            .into_iter()
            .filter_map(|id| self.links.get(id))
            .any(|link| link.node.region == region);
        Ok(is_known || self.await_replica(region, group, &VectorClock::default()).await?)
    }

    /// See [`Volume::await_followers`].
    pub(super) async fn await_all_replicas(&self, group: GroupId) -> Result<()> {
        let members = self.group(group)?.route().members();
        let links = members.into_iter().filter_map(|member| self.links.get(member));
        let regions = BTreeSet::from_iter(links.map(|link| link.node.region.clone()));
        let clock = self.clock().only(group);
        try_join_all(regions.iter().map(|region| self.await_replica(region, group, &clock)))
            .await
            .map(drop)
    }

    /// See [`Volume::await_regions`].
    pub(super) async fn await_clock_in(&self, policy: &[String], losses: usize, home: GroupId) -> Result<()> {
        let mut current = self.dispatcher.confirmed.subscribe();
        loop {
            let confirmed = current.borrow_and_update().clone();
            tokio::select! {
                biased;
                // A failover has changed the clock and the voters, so the wait starts again.
                _ = current.changed() => {}
                result = self.await_groups(&confirmed, policy, losses, home) => return result,
            }
        }
    }

    /// Waits for `home`, and for every group in the client's clock that still exists.
    async fn await_groups(&self, confirmed: &Confirmed, policy: &[String], losses: usize, home: GroupId) -> Result<()> {
        self.await_current_members(home).await?;
        let clock = self.clock();
        let present = self.groups();
        let writer = &Writer {
            local: &self.config.region,
            policy,
            losses,
            home: &self.voter_regions(home)?,
        };
        let seen = clock
            .iter()
            .map(|(group, _)| group)
            .filter(|group| present.contains(group));
        let groups: BTreeSet<GroupId> = seen.chain([home]).collect();
        let waits = groups
            .into_iter()
            .map(|group| self.await_group(confirmed, writer, group, &clock, group == home));
        try_join_all(waits).await.map(drop)
    }

    /// Returns when enough regions have one group's log up to `clock`, or the wait for that group is given up.
    async fn await_group(
        &self,
        confirmed: &Confirmed,
        writer: &Writer<'_, String>,
        group: GroupId,
        clock: &VectorClock,
        is_home: bool,
    ) -> Result<()> {
        self.await_current_members(group).await?;
        let (voters, seen) = (self.voter_regions(group)?, (clock.index(group), clock.effects(group)));

        // `need.count` of the regions in `need.among` must confirm. Those that have done so before are not asked again.
        let mut need = log_need(writer, &voters);
        let known = need
            .among
            .extract_if(.., |region| confirmed.has(group, Some(region), seen))
            .count();
        need.count = need.count.saturating_sub(known);

        // `enough` asks the regions concurrently. One without a replica is exempt, unless the policy requires it to
        // have the file's own group.
        let copied = enough(need, |region| async move {
            let has_replica = self.await_replica(&region, group, clock).await?;
            if has_replica {
                confirmed.note(group, Some(&region), seen);
            } else if is_home && writer.policy.contains(&region) {
                let remedy = format!("run `globalfs region follow {region}`");
                return Err(Error::Config(format!(
                    "a file waits for region {region}, which has no replica of group {group}: {remedy}"
                )));
            }
            Ok(has_replica)
        });

        if is_home || !may_give_up(writer, &voters) {
            return copied.await;
        }
        if confirmed.has(group, None, seen) {
            return Ok(());
        }
        tokio::select! {
            copied = copied => copied,
            lost = self.await_lost_quorum(group) => lost.map(|()| confirmed.note(group, None, seen)),
        }
    }

    /// Waits until the client knows the group's members since its last failover. A failover changes the voters, and
    /// their regions decide which other regions must confirm.
    async fn await_current_members(&self, group: GroupId) -> Result<()> {
        let since = waiting::since();
        while !self.core().knows_current_members(group) {
            if since.elapsed() >= self.config.patience() {
                let why = "no node has reported the group's members since its failover".into();
                return Err(Error::Timeout {
                    group,
                    elapsed_ms: since.elapsed().as_millis() as u64,
                    why,
                });
            }
            self.dispatcher.refresh_members.notify_one();
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns when no majority of a group's voters answers.
    async fn await_lost_quorum(&self, group: GroupId) -> Result<()> {
        let patience = SILENCE_MAX.min(self.config.patience() / 4);
        loop {
            tokio::time::sleep(patience / 2).await;
            let (links, until) = (self.voter_links(group)?, Instant::now() + patience);
            let answers = join_all(
                links
                    .iter()
                    .map(|link| link.call(Request::Members, Expect::Other, until)),
            )
            .await;
            if 2 * answers.iter().flatten().count() <= links.len() {
                return Ok(());
            }
        }
    }

    /// Returns true when a replica in the region has the group's log up to `clock`, or false if the region has no
    /// replica. An answer to a read proves durability, because a replica answers only from entries that are on its
    /// disk.
    async fn await_replica(&self, region: &str, group: GroupId, clock: &VectorClock) -> Result<bool> {
        let since = waiting::since();
        let deadline = since + self.config.patience();
        loop {
            let (links, until) = (
                self.links_in(region),
                deadline.min(Instant::now() + self.config.timeouts.attempt),
            );
            let (session, op) = (self.core().id(), ReadOp::Usage);
            let request = Request::Read {
                group,
                session,
                clock: clock.clone(),
                linearizable: false,
                op,
            };
            let mut answers: FuturesUnordered<_> = links
                .iter()
                .map(|link| link.call(request.clone(), Expect::Confirmation(group), until))
                .collect();
            let mut may_have_replica = false;
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(Reply::Read { .. }) => return Ok(true),
                    Ok(Reply::UnknownGroup { .. }) => {}
                    Ok(_) | Err(_) => may_have_replica = true,
                }
            }

            if !may_have_replica {
                return Ok(false);
            }
            if Instant::now() + PAUSE >= deadline {
                let elapsed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
                let why =
                    format!("a file waits for the group's replica in region {region}, which lags or is unreachable");
                return Err(Error::Timeout { group, elapsed_ms, why });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Tells the nodes of this region which files are open here.
    pub async fn report_open(&self, open: &[InodeId]) {
        let until = Instant::now() + self.config.timeouts.attempt;
        let report = |link: Arc<Link>| async move {
            for inodes in open.chunks(REPORTED_MAX) {
                if link.connected(until).await.is_ok() {
                    let _next_time = link.call(Request::Open(inodes.to_vec()), Expect::Other, until).await;
                }
            }
        };
        join_all(self.links_in(&self.config.region).into_iter().map(report)).await;
    }
}
