//! What the kernel keeps of the cache, and how it is taken back.
//!
//! The kernel answers from what it was lent without asking. So whatever ends an entry of the cache must end the kernel's
//! copy, *before* the kernel is told anything that may depend on what came after. Three things see to that:
//!
//! * Only what a stream will tell about is lent, and marked before it is checked once more: either whoever changes it finds
//!   the mark, or the lender finds the change.
//! * [`Borrower::keys_changed`] takes back, on the stream's own task, before the stream's position moves on.
//! * Every answer passes [`KernelCaches::settle`], after it is computed: while something is lent of a group whose stream is
//!   behind the clock, or is another than the lender's, the answer waits a moment for the stream, and then takes back all
//!   that is lent of the group.
//!
//! A notification of attributes alone takes no lock that a request may hold. But the kernel looks for the inode first, and
//! waits for one that it is throwing away; that may wait for a read of the inode's pages, which is ours to answer. So files
//! are notified by a thread, and answers wait for it. Their patience with a notification that is under way is limited, as
//! an inode on its way out answers nobody; what waits behind it is then told by another thread.
//!
//! A kernel that does not know an inode cannot be told of it, and may just be about to learn of it from an answer of ours.
//! So the answer that makes it known lends nothing; and should it have forgotten in between, it is told again later.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use client_core::cache::{Borrower, Cache};
use client_core::progress::{Epoch, Usable};
use metadata::footprint::{key_dirent, key_home, key_inode};
use metadata::types::{Attr, Dirent, FileKind, InodeId};
use multicast::command::Key;
use multicast::ids::GroupId;
use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::Notify;

use super::device::Device;
use crate::config::KernelCache;
use crate::table::InoHasher;

/// So long the kernel may keep what it is lent. Nothing depends on it: it lets marks of what nobody asks for any more go.
const LIFETIME: Duration = Duration::from_secs(60);
/// A mark outlives what it stands for.
const RECORD_SECONDS: u32 = 2 * LIFETIME.as_secs() as u32;
/// Inodes of one group whose attributes are lent; those of further ones are asked for each time.
const ATTRS_MAX: usize = 1 << 16;
/// Keys of names lent of one group; then all go at once, and the kernel asks again for those that it needs.
const NAMES_MAX: usize = 1 << 15;
/// So long answers wait for a stream that is behind the clock.
const STREAM_PATIENCE: Duration = Duration::from_millis(5);
const PAUSE: Duration = Duration::from_millis(1);
/// A notification that the kernel has not taken for so long is held up by the end of its inode: nobody waits for it.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// Threads that are held up at once; then the others wait for them.
const STALLED_MAX: usize = 32;
/// How often marks are looked through, and lost streams are noticed while nobody asks anything.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// What the kernel did not know is told again after these pauses, each ten times the one before.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
const RETRIES_MAX: usize = 1024;

type AttrLeases = HashMap<u64, Lease, BuildHasherDefault<InoHasher>>;
type Names = HashSet<u64, BuildHasherDefault<InoHasher>>;

/// See the module.
#[derive(Debug)]
pub struct KernelCaches {
    mode: KernelCache,
    cache: Arc<Cache>,
    groups: RwLock<BTreeMap<GroupId, Arc<GroupLeases>>>,
    device: OnceLock<Device>,
    /// The kernel knows [`Device::forget_names`].
    has_epochs: AtomicBool,
    started: Instant,
    queue: Mutex<Queue>,
    queued: Condvar,
    /// Who is just telling the kernel without the thread.
    direct_pending: AtomicUsize,
    /// What the thread was given and is not through with.
    queued_pending: AtomicUsize,
    progress: Notify,
    /// Notifications sent, of attributes and of names.
    sent: [AtomicU64; 2],
}

/// What is lent of one group.
#[derive(Debug, Default)]
struct GroupLeases {
    count: AtomicUsize,
    table: Mutex<LeaseTable>,
}

#[derive(Debug, Default)]
struct LeaseTable {
    /// While this may answer, or more, they hold.
    from: Option<Usable>,
    /// By the key under which the inode changes.
    attrs: AttrLeases,
    /// Keys of names, and of the directories that hold them.
    names: Names,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// The kernel's number.
    number: u64,
    /// It has pages: told by the thread.
    is_file: bool,
    /// Seconds since the start.
    since: u32,
}

