//! Measures several *points*, each one combination of settings for `bench multicast`. It repeats them in turns, so that
//! a noisy moment does not spoil all runs of one point.

use std::path::Path;

use cluster::error::{ErrorKind, OrKind, Result};
use cluster::progress::Progress;

use super::{Figures, Point, run_point};

/// The settings of `bench multicast`.
pub struct Plan<'a> {
    /// The points to measure.
    pub points: &'a [Point],
    /// How often each point is measured.
    pub runs: usize,
    /// The arguments with which the running program calls [`super::run_member`].
    pub member_args: &'a [&'a str],
    /// The directory in which a temporary one for the logs is created.
    pub dir: &'a Path,
}

/// The results of a series.
pub struct Report {
    /// For each point, the figures of each run.
    pub figures: Vec<Vec<Figures>>,
    /// The machine's one-minute load average at the start.
    pub load_before: String,
    /// The load average at the end.
    pub load_after: String,
}

/// Measures all points, and sends a notice before each run.
pub fn run(plan: &Plan<'_>, progress: &Progress) -> Result<Report> {
    let program = std::env::current_exe().or_kind(ErrorKind::Other)?;
    let dir = plan.dir.join(format!("globalfs-multicast-{}", std::process::id()));
    let mut figures: Vec<Vec<Figures>> = vec![Vec::new(); plan.points.len()];
    let load_before = load_average();
    for run in 1..=plan.runs {
        for (at, point) in plan.points.iter().enumerate() {
            progress.notice(format!("run {run} of {}: {}", plan.runs, name(point)));
            figures[at].push(run_point(point, &program, plan.member_args, &dir).or_kind(ErrorKind::Other)?);
        }
    }
    Ok(Report {
        figures,
        load_before,
        load_after: load_average(),
    })
}

fn name(point: &Point) -> String {
    let load = match point.rate {
        Some(rate) => format!("{rate}/s"),
        None => format!("{} outstanding", point.outstanding),
    };
    format!(
        "{} destinations ({}), {load}, {} B",
        point.destinations, point.multi_share, point.payload
    )
}

/// The run with the median throughput.
pub fn median(runs: &[Figures]) -> Option<&Figures> {
    let mut sorted: Vec<&Figures> = runs.iter().collect();
    sorted.sort_by(|a, b| a.per_s.total_cmp(&b.per_s));
    sorted.get(sorted.len() / 2).copied()
}

/// The one-minute load average.
fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
}
