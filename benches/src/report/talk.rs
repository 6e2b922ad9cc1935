//! Redraws two figures of the talk that presented the research prototype of GlobalFS, for each `follow` setting. The
//! captions quote the talk's own numbers.
//!
//! The `follow` setting says of which other groups a region has a replica. An `Outcome` is the result of one simulated
//! run, and `main_op` gives its operation and its scope, the subtree in which that works.

use super::figures::{Plot, distinct, drawn, main_op};
use super::svg::{Axis, Scale, bars};
use crate::spec::{Follow, Op, Scope, TALK_REGIONS, following};
use crate::stats::Outcome;

/// The talk's operations per second in one region.
const ONE_REGION: [(Op, u32); 3] = [(Op::Read, 16_081), (Op::Create, 6_882), (Op::Write, 3_072)];

pub(super) fn draw(outcomes: &[Outcome]) -> Vec<Plot> {
    let settings = distinct(outcomes.iter().map(|outcome| outcome.point.follow));
    let mut plots = Vec::from_iter([Scope::Local, Scope::Global].map(|scope| throughput(outcomes, &settings, scope)));
    plots.extend(settings.iter().map(|&follow| scalability(outcomes, follow)));
    plots
}

fn find(outcomes: &[Outcome], follow: Follow, regions: usize, kind: (Op, Scope)) -> Option<&Outcome> {
    outcomes
        .iter()
        .find(|one| (one.point.follow, one.point.regions, main_op(one)) == (follow, regions, kind))
}

/// Like the talk, this gives the updates of the global subtree an axis of their own.
fn throughput(outcomes: &[Outcome], settings: &[Follow], scope: Scope) -> Plot {
    let (ops, axis_end): (&[Op], f64) = match scope {
        Scope::Global => (&[Op::Create, Op::Write], 1_800.0),
        _ => (&[Op::Read, Op::Create, Op::Write], 60_000.0),
    };
    let value = |follow, op| find(outcomes, follow, TALK_REGIONS, (op, scope)).map(Outcome::per_second);
    let series = |&follow: &Follow| {
        (
            following(follow).to_owned(),
            ops.iter().map(|&op| value(follow, op)).collect(),
        )
    };
    let x = Axis::named(
        "operation",
        ops.iter().map(|op| format!("{} {}", scope.name(), op.name())).collect(),
    );
    let y = Axis {
        at_least: Some(axis_end),
        ..Axis::new("operations per second, all regions", Scale::Linear)
    };
    let caption = format!("Maximum throughput in three regions, simulated. The talk's axis ends at {axis_end}.");
    drawn(
        caption,
        bars(
            "Maximum throughput",
            &x,
            &y,
            &Vec::from_iter(settings.iter().map(series)),
        ),
    )
}

/// The throughput per region by the number of regions, relative to a single region.
fn scalability(outcomes: &[Outcome], follow: Follow) -> Plot {
    let counts = distinct(outcomes.iter().map(|outcome| outcome.point.regions));
    let value = |regions, op| find(outcomes, follow, regions, (op, Scope::Local)).map(Outcome::per_region);
    let bar = |regions, op| Some(value(regions, op)? / value(1, op)?.max(1e-9));
    let series = ONE_REGION.map(|(op, _)| {
        (
            op.name().to_owned(),
            counts.iter().map(|&regions| bar(regions, op)).collect(),
        )
    });
    let alone =
        ONE_REGION.map(|(op, talk)| format!("{} {:.0}/s (the talk: {talk})", op.name(), value(1, op).unwrap_or(0.0)));
    let x = Axis::named("regions", counts.iter().map(ToString::to_string).collect());
    let y = Axis {
        at_least: Some(1.0),
        ..Axis::new("per region, relative to one region", Scale::Linear)
    };
    let caption = format!(
        "Geographical scalability, simulated, {}; the ideal is 1. One region: {}.",
        following(follow),
        alone.join(", ")
    );
    drawn(caption, bars("Geographical scalability", &x, &y, &series))
}
