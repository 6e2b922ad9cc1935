//! Keeps the groups' members and the nodes' addresses up to date. The configuration only says which nodes to ask first.
//!
//! A background task asks a few nodes at intervals for their `Directory`. That is a report, not a directory of files:
//! it has the members of each group, and how far the node's replicas have applied their logs. A replica *lags* if it
//! is far behind what the client has seen. It is read again once it has applied all that was seen before a question.
//!
//! If something suggests a change, such as a new connection or a hint from a failed attempt, the task starts a round
//! early and asks more nodes. Other questions to a single node are here too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use client_core::call::NoReply;
use client_core::group::Group;
use client_core::session::Expect;
use metadata::wire::operate::{Directory, GroupMembers, NodeAddress};
use metadata::wire::protocol::{Reply, Request};
use metadata::wire::read::{ReadOp, ReadResult};
use multicast::ids::{GroupId, ReplicaId, VectorClock};
use net::Endpoint;
use parking_lot::RwLock;

use super::dispatch::Dispatcher;
use super::link::Link;
use super::{Engine, Permits};
use crate::config::NodeInfo;
use crate::error::{Error, Result};

/// The shortest time between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(500);
/// The time between two rounds while nothing suggests a change.
const INTERVAL: Duration = Duration::from_secs(5);
/// The time that a node has to answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often a call asks again for a group that no node has reported yet.
const DISCOVERY_PAUSE: Duration = Duration::from_millis(300);
/// Bounds the memory that reports of nodes can take.
const NODES_MAX: usize = 4096;

/// The links to all known nodes.
pub struct Links {
    endpoint: Endpoint,
    dispatcher: Arc<Dispatcher>,
    links: RwLock<BTreeMap<ReplicaId, Arc<Link>>>,
}

impl Links {
    /// Creates links to the nodes of the configuration. Must be called inside a tokio runtime.
    pub fn new(nodes: &[NodeInfo], endpoint: Endpoint, dispatcher: Arc<Dispatcher>) -> Links {
        let links = Links {
            endpoint,
            dispatcher,
            links: RwLock::default(),
        };
        for node in nodes {
            links.add(node.clone());
        }
        links
    }

    pub fn get(&self, id: ReplicaId) -> Option<Arc<Link>> {
        self.links.read().get(&id).cloned()
    }

    pub fn all(&self) -> Vec<Arc<Link>> {
        self.links.read().values().cloned().collect()
    }

    pub fn have_heard(&self) -> bool {
        self.endpoint.has_heard()
    }

    fn add(&self, node: NodeInfo) {
        let mut links = self.links.write();
        if links.len() < NODES_MAX && !links.contains_key(&node.number) {
            let number = node.number;
            links.insert(
                number,
                Link::spawn(node, self.endpoint.clone(), self.dispatcher.clone()),
            );
        }
    }
}

impl Engine {
    /// Waits until a node has reported the members of a group that was founded since this client began.
    pub(super) async fn discover(&self, group: GroupId) -> Result<()> {
        self.check_admitted()?;
        let started = Instant::now();
        while !self.core().groups().contains_key(&group) {
            if started.elapsed() >= self.config.patience() {
                let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                let why = "no node has reported the group's members".into();
                return Err(Error::Timeout { group, elapsed_ms, why });
            }
            let met = self.dispatcher.new_members.notified();
            // A node that is asked for a group that it does not know asks its peers.
            for link in self.links.all() {
                let (session, clock, op) = (self.core().id(), VectorClock::new(), ReadOp::Usage);
                link.post(
                    Request::Read {
                        group,
                        session,
                        clock,
                        linearizable: false,
                        op,
                    },
                    Expect::Other,
                );
            }
            self.dispatcher.refresh_members.notify_one();
            let _met_or_not = tokio::time::timeout(DISCOVERY_PAUSE, met).await;
        }
        Ok(())
    }

    /// Starts the task that asks nodes for the groups' members.
    pub(super) fn spawn_directory(self: &Arc<Self>) {
        let (weak, dispatcher) = (Arc::downgrade(self), self.dispatcher.clone());
        tokio::spawn(async move {
            let mut interval = INTERVAL;
            loop {
                let suspects_change = tokio::time::timeout(interval, dispatcher.refresh_members.notified())
                    .await
                    .is_ok();
                if !ask_around(&weak, suspects_change).await {
                    return;
                }
                tokio::time::sleep(PAUSE).await;
                let Some(engine) = weak.upgrade() else { return };

                // No read goes to a lagging voter, however near, until it is known to have caught up. So rounds are
                // frequent while a voter lags.
                interval = if engine.lagging().is_empty() { INTERVAL } else { PAUSE };
            }
        });
    }

    /// The connected nodes that have a lagging voter.
    fn lagging(&self) -> BTreeSet<ReplicaId> {
        let lagging = self.core().groups().values().flat_map(|group| group.route().lagging());
        let is_connected = |id: &ReplicaId| self.links.get(*id).is_some_and(|link| link.connection().is_some());
        lagging.filter(is_connected).collect()
    }

