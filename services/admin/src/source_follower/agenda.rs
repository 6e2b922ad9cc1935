//! Decides which of the follower's jobs are due, and remembers how they have ended. It does no I/O and reads no clock.
//!
//! The driver calls [`Agenda::learn`], runs what the `begin_` methods return, and reports each job's end exactly once.
//! Jobs of different kinds or imports never wait for each other, except beyond `JOBS_AT_ONCE`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cluster::config::sources::{FollowedImport, SourceEntry, is_within};
use metadata::wire::sources::SourceState;
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use partition_replica::status::{FollowStatus, SourceRequests, SourceStatus};

use super::pace;

/// Most passes at once, and most refreshes. Each has a client of its own.
const JOBS_AT_ONCE: usize = 16;
/// An unreadable slice of a followed import raises no alarm for this long, because its refresh is under way.
const REFRESH_GRACE: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(86_400);

/// The follower's state.
#[derive(Default)]
pub(super) struct Agenda {
    /// The sources that are not removed. Empty while the node does not lead.
    sources: Vec<String>,
    imports: BTreeMap<ImportNumber, Import>,
    next_number: u64,
    groups: BTreeMap<GroupId, GroupState>,
    /// When each of the groups' unreadable slices was first named.
    unreadable_since: BTreeMap<BlobId, Instant>,
    /// `None` while there is no source.
    check_pause: Option<Pause>,
    is_checking: bool,
}

/// Names a followed import for as long as its settings stay the same, so that a late result is not taken for that of
/// its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ImportNumber(u64);

/// The import that a job works on.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub number: ImportNumber,
    pub source: String,
    pub followed: FollowedImport,
}

/// The job of importing some objects again.
#[derive(Debug)]
pub(super) struct Refresh {
    pub subject: Subject,
    pub keys: Vec<String>,
    /// The unreadable slices of those objects.
    slices: Vec<BlobId>,
}

/// A slice whose object has changed or is gone.
#[derive(Clone, Debug)]
pub(super) struct Unreadable {
    pub slice: BlobId,
    pub source: String,
    pub key: String,
}

/// The result of a pass that has reached the end of its listing.
#[derive(Clone, Debug, Default)]
pub(super) struct CompletePass {
    pub began_unix_s: u64,
    pub requests: SourceRequests,
    pub conflicts: u64,
    pub failed: u64,
    pub first_failure: Option<String>,
}

#[derive(Default)]
struct GroupState {
    /// The group's last answer.
    unreadable: Vec<Unreadable>,
    is_being_asked: bool,
}

struct Import {
    subject: Subject,
    /// When the last complete pass began, or else when the import was first seen.
    current_since: Instant,
    last_complete: Option<CompletePass>,
    effective_interval: Duration,
    /// The passes that have failed since the last complete one.
    failures: u32,
    problem: Option<String>,
    requests_total: SourceRequests,
    /// The pause before the next pass; `None` while one runs.
    pause: Option<Pause>,
    is_refreshing: bool,
    /// The unreadable slices whose objects were asked for. An edited file keeps such a slice for good.
    refreshed: BTreeMap<BlobId, Attempts>,
}

#[derive(Default)]
struct Attempts {
    failures: u32,
    /// The pause before the next attempt, if there is to be one.
    retry: Option<Pause>,
}

/// It holds no end, because an `Instant` cannot be as late as users' intervals can be long.
#[derive(Clone, Copy)]
struct Pause {
    began: Instant,
    length: Duration,
}

impl Pause {
    fn is_over(self, now: Instant) -> bool {
        now.saturating_duration_since(self.began) >= self.length
    }
}

impl Agenda {
    /// Adopts the topology's sources and groups. A node that does not lead passes no sources.
    pub fn learn(&mut self, sources: &BTreeMap<String, SourceEntry>, groups: &[GroupId], now: Instant) {
        self.sources.clear();
        let mut before = std::mem::take(&mut self.imports);
        for (name, source) in sources {
            if source.state == SourceState::Removed {
                continue;
            }
            self.sources.push(name.clone());
            for followed in &source.follows {
                let is_same = |_: &ImportNumber, import: &mut Import| import.is_of(name, followed);
                let import = match before.extract_if(.., is_same).next() {
                    Some((_, import)) => import,
                    None => self.new_import(name, followed, now),
                };
                self.imports.insert(import.subject.number, import);
            }
        }

        if self.sources.is_empty() {
            self.groups.clear();
            self.unreadable_since.clear();
            self.check_pause = None;
            return;
        }
        self.groups.retain(|group, _| groups.contains(group));
        for group in groups {
            self.groups.entry(*group).or_default();
        }
        self.check_pause.get_or_insert(Pause {
            began: now,
            length: pace::CHECK_PAUSE_MIN,
        });
    }