/// What is to be told at once.
#[derive(Debug)]
struct Invalidation {
    numbers: Vec<u64>,
    names: bool,
}

impl Invalidation {
    fn is_any(&self) -> bool {
        self.names || !self.numbers.is_empty()
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// The last that was handed out.
    sequence: u64,
    waiting: VecDeque<Item>,
    /// Under way, by turn, and since when.
    in_flight: BTreeMap<u64, Instant>,
    retries: Vec<Retry>,
    stalled: usize,
    closed: bool,
}

/// A number to be told by the thread.
#[derive(Clone, Copy, Debug)]
struct Item {
    sequence: u64,
    number: u64,
    /// Before the next try, should the kernel not know it.
    pause: Duration,
}

impl Queue {
    fn put(&mut self, number: u64, pause: Duration) {
        self.sequence += 1;
        self.waiting.push_back(Item { sequence: self.sequence, number, pause });
    }

    /// The first that is not told.
    fn first(&self) -> Option<u64> {
        self.in_flight.keys().next().copied().into_iter().chain(self.waiting.front().map(|item| item.sequence)).min()
    }
}

#[derive(Clone, Copy, Debug)]
struct Retry {
    number: u64,
    due: Instant,
    pause: Duration,
}

impl KernelCaches {
    /// Lends from `cache`; nothing before [`KernelCaches::start`].
    pub fn new(mode: KernelCache, cache: Arc<Cache>) -> Arc<KernelCaches> {
        Arc::new(KernelCaches {
            mode,
            cache,
            groups: RwLock::default(),
            device: OnceLock::new(),
            has_epochs: AtomicBool::new(false),
            started: Instant::now(),
            queue: Mutex::default(),
            queued: Condvar::new(),
            direct_pending: AtomicUsize::new(0),
            queued_pending: AtomicUsize::new(0),
            progress: Notify::new(),
            sent: Default::default(),
        })
    }

    /// Begins to lend: from now on the kernel can be told. Its thread ends after [`KernelCaches::stop`].
    pub fn start(self: &Arc<Self>, device: Device) -> std::io::Result<()> {
        if self.mode == KernelCache::Off {
            return Ok(());
        }
        if self.mode == KernelCache::Names {
            match device.forget_names() {
                Ok(()) => self.has_epochs.store(true, Ordering::Release),
                Err(error) => tracing::info!(%error, "the kernel cannot be told of changed names, so it keeps none"),
            }
        }
        self.cache.lend_to(Arc::new(Listener(Arc::downgrade(self))));
        self.start_thread()?;
        let _ = self.device.set(device);
        Ok(())
    }

    fn start_thread(self: &Arc<Self>) -> std::io::Result<()> {
        let caches = self.clone();
        std::thread::Builder::new().name("fuse-lent".into()).spawn(move || caches.run()).map(|_| ())
    }

    /// The kernel has let go.
    pub fn stop(&self) {
        self.queue.lock().closed = true;
        self.queued.notify_all();
        let [attrs, names] = [0, 1].map(|kind: usize| self.sent[kind].load(Ordering::Relaxed));
        tracing::info!(attrs, names, "notifications to the kernel");
    }

    /// How long the kernel may keep these attributes, which it will know by `number`. `is_known`: it knows that number.
    pub fn attr_ttl(&self, number: u64, attr: &Attr, is_known: bool) -> Duration {
        let Some(usable) = self.cache.usable(attr.home).filter(|_| is_known && self.device.get().is_some()) else {
            return Duration::ZERO;
        };
        let is_current = || self.cache.noted_attr(attr.home, attr.ino).is_some_and(|now| *now == *attr);
        if !is_current() {
            return Duration::ZERO;
        }
        let (leases, key) = (self.leases_of(attr.home), key_inode(attr.ino).0);
        let lease = Lease { number, is_file: attr.kind == FileKind::File, since: self.seconds() };
        if !leases.lease_attr(usable, key, lease) {
            return Duration::ZERO;
        }
        // Whoever changes it from here on finds the mark.
        if is_current() && self.cache.usable(attr.home) == Some(usable) { LIFETIME } else { Duration::ZERO }
    }

