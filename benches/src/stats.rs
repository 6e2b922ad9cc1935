//! Statistics of one simulated run of a *point*, which is one combination of an experiment's settings.
//!
//! An *application* is a simulated program that does one operation at a time. An operation's *scope* is its subtree,
//! relative to the application's region. *Far readers* are applications in the last region (the *far region*) that read
//! the first region's subtree from a learner nearby, the *far replica*.

use std::collections::BTreeMap;

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use crate::spec::{Op, Point, Scope};

/// The largest latency that a histogram records. Values have three significant digits.
const LATENCY_NS_MAX: u64 = 600_000_000_000;
/// The quantiles that a report draws of a distribution.
const QUANTILES: [f64; 19] = [
    0.0, 0.01, 0.05, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95, 0.97, 0.98, 0.99, 0.995, 0.999, 1.0,
];
/// One step of a timeline.
pub const TIMELINE_STEP_MS: u64 = 500;

/// The median; 0 if there are no values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    let half = values.len() / 2;
    match values.len() {
        0 => 0.0,
        odd if odd % 2 == 1 => values[half],
        _ => f64::midpoint(values[half - 1], values[half]),
    }
}

/// A latency histogram.
#[derive(Clone, Debug)]
pub struct Latencies(Histogram<u64>);

impl Default for Latencies {
    fn default() -> Self {
        let histogram = Histogram::new_with_bounds(1_000, LATENCY_NS_MAX, 3);
        Latencies(histogram.expect("the histogram's bounds are valid"))
    }
}

impl Latencies {
    /// Records one latency.
    pub fn record(&mut self, latency_ns: u64) {
        self.0.saturating_record(latency_ns.max(1));
    }

    /// Merges another histogram into this one.
    pub fn add(&mut self, other: &Latencies) {
        // Both have the same bounds.
        let added = self.0.add(&other.0);
        debug_assert!(added.is_ok(), "histograms with the same bounds can be added");
    }

    /// The number of latencies recorded.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.len()
    }

    /// A quantile in milliseconds, to the microsecond.
    #[must_use]
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        to_ms(self.0.value_at_quantile(quantile))
    }

    /// Count, mean and quantiles.
    #[must_use]
    pub fn summary(&self) -> Summary {
        Summary {
            count: self.0.len(),
            mean_ms: to_ms(self.0.mean() as u64),
            p50_ms: self.quantile_ms(0.5),
            p95_ms: self.quantile_ms(0.95),
            p99_ms: self.quantile_ms(0.99),
            max_ms: to_ms(self.0.max()),
            quantiles_ms: QUANTILES
                .iter()
                .map(|&quantile| (quantile, self.quantile_ms(quantile)))
                .collect(),
        }
    }
}

/// Latencies of one operation by route: the application's region and the target subtree.
///
/// If routes differ in length, the overall median is that of one route, and jumps to another's with a small change in
/// the counts.
#[derive(Clone, Debug, Default)]
pub struct RouteLatencies(BTreeMap<(usize, usize), Latencies>);

impl RouteLatencies {
    /// Records one latency.
    pub fn record(&mut self, route: (usize, usize), latency_ns: u64) {
        self.0.entry(route).or_default().record(latency_ns);
    }

    /// Merges other latencies into these.
    pub fn add(&mut self, other: &RouteLatencies) {
        for (&route, latencies) in &other.0 {
            self.0.entry(route).or_default().add(latencies);
        }
    }

    /// The number of latencies on all routes.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.values().map(Latencies::count).sum()
    }

    /// The mean of the routes' medians; 0 if there are none.
    #[must_use]
    pub fn typical_ms(&self) -> f64 {
        let sum: f64 = self.0.values().map(|latencies| latencies.quantile_ms(0.5)).sum();
        sum / self.0.len().max(1) as f64
    }
}

fn to_ms(ns: u64) -> f64 {
    (ns as f64 / 1_000.0).round() / 1_000.0
}

/// A distribution in a few figures.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Summary {
    /// The number of samples.
    pub count: u64,
    /// Mean.
    pub mean_ms: f64,
    /// Median.
    pub p50_ms: f64,
    /// 95th percentile.
    pub p95_ms: f64,
    /// 99th percentile.
    pub p99_ms: f64,
    /// The longest.
    pub max_ms: f64,
    /// Pairs of a quantile (0 to 1) and its latency.
    pub quantiles_ms: Vec<(f64, f64)>,
}

