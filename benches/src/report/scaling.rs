//! The scaling figure: how much throughput each region keeps as regions are added.
//!
//! A *share* is a region's rate divided by the rate of a cluster with a single region and the same `follow` setting,
//! which says how many regions have a replica of each group. A share of 1 is linear scaling.

use super::figures::{Plot, distinct, drawn};
use super::svg::{Axis, Scale, bars, standalone_bars};
use crate::spec::Follow;
use crate::stats::{Outcome, median};

const TITLE: &str = "The rate of each region, beside that of a single one";

/// One point of the figure, over all seeds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// The regions' `follow` setting.
    pub follow: Follow,
    /// The number of regions.
    pub regions: usize,
    /// The median of a region's operations per second.
    pub per_second: f64,
    /// The median share. Each seed's is relative to the median rate of a single region.
    pub median: f64,
    /// The lowest share.
    pub least: f64,
    /// The highest share.
    pub most: f64,
}

/// The shares of all outcomes for which there is a single-region run to compare with.
#[must_use]
pub fn shares(outcomes: &[Outcome]) -> Vec<Share> {
    let share = |outcome: &Outcome| {
        let follow = outcome.point.follow;
        let alone = outcomes
            .iter()
            .find(|other| other.point.regions == 1 && other.point.follow == follow)?;
        let base = median(alone.per_region_by_seed()).max(1e-9);

        let rates = outcome.per_region_by_seed();
        let per_second = median(rates.iter().copied());
        Some(Share {
            follow,
            regions: outcome.point.regions,
            per_second,
            median: per_second / base,
            least: rates.iter().copied().reduce(f64::min)? / base,
            most: rates.iter().copied().reduce(f64::max)? / base,
        })
    };
    outcomes.iter().filter_map(share).collect()
}

/// What a `follow` setting means for the replicas, in a legend or a table.
#[must_use]
pub fn replicas(follow: Follow) -> &'static str {
    match follow {
        Follow::Nothing => "replicas in one region",
        Follow::Auto => "replicas in three regions",
        Follow::All => "replicas in every region",
    }
}

/// The arguments of a bar chart.
struct Chart {
    x: Axis,
    y: Axis,
    /// Each series' name, and its value for each number of regions.
    series: Vec<(String, Vec<Option<f64>>)>,
}

impl Chart {
    fn of(outcomes: &[Outcome]) -> Chart {
        let shares = shares(outcomes);
        let counts = distinct(shares.iter().map(|share| share.regions));
        let percent = |follow, regions| {
            let found = shares
                .iter()
                .find(|share| share.follow == follow && share.regions == regions);
            found.map(|share| share.median * 100.0)
        };
        let line = |follow| {
            (
                replicas(follow).to_owned(),
                counts.iter().map(|count| percent(follow, *count)).collect(),
            )
        };

        Chart {
            x: Axis::named("regions", counts.iter().map(ToString::to_string).collect()),
            y: Axis {
                at_least: Some(110.0),
                ..Axis::new("% of a single region's rate", Scale::Linear)
            },
            series: distinct(shares.iter().map(|share| share.follow))
                .into_iter()
                .map(line)
                .collect(),
        }
    }
}

/// The figure for the report; none if there are no shares.
pub(super) fn draw(outcomes: &[Outcome]) -> Vec<Plot> {
    let Chart { x, y, series } = Chart::of(outcomes);
    let caption = format!("{TITLE}: medians over the seeds, simulated");
    Vec::from_iter((!series.is_empty()).then(|| drawn(caption, bars(TITLE, &x, &y, &series))))
}

/// The figure as a file of its own.
pub(super) fn svg(outcomes: &[Outcome]) -> String {
    let Chart { x, y, series } = Chart::of(outcomes);
    standalone_bars("Creates in each region (simulated)", &x, &y, &series)
}
