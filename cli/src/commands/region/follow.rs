//! `globalfs region follow`: gives a region learners (non-voting replicas) of groups, so that it reads them locally.

use admin::follow::{self, Replica};
use admin::operator::Operator;
use clap::Args;
use cluster::error::Result;
use cluster::units::TimeSpan;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{Table, say, say_all};

/// Command-line arguments.
#[derive(Debug, Args)]
pub struct FollowArgs {
    /// The region whose nodes get the replicas
    region: String,
    /// Only these groups, and `global`, which every lookup needs [default: all]
    groups: Vec<String>,
    /// Return without waiting until the learners have caught up
    #[arg(long)]
    no_wait: bool,
    /// How long to wait for each learner to catch up; it continues after a timeout
    #[arg(long, value_name = "TIME", default_value = "1h")]
    pub timeout: TimeSpan,
    #[command(flatten)]
    pub output: OutputArgs,
}

pub async fn run(operator: &Operator<'_>, args: &FollowArgs) -> Result<Exit> {
    let region = &args.region;
    let replicas = follow::add_learners(operator, region, &args.groups, !args.no_wait).await?;
    // In a *selective* region (`follow = "auto"`), the servers choose the learners, and drop those that are not read.
    if operator.cluster.region(region)?.is_selective {
        operator.progress.warn(format!(
            "learners that {region} does not read are dropped after {}; `globalfs region set {region} --follow true` keeps them",
            TimeSpan(operator.cluster.timeouts.unfollow)
        ));
    }

    if args.output.json {
        let groups = replicas.iter().map(
            |Replica { group, node, is_added }| json!({ "group": group.name, "node": node.name, "added": is_added }),
        );
        say!(
            "{}",
            json!({ "schema": 1, "region": region, "groups": groups.collect::<Vec<_>>() })
        );
    } else {
        let mut table = Table::new(["group", "node", "replica"]);
        for Replica { group, node, is_added } in replicas {
            let state = if is_added { "new learner" } else { "existing" };
            table.row(vec![group.name.clone(), node.name.clone(), state.to_owned()]);
        }
        say_all(&table.render());
    }
    Ok(Exit::Done)
}
