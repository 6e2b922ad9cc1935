//! Keeps the *layout* in order: which servers vote in each group, and which are learners.
//!
//! Servers join, fail and leave without an operator who would move replicas. So each server runs an autopilot, and the
//! autopilot of the server that leads the group `global` works in rounds:
//!
//! 1. It asks all nodes for their replicas, and builds a `View` of the cluster.
//! 2. The [planner](maintenance_core::layout), which does no I/O, chooses the next step for each group.
//! 3. It takes these steps, and then runs the due *chores*: work that commands have recorded in the roster.
//!
//! No plan is stored, so a new leader just starts with its own observations. A change of members names the version of
//! the membership that it rests on, so a deposed leader changes nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::operator::Operator;
use cluster::config::roster::Roster;
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::connect::{ClientOptions, client_failure, connect, topology, with_client};
use fs_client::{Client, GroupId};
use futures::future::join_all;
use health::names::node_name;
use maintenance::registry::is_running;
use maintenance_core::layout::{Group, Presence, Rates, Replica, Server, Step, View, Watch, plan};
use metadata::wire::operate::{Directory, Operated, Operation};
use metadata::wire::protocol::Reply;
use metadata::wire::registry::CommandKind;
use multicast::MemberChange;
use multicast::ids::ReplicaId;
use partition_replica::status::LayoutReport;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::demand::DemandPoll;
use crate::old_replicas::OldReplicas;
use crate::{DEADLINE, chores, expiry, first_roster, new_address, recovery};

/// The pause after a round that has changed something.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// The pause after a round that waits for something or has failed, and while this server does not lead.
const WAITING_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a round that has found nothing to do.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// A node that does not report its replicas within this time counts as silent in this round.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A chore that takes longer is interrupted and goes on in the next round, so that it holds up no repair.
const CHORE_TIMEOUT: Duration = Duration::from_secs(300);

/// One server's part in the layout.
pub struct Autopilot {
    /// The node on which this autopilot runs.
    pub node: Node,
    /// The cluster as it is now.
    pub present: watch::Receiver<Cluster>,
    /// Whether the server leads the global group.
    pub leads: watch::Receiver<bool>,
    /// The result of the last round. `None` while the server does not lead.
    pub report: watch::Sender<Option<LayoutReport>>,
}

/// What a server keeps for as long as it leads.
#[derive(Default)]
struct Term {
    /// The history of which servers have answered.
    watch: Watch,
    /// Which groups the regions read.
    demand: DemandPoll,
    /// How many log entries are executed per second, as the measure of load.
    rates: Rates,
    /// The topology as the last round has left it, until the node has learned of it.
    own_topology: Option<Topology>,
    /// A client without sessions that polls the nodes, and the addresses with which it was created.
    observer: Option<(Client, Vec<(ReplicaId, String)>)>,
    old_replicas: OldReplicas,
}

impl Term {
    /// Asks all nodes for their replicas. Creates a new observer if the nodes or their addresses have changed.
    async fn poll_nodes(&mut self, cluster: &Cluster, own: &Node) -> BTreeMap<ReplicaId, Directory> {
        let nodes = Vec::from_iter(cluster.nodes.iter().map(|node| (node.id, node.address.clone())));
        if self.observer.as_ref().is_none_or(|(_, known)| *known != nodes) {
            let client = client_options(cluster, own).and_then(|options| connect(cluster, &options));
            let client =
                client.inspect_err(|failure| tracing::warn!(problem = failure.message(), "cannot observe the servers"));
            self.observer = client.ok().map(|client| (client, nodes));
        }

        let Some((client, _)) = &self.observer else {
            return BTreeMap::new();
        };
        directories(client, cluster).await
    }
}

impl Autopilot {
    /// Works until the process ends. On a server that has joined by a token, this also keeps the recovery file up to
    /// date, removes expired clients, and makes a new address of the server known.
    pub async fn run(self) {
        if !self.present.borrow().is_server() {
            return self.plan_for_ever().await;
        }

        let expiring = expiry::run(self.present.clone(), self.leads.clone());
        let announcing = new_address::announce(self.present.clone());
        tokio::select! {
        biased;
        () = self.plan_for_ever() => {}
        () = Box::pin(expiring) => {}
        () = Box::pin(announcing) => {}
        }
    }

