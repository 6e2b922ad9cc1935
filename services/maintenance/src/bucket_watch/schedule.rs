//! How often buckets are probed. Every node probes every bucket, and requests to an object store cost money. So the
//! intervals grow with the cluster, which keeps its requests per hour nearly constant.

use std::time::Duration;

use partition_replica::status::BucketReport;

const MINUTE: Duration = Duration::from_secs(60);
/// The pause while something is wrong, for the bucket's warden and the other nodes of its region.
const TROUBLE_PAUSE: Duration = Duration::from_secs(5);
/// The pause for a bucket that is a directory, whose requests cost nothing.
const FOLDER_PAUSE: Duration = Duration::from_secs(30);

/// The intervals of the checks of one bucket. Its *warden* is the node that watches it closely, and its *stamp* is the
/// object that names its owner.
pub(super) struct Schedule {
    /// How often the warden reads the stamp.
    stamp: Duration,
    /// How often the warden writes, reads and deletes a test object.
    pub write: Duration,
    /// How often the warden looks for a sample of the blobs.
    pub sample: Duration,
    /// How often each other node of the bucket's region reads the stamp.
    near: Duration,
    /// How often each node of another region reads the stamp.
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

    /// The time from the probe that has produced `report` until the next.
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
            let Schedule {
                stamp,
                write,
                sample,
                near,
                far,
            } = Schedule::of(regions, nodes);
            assert!(stamp < 5 * MINUTE && sample + stamp < 60 * MINUTE);

            let rounds = [
                (regions, stamp),
                (3 * regions, write),
                (ROUTINE * regions, sample),
                (nodes - regions, near),
                (nodes * (regions - 1), far),
            ];
            let hourly: u64 = rounds
                .iter()
                .map(|(requests, interval)| 3600 * *requests as u64 / interval.as_secs())
                .sum();
            assert!(
                hourly <= requests_max,
                "{hourly} with {nodes} nodes in {regions} regions"
            );
        }
    }
}
