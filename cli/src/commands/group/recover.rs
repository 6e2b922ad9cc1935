//! `globalfs group recover`: continues a group that has lost a quorum for good, from one surviving replica.

use std::io::{IsTerminal, Write};

use admin::fsck::tree;
use admin::group::force::Waivers;
use admin::group::recover::{self, Outcome};
use admin::operator::Operator;
use clap::Args;
use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::ClientOptions;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{say, tell};

pub const HELP: &str = "Examples:
  globalfs group recover eu --from ap-1            shows the possible losses and asks for confirmation
  globalfs group recover eu --from ap-1 --yes      for scripts
  globalfs group recover eu --from eu-3 --keep ap-1 --yes

Use this only if a quorum of the group's disks is permanently lost. The replica named by --from, a voter or a \
learner, becomes the only voter. Kept members (by default those that answer now) follow it, and former voters \
among them vote again once they have caught up. Acknowledged updates that reached neither that replica nor the \
backup are lost. A voter that is not kept stops when it sees the recovery in a bucket, and keeps what only it has \
for `globalfs region return`.";

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// The group
    group: String,
    /// The node with the surviving replica
    #[arg(long, value_name = "NODE")]
    from: String,
    /// Other members to keep [default: those that answer now]
    #[arg(long, value_name = "NODE")]
    keep: Vec<String>,
    /// Go on although a failover or recovery has continued on these nodes, because they are permanently lost
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    give_up: Vec<String>,
    /// Go on although the backup is further ahead and cannot be loaded
    #[arg(long)]
    ignore_backup: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Warns of possible losses, asks for confirmation, and forces the new membership.
pub async fn run(operator: &Operator<'_>, client_options: &ClientOptions, args: &RecoverArgs) -> Result<Exit> {
    let (group, from) = (operator.cluster.group(&args.group)?, operator.cluster.node(&args.from)?);
    for name in &args.give_up {
        operator.cluster.node(name)?;
    }
    let recovery = recover::plan(operator, group, from, &args.keep).await?;
    tell!("{}", recovery.warning);
    confirm(group, args.yes)?;

    let waivers = Waivers {
        given_up: args.give_up.clone(),
        ignores_backup: args.ignore_backup,
    };
    let Outcome {
        last_index,
        from_backup,
        unfenced,
    } = recover::run(operator, &recovery, &waivers).await?;
    // The group may have lost its half of updates that involved other groups, so names and inodes may disagree. This
    // finds and repairs such cases.
    let tree = tree::reconcile(operator, client_options).await;

    let kept: Vec<&String> = recovery.force.keep.iter().map(|node| &node.name).collect();
    match args.output.json {
        true => say!(
            "{}",
            json!({ "schema": 1, "group": group.name, "from": from.name, "kept": kept,
            "lost_behind": last_index, "from_backup": from_backup, "tree": tree, "unfenced": unfenced })
        ),
        false => say!("group {} continues with {} as its only voter", group.name, from.name),
    }
    tree.lines().for_each(|line| tell!("{line}"));
    if !unfenced.is_empty() {
        tell!(
            "{} could go on taking updates, because no bucket has recorded the recovery yet, or an upgrade is unfinished: \
             keep them stopped until a bucket works and they have this release",
            unfenced.join(", ")
        );
    }
    Ok(if tree.needs_attention() || !unfenced.is_empty() {
        Exit::Partly
    } else {
        Exit::Done
    })
}

/// Has the operator type the group's name, unless `yes` was given.
pub fn confirm(group: &Group, yes: bool) -> Result {
    if yes {
        return Ok(());
    }
    if !std::io::stdin().is_terminal() {
        let problem = "nothing was changed: standard input is not a terminal, so pass --yes to confirm";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }

    let mut stderr = std::io::stderr();
    let _ = write!(stderr, "Type the group's name to continue: ").and_then(|()| stderr.flush());
    let mut typed = String::new();
    std::io::stdin().read_line(&mut typed)?;
    if typed.trim() != group.name {
        return Err(Failure::new(ErrorKind::Interrupted, "nothing was changed"));
    }
    Ok(())
}
