//! `globalfs group`: shows and changes the membership of running groups.

mod founding;
mod list;
pub mod operator;
pub mod recover;
mod skip;

use clap::{Args, Subcommand};
use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::connect::{ClientOptions, topology};
use multicast::MemberRole;
use serde_json::json;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::{find, tool};
use operator::{Operator, TargetRole};

/// Limit for one request to a node.
const ANSWER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(10);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs group list
  globalfs group create sa --on sa-1         a new group
  globalfs group add-learner eu us-2         us-2 gets a replica of what is placed on eu
  globalfs group replace eu eu-2 eu-4        eu-4 votes in place of eu-2
  globalfs group recover eu --from ap-1      a quorum of eu's disks is lost for good
  globalfs group skip eu --entry 5712        no replica of eu can execute that entry

Members change one at a time while the group stays available. An interrupted command can be run again. Changes \
require client.admin.key.")]
pub struct GroupArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the members of every group with their roles and lag
    #[command(after_help = "Examples:
  globalfs group list
  globalfs group list eu
  globalfs group list --json | jq '.groups[] | {name, members}'")]
    List {
        /// Only this group
        group: Option<String>,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Create a group; `globalfs place set` puts directories there
    #[command(after_help = "Examples:
  globalfs group create sa --on sa-1
  globalfs group create sa --on sa-1,sa-2,sa-3      survives the loss of one of them

Each region with `follow = true` then gets a learner of every group that has no replica there.")]
    Create(founding::CreateArgs),
    /// Delete an empty group; if it is not empty, list its files
    #[command(after_help = "Examples:
  globalfs place set /mnt/globalfs/sa --group eu && globalfs group delete sa")]
    Delete(founding::DeleteArgs),
    /// Add a non-voting replica, from which mounts in its region read
    #[command(after_help = "Examples:
  globalfs group add-learner eu us-2
  globalfs group add-learner eu us-2 --no-wait --json")]
    AddLearner(Change),
    /// Remove a learner and delete its replica
    #[command(after_help = "Examples:
  globalfs group remove-learner eu us-1

In a region with `follow = true`, the next `globalfs place apply`, `group create` or `up` adds a learner again.")]
    RemoveLearner(Change),
    /// Make a learner a voter, once it has caught up
    #[command(after_help = "Examples:\n  globalfs group promote eu us-1")]
    Promote(Change),
    /// Add a voter; it votes once it has caught up
    #[command(after_help = "Examples:\n  globalfs group add-voter eu eu-4")]
    AddVoter(Change),
    /// Remove a voter, which may be down, and delete its replica
    #[command(after_help = "Examples:\n  globalfs group remove-voter eu eu-2")]
    RemoveVoter(Change),
    /// Replace a voter, which may be down, with another node
    #[command(after_help = "Examples:
  globalfs group replace eu eu-2 eu-4              eu-2 is removed once eu-4 votes
  globalfs group replace eu eu-2 eu-4 --no-wait    only adds eu-4; run remove-voter eu eu-2 later")]
    Replace {
        /// The group
        group: String,
        /// The node to remove
        old: String,
        /// The node to add
        new: String,
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Make one replica the only voter of a group that has lost a quorum of its disks for good
    #[command(after_help = recover::HELP)]
    Recover(recover::RecoverArgs),
    /// Pass over a log entry at which all replicas of a group are halted
    #[command(after_help = skip::HELP)]
    Skip(skip::SkipArgs),
}

#[derive(Debug, Args)]
struct Change {
    /// The group
    group: String,
    /// The node
    node: String,
    #[command(flatten)]
    options: ChangeOptions,
}

#[derive(Debug, Args)]
struct ChangeOptions {
    /// Return once the change is made, without waiting until the new member has caught up
    #[arg(long)]
    no_wait: bool,
    /// How long to wait for a new member to catch up; it continues after a timeout
    #[arg(long, value_name = "TIME", default_value = "1h")]
    timeout: TimeSpan,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &GroupArgs) -> Result<Exit> {
    let file = find::cluster(globals.config.as_deref(), None)?;
    let cluster = topology::current(file.clone());
    // An emulated cut must not hide nodes from the operator.
    let client_options = match args.action {
        Action::List { .. } => ClientOptions::read_only(&cluster, None, ANSWER_TIMEOUT)?,
        _ => ClientOptions::tool(&cluster, None, ANSWER_TIMEOUT)?,
    };
    let client_options = ClientOptions { emulated: false, ..client_options };
    let runtime = process::runtime()?;
    let work = async |client: &fs_client::Client| {
        let operator = |options: Option<&ChangeOptions>| Operator {
            cluster: &cluster,
            client,
            timeout: options.map_or(ANSWER_TIMEOUT, |options| options.timeout.0),
            shows_progress: options.is_some_and(|options| !options.json),
        };
        match &args.action {
            Action::List { group, json } => list::run(&operator(None), group.as_deref(), *json).await,
            Action::Create(args) => founding::create(&operator(Some(&args.options)), &file, args).await,
            Action::Delete(args) => founding::delete(&operator(None), &file, &client_options, args).await,
            Action::AddLearner(change) => add(&operator(Some(&change.options)), change, TargetRole::Learner).await,
            Action::AddVoter(change) => add(&operator(Some(&change.options)), change, TargetRole::Voter).await,
            Action::Promote(change) => promote(&operator(Some(&change.options)), change).await,
            Action::RemoveLearner(change) => {
                remove(&operator(Some(&change.options)), change, TargetRole::Learner).await
            }
            Action::RemoveVoter(change) => remove(&operator(Some(&change.options)), change, TargetRole::Voter).await,
            Action::Replace { group, old, new, options } => {
                replace(&operator(Some(options)), &cluster, (group, old, new), options).await
            }
            Action::Recover(args) => recover::run(&operator(None), args).await,
            Action::Skip(args) => skip::run(&operator(None), args).await,
        }
    };
    runtime.block_on(tool::with_client(&cluster, &client_options, work))
}

async fn add(operator: &Operator<'_>, change: &Change, wanted: TargetRole) -> Result<Exit> {
    let (group, node) = (operator.cluster.group(&change.group)?, operator.cluster.node(&change.node)?);
    operator.add(group, node, wanted).await?;
    if !change.options.no_wait {
        operator.await_member(group, node, wanted).await?;
    }
    let kind = if wanted == TargetRole::Voter { "voter" } else { "learner" };
    let state = if change.options.no_wait { "is to be" } else { "is" };
    conclude(operator, group, &change.options, &format!("{} {state} a {kind} of group {}", node.name, group.name)).await
}

async fn promote(operator: &Operator<'_>, change: &Change) -> Result<Exit> {
    let (group, node) = (operator.cluster.group(&change.group)?, operator.cluster.node(&change.node)?);
    let members = operator.members(group).await?;
    match members.member(node.id).map(|member| member.role) {
        Some(MemberRole::Learner | MemberRole::Joining) => add(operator, change, TargetRole::Voter).await,
        Some(MemberRole::Voter) => {
            Err(Failure::new(ErrorKind::Conflict, format!("{} is a voter of group {} already", node.name, group.name)))
        }
        None => {
            let problem = format!(
                "{} is no learner of group {}; `globalfs group add-voter` makes a voter of a node that is no member",
                node.name, group.name
            );
            Err(Failure::new(ErrorKind::Conflict, problem))
        }
    }
}

async fn remove(operator: &Operator<'_>, change: &Change, kind: TargetRole) -> Result<Exit> {
    let (group, node) = (operator.cluster.group(&change.group)?, operator.cluster.node(&change.node)?);
    let members = operator.members(group).await?;
    match (members.member(node.id).map(|member| member.role), kind) {
        (Some(MemberRole::Voter), TargetRole::Learner) => {
            let problem = format!("{} is a voter of group {}: see remove-voter", node.name, group.name);
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        (Some(MemberRole::Learner), TargetRole::Voter) => {
            let problem = format!("{} is a learner of group {}: see remove-learner", node.name, group.name);
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        (Some(_), _) => {}
        (None, _) => {
            // An earlier command may have left a replica behind.
            if operator.replica(group.id, node.id).await.is_none() {
                let problem = format!("{} is no member of group {}", node.name, group.name);
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
        }
    }
    let is_deleted = operator.remove(group, node.id).await?;
    note_left(operator, group, node, is_deleted);
    conclude(operator, group, &change.options, &format!("{} is no member of group {} any more", node.name, group.name))
        .await
}

fn note_left(operator: &Operator<'_>, group: &Group, node: &Node, is_deleted: bool) {
    if !is_deleted && operator.shows_progress {
        tell!(
            "{} does not answer: its copy of group {} is still there, and does nothing; give the command again when \
             it is back, to have it deleted",
            node.name,
            group.name
        );
    }
}

async fn replace(
    operator: &Operator<'_>,
    cluster: &Cluster,
    (group, old, new): (&str, &str, &str),
    options: &ChangeOptions,
) -> Result<Exit> {
    let (group, old, new) = (cluster.group(group)?, cluster.node(old)?, cluster.node(new)?);
    if old.id == new.id {
        return Err(Failure::new(ErrorKind::InvalidInput, "a node cannot take its own place"));
    }
    let members = operator.members(group).await?;
    // An interrupted run may have done half of the work.
    let known = members.member(new.id);
    // A learner may merely follow, unless it waits for the place that `old` has left in a full group.
    let has_room_for_one = members.voters().count() + 1 == multicast::membership::VOTERS_MAX;
    let is_begun = known.is_some_and(|known| known.role != MemberRole::Learner || has_room_for_one);
    if members.member(old.id).is_none() && !is_begun {
        return Err(Failure::new(ErrorKind::Conflict, format!("{} is no member of group {}", old.name, group.name)));
    }
    if options.no_wait && members.is_full() && known.is_none_or(|known| !known.is_voter()) {
        let problem = format!(
            "group {} has as many voters as there can be: {} has to go before {} can vote, so this cannot be begun \
             and left; nothing was changed",
            group.name, old.name, new.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    if options.no_wait {
        if known.is_none_or(|known| !known.is_voter()) {
            operator.add(group, new, TargetRole::Voter).await?;
        }
        let summary = format!(
            "{} is to be a voter of group {}; when it is: globalfs group remove-voter {} {}",
            new.name, group.name, group.name, old.name
        );
        return conclude(operator, group, options, &summary).await;
    }
    let is_deleted = operator.replace(group, old.id, new).await?;
    note_left(operator, group, old, is_deleted);
    conclude(operator, group, options, &format!("{} votes in group {} in place of {}", new.name, group.name, old.name))
        .await
}

/// Prints the summary and, with `--json`, the current members.
async fn conclude(operator: &Operator<'_>, group: &Group, options: &ChangeOptions, summary: &str) -> Result<Exit> {
    if !options.json {
        say!("{summary}");
        return Ok(Exit::Done);
    }
    let members = operator.members(group).await?;
    say!(
        "{}",
        json!({ "schema": 1, "done": summary, "group": group.name, "version": members.version,
        "members": list::members_json(operator, &members) })
    );
    Ok(Exit::Done)
}