    /// How long the kernel may keep what a name in a directory stands for.
    pub fn name_ttl(&self, home: GroupId, parent: InodeId, name: &[u8], dirent: Option<Dirent>) -> Duration {
        if !self.has_epochs.load(Ordering::Acquire) || self.device.get().is_none() {
            return Duration::ZERO;
        }
        let Some(usable) = self.cache.usable(home) else { return Duration::ZERO };
        let is_current = || self.cache.noted_dirent(home, parent, name) == Some(dirent);
        if !is_current() || !self.lease_name(home, usable, parent, name) {
            return Duration::ZERO;
        }
        if is_current() && self.cache.usable(home) == Some(usable) { LIFETIME } else { Duration::ZERO }
    }

    fn lease_name(&self, home: GroupId, usable: Usable, parent: InodeId, name: &[u8]) -> bool {
        let leases = self.leases_of(home);
        if leases.table.lock().names.len() + 2 > NAMES_MAX {
            self.finish_invalidation(&self.begin_invalidation(Vec::new(), true));
        }
        leases.lease_name(usable, key_dirent(parent, name).0, key_home(parent).0)
    }

    /// The kernel has forgotten an inode.
    pub fn forget(&self, home: GroupId, ino: InodeId) {
        if let Some(leases) = self.groups.read().get(&home) {
            leases.change(|table| table.attrs.remove(&key_inode(ino).0));
        }
    }

    /// True if all that is lent still holds: an answer that was computed before this was asked may be given.
    pub fn is_settled(&self) -> bool {
        // The books first: who takes marks out of them is telling before that shows.
        self.groups.read().iter().all(|(group, leases)| leases.holds(self.cache.usable(*group)))
            && self.direct_pending.load(Ordering::Acquire) == 0
            && self.queued_pending.load(Ordering::Acquire) == 0
    }

    /// Waits until that is so, or makes it so.
    pub async fn settle(self: &Arc<Self>) {
        if self.is_settled() {
            return;
        }
        let now = tokio::time::Instant::now;
        let until = now() + STREAM_PATIENCE;
        let groups: Vec<_> = self.groups.read().iter().map(|(group, leases)| (*group, leases.clone())).collect();
        for (group, leases) in groups {
            loop {
                let progress = self.progress.notified();
                let (stream, usable) = (self.cache.stream(group), self.cache.usable(group));
                if leases.holds(usable) {
                    break;
                }
                if !leases.waits_for(stream, usable) || now() >= until {
                    self.revoke_all(&leases);
                    break;
                }
                let _ = tokio::time::timeout(PAUSE, progress).await;
            }
        }
        let last = self.queue.lock().sequence;
        while self.direct_pending.load(Ordering::Acquire) > 0 || self.must_wait_for(last) {
            let progress = self.progress.notified();
            if self.direct_pending.load(Ordering::Acquire) > 0 || self.must_wait_for(last) {
                let _ = tokio::time::timeout(PAUSE, progress).await;
            }
        }
    }

    /// True if something up to this turn must be waited for. Sees to it that what is held up holds up nothing else.
    fn must_wait_for(self: &Arc<Self>, last: u64) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed || queue.first().is_none_or(|first| first > last) {
            return false;
        }
        let stalled =
            queue.in_flight.iter().find(|(_, since)| since.elapsed() >= STALL_TIMEOUT).map(|(sequence, _)| *sequence);
        let Some(sequence) = stalled else { return true };
        if queue.stalled >= STALLED_MAX || self.start_thread().is_err() {
            return false;
        }
        tracing::debug!("the kernel is slow to take a notification");
        queue.in_flight.remove(&sequence);
        queue.stalled += 1;
        self.queued_pending.fetch_sub(1, Ordering::AcqRel);
        queue.first().is_some_and(|first| first <= last)
    }

    fn leases_of(&self, group: GroupId) -> Arc<GroupLeases> {
        if let Some(leases) = self.groups.read().get(&group) {
            return leases.clone();
        }
        self.groups.write().entry(group).or_default().clone()
    }

    fn seconds(&self) -> u32 {
        u32::try_from(self.started.elapsed().as_secs()).unwrap_or(u32::MAX)
    }

    fn keys_changed(&self, group: GroupId, keys: &[Key]) {
        let leases = self.groups.read().get(&group).cloned();
        let Some(leases) = leases else { return };
        let invalidation = leases.change(|table| {
            let revoked: Vec<Lease> = keys.iter().filter_map(|key| table.attrs.remove(&key.0)).collect();
            let names = keys.iter().any(|key| table.names.contains(&key.0));
            self.begin_invalidation(revoked, names)
        });
        self.finish_invalidation(&invalidation);
    }

