//! Turns an experiment's outcomes into plots, and judges whether they meet its expectations.
//!
//! An *outcome* is the result of one simulated run, and its `point` has the run's settings. An operation's *scope* is
//! the subtree in which it works: its own region's (local), another region's (remote), the root's group (global), or
//! two regions' (cross). `locality` is the share of local operations, and `follow` says of which other groups a region
//! has a replica.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use super::Section;
use super::svg::{Axis, Band, Scale, Series, bars, escape, lines};
use crate::spec::{Experiment, Fault, Figure, Follow, Op, Ordering, Point, Scope, following, percent};
use crate::stats::Outcome;
use crate::world::{CUT_MS, FAULT_AT_MS};

/// A learner that applies less than this share of its group's entries falls ever further behind.
const FOLLOWED_MIN: f64 = 0.9;

/// A plot with its caption.
pub struct Plot {
    /// The caption, as plain text.
    pub caption: String,
    /// The plot.
    pub html: String,
}

pub(super) fn drawn(caption: impl Into<String>, html: String) -> Plot {
    Plot {
        caption: caption.into(),
        html,
    }
}

/// All plots of an experiment.
pub fn draw(part: &Section) -> Vec<Plot> {
    if part.outcomes.is_empty() {
        return Vec::new();
    }
    match part.experiment.figure {
        Figure::Bars => throughput(part),
        Figure::Normalised => normalised(part),
        Figure::Heat => heat(part),
        Figure::Convoy => convoy(part),
        Figure::Timeline => timelines(part),
        Figure::Lag => lag(part),
        Figure::Cost => cost(part),
        Figure::Scaling => super::scaling::draw(&part.outcomes),
        Figure::Talk => super::talk::draw(&part.outcomes),
    }
}

/// The operation and scope by which a run is labelled: its first operation, in the local scope if all are local, and
/// otherwise in that of the non-local ones.
pub(super) fn main_op(outcome: &Outcome) -> (Op, Scope) {
    let point = &outcome.point;
    let op = point.ops.first().copied().unwrap_or(Op::Create);
    let scope = if op == Op::Move {
        Scope::Cross
    } else if point.locality >= 1.0 {
        Scope::Local
    } else {
        point.elsewhere
    };
    (op, scope)
}

/// A run's label in a legend: its scope or locality, and the other settings that distinguish it among `outcomes`.
fn place(outcome: &Outcome, outcomes: &[Outcome]) -> String {
    let (_, scope) = main_op(outcome);
    let beside = beside(outcome, outcomes);
    match outcome.point.locality {
        share if share > 0.0 && share < 1.0 => format!("{} % local, else {}{beside}", percent(share), scope.name()),
        _ => format!("{}{beside}", scope.name()),
    }
}

/// A label's suffix: the distances, `follow` setting and share of moves, each only if it differs between the runs.
fn beside(outcome: &Outcome, outcomes: &[Outcome]) -> String {
    let point = &outcome.point;
    let differs = |is_other: &dyn Fn(&Point) -> bool| outcomes.iter().any(|other| is_other(&other.point));
    let mut words = String::new();
    if differs(&|other| other.rtt != point.rtt) {
        let _ = write!(words, ", {}", point.rtt);
    }
    if point.follow != Follow::All && differs(&|other| other.follow != point.follow) {
        let _ = write!(words, ", {}", following(point.follow));
    }
    if differs(&|other| other.multi_group != point.multi_group) {
        let _ = write!(words, ", {} % multi-group", percent(point.multi_group));
    }
    words
}

/// The values without duplicates, in the order of their first occurrence.
pub(super) fn distinct<T: PartialEq>(values: impl Iterator<Item = T>) -> Vec<T> {
    let mut found = Vec::new();
    for value in values {
        if !found.contains(&value) {
            found.push(value);
        }
    }
    found
}

