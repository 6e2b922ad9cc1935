//! Decides what a writer waits for under a data policy with [`sync`](InodePolicy::sync). The aim is that a file
//! survives the loss of any `sync` regions. Both its blobs and its metadata must therefore be in enough regions, in
//! this order:
//!
//! 1. A blob is in enough buckets ([`blob_need`]) *before* an update names it. The update replaces older bytes, and may
//!    reach other regions at once.
//! 2. `close` and `fsync` return when the logs that the writer has seen are in enough regions ([`log_need`]).

use metadata::wire::copies::InodePolicy;
use multicast::safeguard::Safeguard;

/// A requirement that `count` of the regions in `among` get a blob, or a group's log entries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Need<R> {
    /// The candidate regions. All are tried at once, and the fastest to succeed meet the need.
    pub among: Vec<R>,
    /// How many must succeed; at most the length of `among`.
    pub count: usize,
}

/// The regions' buckets, as a writer sees them.
#[derive(Clone, Copy)]
pub struct Buckets<'a> {
    /// The writer's region.
    pub local: u16,
    /// True for two regions with one bucket.
    pub are_same: &'a dyn Fn(u16, u16) -> bool,
}

impl Buckets<'_> {
    /// One of `regions` for each distinct bucket, leaving out the buckets of the regions in `known`.
    fn apart(self, known: &[u16], regions: impl IntoIterator<Item = u16>) -> Vec<u16> {
        let mut distinct = Vec::new();
        for region in regions {
            if !known
                .iter()
                .chain(&distinct)
                .any(|other| (self.are_same)(*other, region))
            {
                distinct.push(region);
            }
        }
        distinct
    }

    /// The policy's regions other than the writer's, and how many of them the writer waits for.
    #[must_use]
    pub fn further(self, policy: &InodePolicy) -> Need<u16> {
        let among = self.apart(&[self.local], policy.regions.iter().copied());
        Need {
            count: among.len().min(policy.sync.into()),
            among,
        }
    }
}

/// The buckets that must still get a blob before an update names it. The regions in `holders` have the blob already. A
/// blob that `is_new` has been offered to the writer's bucket, which is tried again only if the others are too few.
#[must_use]
pub fn blob_need(policy: &InodePolicy, buckets: Buckets<'_>, holders: &[u16], is_new: bool) -> Need<u16> {
    let is_local = |region: &u16| (buckets.are_same)(buckets.local, *region);
    // Only copies in the writer's or the policy's buckets count: a failover may have given up any other region.
    let counts = |region: &u16| is_local(region) || policy.regions.iter().any(|one| (buckets.are_same)(*one, *region));
    let held = buckets.apart(&[], holders.iter().copied().filter(counts)).len();
    // In all, the blob needs one bucket more than the further regions that the writer waits for.
    let missing = match policy.sync {
        0 => 0,
        _ => (buckets.further(policy).count + 1).saturating_sub(held),
    };

    let mut among = buckets.apart(holders, policy.regions.iter().copied());
    let are_others_enough = among.iter().filter(|region| !is_local(region)).count() >= missing;
    if is_new && (are_others_enough || !Safeguard::DivertedCopies.is_on()) {
        among.retain(|region| !is_local(region));
    }
    // The policy's buckets can be too few only after a failover, which says so.
    let count = missing.min(among.len());
    Need { among, count }
}

/// A writer that waits for the logs which it has seen.
#[derive(Debug)]
pub struct Writer<'a, R> {
    /// The writer's region.
    pub local: &'a R,
    /// The regions of the file's policy.
    pub policy: &'a [R],
    /// The number of regions whose loss the file must survive.
    pub losses: usize,
    /// The region of each voter of the file's group.
    pub home: &'a [R],
}

/// True if a group has no quorum without this region, which therefore has all that the group has committed.
fn depends_on<R: PartialEq>(voters: &[R], region: &R) -> bool {
    2 * voters.iter().filter(|voter| *voter != region).count() <= voters.len()
}

/// True if a group keeps its quorum, and so all its commits, without any `losses` regions.
fn outlives<R: Ord>(voters: &[R], losses: usize) -> bool {
    let mut sorted: Vec<&R> = voters.iter().collect();
    sorted.sort();
    let mut sizes: Vec<usize> = sorted.chunk_by(|one, next| one == next).map(<[_]>::len).collect();
    sizes.sort_unstable();
    2 * sizes.iter().rev().skip(losses).sum::<usize>() > voters.len()
}

/// The regions whose replicas must have a group's entries. `voters` has the region of each voter of that group.
#[must_use]
pub fn log_need<R: Ord + Clone>(writer: &Writer<'_, R>, voters: &[R]) -> Need<R> {
    if writer.losses == 0 || outlives(voters, writer.losses) {
        return Need {
            among: Vec::new(),
            count: 0,
        };
    }

    // A region without which the group has no quorum has all its commits. It is one copy, so `losses` other regions are
    // needed. If there is no such region, one more is needed.
    let source = std::iter::once(writer.local)
        .chain(voters)
        .find(|region| depends_on(voters, *region));
    let mut among: Vec<R> = writer
        .policy
        .iter()
        .filter(|region| Some(*region) != source)
        .cloned()
        .collect();
    let count = (writer.losses + usize::from(source.is_none())).min(among.len());
    // A replica in the writer's region counts too, even if the policy does not name that region.
    if Some(writer.local) != source && !among.contains(writer.local) {
        among.push(writer.local.clone());
    }
    Need { among, count }
}

/// True if the writer stops waiting for a group other than the file's once that group has lost its quorum. This holds
/// if no single region is essential to both groups: the other group has then failed independently of the file's, and
/// its replicas may never get its last entries. `voters` has the region of each voter of the other group.
#[must_use]
pub fn may_give_up<R: PartialEq>(writer: &Writer<'_, R>, voters: &[R]) -> bool {
    !voters
        .iter()
        .any(|region| depends_on(writer.home, region) && depends_on(voters, region))
}