/// The results of one operation in one scope.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OpResult {
    /// The operation.
    pub op: Op,
    /// The subtree, relative to the application's region.
    pub scope: Scope,
    /// Throughput of all regions together.
    pub per_second: f64,
    /// The latency distribution.
    pub latency: Summary,
    /// See [`RouteLatencies::typical_ms`]; only for points that are compared with a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub typical_ms: Option<f64>,
}

/// One step of a timeline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TimelineSample {
    /// The middle of the step, since the start of the measurement.
    pub at_s: f64,
    /// The applications' region.
    pub region: usize,
    /// Their throughput.
    pub per_second: f64,
    /// Median latency of local operations that ended then.
    pub p50_ms: f64,
    /// 99th percentile of the same operations.
    pub p99_ms: f64,
}

/// Traffic between regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WanTraffic {
    /// Batches of frames per operation.
    pub messages_per_op: f64,
    /// Bytes of frames per operation, without the transport's own.
    pub bytes_per_op: f64,
}

/// How far behind a far region's replica is.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Lag {
    /// From an entry's execution at the primary to its execution in the far region.
    pub applied: Summary,
    /// The extra latency of a read whose clock includes the newest update.
    pub causal_wait: Summary,
    /// Reads answered there per second.
    pub reads_per_second: f64,
}

/// Threads of one kind, on all machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ThreadKind {
    /// The applications, and the mounts' FUSE threads.
    Kernel,
    /// The mounts' network threads.
    MountNetwork,
    /// The nodes' network threads.
    NodeNetwork,
    /// The replicas' threads.
    Replica,
    /// The nodes' log and backup threads.
    Log,
    /// The WAN emulation.
    Emulation,
}

/// The results of one point.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// Its settings.
    pub point: Point,
    /// Results by operation and scope.
    pub ops: Vec<OpResult>,
    /// Operations per second of each region's applications.
    pub regions: Vec<f64>,
    /// Results over time; empty unless a fault was injected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub timeline: Vec<TimelineSample>,
    /// Traffic between regions.
    pub wide: WanTraffic,
    /// The learner's lag, if there are far readers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag: Option<Lag>,
    /// The entries that the slowest learner has applied, as a share of those that its group has committed meanwhile.
    /// Well below 1, the throughput cannot last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub followed: Option<f64>,
    /// [`Outcome::per_region`] with each further seed, if the experiment has several. All else is of the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_seeds: Vec<f64>,
    /// CPU per operation in microseconds, by the kind of thread.
    #[serde(default)]
    pub cpu_us_per_op: BTreeMap<ThreadKind, f64>,
    /// Wake-ups per operation, by kind of thread. Excludes those of a FUSE thread between an operation's requests and
    /// of the log thread after a flush.
    #[serde(default)]
    pub wakes_per_op: BTreeMap<ThreadKind, f64>,
    /// Events scheduled; zero for the deterministic merge.
    pub events: u64,
}

impl Outcome {
    /// Operations per second of all regions.
    #[must_use]
    pub fn per_second(&self) -> f64 {
        self.regions.iter().sum()
    }

    /// Operations per second of a region, on average.
    #[must_use]
    pub fn per_region(&self) -> f64 {
        self.per_second() / self.regions.len().max(1) as f64
    }

    /// [`Outcome::per_region`] with each seed.
    #[must_use]
    pub fn per_region_by_seed(&self) -> Vec<f64> {
        [&[self.per_region()], &self.other_seeds[..]].concat()
    }

    /// The results of an operation.
    #[must_use]
    pub fn of(&self, op: Op, scope: Scope) -> Option<&OpResult> {
        self.ops.iter().find(|found| found.op == op && found.scope == scope)
    }
}