    fn new_import(&mut self, source: &str, followed: &FollowedImport, now: Instant) -> Import {
        self.next_number += 1;
        Import {
            subject: Subject {
                number: ImportNumber(self.next_number),
                source: source.to_owned(),
                followed: followed.clone(),
            },
            current_since: now,
            last_complete: None,
            effective_interval: Duration::from_secs(followed.interval_s),
            failures: 0,
            problem: None,
            requests_total: SourceRequests::default(),
            pause: Some(Pause {
                began: now,
                length: Duration::ZERO,
            }),
            is_refreshing: false,
            refreshed: BTreeMap::new(),
        }
    }

    /// False once the jobs of this import are to be abandoned.
    pub fn has_import(&self, number: ImportNumber) -> bool {
        self.imports.contains_key(&number)
    }

    /// False once a check is to be abandoned.
    pub fn has_sources(&self) -> bool {
        !self.sources.is_empty()
    }

    /// The imports whose next pass is due. Those that have paused longest come first.
    pub fn begin_passes(&mut self, now: Instant) -> Vec<Subject> {
        let running = self.imports.values().filter(|import| import.pause.is_none()).count();
        let mut due = Vec::from_iter(self.imports.values_mut());
        due.retain(|import| import.pause.is_some_and(|pause| pause.is_over(now)));
        due.sort_by_key(|import| import.pause.map(|pause| pause.began));
        due.truncate(JOBS_AT_ONCE.saturating_sub(running));

        let mut subjects = Vec::new();
        for import in due {
            import.pause = None;
            subjects.push(import.subject.clone());
        }
        subjects
    }

    /// Records the end of a pass. An error is the reason why it has failed as a whole.
    pub fn end_pass(&mut self, number: ImportNumber, began: Instant, now: Instant, end: Result<CompletePass, String>) {
        let Some(import) = self.imports.get_mut(&number) else {
            return;
        };
        let interval = Duration::from_secs(import.subject.followed.interval_s);
        let duration = now.saturating_duration_since(began);
        let length = match end {
            Ok(pass) => {
                let length = pace::after_pass(interval, duration, pass.requests.listings);
                import.effective_interval = duration.saturating_add(length);
                import.current_since = began;
                import.failures = 0;
                import.problem = None;
                import.count(pass.requests);
                import.last_complete = Some(pass);
                length
            }
            Err(problem) => {
                import.failures = import.failures.saturating_add(1);
                import.problem = Some(problem);
                let listings = import.last_complete.as_ref().map_or(0, |pass| pass.requests.listings);
                pace::after_failure(interval, duration, listings, import.failures)
            }
        };
        import.pause = Some(Pause { began: now, length });
    }

    /// The groups to ask for their unreadable slices: all that have answered the last question, or failed to.
    pub fn begin_polls(&mut self) -> Vec<GroupId> {
        let mut idle = Vec::new();
        for (group, state) in &mut self.groups {
            if !std::mem::replace(&mut state.is_being_asked, true) {
                idle.push(*group);
            }
        }
        idle
    }

    /// Records a group's answer. Without one, its last answer stands.
    pub fn end_poll(&mut self, group: GroupId, answer: Option<Vec<Unreadable>>, now: Instant) {
        let Some(state) = self.groups.get_mut(&group) else {
            return;
        };
        state.is_being_asked = false;
        let Some(answer) = answer else { return };
        state.unreadable = answer;

        let before = std::mem::take(&mut self.unreadable_since);
        for Unreadable { slice, .. } in all_unreadable(&self.groups) {
            let since = before.get(slice).unwrap_or(&now);
            self.unreadable_since.insert(*slice, *since);
        }
        for import in self.imports.values_mut() {
            import
                .refreshed
                .retain(|slice, _| self.unreadable_since.contains_key(slice));
        }
    }