fn throughput(part: &Section) -> Vec<Plot> {
    let outcomes = &part.outcomes;
    let ops = distinct(outcomes.iter().map(|outcome| main_op(outcome).0));
    let places = distinct(outcomes.iter().map(|outcome| place(outcome, outcomes)));
    let value = |op: Op, name: &str| {
        let is_it = |outcome: &&Outcome| main_op(outcome).0 == op && place(outcome, outcomes) == name;
        outcomes.iter().find(is_it).map(Outcome::per_second)
    };
    let names = ops.iter().map(|op| op.name().to_owned()).collect();
    let series: Vec<_> = places
        .iter()
        .map(|name| (name.clone(), ops.iter().map(|&op| value(op, name)).collect()))
        .collect();
    let x = Axis::named("operation", names);
    let y = Axis::new("operations per second, all regions", Scale::Linear);
    let mut found = vec![drawn(
        "Throughput by operation and place",
        bars("Throughput", &x, &y, &series),
    )];
    // Updates get their own plot, because reads dwarf them.
    let updates: Vec<Op> = ops
        .iter()
        .copied()
        .filter(|op| !matches!(op, Op::Read | Op::Reread | Op::Stat))
        .collect();
    if updates.len() < ops.len() && !updates.is_empty() {
        let names = updates.iter().map(|op| op.name().to_owned()).collect();
        let series: Vec<_> = places
            .iter()
            .map(|name| (name.clone(), updates.iter().map(|&op| value(op, name)).collect()))
            .collect();
        let x = Axis::named("operation", names);
        found.push(drawn(
            "Throughput by operation and place, updates only",
            bars("Throughput of updates", &x, &y, &series),
        ));
    }
    found.push(distribution("Latency of operations under this load", outcomes));
    found
}

/// The cumulative distributions of the latencies, one line per operation and scope.
fn distribution(caption: &str, outcomes: &[Outcome]) -> Plot {
    let lines_of = |outcome: &Outcome| {
        let each = outcome.ops.iter().map(|op| Series {
            name: format!("{} {}", op.op.name(), op.scope.name()),
            points: op
                .latency
                .quantiles_ms
                .iter()
                .map(|&(share, ms)| (ms, share * 100.0))
                .collect(),
        });
        each.collect::<Vec<_>>()
    };
    let mut series: Vec<Series> = outcomes.iter().flat_map(lines_of).collect();
    series.truncate(super::svg::STYLES + 1);
    let x = Axis::new("latency, ms (log)", Scale::Log);
    let y = Axis {
        at_least: Some(100.0),
        ..Axis::new("operations within this latency, %", Scale::Linear)
    };
    drawn(caption, lines(caption, &x, &y, &series, &[]))
}

/// One plot per operation: the throughput per region, relative to the run with the fewest regions.
fn normalised(part: &Section) -> Vec<Plot> {
    let ops = distinct(part.outcomes.iter().map(|outcome| main_op(outcome).0));
    ops.into_iter().map(|op| normalised_op(part, op)).collect()
}

fn normalised_op(part: &Section, op: Op) -> Plot {
    let of_op: Vec<&Outcome> = part
        .outcomes
        .iter()
        .filter(|outcome| main_op(outcome).0 == op)
        .collect();
    let regions: BTreeSet<usize> = of_op.iter().map(|outcome| outcome.point.regions).collect();
    let regions: Vec<usize> = regions.into_iter().collect();
    let place = |count: usize| regions.iter().position(|&found| found == count).unwrap_or(0) as f64;
    let name = |outcome: &Outcome| {
        format!(
            "{} % local{}",
            percent(outcome.point.locality),
            beside(outcome, &part.outcomes)
        )
    };
    let names = distinct(of_op.iter().map(|outcome| name(outcome)));

    // All lines have the same base, also where some points are missing.
    let least = regions.first().copied().unwrap_or(1);
    let base = |line: &str| {
        let mut of_least = of_op.iter().filter(|outcome| outcome.point.regions == least);
        let own = of_least.clone().find(|outcome| name(outcome) == line);
        // With one region all operations are local, so that run is the base for every locality.
        own.or_else(|| of_least.next().filter(|_| least == 1))
            .map(|outcome| outcome.per_region())
    };
    let line = |line: &String| {
        let base = base(line)?.max(1e-9);
        let found = of_op.iter().filter(|outcome| name(outcome) == *line);
        let points = found.map(|outcome| (place(outcome.point.regions), outcome.per_region() / base));
        let mut points: Vec<(f64, f64)> = points.collect();
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        Some(Series {
            name: line.clone(),
            points,
        })
    };
    let series: Vec<Series> = names.iter().filter_map(line).collect();

    let x = Axis::named("regions", regions.iter().map(ToString::to_string).collect());
    let word = if least == 1 {
        "one region".to_owned()
    } else {
        format!("{least} regions")
    };
    let y = Axis {
        at_least: Some(1.0),
        ..Axis::new(&format!("relative to {word}"), Scale::Linear)
    };
    let first = names.iter().find_map(|line| base(line)).unwrap_or(0.0);
    let caption = format!(
        "{}: throughput per region, normalised to {word} ({first:.0}/s)",
        op.name()
    );
    drawn(caption.clone(), lines(&caption, &x, &y, &series, &[]))
}

