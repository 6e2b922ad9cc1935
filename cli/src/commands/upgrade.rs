//! `globalfs upgrade`: raises the groups' level once all nodes support it.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use fs_client::connect::ClientOptions;
use metadata::operate::{Operated, Operation, Refusal};
use metadata::protocol::Reply;
use multicast::Level;
use multicast::ids::ReplicaId;
use partition_replica::status::NodeStatus;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::group::operator::{Operator, is_transient, primary_of};
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, red, say, say_all, yellow};
use crate::{find, tool};

/// Limit for one request to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a group may take to raise its level: an election may be in progress.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs upgrade status
  globalfs upgrade finish

Install the new version and restart, one node at a time, then the mounts. Until `finish`, the cluster behaves as \
with the old version, and any node or mount can be rolled back. Afterwards new features work, and the old version \
refuses the nodes' data. `finish` requires client.admin.key.")]
pub struct UpgradeArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the newest level that each node supports, and each group's level
    #[command(after_help = "Examples:\n  globalfs upgrade status\n  globalfs upgrade status --json | jq .can_finish")]
    Status {
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Raise all groups to the newest level. This cannot be undone
    #[command(after_help = "Examples:\n  globalfs upgrade finish")]
    Finish {
        /// Print the result as one JSON object
        #[arg(long)]
        json: bool,
    },
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &UpgradeArgs) -> Result<Exit> {
    let cluster = find::current(globals)?.0;
    let client_options = ClientOptions { emulated: false, ..ClientOptions::tool(&cluster, None, ANSWER_TIMEOUT)? };
    let runtime = process::runtime()?;
    let work = async |client: &fs_client::Client| {
        let operator = Operator { cluster: &cluster, client, timeout: ANSWER_TIMEOUT, shows_progress: false };
        match args.action {
            Action::Status { json } => status(&operator, json).await,
            Action::Finish { json } => finish(&operator, json).await,
        }
    };
    runtime.block_on(tool::with_client(&cluster, &client_options, work))
}

/// The statuses of all nodes that answer.
struct Survey<'a> {
    operator: &'a Operator<'a>,
    nodes: BTreeMap<ReplicaId, NodeStatus>,
}

impl<'a> Survey<'a> {
    async fn make(operator: &'a Operator<'a>) -> Survey<'a> {
        Survey { operator, nodes: operator.statuses().await.into_iter().collect() }
    }

    /// The newest level that a node supports, or `None` if it does not answer.
    fn knows(&self, node: ReplicaId) -> Option<u16> {
        self.nodes.get(&node).map(|status| status.newest_level)
    }

    /// The group's level according to its primary, if it has one.
    fn level(&self, group: &Group) -> Option<u16> {
        let statuses = self.nodes.iter().map(|(&node, status)| (node, status.clone())).collect();
        primary_of(group.id, statuses).map(|primary| primary.status.level)
    }

    /// Why the upgrade cannot be finished now, if it cannot.
    fn obstacle(&self) -> Option<Failure> {
        self.operator.cluster.nodes.iter().find_map(|node| match self.knows(node.id) {
            None => {
                let problem = format!(
                    "node {} does not answer, so nobody knows what its program can do: start it, or remove it from \
                     the cluster",
                    node.name
                );
                Some(Failure::new(ErrorKind::Unavailable, problem))
            }
            Some(known) if known < Level::NEWEST.0 => {
                let problem =
                    format!("node {} still runs an older program: install the new one and restart it", node.name);
                Some(Failure::new(ErrorKind::Conflict, problem))
            }
            Some(_) => None,
        })
    }

    fn is_finished(&self) -> bool {
        self.operator.cluster.groups.iter().all(|group| self.level(group).is_some_and(|level| level >= Level::NEWEST.0))
    }

    fn to_json(&self) -> Value {
        let nodes =
            self.operator.cluster.nodes.iter().map(|node| json!({ "name": node.name, "knows": self.knows(node.id) }));
        let groups = self.operator.cluster.groups.iter();
        let groups = groups.map(|group| json!({ "name": group.name, "level": self.level(group) }));
        json!({
            "schema": 1,
            "newest": Level::NEWEST.0,
            "finished": self.is_finished(),
            "can_finish": self.obstacle().is_none(),
            "nodes": nodes.collect::<Vec<_>>(),
            "groups": groups.collect::<Vec<_>>(),
        })
    }

    fn show(&self) {
        let newest = Level::NEWEST.0;
        let cell = |level: Option<u16>, none: &str| match level {
            Some(level) if level < newest => yellow(&level.to_string()),
            Some(level) => level.to_string(),
            None => red(none),
        };
        let mut nodes = Table::new(["NODE", "KNOWS LEVEL"]);
        for node in &self.operator.cluster.nodes {
            nodes.row(vec![node.name.clone(), cell(self.knows(node.id), "does not answer")]);
        }
        let mut groups = Table::new(["GROUP", "LEVEL"]);
        for group in &self.operator.cluster.groups {
            groups.row(vec![group.name.clone(), cell(self.level(group), "no primary")]);
        }
        say_all(&format!("{}\n{}\n", nodes.render(), groups.render()));
        match (self.is_finished(), self.obstacle()) {
            (true, _) => say!("the upgrade to level {newest} is finished"),
            (false, None) => {
                say!("every node knows level {newest}: once all mounts are upgraded, run `globalfs upgrade finish`")
            }
            (false, Some(obstacle)) => say!("not yet: {}", obstacle.message()),
        }
    }
}

