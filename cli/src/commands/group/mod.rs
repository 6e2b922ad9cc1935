//! `globalfs group`: shows and changes the membership of running groups.
//!
//! A group is the set of replicas that store one part of the namespace. Its *voters* count in quorums, and its
//! *learners* only follow its log.

mod founding;
mod list;
mod recover;
mod relocate;
mod skip;

use std::time::Duration;

use admin::group::list::members_json;
use admin::group::membership;
use admin::operator::{Operator, TargetRole};
use clap::{Args, Subcommand};
use cluster::config::{Cluster, Group};
use cluster::error::Result;
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::connect::{ClientOptions, topology};
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::progress::on_terminal;
use crate::{find, tool};

/// Limit for one request to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs group list
  globalfs group create sa --on sa-1         a new group
  globalfs group add-learner eu us-2         us-2 gets a replica of group eu
  globalfs group replace eu eu-2 eu-4        eu-4 votes in place of eu-2
  globalfs group move eu --to ap             all of eu's voters move to ap
  globalfs group recover eu --from ap-1      a quorum of eu's disks is permanently lost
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
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Create a group; `globalfs place set` puts directories there
    #[command(after_help = "Examples:
  globalfs group create sa --on sa-1
  globalfs group create sa --on sa-1,sa-2,sa-3      survives the loss of one of them

Each region with `follow = true` then gets a learner of every group that has no replica there.")]
    Create(founding::CreateArgs),
    /// Delete an empty group; if it is not empty, list its files
    #[command(after_help = "Examples:
  globalfs place set /mnt/globalfs/sa --group eu && globalfs group delete sa

Files that have stayed because of their hard links move to the group of one of their names.")]
    Delete(founding::DeleteArgs),
    /// Add a non-voting replica, from which mounts in its region read
    #[command(after_help = "Examples:
  globalfs group add-learner eu us-2
  globalfs group add-learner eu us-2 --no-wait --json")]
    AddLearner(Change),
    /// Remove a learner and delete its replica
    #[command(after_help = "Examples:
  globalfs group remove-learner eu us-1

In a region that follows the group, the next `globalfs place apply`, `group create` or `up` adds a learner again.")]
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
    /// Move a whole group to another region, by changing its voters
    #[command(after_help = relocate::HELP)]
    Move(relocate::MoveArgs),
    /// Let the servers choose a group's members again
    #[command(
        after_help = "Examples:\n  globalfs group auto eu\n  globalfs group auto         all groups, and drained servers get replicas again"
    )]
    Auto {
        /// The group [default: all]
        group: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Make one replica the only voter of a group that has permanently lost a quorum of its disks
    #[command(after_help = recover::HELP)]
    Recover(recover::RecoverArgs),
    /// Skip a log entry at which all replicas of a group are halted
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
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &GroupArgs) -> Result<Exit> {
    // `file` is the configuration file alone. `cluster` adds the cluster's own list of nodes and groups (its
    // *topology*).
    let file = find::cluster(globals.config.as_deref(), None)?;
    let cluster = topology::current(file.clone());

    // A network partition of the WAN emulation must not hide nodes from the operator, hence `emulated: false`.
    let client_options = match args.action {
        Action::List { .. } => ClientOptions::read_only(&cluster, None, ANSWER_TIMEOUT)?,
        _ => ClientOptions::tool(&cluster, None, ANSWER_TIMEOUT)?,
    };
    let client_options = ClientOptions {
        emulated: false,
        ..client_options
    };

    let runtime = process::runtime()?;
    let work = async |client: &fs_client::Client| {
        let (quiet, verbose) = (on_terminal(false), on_terminal(true));
        // With the options of a change, the operator waits for `--timeout`, and shows progress unless it prints JSON.
        let operator = |options: Option<&ChangeOptions>| Operator {
            cluster: &cluster,
            client,
            timeout: options.map_or(ANSWER_TIMEOUT, |options| options.timeout.0),
            progress: if options.is_some_and(|options| !options.output.json) {
                &verbose
            } else {
                &quiet
            },
        };
        match &args.action {
            Action::List { group, output } => list::run(&operator(None), group.as_deref(), output.json).await,
            Action::Create(args) => founding::create(&operator(Some(&args.options)), &file, args).await,
            Action::Delete(args) => {
                founding::delete(
                    &Operator {
                        progress: &on_terminal(!args.output.json),
                        ..operator(None)
                    },
                    &file,
                    &client_options,
                    args,
                )
                .await
            }
            Action::AddLearner(change) => add(&operator(Some(&change.options)), change, TargetRole::Learner).await,
            Action::AddVoter(change) => add(&operator(Some(&change.options)), change, TargetRole::Voter).await,
            Action::Promote(change) => promote(&operator(Some(&change.options)), change).await,
            Action::RemoveLearner(change) => {
                remove(&operator(Some(&change.options)), change, TargetRole::Learner).await
            }
            Action::RemoveVoter(change) => remove(&operator(Some(&change.options)), change, TargetRole::Voter).await,
            Action::Replace {
                group,
                old,
                new,
                options,
            } => replace(&operator(Some(options)), group, old, new, options).await,
            Action::Move(args) => relocate::run(&operator(None), &file, args).await,
            Action::Auto { group, output } => release(&operator(None), group.as_deref(), output.json).await,
            Action::Recover(args) => recover::run(&operator(None), &client_options, args).await,
            Action::Skip(args) => skip::run(&operator(None), args).await,
        }
    };
    runtime.block_on(tool::with_client(&cluster, &client_options, work))
}

