//! When the blobs in a group's garbage lists are due for deletion: grace periods, retries and the size of a round.
//! Whether a due blob may be deleted is decided by `maintenance_core`.
//!
//! A reader with an old extent map, or on a lagging replica, may still fetch a blob that the group no longer refers to.
//! So a blob is due only after a *grace period*, which grows with the lag of the region furthest behind.
//!
//! A group has two lists: its own garbage, and the *doubtful* blobs, which other groups may still use. Each entry has a
//! *garbage number*, which rises in the order of listing. In each *round* the collector reads pages of both lists, and
//! then asks which of those blobs are due.
//!
//! All times are durations since an origin that the driver chooses, on a clock that never goes back.

use std::collections::BTreeMap;
use std::time::Duration;

use metadata::wire::types::BlobId;

/// Blobs that are read from a group's list at once.
const PAGE_BLOBS: usize = 1024;
/// Maximum pages of a list read in one round; the rest wait for a later round.
const PAGES_MAX: usize = 64;
/// Blobs that are deleted together.
pub const BATCH_BLOBS_MAX: usize = 256;
/// Delay before retrying a blob that could not be deleted: another group may use it for years.
pub const RETRY: Duration = Duration::from_secs(600);

/// The result of an attempt to delete a batch of blobs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// Blobs that are certainly gone, including those that did not exist, or that another group will delete.
    pub gone: Vec<BlobId>,
    /// Why the others remain, for operators. `None` if they are merely in use.
    pub problem: Option<String>,
    /// True if the others may be tried again soon.
    pub again: bool,
}

/// Timing and rate of blob collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CollectorTimes {
    /// How often the garbage lists are read. Default 20 s.
    pub interval: Duration,
    /// How long a blob stays after it was first listed, for readers that still use it. Default 10 min.
    pub grace: Duration,
    /// The most by which the grace period grows while a region lags: its readers still find the old names. Default 1
    /// day.
    pub lag_max: Duration,
    /// Blobs that one node deletes in a second, at most. Default 100.
    pub blobs_per_second: u32,
}

impl Default for CollectorTimes {
    fn default() -> Self {
        let (interval, grace, lag_max) = (
            Duration::from_secs(20),
            Duration::from_secs(600),
            Duration::from_secs(86_400),
        );
        CollectorTimes {
            interval,
            grace,
            lag_max,
            blobs_per_second: 100,
        }
    }
}

/// A blob in a group's garbage list.
#[derive(Clone, Copy)]
struct Candidate {
    /// Start of the grace period; in the future while a retry is delayed.
    since: Duration,
    /// An attempt left the blob in place, usually because another group uses it or its bucket retains it.
    is_used: bool,
}

/// The time at which each of a group's recent garbage numbers was first seen. Only the head of a long list is read, but
/// the grace period of the rest must run meanwhile, because it may last a day.
#[derive(Default)]
struct GarbageAges(BTreeMap<u64, Duration>);

impl GarbageAges {
    /// Records that `last` is the latest garbage number at `now`. Of the times that are further back than `enough`,
    /// only the latest is kept.
    fn note(&mut self, last: u64, now: Duration, enough: Duration) {
        self.0.entry(last).or_insert(now);
        while self
            .0
            .values()
            .nth(1)
            .is_some_and(|at| now.saturating_sub(*at) >= enough)
        {
            self.0.pop_first();
        }
    }

    /// A time at which all blobs up to this number were garbage already.
    fn since(&self, number: u64) -> Option<Duration> {
        self.0.range(number..).next().map(|(_, at)| *at)
    }
}

/// A request for a page of a garbage list, as `metadata::read::answer::numbered_garbage` reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PageRequest {
    /// True for the doubtful blobs, which other groups may use; false for the group's own garbage.
    pub doubtful: bool,
    /// The page begins after this number.
    pub after: u64,
    /// The maximum number of blobs.
    pub limit: usize,
}

/// One round's reading of both garbage lists: as many blobs as can be deleted within one grace period. Blobs found in
/// use do not count, so they do not hold up the rest.
pub struct Listing {
    next: Option<PageRequest>,
    /// Pages read from the current list.
    pages: usize,
    /// Blobs of the current list that have not been found in use.
    waiting: usize,
    /// The blobs read so far, each with a time at which it was garbage already.
    listed: BTreeMap<BlobId, Duration>,
}

impl Listing {
    /// The page to read next and pass to [`GarbageSchedule::add_page`]; `None` when the listing is complete.
    #[must_use]
    pub fn next_page(&self) -> Option<PageRequest> {
        self.next
    }

