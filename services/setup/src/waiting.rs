//! Lets a command wait for the planner, which works on the node that leads `global`.
//!
//! A command that starts a server or a cluster must not end with success before the cluster is as it promises. It does
//! none of that work itself, so it follows the planner's reports until nothing is left, and gives up once the planner
//! has made no progress for a while.

use std::collections::BTreeSet;
use std::time::Duration;

use admin::operator::Operator;
use cluster::config::roster::{Chore, Roster};
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::topology;
use partition_replica::status::LayoutReport;
use tokio::time::{Instant, sleep};

use crate::{DEADLINE, as_operator, recovery};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A new server stops waiting for a planner that has been failing or absent for this long.
const SERVER_STALL_MAX: Duration = Duration::from_secs(90);
/// The same for the defaults of a new cluster. What holds those up is usually for the operator to mend.
const DEFAULTS_STALL_MAX: Duration = Duration::from_secs(20);

/// Waits until the planner has seen this server, and has nothing left to do. Returns the cluster with its topology.
pub async fn await_layout(file: &Cluster, progress: &Progress) -> Result<Cluster> {
    let name = file.own_name();
    let cluster = as_operator(&config::contacts::with_saved(file), async |client| {
        let mut watcher = PlannerWatcher::new(client, file, progress);
        loop {
            let report = watcher.poll().await;
            let is_seen = report.servers.iter().any(|server| server == name);
            if is_seen && watcher.is_settled(&report) {
                return Ok(watcher.cluster);
            }

            if watcher.stall(&report, is_seen) > SERVER_STALL_MAX {
                let why = report
                    .problem
                    .unwrap_or_else(|| "the primary of group global does not hear from it".into());
                let problem = format!(
                    "{name} has started, but is not ready: {why}; see `globalfs doctor`, and repeat this command"
                );
                return Err(Failure::new(ErrorKind::Incomplete, problem));
            }
            sleep(POLL_INTERVAL).await;
        }
    })
    .await?;
    recovery::update(&cluster).await?;
    Ok(cluster)
}

/// Waits until a new cluster has its learners, history and the backup. Any other cluster is not waited for.
pub async fn await_defaults(client: &Client, file: &Cluster, progress: &Progress) -> Result {
    let cluster = file.clone().with_topology(&crate::agreed_topology(client).await?);
    let has_defaults = cluster.roster.as_ref().is_some_and(|roster| !roster.lacks_defaults());
    if has_defaults || !cluster.has_planner() {
        return Ok(());
    }

    let mut watcher = PlannerWatcher::new(client, file, progress);
    loop {
        let report = watcher.poll().await;
        let is_planning = !report.servers.is_empty();
        let roster = watcher.cluster.roster.as_ref();
        let has_defaults = roster.is_some_and(|roster| !roster.lacks_defaults());
        if is_planning && has_defaults && watcher.is_settled(&report) {
            return Ok(());
        }

        if watcher.stall(&report, is_planning) > DEFAULTS_STALL_MAX {
            // Then only learners are missing, which the caller reports.
            if has_defaults {
                return Ok(());
            }
            let why = report
                .problem
                .unwrap_or_else(|| "the primary of group global does not answer".into());
            let problem =
                format!("the cluster runs, but has no backup yet: {why}. The nodes keep trying; see `globalfs doctor`");
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the nodes of a new cluster have switched history on and set the root's rule. A command that changes a
/// default calls this first, because the nodes would overrule it otherwise. They apply the defaults only once.
pub async fn await_history_and_rule(client: &Client, cluster: &Cluster) -> Result {
    if !cluster.has_planner() || !lacks_history_or_rule(cluster.roster.as_deref()) {
        return Ok(());
    }

    let deadline = Instant::now() + DEFAULTS_STALL_MAX;
    while lacks_history_or_rule(crate::agreed_topology(client).await?.roster.as_ref()) {
        if Instant::now() >= deadline {
            let problem = "nothing was changed, because the nodes have not applied a new cluster's defaults yet, and would \
                           undo this: start all nodes, see `globalfs doctor`, and repeat this command";
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn lacks_history_or_rule(roster: Option<&Roster>) -> bool {
    roster.is_none_or(|roster| roster.chores.contains(&Chore::ApplyDefaults))
}

/// Follows the planner's reports, and shows each of its steps once.
struct PlannerWatcher<'a> {
    client: &'a Client,
    file: &'a Cluster,
    progress: &'a Progress,
    /// The file with the newest topology that was seen.
    cluster: Cluster,
    shown_steps: BTreeSet<String>,
    /// When the planner was last seen to work without a problem.
    advanced: Instant,
}

impl<'a> PlannerWatcher<'a> {
    fn new(client: &'a Client, file: &'a Cluster, progress: &'a Progress) -> PlannerWatcher<'a> {
        PlannerWatcher {
            client,
            file,
            progress,
            cluster: file.clone(),
            shown_steps: BTreeSet::new(),
            advanced: Instant::now(),
        }
    }

    /// The report of the planner's last round, which is empty if no node leads `global`.
    async fn poll(&mut self) -> LayoutReport {
        let operator = Operator {
            cluster: &self.cluster,
            client: self.client,
            timeout: DEADLINE,
            progress: self.progress,
        };
        let statuses = operator.statuses().await;
        let report = statuses.into_iter().find_map(|(_, status)| status.observations.layout);
        let report = report.unwrap_or_default();

        if let Ok(topology) = topology::newest(self.client, &self.cluster, DEADLINE).await {
            self.cluster = self.file.clone().with_topology(&topology);
        }
        for step in &report.steps {
            if self.shown_steps.insert(step.clone()) {
                self.progress.step(step);
            }
        }
        report
    }

    /// Whether the planner has begun, and has nothing left to do.
    fn is_settled(&self, report: &LayoutReport) -> bool {
        self.cluster.roster.is_some() && report.steps.is_empty()
    }

    /// For how long the planner has been failing, or has not been `is_working` on what the caller waits for.
    fn stall(&mut self, report: &LayoutReport, is_working: bool) -> Duration {
        if is_working && report.problem.is_none() {
            self.advanced = Instant::now();
        }
        self.advanced.elapsed()
    }
}
