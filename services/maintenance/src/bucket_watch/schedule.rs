//! How often buckets are probed. The intervals grow with the cluster, so that its requests per hour do not.

use std::time::Duration;

use partition_replica::status::BucketReport;

const MINUTE: Duration = Duration::from_secs(60);
/// A warden's pause while something is wrong.
const TROUBLE_PAUSE: Duration = Duration::from_secs(5);
/// Requests to a directory cost nothing.
const FOLDER_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct Schedule {
    /// The warden reads the stamp.
    stamp: Duration,
    /// It writes, reads and deletes an object.
    pub write: Duration,
    /// It looks for some blobs.
    pub sample: Duration,
    /// Each other node of the region reads the stamp.
    near: Duration,
    /// Each node of another region does.
    far: Duration,
}

impl Schedule {
    pub(super) fn of(regions: usize, nodes: usize) -> Schedule {
        let times =
            |interval: Duration, count: usize| interval.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX));
        Schedule {
            stamp: times(MINUTE / 3, regions).clamp(MINUTE / 2, 4 * MINUTE),
            write: times(10 * MINUTE, regions.max(3)) / 3,
            sample: times(5 * MINUTE, regions).min(50 * MINUTE),
            near: times(MINUTE, nodes.saturating_sub(regions).max(1)),
            far: times(MINUTE, (nodes * regions.saturating_sub(1)).max(1)),
        }
    }

    /// The time until the probe after this one.
    pub(super) fn pause(&self, report: &BucketReport, is_folder: bool, was_stamped: bool) -> Duration {
        match report.is_warden {
            true if report.problem.is_some() || (report.stamp.is_none() && was_stamped) => TROUBLE_PAUSE,
            _ if is_folder && report.stamp.is_none() => TROUBLE_PAUSE / 5,
            _ if is_folder => FOLDER_PAUSE,
            true => self.stamp,
            false if report.is_own && report.problem.is_some() => TROUBLE_PAUSE,
            false if report.is_own => self.near,
            false => self.far,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket_watch::sample::ROUTINE;

    #[test]
    fn probes_are_timely_and_few_at_any_size() {
        for (regions, nodes, requests_max) in [(1, 1, 200), (3, 3, 345), (3, 9, 405), (9, 27, 405), (27, 81, 720)] {
            let Schedule { stamp, write, sample, near, far } = Schedule::of(regions, nodes);
            assert!(stamp < 5 * MINUTE && sample + stamp < 60 * MINUTE);

            let rounds = [
                (regions, stamp),
                (3 * regions, write),
                (ROUTINE * regions, sample),
                (nodes - regions, near),
                (nodes * (regions - 1), far),
            ];
            let hourly: u64 =
                rounds.iter().map(|(requests, interval)| 3600 * *requests as u64 / interval.as_secs()).sum();
            assert!(hourly <= requests_max, "{hourly} with {nodes} nodes in {regions} regions");
        }
    }
}