    /// True if no blob was listed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }
}

/// The blobs to delete in one round.
pub struct Due {
    /// Their grace period is over.
    pub blobs: Vec<BlobId>,
    /// The grace period that was applied, including the lag.
    pub grace: Duration,
}

/// The collector's knowledge of one group's garbage. It lasts while the node is the group's primary.
pub struct GarbageSchedule {
    times: CollectorTimes,
    /// The blobs that wait for their grace period or a retry.
    seen: BTreeMap<BlobId, Candidate>,
    ages: GarbageAges,
    /// The position in the doubtful list up to which all blobs are in use by other groups.
    cursor: u64,
}

impl GarbageSchedule {
    /// A schedule that knows no garbage: every grace period starts again.
    #[must_use]
    pub fn new(times: CollectorTimes) -> GarbageSchedule {
        GarbageSchedule {
            times,
            seen: BTreeMap::new(),
            ages: GarbageAges::default(),
            cursor: 0,
        }
    }

    /// The number of blobs that wait for their grace period or a retry.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.seen.len()
    }

    /// Begins a round. `last` is the group's latest garbage number, read before `now`.
    pub fn begin_listing(&mut self, last: u64, now: Duration) -> Listing {
        self.ages.note(last, now, self.times.grace + self.times.lag_max);
        let next = Some(PageRequest {
            doubtful: false,
            after: 0,
            limit: PAGE_BLOBS,
        });
        Listing {
            next,
            pages: 0,
            waiting: 0,
            listed: BTreeMap::new(),
        }
    }

    /// Takes the page that [`Listing::next_page`] has asked for, read before `now`.
    pub fn add_page(&mut self, listing: &mut Listing, page: Vec<(u64, BlobId)>, now: Duration) {
        let Some(request) = listing.next else { return };
        let is_waiting = |blob| self.seen.get(blob).is_none_or(|seen| !seen.is_used);
        listing.waiting += page.iter().filter(|(_, blob)| is_waiting(blob)).count();
        listing.pages += 1;
        // Where the next page begins; zero at the end of the list.
        let after = page
            .last()
            .filter(|_| page.len() == PAGE_BLOBS)
            .map_or(0, |(number, _)| *number);
        listing.listed.extend(
            page.into_iter()
                .map(|(number, blob)| (blob, self.ages.since(number).unwrap_or(now))),
        );

        // Read on in this list, or else go from the group's own garbage to the doubtful list, and end after that.
        let enough = self.blobs_within(self.times.grace).max(PAGE_BLOBS);
        if after != 0 && listing.waiting < enough && listing.pages < PAGES_MAX {
            listing.next = Some(PageRequest { after, ..request });
        } else if request.doubtful {
            // Waiting blobs must be listed again until their grace period is over.
            if listing.waiting == 0 {
                self.cursor = after;
            }
            listing.next = None;
        } else {
            (listing.pages, listing.waiting) = (0, 0);
            listing.next = Some(PageRequest {
                doubtful: true,
                after: self.cursor,
                ..request
            });
        }
    }

    /// Ends the listing. `lag` is that of the region furthest behind, measured after `now`.
    pub fn due(&mut self, listing: Listing, now: Duration, lag: Duration) -> Due {
        let (seen, garbage) = (&mut self.seen, listing.listed);
        seen.retain(|blob, seen| garbage.contains_key(blob) || seen.since > now);
        let grace = self.times.grace + lag.min(self.times.lag_max);
        let due = garbage.into_iter().filter_map(|(blob, since)| {
            // The later time counts: since the last round, a file that uses the blob may have come and gone, and so
            // have made it garbage again.
            let since = since.max(seen.entry(blob).or_insert(Candidate { since, is_used: false }).since);
            (since <= now && now - since >= grace).then_some(blob)
        });
        let mut blobs: Vec<BlobId> = due.collect();
        // Limit the round so that other groups are not starved.
        blobs.truncate(self.blobs_within(self.times.interval).max(BATCH_BLOBS_MAX));
        Due { blobs, grace }
    }

    /// Delays the next attempt for the blobs of `batch` that remain, unless they may be tried again soon.
    pub fn attempted(&mut self, batch: &[BlobId], deleted: &Deleted, now: Duration) {
        if deleted.again {
            return;
        }
        // A blob that is merely in use is delayed by at most a grace period: the group that has used it may be waiting
        // for this group to let go.
        let since = now
            + if deleted.problem.is_some() {
                RETRY
            } else {
                RETRY.min(self.times.grace)
            };
        for blob in batch.iter().filter(|blob| !deleted.gone.contains(blob)) {
            self.seen.insert(*blob, Candidate { since, is_used: true });
        }
    }

    /// Forgets blobs for which the group has logged `Collected`.
    pub fn collected(&mut self, gone: &[BlobId]) {
        gone.iter().for_each(|blob| _ = self.seen.remove(blob));
    }

    /// The number of blobs that the rate limit allows within `time`.
    fn blobs_within(&self, time: Duration) -> usize {
        usize::try_from(u64::from(self.times.blobs_per_second) * time.as_secs()).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: u64 = 600;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn blob(sequence: u64) -> BlobId {
        BlobId {
            origin: 0,
            writer: 1,
            sequence,
        }
    }

    /// The blobs that are due in a group whose doubtful list is `list`. Times are in seconds.
    fn round(schedule: &mut GarbageSchedule, list: &[(u64, BlobId)], now: u64, lag: u64) -> Vec<BlobId> {
        let mut listing = schedule.begin_listing(list.last().map_or(0, |(number, _)| *number), at(now));
        while let Some(PageRequest { doubtful, after, limit }) = listing.next_page() {
            let page = list
                .iter()
                .copied()
                .filter(|(number, _)| doubtful && *number > after)
                .take(limit);
            schedule.add_page(&mut listing, page.collect(), at(now));
        }
        schedule.due(listing, at(now), at(lag)).blobs
    }

    #[test]
    fn garbage_is_never_dated_earlier_than_it_was_seen() {
        let mut ages = GarbageAges::default();
        for (last, seconds) in [(10, 0), (10, 1), (20, 2), (30, 3)] {
            ages.note(last, at(seconds), at(5));
        }
        assert_eq!(
            [10, 11, 30, 31].map(|number| ages.since(number)),
            [Some(at(0)), Some(at(2)), Some(at(3)), None]
        );
        ages.note(40, at(7), at(5));
        assert_eq!((ages.0.len(), ages.since(10)), (3, Some(at(2))));
    }

    #[test]
    fn grace_period_grows_by_the_lag_up_to_its_maximum() {
        let mut schedule = GarbageSchedule::new(CollectorTimes {
            lag_max: at(100),
            ..CollectorTimes::default()
        });
        let list = [(1, blob(1))];
        for (now, lag, due) in [
            (0, 0, 0),
            (GRACE - 1, 0, 0),
            (GRACE, 1, 0),
            (GRACE, 0, 1),
            (GRACE + 100, 5000, 1),
        ] {
            assert_eq!(
                round(&mut schedule, &list, now, lag).len(),
                due,
                "at {now} s with a lag of {lag} s"
            );
        }
    }

    #[test]
    fn renumbered_garbage_gets_a_new_grace_period() {
        let mut schedule = GarbageSchedule::new(CollectorTimes::default());
        assert_eq!(round(&mut schedule, &[(1, blob(1))], 0, 0), []);
        assert_eq!(round(&mut schedule, &[(2, blob(1))], GRACE, 0), []);
        assert_eq!(round(&mut schedule, &[(2, blob(1))], 2 * GRACE, 0), [blob(1)]);
    }

    #[test]
    fn kept_blob_waits_unless_the_failure_is_transient() {
        let (mut schedule, list) = (GarbageSchedule::new(CollectorTimes::default()), [(1, blob(1))]);
        round(&mut schedule, &list, 0, 0);
        schedule.attempted(
            &[blob(1)],
            &Deleted {
                again: true,
                ..Deleted::default()
            },
            at(GRACE),
        );
        assert_eq!(round(&mut schedule, &list, GRACE, 0), [blob(1)]);
        schedule.attempted(&[blob(1)], &Deleted::default(), at(GRACE));
        assert_eq!(round(&mut schedule, &list, 3 * GRACE - 1, 0), []);
        assert_eq!(round(&mut schedule, &list, 3 * GRACE, 0), [blob(1)]);
        schedule.collected(&[blob(1)]);
        assert_eq!(schedule.waiting(), 0);
    }

    #[test]
    fn used_blobs_do_not_hide_the_end_of_a_long_list() {
        let mut schedule = GarbageSchedule::new(CollectorTimes::default());
        let count = (PAGES_MAX * PAGE_BLOBS) as u64 + 1;
        let list: Vec<_> = (1..=count).map(|number| (number, blob(number))).collect();
        let used: Vec<_> = (1..count).map(blob).collect();
        schedule.attempted(&used, &Deleted::default(), at(0));
        assert_eq!(round(&mut schedule, &list, 0, 0), []);
        assert_eq!(round(&mut schedule, &list, GRACE, 0), [blob(count)]);
    }
}