/// The number in a setting such as `80ms`; zero for a preset or a file.
fn round_trip_ms(rtt: &str) -> f64 {
    rtt.strip_suffix("ms")
        .and_then(|number| number.parse().ok())
        .unwrap_or(0.0)
}

/// A shaded table of median latencies for each number of regions, and a plot of latency against distance.
fn heat(part: &Section) -> Vec<Plot> {
    let mut found = Vec::new();
    let regions = distinct(part.outcomes.iter().map(|outcome| outcome.point.regions));
    for count in regions {
        let of: Vec<&Outcome> = part
            .outcomes
            .iter()
            .filter(|outcome| outcome.point.regions == count)
            .collect();
        let word = if count == 1 { "region" } else { "regions" };
        found.push(drawn(
            format!("Median latency in ms, {count} {word}, one application each"),
            table(&of),
        ));
    }

    let widest = part
        .outcomes
        .iter()
        .map(|outcome| outcome.point.regions)
        .max()
        .unwrap_or(1);
    let creates = part
        .outcomes
        .iter()
        .filter(|outcome| outcome.point.regions == widest && matches!(main_op(outcome).0, Op::Create | Op::Move));
    let creates: Vec<&Outcome> = creates.collect();
    let kinds = distinct(creates.iter().map(|outcome| main_op(outcome)));
    let series = kinds.iter().map(|&(op, scope)| {
        let points = creates
            .iter()
            .filter(|outcome| main_op(outcome) == (op, scope))
            .filter_map(|outcome| {
                outcome
                    .of(op, scope)
                    .map(|found| (round_trip_ms(&outcome.point.rtt), found.latency.p50_ms))
            });
        Series {
            name: format!("{} {}", op.name(), scope.name()),
            points: points.collect(),
        }
    });
    let caption = format!("Latency against distance, {widest} regions");
    let (x, y) = (
        Axis::new("round trip between regions, ms", Scale::Linear),
        Axis::new("median, ms (log)", Scale::Log),
    );
    found.push(drawn(
        caption.clone(),
        lines(&caption, &x, &y, &series.collect::<Vec<_>>(), &[]),
    ));
    found
}

/// An HTML table of median latencies, with a row per operation and scope and a column per distance.
fn table(outcomes: &[&Outcome]) -> String {
    let distances = distinct(outcomes.iter().map(|outcome| outcome.point.rtt.clone()));
    let kinds = distinct(outcomes.iter().map(|outcome| main_op(outcome)));
    let mut out =
        String::from("<div class=\"scroll\"><table class=\"heat\"><thead><tr><th>operation</th><th>place</th>");
    for rtt in &distances {
        let _ = write!(out, "<th>{}&nbsp;ms apart</th>", escape(rtt.trim_end_matches("ms")));
    }
    out.push_str("</tr></thead><tbody>");
    for (op, scope) in kinds {
        let _ = write!(out, "<tr><th>{}</th><th>{}</th>", op.name(), scope.name());
        for rtt in &distances {
            let cell = outcomes
                .iter()
                .find(|outcome| outcome.point.rtt == *rtt && main_op(outcome) == (op, scope));
            match cell.and_then(|outcome| outcome.of(op, scope)) {
                Some(found) => {
                    let (p50, p99) = (found.latency.p50_ms, found.latency.p99_ms);
                    // Seven shades from a tenth of a millisecond to a second.
                    let shade = ((p50.max(0.1).log10() + 1.0) * 1.75).clamp(0.0, 6.0) as usize;
                    let _ = write!(
                        out,
                        "<td class=\"mark t{shade}\" title=\"p99 {p99:.1} ms\">{}</td>",
                        digits(p50)
                    );
                }
                None => out.push_str("<td>–</td>"),
            }
        }
        out.push_str("</tr>");
    }
    out.push_str("</tbody></table></div>");
    out
}