    /// All that is lent of a group is void.
    fn revoke_all(&self, leases: &GroupLeases) {
        let invalidation = leases.change(|table| {
            table.from = None;
            let revoked = std::mem::take(&mut table.attrs).into_values();
            // Too many to be told here.
            let revoked = revoked.map(|lease| Lease { is_file: true, ..lease }).collect();
            self.begin_invalidation(revoked, !table.names.is_empty())
        });
        self.finish_invalidation(&invalidation);
    }

    /// What is taken out of a book, while it is locked: from the moment on that the book shows it no more, answers wait.
    fn begin_invalidation(&self, revoked: Vec<Lease>, names: bool) -> Invalidation {
        let (files, others): (Vec<Lease>, Vec<Lease>) = revoked.into_iter().partition(|lease| lease.is_file);
        if !files.is_empty() {
            let mut queue = self.queue.lock();
            files.iter().for_each(|lease| queue.put(lease.number, RETRY_PAUSE_MIN));
            self.queued_pending.fetch_add(files.len(), Ordering::AcqRel);
            drop(queue);
            self.queued.notify_one();
        }
        let invalidation = Invalidation { numbers: others.into_iter().map(|lease| lease.number).collect(), names };
        if invalidation.is_any() {
            self.direct_pending.fetch_add(1, Ordering::AcqRel);
        }
        invalidation
    }

    fn finish_invalidation(&self, invalidation: &Invalidation) {
        if !invalidation.is_any() {
            return;
        }
        if invalidation.names {
            self.invalidate_names();
        }
        for &number in &invalidation.numbers {
            if !self.invalidate_attr(number) {
                self.schedule_retry(Retry { number, due: Instant::now() + RETRY_PAUSE_MIN, pause: RETRY_PAUSE_MIN });
            }
        }
        self.direct_pending.fetch_sub(1, Ordering::AcqRel);
        self.progress.notify_waiters();
    }

    /// Names of all groups go at once.
    fn invalidate_names(&self) {
        let groups: Vec<_> = self.groups.read().values().cloned().collect();
        for leases in groups {
            leases.change(|table| table.names.clear());
        }
        let Some(device) = self.device.get() else { return };
        self.sent[1].fetch_add(1, Ordering::Relaxed);
        if let Err(error) = device.forget_names() {
            tracing::debug!(%error, "the kernel was not told of changed names");
        }
    }

    /// False if the kernel does not know it.
    fn invalidate_attr(&self, number: u64) -> bool {
        let Some(device) = self.device.get() else { return true };
        self.sent[0].fetch_add(1, Ordering::Relaxed);
        device.forget_attributes(number).unwrap_or_else(|error| {
            tracing::debug!(number, %error, "the kernel was not told of a change");
            true
        })
    }

    fn schedule_retry(&self, retry: Retry) {
        let mut queue = self.queue.lock();
        if queue.retries.len() < RETRIES_MAX {
            queue.retries.push(retry);
        }
        drop(queue);
        self.queued.notify_one();
    }

    /// The thread.
    fn run(&self) {
        let mut swept = Instant::now();
        while let Some(item) = self.next_item(swept) {
            if let Some(Item { sequence, number, pause }) = item {
                if !self.invalidate_attr(number) && pause <= RETRY_PAUSE_MAX {
                    self.schedule_retry(Retry { number, due: Instant::now() + pause, pause });
                }
                if !self.finish_item(sequence) {
                    return;
                }
            }
            if swept.elapsed() >= SWEEP_INTERVAL {
                swept = Instant::now();
                self.sweep();
            }
        }
    }

    /// What to tell next, or nothing for now; `None` at the end.
    fn next_item(&self, swept: Instant) -> Option<Option<Item>> {
        let mut queue = self.queue.lock();
        if queue.waiting.is_empty() && !queue.closed {
            let next = queue.retries.iter().map(|retry| retry.due).min();
            let until = (swept + SWEEP_INTERVAL).min(next.unwrap_or(swept + SWEEP_INTERVAL));
            self.queued.wait_until(&mut queue, until);
        }
        if queue.closed {
            return None;
        }
        let now = Instant::now();
        let (due, later): (Vec<Retry>, Vec<Retry>) = queue.retries.drain(..).partition(|retry| retry.due <= now);
        queue.retries = later;
        self.queued_pending.fetch_add(due.len(), Ordering::AcqRel);
        due.iter().for_each(|retry| queue.put(retry.number, retry.pause * 10));
        let item = queue.waiting.pop_front();
        if let Some(item) = item {
            queue.in_flight.insert(item.sequence, now);
        }
        Some(item)
    }