    /// The nodes to ask. These are always one connected node, lagging voters, and near learners, whose reports say
    /// whether they can serve reads. If a change is suspected, all connected nodes are asked. If some group then has no
    /// readable voter, all nodes are asked: a far learner may be readable.
    fn informants(&self, suspects_change: bool) -> BTreeSet<ReplicaId> {
        let routes = || self.core().groups().values().map(|group| group.route());
        let mut asked: BTreeSet<ReplicaId> = routes().flat_map(|route| route.near_learners()).collect();
        let links = self.links.all();
        let connected = || {
            links
                .iter()
                .filter(|link| link.connection().is_some())
                .map(|link| link.node.number)
        };
        asked.extend(self.lagging());
        if !suspects_change {
            asked.extend(connected().next());
            return asked;
        }

        let lacks_readable_voter = routes().any(|route| {
            route
                .voters()
                .iter()
                .all(|&id| !self.may_be_up(id) || route.is_lagging(id))
        });
        match lacks_readable_voter {
            true => asked.extend(links.iter().map(|link| link.node.number)),
            false => asked.extend(connected()),
        }
        asked
    }

    /// Applies a node's report. `seen_before` is the client's clock from before the question.
    pub(super) fn learn_directory(&self, from: ReplicaId, directory: &Directory, seen_before: &VectorClock) {
        for NodeAddress {
            number,
            name,
            region,
            address,
        } in &directory.nodes
        {
            self.links.get(*number).inspect(|link| link.learn_address(address));
            let (name, region, address) = (name.clone(), region.clone(), address.clone());
            self.links.add(NodeInfo {
                number: *number,
                name,
                region,
                address,
            });
        }

        let session = self.core();
        let is_local = |id| self.links.get(id).map(|link| link.node.region == self.config.region);
        for &GroupMembers {
            group,
            ref members,
            applied,
        } in &directory.groups
        {
            self.permits.add(group, Permits::new(&self.config.limits));
            if session.handle_members(group, members, is_local) {
                tracing::info!(%group, version = members.version, "learned the group's new members");
                self.dispatcher.new_members.notify_waiters();
            }
            session.handle_applied(group, from, applied, seen_before.index(group));
            if session.groups().get(&group).is_some_and(Group::has_stream) {
                self.choose_stream(group);
            }
        }
    }

    /// Reads one node's replica outside the session's causal order.
    pub async fn read_at(&self, node: ReplicaId, group: GroupId, op: ReadOp) -> Result<ReadResult> {
        let link = self.link(node)?;
        let refused = |why: String| Error::Refused {
            node: link.node.name.clone(),
            why,
        };
        link.connected(Instant::now() + PATIENCE).await.map_err(unanswered)?;
        let (session, clock) = (self.core().id(), VectorClock::new());
        match self
            .ask_node(
                node,
                Request::Read {
                    group,
                    session,
                    clock,
                    linearizable: false,
                    op,
                },
            )
            .await?
        {
            Reply::Read { result, .. } => Ok(result),
            _ => Err(refused(format!("the node has no readable replica of group {group}"))),
        }
    }

    /// A question to one node that it answers by itself.
    pub(super) async fn ask_node(&self, node: ReplicaId, request: Request) -> Result<Reply> {
        let until = Instant::now() + self.config.timeouts.attempt;
        let answer = self.link(node)?.call(request, Expect::Other, until).await;
        answer.map_err(unanswered)
    }
}

fn unanswered(why: NoReply) -> Error {
    Error::Net(Arc::new(net::Error::Lost(why.to_string())))
}

/// One round of questions. False if the engine is gone.
async fn ask_around(weak: &Weak<Engine>, suspects_change: bool) -> bool {
    let Some(engine) = weak.upgrade() else { return false };
    let mut asking = Vec::new();
    for link in engine
        .informants(suspects_change)
        .into_iter()
        .filter_map(|id| engine.links.get(id))
    {
        let weak = weak.clone();
        asking.push(tokio::spawn(async move {
            // The clock is read after connecting: the node may lack what was seen while it was away.
            let _ = link.connected(Instant::now() + PATIENCE).await;
            let Some(seen) = weak.upgrade().map(|engine| engine.clock()) else {
                return;
            };
            let asked = link.connection();
            let answer = link
                .call(Request::Members, Expect::Other, Instant::now() + PATIENCE)
                .await;
            // An answer over an earlier connection says nothing about the present one.
            if let (Ok(Reply::Members(directory)), Some(engine)) = (answer, weak.upgrade())
                && link.connection() == asked
            {
                engine.learn_directory(link.node.number, &directory, &seen);
            }
        }));
    }
    drop(engine);
    for asked in asking {
        let _ = asked.await;
    }
    true
}