fn digits(ms: f64) -> String {
    match ms {
        ms if ms >= 100.0 => format!("{ms:.0}"),
        ms if ms >= 10.0 => format!("{ms:.1}"),
        ms => format!("{ms:.2}"),
    }
}

/// The latency of local updates against the share of multi-group commands, which they may have to queue behind. Each
/// ordering is a line.
fn convoy(part: &Section) -> Vec<Plot> {
    let orderings = distinct(part.outcomes.iter().map(|outcome| outcome.point.ordering));
    let shares = distinct(part.outcomes.iter().map(|outcome| outcome.point.multi_group));
    let place = |share: f64| shares.iter().position(|&found| found == share).unwrap_or(0) as f64;
    let names: Vec<String> = shares.iter().map(|&share| percent(share).to_string()).collect();
    let x = Axis::named("share of multi-group commands, %", names);
    let y = Axis::new("latency of local updates, ms (log)", Scale::Log);
    let plot = |quantile: &str, of: &dyn Fn(&Outcome) -> Option<f64>| {
        let line = |&ordering: &Ordering| {
            let found = part
                .outcomes
                .iter()
                .filter(|outcome| outcome.point.ordering == ordering);
            let points = found.filter_map(|outcome| of(outcome).map(|ms| (place(outcome.point.multi_group), ms)));
            Series {
                name: ordering.name().into(),
                points: points.collect(),
            }
        };
        let series: Vec<Series> = orderings.iter().map(line).collect();
        let caption = format!("{quantile} of local updates beside multi-group commands");
        drawn(caption.clone(), lines(&caption, &x, &y, &series, &[]))
    };
    let local = |outcome: &Outcome| outcome.ops.iter().find(|op| op.scope == Scope::Local).cloned();
    vec![
        plot("Median", &|outcome| local(outcome).map(|op| op.latency.p50_ms)),
        plot("95th percentile", &|outcome| local(outcome).map(|op| op.latency.p95_ms)),
        plot("99th percentile", &|outcome| local(outcome).map(|op| op.latency.p99_ms)),
    ]
}

/// Throughput and median latency over time, for each run with a fault.
fn timelines(part: &Section) -> Vec<Plot> {
    let mut found = Vec::new();
    for outcome in &part.outcomes {
        let at = FAULT_AT_MS as f64 / 1_000.0;
        let end = outcome.timeline.last().map_or(at, |moment| moment.at_s);
        let (to, name) = match outcome.point.fault {
            Fault::None => continue,
            Fault::PrimaryDies => (at, "the primary node of region 1 fails"),
            Fault::RegionCut => (at + CUT_MS as f64 / 1_000.0, "the last region is cut off"),
            Fault::RegionDies => (end, "the last region is down"),
        };
        let bands = [Band {
            from: at,
            to: to.min(end),
            name: name.into(),
        }];
        let x = Axis::new("time, s", Scale::Linear);
        let plot = |label: &str, scale: Scale, of: &dyn Fn(&crate::stats::TimelineSample) -> f64| {
            let line = |region: usize| {
                let own = outcome.timeline.iter().filter(|moment| moment.region == region);
                let points = own
                    .map(|moment| (moment.at_s, of(moment)))
                    .filter(|point| point.1 > 0.0 || scale == Scale::Linear);
                Series {
                    name: format!("region {}", region + 1),
                    points: points.collect(),
                }
            };
            let series: Vec<Series> = (0..outcome.point.regions).map(line).collect();
            lines(label, &x, &Axis::new(label, scale), &series, &bands)
        };
        let share = percent(outcome.point.multi_group);
        let beside = if share > 0.0 {
            format!(", {share} % of commands between regions")
        } else {
            String::new()
        };
        let fault = format!("{name}{beside}");
        found.push(drawn(
            format!("Throughput while {fault}"),
            plot("operations per second", Scale::Linear, &|moment| moment.per_second),
        ));
        found.push(drawn(
            format!("Median latency of local updates while {fault}"),
            plot("median, ms (log)", Scale::Log, &|moment| moment.p50_ms),
        ));
    }
    found
}