    /// The refreshes for slices that have become unreadable, and for those whose retry is due.
    pub fn begin_refreshes(&mut self, now: Instant) -> Vec<Refresh> {
        let running = self.imports.values().filter(|import| import.is_refreshing).count();
        let mut refreshes = Vec::new();
        for import in self.imports.values_mut() {
            if import.is_refreshing || running + refreshes.len() >= JOBS_AT_ONCE {
                continue;
            }
            let mut keys = BTreeSet::new();
            let mut slices = Vec::new();
            for unreadable in all_unreadable(&self.groups) {
                if import.is_to_refresh(unreadable, now) {
                    import.refreshed.entry(unreadable.slice).or_default().retry = None;
                    keys.insert(unreadable.key.clone());
                    slices.push(unreadable.slice);
                }
            }
            if !slices.is_empty() {
                import.is_refreshing = true;
                refreshes.push(Refresh {
                    subject: import.subject.clone(),
                    keys: Vec::from_iter(keys),
                    slices,
                });
            }
        }
        refreshes
    }

    /// Records the end of a refresh.
    pub fn end_refresh(&mut self, refresh: &Refresh, requests: SourceRequests, has_failed: bool, now: Instant) {
        let Some(import) = self.imports.get_mut(&refresh.subject.number) else {
            return;
        };
        import.is_refreshing = false;
        import.count(requests);
        if !has_failed {
            return;
        }
        for slice in &refresh.slices {
            if let Some(attempts) = import.refreshed.get_mut(slice) {
                attempts.failures += 1;
                let length = pace::after_failed_refresh(attempts.failures);
                attempts.retry = length.map(|length| Pause { began: now, length });
            }
        }
    }

    /// True if a check is to begin.
    pub fn begin_check(&mut self, now: Instant) -> bool {
        let is_due = !self.is_checking && self.check_pause.is_some_and(|pause| pause.is_over(now));
        self.is_checking |= is_due;
        is_due
    }

    /// Records the end of a check.
    pub fn end_check(&mut self, began: Instant, now: Instant) {
        self.is_checking = false;
        if let Some(pause) = &mut self.check_pause {
            pause.began = now;
            pause.length = pace::after_check(now.saturating_duration_since(began));
        }
    }

    /// All sources, for the node's status.
    pub fn statuses(&self, now: Instant) -> Vec<SourceStatus> {
        let mut statuses = Vec::new();
        for name in &self.sources {
            let unreadable = all_unreadable(&self.groups)
                .filter(|unreadable| unreadable.source == *name && !self.awaits_refresh(unreadable, now));
            let imports = self.imports.values().filter(|import| import.subject.source == *name);
            statuses.push(SourceStatus {
                name: name.clone(),
                unreadable_slices: unreadable.count() as u64,
                follows: imports.map(|import| import.status(now)).collect(),
            });
        }
        statuses
    }

    fn awaits_refresh(&self, unreadable: &Unreadable, now: Instant) -> bool {
        let since = self.unreadable_since.get(&unreadable.slice).unwrap_or(&now);
        let is_recent = now.saturating_duration_since(*since) < REFRESH_GRACE;
        is_recent && self.imports.values().any(|import| import.covers(unreadable))
    }
}

impl Import {
    fn is_of(&self, source: &str, followed: &FollowedImport) -> bool {
        self.subject.source == source && self.subject.followed == *followed
    }

    fn covers(&self, unreadable: &Unreadable) -> bool {
        unreadable.source == self.subject.source && is_within(&unreadable.key, &self.subject.followed.folder)
    }

    fn is_to_refresh(&self, unreadable: &Unreadable, now: Instant) -> bool {
        if !self.covers(unreadable) {
            return false;
        }
        match self.refreshed.get(&unreadable.slice) {
            Some(attempts) => attempts.retry.is_some_and(|pause| pause.is_over(now)),
            None => true,
        }
    }

    fn count(&mut self, requests: SourceRequests) {
        self.requests_total.listings += requests.listings;
        self.requests_total.reads += requests.reads;
    }

