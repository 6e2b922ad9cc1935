//! `globalfs top`: regions, groups and this machine's mounts, live.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use clap::Args;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::Client;
use fs_client::activity::MountReport;
use fs_client::connect::ClientOptions;
use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::Value;

use super::{observe, status};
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

Regions and groups are those of the whole cluster; mounts and operations are this machine's. What the kernel answers \
from its own caches is not counted. Ctrl-C ends it.")]
pub struct TopArgs {
    /// The time between updates
    #[arg(long, value_name = "TIME", default_value = "2s")]
    interval: TimeSpan,
    /// End after so many updates
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Print one JSON object per update
    #[arg(long)]
    json: bool,
}

/// All totals at one time.
struct Totals {
    at: Instant,
    status: Value,
    mounts: Vec<(String, std::result::Result<MountReport, String>)>,
}

#[derive(Serialize)]
struct Frame {
    schema: u8,
    regions: Vec<RegionRow>,
    groups: Vec<GroupRow>,
    mounts: Vec<MountRow>,
    /// The busiest first.
    operations: Vec<OperationRow>,
    alarms: Value,
}

#[derive(Serialize)]
struct RegionRow {
    name: String,
    nodes: usize,
    nodes_up: usize,
    reads_per_second: f64,
    updates_per_second: f64,
    lag_seconds: f64,
}

#[derive(Serialize)]
struct GroupRow {
    name: String,
    primary: Option<String>,
    updates_per_second: f64,
    unfinished: usize,
}

#[derive(Default, Serialize)]
struct MountRow {
    point: String,
    problem: Option<String>,
    operations_per_second: f64,
    round_trips_per_second: f64,
    read_bytes_per_second: f64,
    written_bytes_per_second: f64,
}

#[derive(Serialize)]
struct OperationRow {
    point: String,
    op: String,
    per_second: f64,
    mean_seconds: f64,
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
    let options =
        ClientOptions { emulated: false, ..ClientOptions::read_only(&cluster, region.as_deref(), NODE_TIMEOUT)? };
    process::runtime()?.block_on(tool::with_client(&cluster, &options, async |client| {
        let mut before = totals(client, &cluster).await?;
        for _ in (0..args.count.unwrap_or(u64::MAX)).take_while(|_| output::is_read()) {
            tokio::time::sleep(args.interval.0.saturating_sub(before.at.elapsed())).await;
            let now = totals(client, &cluster).await?;
            let frame = Frame::between(&cluster, &before, &now);
            match args.json {
                true => say!("{}", serde_json::json!(frame)),
                false => {
                    say_all(&format!("{}{}", if std::io::stdout().is_terminal() { CLEAR } else { "" }, frame.render()))
                }
            }
            before = now;
        }
        Ok(Exit::Done)
    }))
}