/// The far replica's lag and its rate of reads, against the rate of updates.
fn lag(part: &Section) -> Vec<Plot> {
    let with = |of: &dyn Fn(&crate::stats::Lag) -> f64| {
        let found = part
            .outcomes
            .iter()
            .filter_map(|outcome| Some((outcome.per_second(), of(outcome.lag.as_ref()?))));
        let mut points: Vec<(f64, f64)> = found.collect();
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        points
    };
    let series = [
        Series {
            name: "lag, median".into(),
            points: with(&|lag| lag.applied.p50_ms),
        },
        Series {
            name: "lag, p99".into(),
            points: with(&|lag| lag.applied.p99_ms),
        },
        Series {
            name: "causal wait, median".into(),
            points: with(&|lag| lag.causal_wait.p50_ms),
        },
        Series {
            name: "causal wait, p99".into(),
            points: with(&|lag| lag.causal_wait.p99_ms),
        },
    ];
    let x = Axis::new("updates per second, all regions", Scale::Linear);
    let y = Axis::new("ms", Scale::Linear);
    let reads = [Series {
        name: "reads in the far region".into(),
        points: with(&|lag| lag.reads_per_second),
    }];
    let z = Axis::new("reads per second", Scale::Linear);
    vec![
        drawn(
            "Lag of the far replica, and the wait of a reader that has seen the newest update",
            lines("Lag", &x, &y, &series, &[]),
        ),
        drawn(
            "Reads served by the far replica meanwhile",
            lines("Far reads", &x, &z, &reads, &[]),
        ),
    ]
}

/// The messages and bytes between regions per operation.
fn cost(part: &Section) -> Vec<Plot> {
    let ops = distinct(part.outcomes.iter().map(|outcome| main_op(outcome).0));
    let places = distinct(part.outcomes.iter().map(|outcome| place(outcome, &part.outcomes)));
    let plot = |label: &str, of: &dyn Fn(&Outcome) -> f64| {
        let value = |op: Op, name: &str| {
            let is_it = |outcome: &&Outcome| main_op(outcome).0 == op && place(outcome, &part.outcomes) == name;
            part.outcomes.iter().find(is_it).map(of)
        };
        let series: Vec<_> = places
            .iter()
            .map(|name| (name.clone(), ops.iter().map(|&op| value(op, name)).collect()))
            .collect();
        let x = Axis::named("operation", ops.iter().map(|op| op.name().to_owned()).collect());
        let y = Axis::new(label, Scale::Linear);
        drawn(label, bars(label, &x, &y, &series))
    };
    vec![
        plot("messages between regions per operation", &|outcome| {
            outcome.wide.messages_per_op
        }),
        plot("bytes between regions per operation", &|outcome| {
            outcome.wide.bytes_per_op
        }),
    ]
}