    fn status(&self, now: Instant) -> FollowStatus {
        let followed = &self.subject.followed;
        let pass = self.last_complete.clone().unwrap_or_default();
        FollowStatus {
            folder: followed.folder.clone(),
            directory: followed.directory,
            interval_seconds: followed.interval_s,
            effective_interval_seconds: self.effective_interval.as_secs(),
            current_as_of_unix_s: self.last_complete.as_ref().map(|pass| pass.began_unix_s),
            age_seconds: now.saturating_duration_since(self.current_since).as_secs(),
            problem: self.problem.clone(),
            conflicts: pass.conflicts,
            failed: pass.failed,
            first_failure: pass.first_failure,
            requests_per_pass: pass.requests,
            requests_per_day: SourceRequests {
                listings: self.per_day(pass.requests.listings),
                reads: self.per_day(pass.requests.reads),
            },
            requests_total: self.requests_total,
        }
    }

    fn per_day(&self, per_pass: u64) -> u64 {
        let per_day = (u128::from(per_pass) * DAY.as_millis()).div_ceil(self.effective_interval.as_millis().max(1));
        u64::try_from(per_day).unwrap_or(u64::MAX)
    }
}

fn all_unreadable(groups: &BTreeMap<GroupId, GroupState>) -> impl Iterator<Item = &Unreadable> {
    groups.values().flat_map(|state| &state.unreadable)
}

#[cfg(test)]
mod tests {
    use cluster::config::sources::FileOptions;
    use datastore::BucketConfig;

    use super::*;

    const GROUP: GroupId = GroupId(1);

    fn lake(folders: &[&str], interval_s: u64) -> BTreeMap<String, SourceEntry> {
        let mut source = SourceEntry::new(BucketConfig::new("s3://lake"), "");
        for folder in folders {
            source.follows.push(FollowedImport {
                folder: (*folder).to_owned(),
                directory: 7,
                home: 1,
                region: "eu".into(),
                interval_s,
                options: FileOptions {
                    uid: 0,
                    gid: 0,
                    takes_owners: false,
                    mode: None,
                    umask: 0o22,
                    reads_metadata: false,
                    is_exempt: false,
                },
            });
        }
        BTreeMap::from([("lake".to_owned(), source)])
    }

    fn following(folders: &[&str], now: Instant) -> Agenda {
        let mut agenda = Agenda::default();
        agenda.learn(&lake(folders, 60), &[GROUP], now);
        agenda
    }

    fn unreadable(sequence: u64, key: &str) -> Unreadable {
        Unreadable {
            slice: BlobId {
                origin: 0,
                writer: 1,
                sequence,
            },
            source: "lake".into(),
            key: key.into(),
        }
    }

    fn pass_with(listings: u64) -> CompletePass {
        CompletePass {
            requests: SourceRequests { listings, reads: 0 },
            ..CompletePass::default()
        }
    }