async fn status(operator: &Operator<'_>, json: bool) -> Result<Exit> {
    let survey = Survey::make(operator).await;
    match json {
        true => say!("{}", survey.to_json()),
        false => survey.show(),
    }
    Ok(if survey.nodes.is_empty() { Exit::Unavailable } else { Exit::Done })
}

async fn finish(operator: &Operator<'_>, json: bool) -> Result<Exit> {
    if let Some(obstacle) = Survey::make(operator).await.obstacle() {
        return Err(obstacle);
    }
    for group in &operator.cluster.groups {
        raise(operator, group).await?;
    }
    match json {
        true => say!("{}", json!({ "schema": 1, "level": Level::NEWEST.0 })),
        false => say!("all groups are at level {}: older programs cannot open this cluster any more", Level::NEWEST),
    }
    Ok(Exit::Done)
}

/// Repeats the request until the primary reports the new level: another primary may discard a logged record.
async fn raise(operator: &Operator<'_>, group: &Group) -> Result {
    let until = Instant::now() + RETRY_TIMEOUT;
    let mut problem = String::new();
    loop {
        let primary = operator.primary(group).await?;
        if primary.status.level >= Level::NEWEST.0 {
            return Ok(());
        }
        if Instant::now() >= until {
            let problem =
                format!("group {} is still at level {}: {problem}; try again", group.name, primary.status.level);
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
        let operation = Operation::RaiseLevel { group: group.id, level: Level::NEWEST };
        match operator.client.operate(primary.node, operation).await {
            Ok(Reply::Operated(Operated::Logged(_))) => "its log has not been committed".clone_into(&mut problem),
            Ok(Reply::Operated(Operated::Refused(Refusal::NotPermitted))) => {
                return Err(Failure::new(ErrorKind::NotPermitted, Refusal::NotPermitted));
            }
            Ok(Reply::Operated(Operated::Refused(Refusal::Change(refused)))) if is_transient(refused) => {
                problem = refused.to_string();
            }
            Ok(Reply::Operated(Operated::Refused(refusal))) => {
                return Err(Failure::new(ErrorKind::Unavailable, format!("group {}: {refusal}", group.name)));
            }
            Ok(_) => "its primary has changed".clone_into(&mut problem),
            Err(error) => problem = error.to_string(),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