/// Collects statistics during a run. Times are virtual nanoseconds.
#[derive(Debug, Default)]
pub struct Recorder {
    /// The start of the measurement; `None` during the warm-up.
    pub since: Option<u64>,
    latencies: BTreeMap<(Op, Scope), Latencies>,
    /// Latencies by route, if `with_routes` is set.
    routes: BTreeMap<(Op, Scope), RouteLatencies>,
    with_routes: bool,
    /// The number of measured operations, by region.
    regions: Vec<u64>,
    /// By step and region: the number of operations, and the latencies of the local ones.
    timeline: BTreeMap<(u64, usize), (u64, Latencies)>,
    with_timeline: bool,
    /// The number of batches of frames sent between regions.
    pub wide_messages: u64,
    /// Their bytes.
    pub wide_bytes: u64,
    /// When the primary applied each batch that the far replica has not yet, by the batch's last log index.
    pub executed: BTreeMap<u64, u64>,
    /// Lag of the far replica.
    pub lag: Latencies,
    /// Reads in the far region that carry the newest clock.
    pub causal_reads: Latencies,
    /// Reads in the far region without that clock.
    pub plain_reads: Latencies,
    far_reads: u64,
    /// CPU time, by kind of thread.
    used_us: BTreeMap<ThreadKind, f64>,
    /// The number of wake-ups, by kind of thread.
    woken: BTreeMap<ThreadKind, u64>,
    /// Time that applications spent preparing their operations.
    prepared_ns: u64,
    /// By application: when it ended its last operation of the warm-up, and its last measured one.
    cycles: BTreeMap<usize, (Option<u64>, Option<u64>)>,
}

impl Recorder {
    /// An empty recorder, still in the warm-up.
    #[must_use]
    pub fn new(regions: usize, with_timeline: bool) -> Recorder {
        Recorder {
            regions: vec![0; regions],
            with_timeline,
            ..Recorder::default()
        }
    }

    /// Also records latencies by route.
    #[must_use]
    pub fn with_routes(self, with_routes: bool) -> Recorder {
        Recorder { with_routes, ..self }
    }

    /// Records a completed operation. `route` is the application's region and the target subtree.
    pub fn done(&mut self, now: u64, route: (usize, usize), op: Op, scope: Scope, latency_ns: u64) {
        let Some(since) = self.since else { return };
        let region = route.0;
        self.latencies.entry((op, scope)).or_default().record(latency_ns);
        if self.with_routes {
            self.routes.entry((op, scope)).or_default().record(route, latency_ns);
        }
        self.regions[region] += 1;
        if self.with_timeline {
            let step = (now - since) / (TIMELINE_STEP_MS * 1_000_000);
            let moment = self.timeline.entry((step, region)).or_default();
            moment.0 += 1;
            if scope == Scope::Local {
                moment.1.record(latency_ns);
            }
        }
    }

    /// Records that an application has ended an operation. A *cycle* lasts from one such end to the next.
    pub fn end_cycle(&mut self, application: usize, now: u64) {
        let (before, during) = self.cycles.entry(application).or_default();
        *(if self.since.is_some() { during } else { before }) = Some(now);
    }

    /// The mean over the applications of the time that their measured cycles took together. `None` unless each has
    /// ended an operation during the warm-up, and one since.
    ///
    /// Rates are taken over this time. Applications that are answered together stay together, so a fixed interval would
    /// gain or lose a whole batch at its ends.
    #[must_use]
    pub fn cycles_ns(&self, applications: usize) -> Option<u64> {
        let spans = self
            .cycles
            .values()
            .map(|(before, during)| Some((*during)? - (*before)?));
        let total = spans
            .sum::<Option<u64>>()
            .filter(|_| self.cycles.len() == applications)?;
        total.checked_div(applications as u64)
    }

    /// Excludes from the measured time what an application has spent since `since` on preparing an operation, such as
    /// creating the file that it will remove.
    pub fn prepared(&mut self, since: u64, now: u64) {
        if let Some(begun) = self.since {
            self.prepared_ns += now - since.max(begun);
        }
    }

    /// Records a thread's CPU time.
    pub fn used(&mut self, part: ThreadKind, cpu_us: f64) {
        if self.since.is_some() {
            *self.used_us.entry(part).or_default() += cpu_us;
        }
    }

    /// Records a wake-up of a sleeping thread.
    pub fn woke(&mut self, part: ThreadKind) {
        if self.since.is_some() {
            *self.woken.entry(part).or_default() += 1;
        }
    }