async fn totals(client: &Client, cluster: &Cluster) -> Result<Totals> {
    let (at, mounts) = (Instant::now(), observe::local_mounts(&cluster.file)?);
    let mounts = mounts
        .into_iter()
        .map(|(entry, report)| (entry.point.display().to_string(), report.map_err(|error| error.to_string())));
    Ok(Totals { at, mounts: mounts.collect(), status: status::document(client, cluster, NODE_TIMEOUT).await })
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl Frame {
    fn between(cluster: &Cluster, before: &Totals, now: &Totals) -> Frame {
        let seconds = now.at.duration_since(before.at).as_secs_f64();
        // A restart sets counters back, and a node that is down has none.
        let rate = |pointer: String| match [before, now].map(|totals| totals.status.pointer(&pointer)?.as_f64()) {
            [Some(before), Some(now)] => (now - before).max(0.0) / seconds,
            _ => 0.0,
        };
        let region = |name: String| {
            let nodes = || list(&now.status["nodes"]).iter().enumerate().filter(|(_, node)| node["region"] == name);
            let requests = |kind| {
                nodes().fold(0.0, |sum, (at, _)| sum + rate(format!("/nodes/{at}/status/requests/{kind}/count")))
            };
            let lags = list(&now.status["region_lag"]).iter().filter(|lag| lag["region"] == name);
            RegionRow {
                nodes: nodes().count(),
                nodes_up: nodes().filter(|(_, node)| node["up"] == true).count(),
                reads_per_second: requests("read"),
                updates_per_second: requests("update"),
                lag_seconds: lags.filter_map(|lag| lag["seconds"].as_f64()).fold(0.0, f64::max),
                name: name.clone(),
            }
        };
        let group = |(at, group): (usize, &Value)| GroupRow {
            name: group["name"].as_str().unwrap_or_default().into(),
            primary: group["primary"].as_str().map(Into::into),
            updates_per_second: rate(format!("/groups/{at}/executed")),
            unfinished: list(&group["unfinished"]).len(),
        };
        let mut frame = Frame {
            schema: 1,
            regions: cluster.region_names().into_iter().map(region).collect(),
            groups: list(&now.status["groups"]).iter().enumerate().map(group).collect(),
            mounts: Vec::new(),
            operations: Vec::new(),
            alarms: now.status["alarms"].clone(),
        };
        for (point, report) in &now.mounts {
            let earlier =
                before.mounts.iter().find(|(other, _)| other == point).and_then(|(_, report)| report.as_ref().ok());
            match report {
                Ok(report) => frame.add_mount(
                    point,
                    earlier.filter(|earlier| earlier.pid == report.pid).unwrap_or(report),
                    report,
                    seconds,
                ),
                Err(problem) => frame.mounts.push(MountRow {
                    point: point.clone(),
                    problem: Some(problem.clone()),
                    ..MountRow::default()
                }),
            }
        }
        let busy = |row: &OperationRow| row.per_second * row.mean_seconds;
        frame.operations.sort_by(|one, other| busy(other).total_cmp(&busy(one)));
        frame
    }

    fn add_mount(&mut self, point: &str, before: &MountReport, now: &MountReport, seconds: f64) {
        let rate = |before: u64, now: u64| now.saturating_sub(before) as f64 / seconds;
        let round_trips_per_second = rate(before.answers.values().sum(), now.answers.values().sum());
        let mut row = MountRow { point: point.into(), round_trips_per_second, ..MountRow::default() };
        for ((op, now), before) in
            now.operations.iter().zip(before.operations.values()).filter(|((_, now), before)| now.count > before.count)
        {
            let (per_second, mean_seconds) =
                (rate(before.count, now.count), (now.seconds - before.seconds) / (now.count - before.count) as f64);
            row.operations_per_second += per_second;
            match op.as_str() {
                "read" => row.read_bytes_per_second = rate(before.bytes, now.bytes),
                "write" => row.written_bytes_per_second = rate(before.bytes, now.bytes),
                _ => {}
            }
            self.operations.push(OperationRow { point: point.into(), op: op.clone(), per_second, mean_seconds });
        }
        self.mounts.push(row);
    }

    fn render(&self) -> String {
        let (whole, bytes) = (|rate: f64| format!("{rate:.0}"), |rate: f64| HumanBytes(rate as u64).to_string());
        let mut regions = Table::new(["region", "nodes up", "reads/s", "updates/s", "lag"]).right(&[1, 2, 3, 4]);
        for row in &self.regions {
            let (up, lag) = (format!("{}/{}", row.nodes_up, row.nodes), format!("{:.1} s", row.lag_seconds));
            regions.row(vec![row.name.clone(), up, whole(row.reads_per_second), whole(row.updates_per_second), lag]);
        }
        let mut groups = Table::new(["group", "primary", "log entries/s", "unfinished"]).right(&[2, 3]);
        for row in &self.groups {
            let primary = row.primary.clone().unwrap_or_else(|| red("none"));
            groups.row(vec![row.name.clone(), primary, whole(row.updates_per_second), row.unfinished.to_string()]);
        }
        let mut mounts =
            Table::new(["mount", "operations/s", "round trips/s", "read/s", "written/s"]).right(&[1, 2, 3, 4]);
        for row in &self.mounts {
            let (read, written) = (bytes(row.read_bytes_per_second), bytes(row.written_bytes_per_second));
            mounts.row(match &row.problem {
                Some(problem) => vec![plain(&row.point), red(problem)],
                None => vec![
                    plain(&row.point),
                    whole(row.operations_per_second),
                    whole(row.round_trips_per_second),
                    read,
                    written,
                ],
            });
        }
        let mut operations = Table::new(["busiest", "per second", "mean", "on"]).right(&[1, 2]);
        for row in self.operations.iter().take(OPERATIONS_SHOWN) {
            operations.row(vec![
                row.op.clone(),
                whole(row.per_second),
                format!("{:.3} ms", row.mean_seconds * 1e3),
                plain(&row.point),
            ]);
        }
        let alarm = |alarm: &Value| {
            let [what, action] = ["what", "action"].map(|key| plain(alarm[key].as_str().unwrap_or_default()));
            format!("{}. {action}\n", if alarm["is_problem"] == true { red(&what) } else { yellow(&what) })
        };
        let alarms: String = list(&self.alarms).iter().map(alarm).collect();
        let tables = [regions, groups, mounts, operations].map(|table| table.render()).join("\n");
        format!("{tables}\n{}\n", if alarms.is_empty() { bold("all is well\n") } else { alarms })
    }
}
