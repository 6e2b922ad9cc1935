//! `globalfs place advise`: shows which regions update which directories, and proposes moves that would save waiting
//! for other regions.

use std::time::Duration;

use admin::place::advise::{self, Move, Report, Subtree};
use clap::Args;
use cluster::error::Result;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::connect::ClientOptions;
use indicatif::HumanCount;
use serde_json::json;
use tokio::runtime::Runtime;

use super::set::in_words;
use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, say, say_all};
use crate::{find, tool};

pub const HELP: &str = "Examples:
  globalfs place advise
  globalfs place advise --last 1d --json | jq -r '.moves[].command'

It changes nothing. Clients count their updates by directory, and nodes keep the counts for a day, in steps of ten \
minutes, until they restart. A move is proposed where one far region makes 80 % of the updates. Waiting is added up over \
all writers; with durability=fsync, it is only an upper bound.";

#[derive(Debug, Args)]
pub struct AdviseArgs {
    /// How far to look back, up to a day
    #[arg(long, value_name = "TIME", default_value = "1h")]
    last: TimeSpan,
    #[command(flatten)]
    output: OutputArgs,
}

pub fn run(runtime: &Runtime, globals: &Globals, args: &AdviseArgs, deadline: Duration) -> Result<Exit> {
    let (cluster, region) = find::current(globals)?;
    // A network partition of the WAN emulation must not hide nodes from the operator.
    let options = ClientOptions {
        emulated: false,
        ..ClientOptions::read_only(&cluster, region.as_deref(), deadline)?
    };
    let plan = advise::Plan {
        period: args.last.0,
        saving_min: Duration::from_secs(1),
        estimates: true,
    };
    runtime.block_on(tool::with_client(&cluster, &options, async |client| {
        let report = advise::report(client, &cluster, plan).await?;
        if args.output.json {
            let mut document = json!(report);
            document["schema"] = 1.into();
            say!("{document}");
        } else {
            print(&report);
            let is_client = cluster.enrolment.is_some() && !cluster.is_server();
            if is_client && !report.moves.is_empty() {
                say!("# run these commands on a server: a client may not move directories");
            }
        }
        Ok(Exit::Done)
    }))
}

/// Such as "96 min".
pub fn duration(seconds: f64) -> String {
    match seconds {
        ..120.0 => format!("{seconds:.0} s"),
        ..7200.0 => format!("{:.0} min", seconds / 60.0),
        _ => format!("{:.1} h", seconds / 3600.0),
    }
}

// The first three cells of a table row: the path, where it lives, and the updates by region, the most first.
fn cells(
    Subtree {
        path,
        group,
        region,
        updates,
        ..
    }: &Subtree,
) -> Vec<String> {
    let mut writers = Vec::from_iter(updates);
    writers.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let writers = Vec::from_iter(
        writers
            .into_iter()
            .map(|(region, count)| format!("{region} {}", HumanCount(*count))),
    );
    vec![
        plain(path),
        if group == region {
            region.clone()
        } else {
            format!("{region} (group {group})")
        },
        writers.join(", "),
    ]
}

fn print(report: &Report) {
    let period = duration(report.seconds as f64);
    if report.subtrees.is_empty() {
        say!("no client has reported an update in the last {period}");
    } else {
        let mut table = Table::new(["subtree", "lives in", "updates", "waiting for other regions"]).right(&[3]);
        for subtree in &report.subtrees {
            table.row([cells(subtree), vec![duration(subtree.waiting_seconds)]].concat());
        }
        say!("in the last {period}:");
        say_all(&table.render());
        print_moves(&report.moves);
    }

    for (region, rate) in &report.busy_followers {
        say!(
            "the learners in {region} apply {} updates a second, which slows its own groups down: give them nodes of \
             their own, or set `follow = false` and drop those that it hardly reads with `globalfs group remove-learner`",
            HumanCount(*rate)
        );
    }
    if !report.silent_nodes.is_empty() {
        say!(
            "the counts of these nodes are missing: {}",
            report.silent_nodes.join(", ")
        );
    }
}

fn print_moves(moves: &[Move]) {
    if moves.is_empty() {
        return say!(
            "\nno directory has most of its updates from one region that would wait noticeably less, so no move is proposed"
        );
    }
    let mut table = Table::new(["move", "from", "updates", "saves", "takes"]).right(&[3]);
    for one in moves {
        let takes = one.takes.map_or_else(|| "unknown".into(), in_words);
        table.row([cells(&one.tree), vec![duration(one.saves_seconds), takes]].concat());
    }
    say_all(&format!("\n{}\n", table.render()));

    // The commands, with their caveats as shell comments.
    for one in moves {
        say!("{}", one.command);
        for (region, seconds) in one.costs_seconds.iter().filter(|(_, seconds)| **seconds >= 1.0) {
            say!("  # {region} would have waited {} longer", duration(*seconds));
        }
        if let Some(takes) = one.takes.filter(|takes| takes.kept > 0) {
            say!("  # {} files stay: they have names outside the directory", takes.kept);
        }
        if one.loses_redundancy {
            say!(
                "  # group {} outlives any region, and group {} does not",
                one.tree.group,
                one.to
            );
        }
    }
}