/// The experiment's expectations: whether each holds, and a sentence about it.
pub fn verdicts(experiment: &Experiment, outcomes: &[Outcome]) -> Vec<(bool, String)> {
    let mut found = Vec::new();
    match experiment.figure {
        Figure::Normalised | Figure::Scaling | Figure::Talk => {
            let regions = outcomes.iter().map(|outcome| outcome.point.regions).max().unwrap_or(1);
            let local = |count: usize| {
                outcomes
                    .iter()
                    .filter(move |outcome| outcome.point.regions == count && outcome.point.locality >= 1.0)
            };
            for many in local(regions).filter(|_| regions > 1) {
                let one = local(1).find(|outcome| outcome.point.ops == many.point.ops);
                let Some(share) = one.map(|one| many.per_region() / one.per_region().max(1e-9)) else {
                    continue;
                };
                let op = main_op(many).0.name();
                let how = following(many.point.follow);
                let behind = many.followed.filter(|followed| *followed < FOLLOWED_MIN);
                let behind =
                    behind.map(|followed| format!("; a learner applies only {:.0} % of its log", followed * 100.0));
                let text = format!(
                    "{op}, all local, {how}: {regions} regions keep {:.1} % of one region's throughput per region{} \
                     (expected: at least 90 %)",
                    share * 100.0,
                    behind.as_deref().unwrap_or_default()
                );
                found.push((share >= 0.9 && behind.is_none(), text));
            }
        }
        Figure::Convoy => {
            let p95 = |ordering: Ordering, share: f64| {
                let point = outcomes
                    .iter()
                    .find(|outcome| outcome.point.ordering == ordering && outcome.point.multi_group == share)?;
                point
                    .ops
                    .iter()
                    .find(|op| op.scope == Scope::Local)
                    .map(|op| op.latency.p95_ms)
            };
            // `most` says whether the expectation is an upper bound on the ratio, or a lower one.
            for (ordering, most) in [(Ordering::ConflictAware, true), (Ordering::Classic, false)] {
                let (Some(none), Some(tenth)) = (p95(ordering, 0.0), p95(ordering, 0.1)) else {
                    continue;
                };
                let ratio = tenth / none.max(1e-9);
                let (holds, expected) = if most {
                    (ratio <= 1.3, "at most 1.3")
                } else {
                    (ratio > 10.0, "more than 10")
                };
                let text = format!(
                    "{}: local p95 with 10 % multi-group commands is {ratio:.2} times the p95 without them (expected: \
                     {expected})",
                    ordering.name()
                );
                found.push((holds, text));
            }
        }
        Figure::Timeline => {
            let cuts = outcomes
                .iter()
                .filter(|outcome| outcome.point.fault == Fault::RegionCut);
            found.extend(cuts.map(cut_verdict));
        }
        Figure::Bars | Figure::Heat | Figure::Lag | Figure::Cost => {}
    }
    found
}

