//! The last hour's throughput and latency by region, from the nodes' totals. It is kept only in memory.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use net::latency::Reading;
use partition_replica::NodeStatus;
use serde::Serialize;

pub const INTERVAL: Duration = Duration::from_secs(10);
/// One hour, at one sample per `INTERVAL`.
const SAMPLES_MAX: usize = 360;

/// The document `timeline.json`.
#[derive(Default, Serialize)]
pub struct Timeline {
    samples: VecDeque<Sample>,
    /// Each node's counters at the previous sample, by the node's name.
    #[serde(skip)]
    previous: BTreeMap<String, Totals>,
}

#[derive(Serialize)]
struct Sample {
    unix_s: u64,
    /// By name. A region is left out unless one of its nodes has answered for both this sample and the previous one.
    regions: BTreeMap<String, Rates>,
}

/// Amounts per second. `read_time / reads` and `update_time / updates` are the mean latencies in seconds.
#[derive(Debug, Default, PartialEq, Serialize)]
struct Rates {
    read_bytes: f32,
    written_bytes: f32,
    reads: f32,
    read_time: f32,
    updates: f32,
    update_time: f32,
}

/// One node's counters, in the order of [`Rates`].
pub struct Totals {
    region: String,
    uptime: Duration,
    counters: [f64; 6],
}

impl Totals {
    pub fn of(status: &NodeStatus) -> Totals {
        let [reads, updates]: [Reading; 2] =
            ["read", "update"].map(|kind| status.requests.get(kind).cloned().unwrap_or_default());
        let (read, written) = (status.traffic.read_bytes as f64, status.traffic.written_bytes as f64);
        let counters = [
            read,
            written,
            reads.count as f64,
            reads.seconds,
            updates.count as f64,
            updates.seconds,
        ];
        Totals {
            region: status.region.clone(),
            uptime: Duration::from_millis(status.uptime_ms),
            counters,
        }
    }
}

impl Timeline {
    /// Adds a sample from the nodes that have answered.
    pub fn add(&mut self, unix_s: u64, nodes: BTreeMap<String, Totals>) {
        let mut regions = BTreeMap::<String, Rates>::new();
        for (name, now) in &nodes {
            // A restart sets the counters back.
            let Some(before) = self.previous.get(name).filter(|before| before.uptime < now.uptime) else {
                continue;
            };
            let Rates {
                read_bytes,
                written_bytes,
                reads,
                read_time,
                updates,
                update_time,
            } = regions.entry(now.region.clone()).or_default();
            for (at, rate) in [read_bytes, written_bytes, reads, read_time, updates, update_time]
                .into_iter()
                .enumerate()
            {
                *rate += ((now.counters[at] - before.counters[at]).max(0.0)
                    / (now.uptime - before.uptime).as_secs_f64()) as f32;
            }
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample { unix_s, regions });
        self.previous = nodes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_summed_by_region_and_a_restart_or_silence_leaves_a_gap() {
        let mut timeline = Timeline::default();
        // Each node is (name, uptime in seconds, value of all counters). Returns the updates per second in `eu`.
        let mut add = |nodes: &[(&str, u64, f64)]| {
            let totals = |&(name, uptime, count): &(&str, u64, f64)| {
                (
                    name.to_owned(),
                    Totals {
                        region: "eu".into(),
                        uptime: Duration::from_secs(uptime),
                        counters: [count; 6],
                    },
                )
            };
            timeline.add(0, nodes.iter().map(totals).collect());
            timeline.samples.back()?.regions.get("eu").map(|rates| rates.updates)
        };
        assert_eq!(add(&[("a", 10, 100.0), ("b", 50, 0.0)]), None);
        assert_eq!(add(&[("a", 20, 300.0), ("b", 60, 50.0)]), Some(25.0));
        assert_eq!(add(&[("a", 3, 7.0)]), None);
        assert_eq!(add(&[("a", 13, 17.0), ("b", 80, 9000.0)]), Some(1.0));
        for _ in 0..SAMPLES_MAX {
            add(&[]);
        }
        assert_eq!(timeline.samples.len(), SAMPLES_MAX);
    }
}
