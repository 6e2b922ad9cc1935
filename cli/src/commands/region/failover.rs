//! `globalfs region failover`: continues without a lost region. A group that has no quorum elsewhere is *forced*: it
//! continues from its most advanced replica in another region, as the only voter.

use std::path::PathBuf;

use admin::group::force::Waivers;
use admin::operator::Operator;
use admin::region::failover::{self, Choices, Outcome};
use clap::Args;
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::text::counted;
use fs_client::connect::ClientOptions;

use super::risk;
use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{say, tell};

#[derive(Debug, Args)]
pub struct FailoverArgs {
    /// The region that is lost
    pub region: String,
    /// Carry out the failover; without this only the plan is shown
    #[arg(long)]
    yes: bool,
    /// The region that takes the lost one's place in all data policies, until that returns
    #[arg(long, value_name = "REGION")]
    substitute: Option<String>,
    /// The region whose bucket gets the blobs that can be rescued [default: the substitute, or the first other one]
    #[arg(long, value_name = "REGION")]
    to: Option<String>,
    /// Nodes of other regions that do not answer, and whose updates may be lost although they were promised
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    give_up: Vec<String>,
    /// Go on although a group's backup is further ahead and cannot be loaded
    #[arg(long)]
    ignore_backup: bool,
    /// Where the list of lost files is kept [default: failover-REGION.json]
    #[arg(long, value_name = "FILE")]
    list: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArgs,
}

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &FailoverArgs,
) -> Result<Exit> {
    let region = operator.cluster.region(&args.region)?;
    let choices = Choices {
        rescue_region: args.to.as_deref(),
        substitute: args.substitute.as_deref(),
        waivers: Waivers {
            given_up: args.give_up.clone(),
            ignores_backup: args.ignore_backup,
        },
    };
    let plan = failover::plan(operator, client_options, region, &choices).await?;
    // A *promise* is protection that an operator has asked for, such as copies in certain regions.
    for promise in &plan.suspension.promises {
        tell!("after the failover, {promise}");
    }

    if let Some(doubt) = &plan.doubt {
        tell!("globalfs: {doubt}");
    }

    if !args.yes {
        match args.output.json {
            true => say!("{}", plan.as_json()),
            false => {
                risk::show(&plan.risk, region);
                tell!(
                    "with --yes: blobs that are still readable in the bucket of {0} are copied to {1}; groups that \
                     need a failover continue from their best replica elsewhere, or from the backup if that is \
                     further ahead; the mounts of {0} refuse changes, and no blob is deleted, until `globalfs region \
                     return {0}`",
                    region.name,
                    plan.rescue_region.name
                );
            }
        }
        return Ok(Exit::Done);
    }

    let list = args
        .list
        .clone()
        .unwrap_or_else(|| format!("failover-{}.json", region.name).into());
    // `after` is what still exists only in the lost region. `unfenced` has an error for each bucket that could not be
    // closed to that region's nodes, and `tree` the repairs of updates that were left half done.
    let Outcome {
        region,
        risk: after,
        rescued,
        unfenced,
        tree,
        document,
    } = failover::run(operator, file, client_options, &plan, &list).await?;
    let names = plan.forced_names();
    if args.output.json {
        say!("{document}");
    } else {
        risk::show(&after, &region);
        tree.lines().for_each(|line| say!("{line}"));
        // The old disks matter if a forced group's replica lacks log entries that the lost region has, or if that is
        // unknown because the region does not answer.
        if plan.forced().any(|one| one.behind() != Some(0)) {
            tell!(
                "keep the disks of {0}: `globalfs region return {0}` can save the files of later updates",
                region.name
            );
        }
        if !names.is_empty() {
            let remedy = if names.iter().all(|name| operator.cluster.is_planned(name)) {
                "the servers add more where they can, which `globalfs status` shows"
            } else {
                "give those whose members you choose more in the remaining regions with `globalfs group add-voter`"
            };
            tell!("these groups have one voter now: {}; {remedy}", names.join(", "));
        }
        for why in unfenced {
            tell!(
                "globalfs: make sure that the nodes of {} are stopped, or they may delete blobs from a bucket that could not be closed to them: {why}",
                region.name
            );
        }
        tell!(
            "the cluster continues without {}, and has rescued {}; the list is in {}",
            region.name,
            counted(rescued, "blob"),
            list.display()
        );
    }
    Ok(if after.is_any() || tree.needs_attention() {
        Exit::Partly
    } else {
        Exit::Done
    })
}