    async fn plan_for_ever(mut self) {
        let began = Instant::now();
        let mut term = Term::default();
        let mut saved_edition = None;
        loop {
            let mut cluster = self.present.borrow_and_update().clone();
            if cluster.is_server() {
                update_own_files(&cluster, &mut saved_edition).await;
            }

            // The node learns of a change only with its next poll, so each of a series of chores would wait for that.
            let present_rank = (cluster.epoch, cluster.topology_version);
            term.own_topology.take_if(|topology| topology.rank() <= present_rank);
            if let Some(topology) = &term.own_topology
                && let Ok(file) = Cluster::load(&cluster.file)
            {
                cluster = file.with_topology(topology);
            }

            let pause = if *self.leads.borrow() && cluster.has_planner() {
                self.round(&cluster, &mut term, began.elapsed()).await
            } else {
                term = Term::default();
                self.report.send_replace(None);
                WAITING_PAUSE
            };
            if let Ok(Err(_node_has_stopped)) = timeout(pause, self.present.changed()).await {
                return;
            }
        }
    }

    /// Runs `work` with an operator's rights, and then notes the topology that it has left.
    async fn act<T>(
        &self,
        cluster: &Cluster,
        term: &mut Term,
        work: impl AsyncFnOnce(&Client) -> Result<T>,
    ) -> Result<T> {
        let options = client_options(cluster, &self.node)?;
        with_client(cluster, &options, async |client| {
            let outcome = work(client).await?;
            term.own_topology = topology::fetch(client).await.ok();
            Ok(outcome)
        })
        .await
    }

    /// Writes the roster of a cluster that has none, and returns the pause before the next round.
    async fn begin(&self, cluster: &Cluster, term: &mut Term) -> Duration {
        let written = self
            .act(cluster, term, async |client| {
                first_roster::write(client, &Cluster::load(&cluster.file)?).await
            })
            .await;
        self.report.send_replace(Some(LayoutReport {
            problem: written.as_ref().err().map(Failure::message),
            ..LayoutReport::default()
        }));
        match written {
            Ok(()) => BUSY_PAUSE,
            Err(_) => WAITING_PAUSE,
        }
    }

    /// Runs one round, and returns the pause before the next. `now` is the time since the autopilot started.
    async fn round(&self, cluster: &Cluster, term: &mut Term, now: Duration) -> Duration {
        let Some(roster) = &cluster.roster else {
            return self.begin(cluster, term).await;
        };

        let answers = term.poll_nodes(cluster, &self.node).await;
        let mut view = observe(cluster, roster, &answers, &mut term.watch, now);
        term.rates.complete(&mut view, now.as_millis() as u64);
        if let Some((client, _)) = &term.observer {
            term.demand
                .complete(&mut view, client, cluster, self.node.id, now)
                .await;
        }

        if let Some((observer, _)) = &term.observer
            && term.old_replicas.is_due(&answers)
            && let Ok(options) = client_options(cluster, &self.node)
        {
            Box::pin(term.old_replicas.tend(cluster, observer, &options)).await;
        }

        let steps = plan(&view);
        let due = Vec::from_iter(
            roster
                .all_chores()
                .filter(|chore| chores::is_due(chore, cluster, &view)),
        );
        self.report.send_modify(|report| {
            let report = report.get_or_insert_default();
            report.servers = cluster
                .nodes
                .iter()
                .filter(|node| view.servers[&node.id].presence == Presence::Steady)
                .map(|node| node.name.clone())
                .collect();
            report.steps = steps
                .iter()
                .map(|(group, step)| describe(cluster, *group, *step))
                .chain(due.iter().map(ToString::to_string))
                .collect();
        });

        let is_idle = due.is_empty() && steps.values().all(|step| matches!(step, Step::Await(_)));
        let work = async |client: &Client| {
            if !may_act(client, cluster).await? {
                return Ok(WAITING_PAUSE);
            }
            let operator = Operator {
                cluster,
                client,
                timeout: CHORE_TIMEOUT,
                progress: &Progress::default(),
            };
            let mut results = join_all(
                steps
                    .iter()
                    .map(|(id, step)| take_step(&operator, *id, &view.groups[id], *step)),
            )
            .await;
            for chore in &due {
                let done = timeout(CHORE_TIMEOUT, chores::run(&operator, chore, &view))
                    .await
                    .unwrap_or(Ok(()));
                results.push(
                    done.map_err(|failure| Failure::new(failure.kind, format!("{chore}: {}", failure.message()))),
                );
                // The next chore needs the topology that this one has made, so it waits for the next round.
                if results.last().is_some_and(Result::is_ok) {
                    break;
                }
            }
            results.into_iter().collect::<Result>().map(|()| BUSY_PAUSE)
        };

        let is_calm = steps.is_empty() && view.servers.values().all(|server| server.presence != Presence::Silent);
        let done = if is_idle {
            Ok(if is_calm { IDLE_PAUSE } else { WAITING_PAUSE })
        } else {
            self.act(cluster, term, work).await
        };

        let problem = done.as_ref().err().map(Failure::message);
        self.report.send_modify(|report| {
            let last = std::mem::replace(&mut report.get_or_insert_default().problem, problem.clone());
            if problem.is_some() && last != problem {
                tracing::warn!(problem, "a change of the layout is postponed");
            }
        });
        done.unwrap_or(WAITING_PAUSE)
    }
}