/// Whether the other regions' throughput and local latency stay within 5 % while the last region is cut off.
fn cut_verdict(cut: &Outcome) -> (bool, String) {
    let last = cut.point.regions - 1;
    let (from, to) = (FAULT_AT_MS as f64 / 1_000.0, (FAULT_AT_MS + CUT_MS) as f64 / 1_000.0);
    // The mean over the other regions' samples: during the cut if `inside`, or else before it.
    let mean = |inside: bool, of: &dyn Fn(&crate::stats::TimelineSample) -> Option<f64>| {
        let others = cut.timeline.iter().filter(|moment| moment.region != last);
        let those = others.filter(|moment| (moment.at_s > from) == inside && moment.at_s < to);
        let values: Vec<f64> = those.filter_map(of).collect();
        values.iter().sum::<f64>() / values.len().max(1) as f64
    };
    let ratio = |of: &dyn Fn(&crate::stats::TimelineSample) -> Option<f64>| mean(true, of) / mean(false, of).max(1e-9);
    // An interval without operations has no median, but counts with a rate of zero.
    let rate = ratio(&|moment| Some(moment.per_second));
    let median = ratio(&|moment| Some(moment.p50_ms).filter(|ms| *ms > 0.0));
    let share = percent(cut.point.multi_group);
    let text = format!(
        "while one region is cut off, with {share} % of commands between regions, the others keep {:.1} % of their \
         previous throughput, and local operations take {:.2} times their previous median (expected: within 5 %)",
        rate * 100.0,
        median
    );
    let is_near = |ratio: f64| (0.95..=1.05).contains(&ratio);
    (is_near(rate) && is_near(median), text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::{TimelineSample, WanTraffic};

    fn outcome(point: Point, per_region: f64) -> Outcome {
        Outcome {
            regions: vec![per_region; point.regions],
            point,
            ops: Vec::new(),
            timeline: Vec::new(),
            wide: WanTraffic::default(),
            lag: None,
            followed: None,
            other_seeds: Vec::new(),
            cpu_us_per_op: Default::default(),
            wakes_per_op: Default::default(),
            events: 1,
        }
    }

    fn part(figure: Figure, outcomes: Vec<Outcome>) -> Section {
        let experiment = Experiment {
            name: "x".into(),
            title: String::new(),
            question: String::new(),
            caveat: String::new(),
            figure,
            seeds: 1,
            base: Point::default(),
            sweep: crate::spec::Sweep::default(),
        };
        Section { experiment, outcomes }
    }

    #[test]
    fn lines_are_normalised_to_the_captions_baseline() {
        let run = |regions, locality, per_region| {
            outcome(
                Point {
                    regions,
                    locality,
                    ..Point::default()
                },
                per_region,
            )
        };
        // One region has no other: its run has no locality but 1.
        let whole = part(
            Figure::Normalised,
            vec![run(1, 1.0, 1_000.0), run(3, 1.0, 990.0), run(3, 0.0, 10.0)],
        );
        let drawn = draw(&whole);
        assert!(
            drawn[0].caption.contains("normalised to one region (1000/s)"),
            "{}",
            drawn[0].caption
        );
        // Interrupted before the runs with one region.
        let some = part(
            Figure::Normalised,
            vec![run(9, 1.0, 990.0), run(9, 0.5, 10.0), run(6, 1.0, 995.0)],
        );
        let drawn = draw(&some);
        assert!(
            drawn[0].caption.contains("normalised to 6 regions (995/s)"),
            "{}",
            drawn[0].caption
        );
        assert!(
            !drawn[0].html.contains("50 % local"),
            "a line without a baseline is not drawn"
        );
    }

    #[test]
    fn shares_are_relative_to_the_median_of_a_single_region() {
        let run = |regions, first, other_seeds: &[f64]| Outcome {
            other_seeds: other_seeds.to_vec(),
            ..outcome(
                Point {
                    regions,
                    ..Point::default()
                },
                first,
            )
        };
        let outcomes = [run(1, 1_100.0, &[1_000.0, 990.0]), run(9, 800.0, &[950.0, 900.0])];
        let nine = crate::report::scaling::shares(&outcomes)[1];
        assert_eq!(
            (nine.regions, nine.per_second, nine.least, nine.median, nine.most),
            (9, 900.0, 0.8, 0.9, 0.95)
        );
        assert!(
            crate::report::scaling::shares(&outcomes[1..]).is_empty(),
            "interrupted before the single region"
        );
    }

    #[test]
    fn runs_that_differ_have_bars_of_their_own() {
        let run = |locality, rtt: &str| {
            outcome(
                Point {
                    locality,
                    rtt: rtt.into(),
                    ..Point::default()
                },
                10.0,
            )
        };
        let outcomes = vec![run(1.0, "30ms"), run(0.9, "30ms"), run(0.5, "30ms"), run(0.5, "80ms")];
        let names = distinct(outcomes.iter().map(|outcome| place(outcome, &outcomes)));
        assert_eq!(names.len(), 4, "{names:?}");
        assert!(names[1].contains("90 % local, else remote"), "{names:?}");
    }

    #[test]
    fn stalled_regions_fail_the_verdict_on_a_cut() {
        let mut cut = outcome(
            Point {
                regions: 2,
                fault: Fault::RegionCut,
                ..Point::default()
            },
            10.0,
        );
        let (from, to) = (FAULT_AT_MS / 1_000, (FAULT_AT_MS + CUT_MS) / 1_000);
        let moment = |at: u64, per_second| {
            let p50_ms = if per_second > 0.0 { 1.0 } else { 0.0 };
            TimelineSample {
                at_s: at as f64 + 0.5,
                region: 0,
                per_second,
                p50_ms,
                p99_ms: p50_ms,
            }
        };
        cut.timeline = (0..to).map(|at| moment(at, 100.0)).collect();
        assert!(cut_verdict(&cut).0);
        cut.timeline = (0..to)
            .map(|at| moment(at, if at < from + 5 { 100.0 } else { 0.0 }))
            .collect();
        assert!(!cut_verdict(&cut).0);
    }
}
