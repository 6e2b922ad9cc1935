//! `globalfs top`: shows regions, groups and this machine's mounts, live.
//!
//! Nodes and mounts report running totals. Each screen (a *frame*) shows the rates between two samples of those.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use clap::Args;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use daemons::mount::observe;
use fs_client::Client;
use fs_client::connect::ClientOptions;
use health::top::{Frame, Totals};

use indicatif::HumanBytes;
use serde_json::Value;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{self, CLEAR, Table, bold, red, say, say_all, yellow};
use crate::{find, tool};

const NODE_TIMEOUT: Duration = Duration::from_secs(1);

const INTERVAL_MIN: Duration = Duration::from_millis(100);

const OPERATIONS_SHOWN: usize = 8;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs top
  globalfs top --count 1 --interval 10s
  globalfs top --json | jq -c '.groups[] | [.name, .updates_per_second]'

Regions and groups are those of the whole cluster; mounts are those of this machine that use the same configuration \
file. Requests that the kernel answers from its own caches are not counted. `cross-region/s` is a mount's traffic with \
the buckets of other regions, and `unread` all that it has fetched and no program has read. Press Ctrl-C to stop.")]
pub struct TopArgs {
    /// The time between screen updates
    #[arg(long, value_name = "TIME", default_value = "2s")]
    interval: TimeSpan,
    /// Stop after this many updates
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Print one JSON object per update
    #[arg(long)]
    json: bool,
}

/// Shows rates until Ctrl-C.
pub fn run(globals: &Globals, args: &TopArgs) -> Result<Exit> {
    if args.interval.0 < INTERVAL_MIN {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("--interval must be at least {}", TimeSpan(INTERVAL_MIN)),
        ));
    }

    let (cluster, region) = find::current(globals)?;
    // `emulated: false` exempts this client from the delays and cuts of `globalfs wan`, so that it reaches all nodes.
    let options = ClientOptions {
        emulated: false,
        ..ClientOptions::read_only(&cluster, region.as_deref(), NODE_TIMEOUT)?
    };
    process::runtime()?.block_on(tool::with_client(&cluster, &options, async |client| {
        let mut before = totals(client, &cluster).await?;
        for _ in (0..args.count.unwrap_or(u64::MAX)).take_while(|_| output::is_read()) {
            tokio::time::sleep(args.interval.0.saturating_sub(before.at.elapsed())).await;
            let now = totals(client, &cluster).await?;
            let frame = Frame::between(&cluster, &before, &now);
            match args.json {
                true => say!("{}", serde_json::json!(frame)),
                false => say_all(&format!(
                    "{}{}",
                    if std::io::stdout().is_terminal() { CLEAR } else { "" },
                    render(&frame)
                )),
            }
            before = now;
        }
        Ok(Exit::Done)
    }))
}

async fn totals(client: &Client, cluster: &Cluster) -> Result<Totals> {
    let (at, mounts) = (Instant::now(), observe::local_mounts(&cluster.file)?);
    let mounts = mounts.into_iter().map(|(entry, report)| {
        (
            entry.point.display().to_string(),
            report.map_err(|error| error.to_string()),
        )
    });
    Ok(Totals {
        at,
        mounts: mounts.collect(),
        status: health::promises::status_document(client, cluster, NODE_TIMEOUT).await,
    })
}

fn render(frame: &Frame) -> String {
    let (whole, bytes) = (
        |rate: f64| format!("{rate:.0}"),
        |rate: f64| HumanBytes(rate as u64).to_string(),
    );
    let mut regions = Table::new(["region", "nodes up", "reads/s", "updates/s", "lag"]).right(&[1, 2, 3, 4]);
    for row in &frame.regions {
        let (up, lag) = (
            format!("{}/{}", row.nodes_up, row.nodes),
            format!("{:.1} s", row.lag_seconds),
        );
        regions.row(vec![
            row.name.clone(),
            up,
            whole(row.reads_per_second),
            whole(row.updates_per_second),
            lag,
        ]);
    }

    let mut groups = Table::new(["group", "primary", "log entries/s", "unfinished"]).right(&[2, 3]);
    for row in &frame.groups {
        let primary = row.primary.clone().unwrap_or_else(|| red("none"));
        groups.row(vec![
            row.name.clone(),
            primary,
            whole(row.updates_per_second),
            row.unfinished.to_string(),
        ]);
    }

    let mut mounts = Table::new([
        "mount",
        "operations/s",
        "round trips/s",
        "read/s",
        "written/s",
        "cross-region/s",
        "unread",
    ])
    .right(&[1, 2, 3, 4, 5, 6]);
    for row in &frame.mounts {
        let (read, written) = (bytes(row.read_bytes_per_second), bytes(row.written_bytes_per_second));
        mounts.row(match &row.problem {
            Some(problem) => vec![plain(&row.point), red(problem)],
            None => vec![
                plain(&row.point),
                whole(row.operations_per_second),
                whole(row.round_trips_per_second),
                read,
                written,
                bytes(row.cross_region_bytes_per_second),
                HumanBytes(row.unread_bytes).to_string(),
            ],
        });
    }

    let mut operations = Table::new(["busiest", "per second", "mean", "on"]).right(&[1, 2]);
    for row in frame.operations.iter().take(OPERATIONS_SHOWN) {
        operations.row(vec![
            row.op.clone(),
            whole(row.per_second),
            format!("{:.3} ms", row.mean_seconds * 1e3),
            plain(&row.point),
        ]);
    }

    let alarm = |alarm: &Value| {
        let [what, action] = ["what", "action"].map(|key| plain(alarm[key].as_str().unwrap_or_default()));
        format!(
            "{}. {action}\n",
            if alarm["is_problem"] == true {
                red(&what)
            } else {
                yellow(&what)
            }
        )
    };
    let alarms: String = frame.alarms.iter().map(alarm).collect();
    let tables = [regions, groups, mounts, operations]
        .map(|table| table.render())
        .join("\n");
    format!(
        "{tables}\n{}\n",
        if alarms.is_empty() {
            bold("all is well\n")
        } else {
            alarms
        }
    )
}