/// What has become of one region of a [`Need`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The region has what was needed.
    Done,
    /// The region has failed, or has not answered in time.
    Failed,
    /// The region has no replica of the group, and need not have one.
    Exempt,
}

/// Counts the attempts for a [`Need`].
#[derive(Clone, Copy, Debug)]
pub struct Tally {
    count: usize,
    /// The attempts that have not ended yet.
    open: usize,
    done: usize,
    failed: usize,
}

impl Tally {
    /// Before the first answer.
    #[must_use]
    pub fn new<R>(need: &Need<R>) -> Tally {
        Tally {
            count: need.count,
            open: need.among.len(),
            done: 0,
            failed: 0,
        }
    }

    /// Records the end of one attempt.
    pub fn note(&mut self, attempt: Attempt) {
        self.open = self.open.saturating_sub(1);
        self.done += usize::from(attempt == Attempt::Done);
        self.failed += usize::from(attempt == Attempt::Failed);
    }

    /// Whether the need is met; `None` while that depends on the open attempts.
    #[must_use]
    pub fn verdict(&self) -> Option<bool> {
        // Exempt regions are in none of these counts, so they lower the need if too few others remain.
        let needed = self.count.min(self.done + self.failed + self.open);
        if self.done >= needed {
            Some(true)
        } else {
            (self.done + self.open < needed).then_some(false)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The writer is in region 0, and regions 2 and 3 share a bucket.
    const BUCKETS: Buckets<'_> = Buckets {
        local: 0,
        are_same: &|one, other| one == other || one * other == 6,
    };

    fn blob(regions: &[u16], sync: u8, holders: &[u16], is_new: bool) -> (usize, Vec<u16>) {
        let need = blob_need(
            &InodePolicy {
                regions: regions.to_vec(),
                sync,
                skips_volume: false,
            },
            BUCKETS,
            holders,
            is_new,
        );
        (need.count, need.among)
    }

    #[test]
    fn blob_needs_one_bucket_more_than_the_regions_that_may_be_lost() {
        assert_eq!(blob(&[0, 1, 2], 1, &[0], true), (1, vec![1, 2]));
        assert_eq!(
            blob(&[1, 2, 3], 3, &[0], true),
            (2, vec![1, 2]),
            "a shared bucket counts once"
        );
        assert_eq!(blob(&[0, 1, 2], 2, &[0, 3], true), (1, vec![1]));
        assert_eq!(blob(&[0, 1], 0, &[0], true).0, 0);
        assert_eq!(blob(&[0], 1, &[0], true).0, 0);
    }

    #[test]
    fn diverted_blob_does_without_the_writers_bucket_only_if_another_can_replace_it() {
        assert_eq!(blob(&[0, 1], 1, &[1], true), (1, vec![0]));
        assert_eq!(blob(&[0, 1, 2], 1, &[1], true), (1, vec![2]));
        assert_eq!(blob(&[0, 1], 1, &[1], false), (1, vec![0]));
        assert_eq!(blob(&[0, 1], 1, &[4], false), (2, vec![0, 1]));
    }

    #[test]
    fn log_must_leave_the_region_that_has_its_quorum() {
        let log = |policy: &[&'static str], losses, voters: &[&'static str]| {
            let need = log_need(
                &Writer {
                    local: &"eu",
                    policy,
                    losses,
                    home: voters,
                },
                voters,
            );
            (need.count, need.among)
        };
        assert_eq!(log(&["eu", "us", "ap"], 1, &["eu"]), (1, vec!["us", "ap"]));
        assert_eq!(
            log(&["eu", "us"], 1, &["us", "us", "ap"]),
            (1, vec!["eu"]),
            "the far home is no second copy"
        );
        assert_eq!(log(&["ap"], 1, &["us"]), (1, vec!["ap", "eu"]));
        assert_eq!(log(&["us"], 1, &["us"]).0, 0);
        assert_eq!(log(&["eu", "us"], 1, &["us", "eu"]), (1, vec!["us"]));
        assert_eq!(log(&["eu", "us"], 1, &["us", "us", "eu", "eu", "ap"]).0, 0);
        assert_eq!(log(&["eu", "us", "ap"], 2, &["us", "eu", "ap"]).0, 3);
    }

    #[test]
    fn only_a_group_that_the_files_group_outlives_is_given_up() {
        let writer = &Writer {
            local: &"eu",
            policy: &["eu", "ap"],
            losses: 1,
            home: &["ap"],
        };
        assert_eq!(
            ["eu", "ap", "us"].map(|region| may_give_up(writer, &[region])),
            [true, false, true]
        );
    }

    #[test]
    fn tally_decides_as_early_as_possible() {
        let verdict = |count, attempts: &[Attempt]| {
            let mut tally = Tally::new(&Need {
                among: vec![(); 3],
                count,
            });
            attempts.iter().for_each(|attempt| tally.note(*attempt));
            tally.verdict()
        };
        assert_eq!(verdict(0, &[]), Some(true));
        assert_eq!(verdict(1, &[Attempt::Failed, Attempt::Exempt]), None);
        assert_eq!(verdict(1, &[Attempt::Failed, Attempt::Done]), Some(true));
        assert_eq!(verdict(2, &[Attempt::Failed, Attempt::Failed]), Some(false));
        assert_eq!(
            verdict(2, &[Attempt::Exempt, Attempt::Exempt, Attempt::Done]),
            Some(true)
        );
        assert_eq!(
            verdict(1, &[Attempt::Exempt, Attempt::Exempt, Attempt::Failed]),
            Some(false)
        );
    }
}