/// How the planner connects. A server that has joined by a token has an operator's certificate. Where the operator hands
/// out the certificates, no node has one, and the nodes grant each other those rights instead.
fn client_options(cluster: &Cluster, own: &Node) -> Result<ClientOptions> {
    if cluster.is_server() {
        ClientOptions::tool(cluster, None, DEADLINE)
    } else {
        Ok(ClientOptions::of_node(own, "planner", DEADLINE))
    }
}

/// Publishes a new address of this server, and writes its recovery file unless that has the `saved_edition`.
async fn update_own_files(cluster: &Cluster, saved_edition: &mut Option<u64>) {
    if let Err(failure) = Box::pin(new_address::publish(cluster)).await {
        tracing::warn!(
            problem = failure.message(),
            "cannot publish this server's new address yet; `globalfs join --address` corrects a wrong one"
        );
    }

    let edition = cluster.recovery_edition();
    if cluster.roster.is_none() || *saved_edition == Some(edition) {
        return;
    }
    *saved_edition = match recovery::update(cluster).await {
        Ok(()) => Some(edition),
        Err(failure) => {
            tracing::warn!(problem = failure.message(), "cannot update the recovery file");
            None
        }
    };
}

/// Each answering node's `Directory`: what it knows of the groups. Nodes of a lost region are not asked, so that they
/// keep their replicas for the region's return.
pub(crate) async fn directories(client: &Client, cluster: &Cluster) -> BTreeMap<ReplicaId, Directory> {
    let nodes = cluster
        .nodes
        .iter()
        .filter(|node| cluster.region(&node.region).is_ok_and(config::Region::is_in_use));
    let ask = async |node: &Node| {
        Some((
            node.id,
            timeout(ANSWER_TIMEOUT, client.node_directory(node.id))
                .await
                .ok()?
                .ok()?,
        ))
    };
    join_all(nodes.map(ask)).await.into_iter().flatten().collect()
}

/// Builds the planner's view from the topology and the nodes' answers. A group that no node reports is left out.
fn observe(
    cluster: &Cluster,
    roster: &Roster,
    answers: &BTreeMap<ReplicaId, Directory>,
    watch: &mut Watch,
    now: Duration,
) -> View {
    let selective = cluster
        .regions
        .iter()
        .filter(|region| region.is_selective && region.is_in_use());
    let mut view = View {
        following: cluster
            .regions
            .iter()
            .filter(|region| region.follows())
            .map(|region| region.number)
            .collect(),
        selective: selective.map(|region| region.number).collect(),
        ..View::default()
    };
    let regions = || cluster.regions.iter().chain(&cluster.removed_regions);
    for (at, node) in cluster.nodes.iter().chain(&cluster.removed).enumerate() {
        let Some(region) = regions().find(|region| region.name == node.region) else {
            continue;
        };
        let presence = match at < cluster.nodes.len() {
            true => watch.observe(
                node.id,
                answers.contains_key(&node.id),
                now.as_millis() as u64,
                cluster.timeouts.replace.as_millis() as u64,
            ),
            false => Presence::Removed,
        };
        let may_host = region.is_in_use() && !roster.drained.contains(&node.name);
        let may_vote = may_host && !region.is_read_only() && roster.may_vote(&node.name);
        view.servers.insert(
            node.id,
            Server {
                region: region.number,
                presence,
                may_host,
                may_vote,
            },
        );
    }

    for group in cluster.groups.iter().filter(|group| !group.is_closing) {
        view.pinned
            .extend(roster.pinned.contains(&group.name).then_some(group.id));
        let reports = Vec::from_iter(
            answers
                .iter()
                .filter_map(|(node, known)| Some((*node, known.groups.iter().find(|one| one.group == group.id)?))),
        );

        // Replicas may lag, so the membership with the highest version counts.
        let Some(members) = reports
            .iter()
            .map(|(_, report)| &report.members)
            .max_by_key(|members| members.version)
        else {
            continue;
        };
        let replicas = reports.iter().filter_map(|(node, report)| {
            Some((
                *node,
                Replica {
                    applied: report.applied?.0,
                    version: report.members.version,
                },
            ))
        });
        let survives = group
            .survives
            .iter()
            .filter_map(|name| Some(regions().find(|region| region.name == *name)?.number));
        view.groups.insert(
            group.id,
            Group {
                members: members.clone(),
                replicas: replicas.collect(),
                survives: survives.collect(),
            },
        );
    }
    view
}

