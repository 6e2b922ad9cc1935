//! `globalfs doctor`: reports whether the data are safe. `health::doctor` examines the cluster, and this file prints
//! its findings (*points*) by topic.

use std::time::Duration;

use admin::operator::Operator;
use clap::Args;
use cluster::error::Result;
use cluster::process;
use cluster::progress::Progress;
use fs_client::connect::ClientOptions;
use health::doctor::{self, Point, Severity};
use health::promises::Verdict;

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{bold, green, red, say, yellow};
use crate::{find, tool};

/// How long a request to the cluster may wait.
const DEADLINE: Duration = Duration::from_secs(5);
/// How long imported files are compared with their sources.
const COMPARISON_TIME: Duration = Duration::from_secs(6);
/// At most this many points of one topic are printed, so that the report fits on the screen.
const SHOWN_MAX: usize = 5;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs doctor
  globalfs doctor --json | jq '.promises[] | select(.verdict != \"kept\")'
  globalfs doctor --forget 3fa2c1d0      give an interrupted command up

A promise is what `data set` or `place set --survive` has asked for. The nodes sample all buckets for the answer, which \
takes under 10 s. Exit code 5 if a promise is broken, being repaired or cannot be confirmed, or if imported files cannot \
be read; 4 if no node answers. Risks that no promise covers do not change the exit code.")]
pub struct DoctorArgs {
    /// Print one JSON object, with all promises and points
    #[arg(long)]
    json: bool,
    /// Stop reporting an unfinished command, or the promise of a removed directory
    #[arg(long, value_name = "ID|PATH", conflicts_with = "json")]
    forget: Option<String>,
}

/// Examines the cluster and prints the report, or carries out `--forget`.
pub fn run(globals: &Globals, args: &DoctorArgs) -> Result<Exit> {
    let (cluster, region) = find::current(globals)?;
    let options = if args.forget.is_some() {
        ClientOptions::tool
    } else {
        ClientOptions::read_only
    };

    // A network partition of the WAN emulation must not hide nodes from the operator.
    let options = ClientOptions {
        emulated: false,
        ..options(&cluster, region.as_deref(), DEADLINE)?
    };

    process::runtime()?.block_on(tool::with_client(&cluster, &options, async |client| {
        if let Some(what) = &args.forget {
            return admin::unfinished::forget(client, what).await.map(|()| Exit::Done);
        }

        let operator = &Operator {
            cluster: &cluster,
            client,
            timeout: COMPARISON_TIME / 3,
            progress: &Progress::new(|_| {}),
        };
        let comparing = admin::source::check_briefly(operator, &options, COMPARISON_TIME);
        // `true`: the nodes first probe and sample the buckets anew.
        let report = doctor::examine_beside(client, &cluster, true, comparing).await?;
        if args.json {
            say!("{}", serde_json::json!(report))
        } else {
            show(&report.points)
        }
        Ok(
            if report.verdict == Verdict::Kept.name() && !report.has_unreadable_imports {
                Exit::Done
            } else {
                Exit::Problems
            },
        )
    }))
}

/// Prints each point with its remedy. The points of one topic must be adjacent.
fn show(points: &[Point]) {
    for of_topic in points.chunk_by(|one, other| one.topic == other.topic) {
        for Point {
            topic,
            severity,
            what,
            remedy,
        } in of_topic.iter().take(SHOWN_MAX)
        {
            let colour = match severity {
                Severity::Good => green,
                Severity::Warning => yellow,
                Severity::Problem => red,
            };
            say!("{}: {}.", bold(topic), colour(what));
            if !remedy.to_string().is_empty() {
                say!("    {remedy}");
            }
        }
        if of_topic.len() > SHOWN_MAX {
            say!(
                "{}: --json lists {} more.",
                bold(&of_topic[0].topic),
                of_topic.len() - SHOWN_MAX
            );
        }
    }
}
