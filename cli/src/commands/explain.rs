//! `globalfs explain`: what a path costs from each region, and what still works without one.

use std::path::PathBuf;

use clap::Args;
use cluster::error::Result;
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions};
use health::explain::Report;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, bold, green, red, say, say_all};
use crate::target::Target;
use crate::tool;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs explain /mnt/globalfs/eu/report.txt
  globalfs --config cluster.toml explain /eu

Costs are round trips to other regions, and their minimum duration as the nodes have measured it. Disk flushes and \
processing come on top. Each group is assumed to be led by its preferred primary.")]
pub struct ExplainArgs {
    /// A path in a mount, or an absolute path in the volume; it need not exist
    path: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
    /// How long to wait for nodes
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

/// Looks up the path in the cluster and prints its costs.
pub fn run(globals: &Globals, args: &ExplainArgs) -> Result<Exit> {
    let target = Target::find(globals, &args.path)?;
    let client_options = ClientOptions::read_only(&target.cluster, target.region.as_deref(), args.deadline.0)?;
    let runtime = process::runtime()?;
    runtime.block_on(tool::with_client(&target.cluster, &client_options, async |client| {
        // Waits until this client's replica has the path, which the mount may just have created.
        target.await_seen(client).await;
        let facts = client
            .explain(&target.path)
            .await
            .map_err(|error| connect::path_failure(&target.path, error))?;
        let members = Members::ask(client, &target.cluster).await;
        let report = Report::new(&target.cluster, &target.path, facts, members)
            .judged(client)
            .await;
        match args.output.json {
            true => say!("{}", report.as_json()),
            false => say_all(&as_text(&report)),
        }
        Ok(Exit::Done)
    }))
}

fn as_text(report: &Report<'_>) -> String {
    let followers = match report.followers().join(", ") {
        regions if regions.is_empty() => regions,
        regions => format!("; followed in {regions}"),
    };
    let mut text = format!("{}  {}{followers}\n\n", bold(&plain(report.path)), report.lives());

    // What each action costs from each region.
    let regions = report.cluster.region_names();
    let heading: Vec<String> = regions.iter().map(|region| format!("from {region}")).collect();
    let mut costs = Table::with_heading(
        ["action", "groups"]
            .map(String::from)
            .into_iter()
            .chain(heading)
            .collect(),
    );
    for action in report.actions() {
        let mut row = vec![action.what.to_owned(), report.names(action.groups)];
        row.extend(regions.iter().map(|region| match report.cost(&action, region) {
            None => red("cut off"),
            Some(cost) if cost.round_trips == 0 => green("local"),
            Some(cost) => report.shown(cost),
        }));
        costs.row(row);
    }
    text.push_str(&costs.render());

    // Whether each action still works when one region is lost.
    text.push_str(&format!("\n{}\n", bold("in the other regions, if one region is lost")));
    let mut losses = Table::with_heading(
        std::iter::once("action".to_owned())
            .chain(regions.iter().map(|region| format!("without {region}")))
            .collect(),
    );
    for action in report.actions() {
        let mut row = vec![action.what.to_owned()];
        row.extend(regions.iter().map(|lost| {
            if report.works_without(&action, lost) {
                green("works")
            } else {
                red("waits")
            }
        }));
        losses.row(row);
    }
    text.push_str(&losses.render());

    text.push_str(&format!("\n{}\n", report.describe_content()));
    if let Some(in_effect) = &report.in_effect {
        text.push_str(&format!("By policy, contents are kept in {in_effect}.\n"));
    }
    text.extend(report.promises.iter().map(|promise| format!("Now {promise}.\n")));
    if !report.has_distances {
        text.push_str(
            "Durations are left out, because some regions have no node that has measured its distance to the others.\n",
        );
    }
    text
}