async fn add(operator: &Operator<'_>, change: &Change, wanted: TargetRole) -> Result<Exit> {
    let (group, node) = (
        operator.cluster.group(&change.group)?,
        operator.cluster.node(&change.node)?,
    );
    // `explaining_delays` runs the change, and meanwhile names the silent nodes that slow it down.
    operator
        .explaining_delays(membership::add(operator, group, node, wanted, !change.options.no_wait))
        .await?;
    conclude(operator, group, &change.options, &added(change, wanted)).await
}

// `group auto`: lets the servers choose the members again, of one group or of all.
async fn release(operator: &Operator<'_>, name: Option<&str>, json: bool) -> Result<Exit> {
    let group = name.map(|name| operator.cluster.group(name)).transpose()?;
    if !operator.cluster.has_planner() {
        setup::first_roster::write(operator.client, &Cluster::load(&operator.cluster.file)?).await?;
        tell!("globalfs: the nodes now plan, so their certificates have the rights of `admin`, except in a mirror");
    }
    admin::roster::release(operator.client, operator.cluster, group).await?;
    match json {
        true => say!("{}", json!({ "schema": 1, "group": name })),
        false => say!("the servers choose the members of {}", name.unwrap_or("all groups")),
    }
    Ok(Exit::Done)
}

async fn promote(operator: &Operator<'_>, change: &Change) -> Result<Exit> {
    let (group, node) = (
        operator.cluster.group(&change.group)?,
        operator.cluster.node(&change.node)?,
    );
    operator
        .explaining_delays(membership::promote(operator, group, node, !change.options.no_wait))
        .await?;
    conclude(operator, group, &change.options, &added(change, TargetRole::Voter)).await
}

fn added(Change { group, node, options }: &Change, role: TargetRole) -> String {
    let kind = if role == TargetRole::Voter { "voter" } else { "learner" };
    let state = if options.no_wait { "will become" } else { "is" };
    format!("{node} {state} a {kind} of group {group}")
}

async fn remove(operator: &Operator<'_>, change: &Change, kind: TargetRole) -> Result<Exit> {
    let group = operator.cluster.group(&change.group)?;
    let node = operator.cluster.present_or_removed_node(&change.node)?;
    operator
        .explaining_delays(membership::remove(operator, group, node, kind))
        .await?;
    let summary = format!("{} is no longer a member of group {}", node.name, group.name);
    conclude(operator, group, &change.options, &summary).await
}

async fn replace(operator: &Operator<'_>, name: &str, old: &str, new: &str, options: &ChangeOptions) -> Result<Exit> {
    let (cluster, group) = (operator.cluster, operator.cluster.group(name)?);
    operator
        .explaining_delays(membership::replace(
            operator,
            group,
            cluster.present_or_removed_node(old)?,
            cluster.node(new)?,
            !options.no_wait,
        ))
        .await?;
    let summary = match options.no_wait {
        true => format!(
            "{new} will become a voter of group {name}; after that, run: globalfs group remove-voter {name} {old}"
        ),
        false => format!("{new} votes in group {name} in place of {old}"),
    };
    conclude(operator, group, options, &summary).await
}

/// Prints the summary and, with `--json`, the current members.
async fn conclude(operator: &Operator<'_>, group: &Group, options: &ChangeOptions, summary: &str) -> Result<Exit> {
    if !options.output.json {
        say!("{summary}");
        return Ok(Exit::Done);
    }
    let members = operator.members(group).await?;
    say!(
        "{}",
        json!({ "schema": 1, "done": summary, "group": group.name, "version": members.version,
        "members": members_json(operator, &members), "ended_promises": operator.progress.ended_promises() })
    );
    Ok(Exit::Done)
}