/// False if an operator's command is running (other than one on data), or if `cluster` has an outdated topology.
///
/// A command enters itself in the registry before it changes members. So this check must come after the members were
/// observed: then it finds any running command whose changes the view shows.
async fn may_act(client: &Client, cluster: &Cluster) -> Result<bool> {
    let registry = client.registry().await.map_err(client_failure)?;
    if registry
        .commands()
        .any(|command| is_running(command) && command.kind != CommandKind::Data)
    {
        return Ok(false);
    }
    Ok(topology::fetch(client).await?.version == cluster.topology_version)
}

/// Carries out the planner's step for one group.
async fn take_step(
    operator: &Operator<'_>,
    id: GroupId,
    Group { members, replicas, .. }: &Group,
    step: Step,
) -> Result {
    let what = describe(operator.cluster, id, step);
    let operate =
        async |node, operation| match operator.client.operate(node, operation).await.map_err(client_failure)? {
            Reply::Operated(Operated::Refused(refusal)) => Ok(Err(refusal)),
            Reply::Operated(done) => Ok(Ok(done)),
            other => Err(Failure::new(ErrorKind::Unavailable, format!("{what}: {other:?}"))),
        };
    let refused = |refusal| Failure::new(ErrorKind::Unavailable, format!("{what}: {refusal}"));

    let change = match step {
        Step::Await(_) => return Ok(()),
        Step::Unhost(node) => {
            return operate(
                node,
                Operation::Unhost {
                    group: id,
                    members: members.clone(),
                },
            )
            .await?
            .map(drop)
            .map_err(refused);
        }
        Step::Host(replica) => match operate(replica, Operation::Host { group: id })
            .await?
            .map_err(refused)?
        {
            Operated::Hosted(incarnation) if members.member(replica).is_none() => {
                MemberChange::AddLearner { replica, incarnation }
            }
            Operated::Hosted(incarnation) if !members.has(replica, incarnation) => {
                MemberChange::Replace { replica, incarnation }
            }
            _ => {
                return Err(Failure::new(
                    ErrorKind::Unavailable,
                    format!("{what}: its replica cannot be read; see `globalfs group list`"),
                ));
            }
        },
        Step::Change(change) => change,
    };
    if let MemberChange::Promote { replica } = change {
        admin::pending_removal::cancel_removal(operator.client, operator.cluster, &operator.name(replica)).await?;
    }

    // Only the primary can change the members, so try each voter that has answered.
    for voter in members.voters().filter(|voter| replicas.contains_key(&voter.replica)) {
        match operate(
            voter.replica,
            Operation::ChangeFrom {
                group: id,
                version: members.version,
                change,
            },
        )
        .await
        {
            Ok(Ok(_)) => {
                tracing::info!("{what}");
                return Ok(());
            }
            Ok(Err(metadata::wire::operate::Refusal::Change(refused))) if admin::operator::is_transient(refused) => {}
            Ok(Err(refusal)) => return Err(refused(refusal)),
            Err(_) => {}
        }
    }
    Err(Failure::new(
        ErrorKind::Unavailable,
        format!("{what}: the group has no primary, or its members are changing"),
    ))
}

/// A step as a sentence for the operator.
fn describe(cluster: &Cluster, group: GroupId, step: Step) -> String {
    let (node, what) = match step {
        Step::Host(node) => (node, "gets a replica of"),
        Step::Await(node) => (node, "is catching up with"),
        Step::Unhost(node) => (node, "deletes its old replica of"),
        Step::Change(MemberChange::Promote { replica }) => (replica, "becomes a voter of"),
        Step::Change(MemberChange::Prefer { replica }) => (replica, "becomes the leader of"),
        Step::Change(change) => (change.replica(), "leaves"),
    };
    format!(
        "{} {what} group {}",
        node_name(cluster, node.0),
        cluster.group_name(group)
    )
}
