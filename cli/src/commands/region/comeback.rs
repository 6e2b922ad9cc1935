//! `globalfs region return`: takes back what a failover or a recovery has given up. Old replicas may hold updates that
//! the cluster has lost, so the command lists those, and can save their files, before it deletes the replicas.

use std::path::PathBuf;

use admin::operator::Operator;
use admin::region::comeback::{self, Plan, Report, Update};
use clap::Args;
use cluster::config::{Cluster, Region};
use cluster::error::Result;
use cluster::text::plain;
use fs_client::connect::ClientOptions;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{say, tell};

#[derive(Debug, Args)]
pub struct ReturnArgs {
    /// The region that was given up, or whose nodes have old replicas
    region: String,
    /// Write the files that only the old replicas have into this directory, new or from an earlier attempt
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
    /// Let the region return even if some of these files, or snapshots, are not saved
    #[arg(long)]
    discard: bool,
    /// Delete the old replicas and let the region return; without this nothing in the cluster changes
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    pub output: OutputArgs,
}

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &ReturnArgs,
) -> Result<Exit> {
    let region = operator.cluster.region(&args.region)?;
    let plan = Plan {
        region,
        save: args.save.as_deref(),
        discards: args.discard,
        is_confirmed: args.yes,
    };
    let Report {
        updates,
        snapshots,
        settings,
        problems,
        has_returned: returns,
        failure,
    } = comeback::run(operator, file, client_options, &plan).await?;

    if args.output.json {
        let report = json!({
            "schema": 1,
            "region": region.name,
            "returned": returns,
            "updates": updates,
            "snapshots": snapshots,
            "settings": settings,
            "problems": problems,
            "displaced_groups": admin::roster::displaced_groups(operator.cluster, region),
        });
        say!("{report}");
    } else {
        for problem in problems {
            tell!("globalfs: {problem}");
        }
        for snapshot in &snapshots {
            tell!("only {} has the snapshot {}", region.name, plain(snapshot));
        }
        for setting in &settings {
            tell!(
                "only {} has this change, which you may want to repeat: {}",
                region.name,
                plain(setting)
            );
        }
        show(operator.cluster, region, &updates, returns);
    }

    // The report is printed even if the command has failed.
    failure.map_or(Ok(Exit::Done), Err)
}

fn show(cluster: &Cluster, region: &Region, updates: &[Update], has_returned: bool) {
    for Update {
        path,
        kind,
        conflict,
        saved,
        problem,
    } in updates
    {
        say!("{path}{}", if *kind == "directory" && path != "/" { "/" } else { "" });
        if *conflict {
            let saved = saved
                .as_ref()
                .map(|saved| format!("; compare it with {saved}"))
                .unwrap_or_default();
            tell!(
                "globalfs: the cluster has its own version of {path}, which may be newer: do not overwrite it{saved}"
            );
        }
        if let Some(problem) = problem {
            tell!("globalfs: {path} is not saved: {problem}");
        }
    }
    let (name, saved) = (
        &region.name,
        updates.iter().filter(|update| update.saved.is_some()).count(),
    );
    tell!(
        "{} files and directories have updates that only {name} has; {saved} files are saved",
        updates.len()
    );
    if !has_returned {
        return tell!("pass --save DIR --yes to save the files, delete the region's old replicas and let it return");
    }

    if region.lost.is_none() {
        return tell!(
            "the old replicas in {name} are given up; `globalfs group list` shows which groups use those nodes again"
        );
    }

    tell!(
        "{name} is back, and its mounts take changes again. The nodes scrub its bucket and restore its copies; see `globalfs doctor`"
    );
    tell!("if you have taken {name} out of a data policy by hand, add it again with `globalfs data set`");
    for group in admin::roster::displaced_groups(cluster, region) {
        if cluster.is_planned(group) {
            tell!("the servers move group {group} back");
        } else {
            tell!("`globalfs group move {group} --to {name}` moves group {group} back");
        }
    }
}