    fn later(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn running_pass_holds_up_neither_another_import_nor_a_refresh() {
        let start = Instant::now();
        let mut agenda = following(&["slow", "fast"], start);
        let passes = agenda.begin_passes(start);
        agenda.end_pass(passes[1].number, start, later(start, 1), Ok(pass_with(1)));

        assert!(agenda.begin_passes(later(start, 59)).is_empty());
        let due = agenda.begin_passes(later(start, 60));
        assert_eq!(Vec::from_iter(due.iter().map(|due| &due.followed.folder)), ["fast"]);
        agenda.end_poll(GROUP, Some(vec![unreadable(1, "slow/a")]), start);
        assert_eq!(agenda.begin_refreshes(later(start, 60))[0].keys, ["slow/a"]);
    }

    #[test]
    fn imports_beyond_the_bound_take_turns() {
        let start = Instant::now();
        let folders = Vec::from_iter((0..=JOBS_AT_ONCE).map(|number| number.to_string()));
        let mut agenda = following(&Vec::from_iter(folders.iter().map(String::as_str)), start);
        let passes = agenda.begin_passes(start);
        assert_eq!(passes.len(), JOBS_AT_ONCE);

        agenda.end_pass(passes[0].number, start, later(start, 1), Ok(pass_with(1)));
        let due = agenda.begin_passes(later(start, 1000));
        assert_eq!(due.len(), 1);
        assert_eq!(due[0].followed.folder, JOBS_AT_ONCE.to_string());
    }

    #[test]
    fn age_counts_from_the_beginning_of_the_last_complete_pass() {
        let start = Instant::now();
        let mut agenda = following(&["set"], start);
        let number = agenda.begin_passes(start)[0].number;
        agenda.end_pass(number, later(start, 10), later(start, 30), Ok(pass_with(100)));
        agenda.end_pass(number, later(start, 130), later(start, 131), Err("denied".into()));

        let status = &agenda.statuses(later(start, 200))[0].follows[0];
        assert_eq!(status.age_seconds, 190);
        assert_eq!(status.effective_interval_seconds, 120);
        assert_eq!(status.requests_per_day.listings, 72_000);
        assert_eq!(status.problem.as_deref(), Some("denied"));
    }

    #[test]
    fn slice_that_stays_unreadable_is_refreshed_once() {
        let start = Instant::now();
        let mut agenda = following(&["set"], start);
        let mut listed = vec![
            unreadable(1, "set/a"),
            unreadable(2, "set/a"),
            unreadable(3, "settings"),
        ];
        agenda.end_poll(GROUP, Some(listed.clone()), start);
        let refresh = agenda.begin_refreshes(start).remove(0);
        assert_eq!(refresh.keys, ["set/a"]);
        agenda.end_refresh(&refresh, SourceRequests::default(), false, start);

        agenda.end_poll(GROUP, None, start);
        agenda.end_poll(GROUP, Some(listed.clone()), start);
        assert!(agenda.begin_refreshes(later(start, 10_000)).is_empty());
        listed.push(unreadable(4, "set/b"));
        agenda.end_poll(GROUP, Some(listed), start);
        assert_eq!(agenda.begin_refreshes(later(start, 10_000))[0].keys, ["set/b"]);
    }

    #[test]
    fn followed_slice_counts_as_unreadable_only_if_it_outlasts_its_refresh() {
        let start = Instant::now();
        let mut agenda = following(&["set"], start);
        let listed = vec![unreadable(1, "set/a"), unreadable(2, "other/a")];
        agenda.end_poll(GROUP, Some(listed.clone()), start);
        assert_eq!(agenda.statuses(later(start, 9))[0].unreadable_slices, 1);
        agenda.end_poll(GROUP, Some(listed), later(start, 9));
        assert_eq!(agenda.statuses(later(start, 10))[0].unreadable_slices, 2);
    }

    #[test]
    fn failed_refresh_is_repeated_ever_later_and_then_given_up() {
        let start = Instant::now();
        let mut agenda = following(&["set"], start);
        agenda.end_poll(GROUP, Some(vec![unreadable(1, "set/a")]), start);
        let mut attempts = Vec::new();
        for second in 0..5000 {
            for refresh in agenda.begin_refreshes(later(start, second)) {
                agenda.end_refresh(&refresh, SourceRequests::default(), true, later(start, second));
                attempts.push(second);
            }
        }
        assert_eq!(attempts, [0, 1, 5, 21, 85, 341]);
    }

    #[test]
    fn new_settings_abandon_the_running_pass_and_ignore_its_end() {
        let start = Instant::now();
        let mut agenda = following(&["set"], start);
        let old = agenda.begin_passes(start)[0].number;
        agenda.learn(&lake(&["set"], 60), &[GROUP], start);
        assert!(agenda.has_import(old));

        agenda.learn(&lake(&["set"], u64::MAX), &[GROUP], start);
        assert!(!agenda.has_import(old));
        agenda.end_pass(old, start, start, Err("abandoned".into()));
        assert_eq!(agenda.statuses(start)[0].follows[0].problem, None);
        let new = agenda.begin_passes(start)[0].number;
        agenda.end_pass(new, start, start, Ok(pass_with(1)));
        assert!(agenda.begin_passes(later(start, 1_000_000)).is_empty());
    }

    #[test]
    fn source_that_is_not_followed_is_polled_and_checked_until_the_node_stops_leading() {
        let start = Instant::now();
        let mut agenda = following(&[], start);
        assert_eq!(agenda.begin_polls(), [GROUP]);
        assert!(agenda.begin_polls().is_empty());
        assert!(!agenda.begin_check(later(start, 599)));
        assert!(agenda.begin_check(later(start, 600)));
        assert!(!agenda.begin_check(later(start, 601)));
        agenda.end_check(later(start, 600), later(start, 610));
        assert!(!agenda.begin_check(later(start, 1609)));

        agenda.learn(&BTreeMap::new(), &[GROUP], start);
        assert!(agenda.begin_polls().is_empty() && agenda.statuses(start).is_empty());
        assert!(!agenda.begin_check(later(start, 10_000)));
    }
}