    /// False if that took so long that another thread is at work now.
    fn finish_item(&self, sequence: u64) -> bool {
        let mut queue = self.queue.lock();
        let in_time = queue.in_flight.remove(&sequence).is_some();
        if in_time {
            self.queued_pending.fetch_sub(1, Ordering::AcqRel);
            drop(queue);
            self.progress.notify_waiters();
        } else {
            queue.stalled -= 1;
        }
        in_time
    }

    fn sweep(&self) {
        let now = self.seconds();
        let groups: Vec<_> = self.groups.read().iter().map(|(group, leases)| (*group, leases.clone())).collect();
        for (group, leases) in groups {
            if !leases.holds(self.cache.usable(group)) {
                self.revoke_all(&leases);
            }
            leases.change(|table| table.attrs.retain(|_, lease| lease.since.saturating_add(RECORD_SECONDS) > now));
        }
    }
}

impl GroupLeases {
    /// Changes the book and keeps the count.
    fn change<T>(&self, change: impl FnOnce(&mut LeaseTable) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.count.store(table.attrs.len() + table.names.len(), Ordering::Release);
        result
    }

    /// True if nothing is lent, or it is lent from the stream that may answer now.
    fn holds(&self, usable: Option<Usable>) -> bool {
        self.count.load(Ordering::Acquire) == 0 || {
            let table = self.table.lock();
            (table.attrs.is_empty() && table.names.is_empty()) || usable.is_some_and(|usable| table.is_within(usable))
        }
    }

    /// True if it may hold again in a moment: the stream is the lender's, and may not answer yet. For an effect that was seen
    /// elsewhere nobody waits here: it may come from far away.
    fn waits_for(&self, stream: Option<Epoch>, usable: Option<Usable>) -> bool {
        stream.is_some() && usable.is_none() && self.table.lock().from.map(|from| from.epoch) == stream
    }

    fn lease_attr(&self, usable: Usable, key: u64, lease: Lease) -> bool {
        self.change(|table| {
            let has_room = match table.attrs.get(&key) {
                // The kernel may know one inode by two numbers; it is lent under one.
                Some(known) if known.number != lease.number => return false,
                known => known.is_some() || table.attrs.len() < ATTRS_MAX,
            };
            let may = has_room && table.may_grant(usable);
            if may {
                table.attrs.insert(key, lease);
            }
            may
        })
    }

    fn lease_name(&self, usable: Usable, name: u64, home: u64) -> bool {
        self.change(|table| {
            let may = table.may_grant(usable);
            if may {
                table.names.extend([name, home]);
            }
            may
        })
    }
}

impl LeaseTable {
    fn may_grant(&mut self, usable: Usable) -> bool {
        if self.attrs.is_empty() && self.names.is_empty() {
            self.from = Some(usable);
        }
        let may = self.is_within(usable);
        if may {
            // What holds under the lower floor need not hold under the higher one.
            self.from = Some(usable);
        }
        may
    }

    fn is_within(&self, usable: Usable) -> bool {
        self.from.is_some_and(|from| from.epoch == usable.epoch && from.floor >= usable.floor)
    }
}

/// What the cache calls; it must not keep the mount alive.
struct Listener(Weak<KernelCaches>);

impl Borrower for Listener {
    fn keys_changed(&self, group: GroupId, keys: &[Key]) {
        if let Some(caches) = self.0.upgrade() {
            caches.keys_changed(group, keys);
        }
    }

    fn group_void(&self, group: GroupId) {
        let Some(caches) = self.0.upgrade() else { return };
        let leases = caches.groups.read().get(&group).cloned();
        if let Some(leases) = leases {
            caches.revoke_all(&leases);
        }
    }

    fn stream_moved(&self) {
        if let Some(caches) = self.0.upgrade() {
            caches.progress.notify_waiters();
        }
    }
}

#[cfg(test)]
#[path = "kernel_cache_tests.rs"]
mod tests;
