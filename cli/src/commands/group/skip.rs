//! `globalfs group skip`: lets a group continue past a log entry that its replicas cannot execute, and before which
//! they wait (are *halted*).

use admin::group::skip;
use admin::operator::Operator;
use clap::Args;
use cluster::error::Result;
use serde_json::json;

use super::recover::confirm;
use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{say, tell};

pub const HELP: &str = "Examples:
  globalfs group skip eu --entry 5712          shows the entry and the possible losses, and asks
  globalfs group skip eu --entry 5712 --yes    for scripts

`globalfs status` names the entry. A version of globalfs that can execute it loses nothing, so prefer that if there \
is one. The skipped update fails with EIO. Replicas that are down skip it when they return. Run `globalfs fsck \
--online` afterwards.";

#[derive(Debug, Args)]
pub struct SkipArgs {
    /// The group
    group: String,
    /// The index of the entry at which the group's replicas are halted
    #[arg(long, value_name = "INDEX")]
    entry: u64,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Checks that no replica has executed the entry, asks for confirmation, and waits until the group has continued.
pub async fn run(operator: &Operator<'_>, args: &SkipArgs) -> Result<Exit> {
    let (group, entry) = (operator.cluster.group(&args.group)?, args.entry);
    // There is no warning if the group has skipped the entry already.
    if let Some(warning) = skip::check(operator, group, entry).await? {
        tell!("{warning}");
        confirm(group, args.yes)?;
    }

    // `next` is set if the group has halted again, at a later entry.
    let next = skip::skip(operator, group, entry).await?;
    match (args.output.json, &next) {
        (true, _) => say!(
            "{}",
            json!({ "schema": 1, "group": group.name, "skipped": entry, "halt": next })
        ),
        (false, None) => say!(
            "group {} has skipped entry {entry}; run `globalfs fsck --online`",
            group.name
        ),
        (false, Some(next)) => say!(
            "group {} has skipped entry {entry}, and has halted again: {next}",
            group.name
        ),
    }
    Ok(if next.is_some() { Exit::Problems } else { Exit::Done })
}
