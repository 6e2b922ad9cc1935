//! `globalfs data log-first`: shows or chooses where small new files may pass through the nodes' logs.

use admin::data::log_first;
use clap::{Args, ValueEnum};
use cluster::config::Cluster;
use cluster::error::Result;
use fs_client::Client;
use serde_json::json;

use crate::commands::identity::report_uninformed;
use crate::exit::Exit;
use crate::output::say;

#[derive(Debug, Args)]
pub struct LogFirstArgs {
    /// The new setting of the cluster [default: show the present one]
    reach: Option<Reach>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Reach {
    /// Only in the writer's region and in those of the file's policy
    WithinPolicy,
    /// In every region that has a replica or a backup of the file's directory
    Anywhere,
}

pub async fn run(client: &Client, cluster: &Cluster, args: &LogFirstArgs, json: bool) -> Result<Exit> {
    let mut uninformed = Vec::new();
    if let Some(reach) = args.reach {
        uninformed = log_first::set(client, cluster, reach == Reach::Anywhere).await?;
    }

    let is_anywhere = log_first::is_allowed_anywhere(client).await?;
    if json {
        say!(
            "{}",
            json!({ "schema": 1, "anywhere": is_anywhere, "uninformed": uninformed })
        );
    } else if is_anywhere {
        say!("anywhere: files of up to 64 KiB may stay in the logs and the backup of regions that no policy names");
    } else {
        say!("within-policy: new files above `inline` pass through the logs only in regions that may have them");
    }
    Ok(report_uninformed(&uninformed))
}
