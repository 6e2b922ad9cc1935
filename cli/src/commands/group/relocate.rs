//! `globalfs group move`: moves a group to another region by replacing its voters.

use admin::group::relocate;
use admin::operator::Operator;
use clap::Args;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::units::TimeSpan;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::say;
use crate::progress::Consent;

pub const HELP: &str = "Examples:
  globalfs group move eu --to ap
  globalfs group move eu --to ap --dry-run --json

The group stays available, and its old region keeps a learner. Where the new region follows the group, this takes \
seconds however many files it has. File contents stay in their buckets; `globalfs data set` copies them.";

#[derive(Debug, Args)]
pub struct MoveArgs {
    /// The group
    group: String,
    /// The region of its new voters
    #[arg(long, value_name = "REGION")]
    to: String,
    /// How long to wait for a new voter to catch up; it continues after a timeout
    #[arg(long, value_name = "TIME", default_value = "1h")]
    timeout: TimeSpan,
    /// Only show what would be done
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(operator: &Operator<'_>, file: &Cluster, args: &MoveArgs) -> Result<Exit> {
    let operator = &Operator {
        timeout: args.timeout.0,
        progress: &args.consent.progress(!args.output.json),
        ..*operator
    };
    let group = operator.cluster.group(&args.group)?;
    let moving = relocate::run(operator, file, group, &args.to, args.dry_run);
    let relocate::Report { from, voters } = operator.explaining_delays(moving).await?;
    let (name, new, old) = (&group.name, voters.join(", "), from.join(", "));
    match (args.output.json, args.dry_run) {
        (true, dry_run) => say!(
            "{}",
            json!({ "schema": 1, "group": name, "region": args.to, "voters": voters, "from": from, "dry_run": dry_run,
            "ended_promises": operator.progress.ended_promises() })
        ),
        (false, true) => say!("group {name} would vote on {new} instead of {old}; nothing was changed"),
        (false, false) => say!("group {name} lives in {}, and votes on {new}", args.to),
    }
    Ok(Exit::Done)
}
