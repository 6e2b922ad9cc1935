//! `globalfs group create` and `globalfs group delete`.
//!
//! In both commands, `file` is the configuration as `cluster.toml` has it. `operator.cluster` is that configuration
//! with the *topology* applied, which is the cluster's own list of its regions, nodes and groups.

use admin::group::founding;
use admin::operator::Operator;
use clap::Args;
use cluster::config::Cluster;
use cluster::error::Result;
use fs_client::connect::ClientOptions;
use serde_json::json;

use super::{ChangeOptions, conclude};
use crate::args::OutputArgs;
use crate::args::list_item;
use crate::exit::Exit;
use crate::output::say;

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the new group
    group: String,
    /// The voters, the preferred primary first; use 1, 3 or 5
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = list_item, required = true)]
    on: Vec<String>,
    #[command(flatten)]
    pub options: ChangeOptions,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// The group
    group: String,
    #[command(flatten)]
    pub output: OutputArgs,
}

pub async fn create(operator: &Operator<'_>, file: &Cluster, args: &CreateArgs) -> Result<Exit> {
    let cluster = founding::create(operator, file, &args.group, &args.on, !args.options.no_wait).await?;
    // The given operator's configuration does not have the new group yet.
    let (group, operator) = (
        cluster.group(&args.group)?,
        &Operator {
            cluster: &cluster,
            ..*operator
        },
    );
    let summary = format!(
        "group {} is running on {}; `globalfs place set` puts directories there",
        group.name,
        args.on.join(", ")
    );
    conclude(operator, group, &args.options, &summary).await
}

pub async fn delete(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &DeleteArgs,
) -> Result<Exit> {
    let group = operator.cluster.group(&args.group)?;
    founding::delete(operator, file, client_options, group).await?;
    match args.output.json {
        true => say!("{}", json!({ "schema": 1, "group": group.name })),
        false => say!("group {} is deleted", group.name),
    }
    Ok(Exit::Done)
}