    /// Records a read in the far region. It is `causal` if it carried the clock of the newest update.
    pub fn far_read(&mut self, latency_ns: u64, causal: bool) {
        if self.since.is_some() {
            self.far_reads += 1;
            let kind = if causal {
                &mut self.causal_reads
            } else {
                &mut self.plain_reads
            };
            kind.record(latency_ns);
        }
    }

    /// Records a batch of frames that is sent between regions.
    pub fn crosses(&mut self, bytes: usize) {
        if self.since.is_some() {
            self.wide_messages += 1;
            self.wide_bytes += bytes as u64;
        }
    }

    /// Summarises the run.
    #[must_use]
    pub fn outcome(self, point: &Point, measured_ns: u64, events: u64) -> Outcome {
        let applications = (point.clients * point.regions).max(1) as f64;
        let seconds = (measured_ns as f64 - self.prepared_ns as f64 / applications).max(1.0) / 1e9;
        let rate = |count: u64| (count as f64 / seconds * 10.0).round() / 10.0;
        let total: u64 = self.regions.iter().sum();
        let each = |count: u64| (count as f64 / total.max(1) as f64 * 1_000.0).round() / 1_000.0;
        let each_us = |used_us: f64| (used_us / total.max(1) as f64 * 10.0).round() / 10.0;
        let ops = self.latencies.iter().map(|(&(op, scope), latencies)| OpResult {
            op,
            scope,
            per_second: rate(latencies.count()),
            latency: latencies.summary(),
            typical_ms: self.routes.get(&(op, scope)).map(RouteLatencies::typical_ms),
        });

        let step_s = TIMELINE_STEP_MS as f64 / 1_000.0;
        let mut timeline = Vec::new();
        if self.with_timeline {
            let steps = measured_ns / (TIMELINE_STEP_MS * 1_000_000);
            let empty = (0, Latencies::default());
            for step in 0..steps {
                for region in 0..self.regions.len() {
                    let (count, latencies) = self.timeline.get(&(step, region)).unwrap_or(&empty);
                    timeline.push(TimelineSample {
                        at_s: (step as f64 + 0.5) * step_s,
                        region,
                        per_second: *count as f64 / step_s,
                        p50_ms: latencies.quantile_ms(0.5),
                        p99_ms: latencies.quantile_ms(0.99),
                    });
                }
            }
        }

        // The wait of a causal read is its latency beyond the median of the plain reads.
        let lag = (point.far_readers > 0).then(|| {
            let usual_ns = (self.plain_reads.quantile_ms(0.5) * 1e6) as u64;
            let mut wait = Latencies::default();
            for value in self.causal_reads.0.iter_recorded() {
                let waited = value.value_iterated_to().saturating_sub(usual_ns);
                for _ in 0..value.count_at_value() {
                    wait.record(waited);
                }
            }
            Lag {
                applied: self.lag.summary(),
                causal_wait: wait.summary(),
                reads_per_second: rate(self.far_reads),
            }
        });

        Outcome {
            point: point.clone(),
            ops: ops.collect(),
            regions: self.regions.iter().map(|&count| rate(count)).collect(),
            timeline,
            wide: WanTraffic {
                messages_per_op: each(self.wide_messages),
                bytes_per_op: each(self.wide_bytes),
            },
            lag,
            followed: None,
            other_seeds: Vec::new(),
            cpu_us_per_op: self
                .used_us
                .iter()
                .map(|(&part, &used)| (part, each_us(used)))
                .collect(),
            wakes_per_op: self.woken.iter().map(|(&part, &woken)| (part, each(woken))).collect(),
            events,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typical_latency_ignores_a_slightly_busier_route() {
        let typical = |near: usize| {
            let mut routes = RouteLatencies::default();
            (0..near).for_each(|_| routes.record((0, 0), 9_000_000));
            (0..50).for_each(|_| routes.record((1, 0), 17_000_000));
            assert_eq!(routes.count(), near as u64 + 50);
            routes.typical_ms()
        };
        assert!((typical(48) - 13.0).abs() < 0.1 && (typical(48) - typical(52)).abs() < 1e-9);
        assert!(RouteLatencies::default().typical_ms().abs() < 1e-9);
    }
}
