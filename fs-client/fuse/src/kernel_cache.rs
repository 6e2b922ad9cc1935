//! Leases on the attributes and names that the kernel caches, and their invalidation.
//!
//! A reply with a TTL is a lease: the kernel answers from it without asking. When an entry of the mount's cache becomes
//! invalid, the kernel's copy must be invalidated *before* any reply that may depend on later state. Three rules ensure
//! that. In them, a *stream* is the sequence of invalidations that a replica of one group sends to the mount, and the
//! *clock* has the newest log index that the mount has seen of each group.
//!
//! * Only entries that an invalidation stream covers are leased. A lease is recorded first and the entry checked again
//!   afterwards: either a concurrent change finds the record, or the check finds the change.
//! * [`DownstreamCache::keys_changed`] revokes leases on the stream's own task, before the stream's position advances.
//! * Every reply passes [`KernelCaches::settle`] after it is computed. If a group has leases and its stream is behind
//!   the clock, the reply waits briefly. If the stream stays behind or was replaced, all of the group's leases are
//!   revoked.
//!
//! Invalidating attributes takes no kernel lock that a request may hold. But the kernel first looks up the inode, and
//! waits if it is being evicted; the eviction may in turn wait for a page read that this mount must answer. So a worker
//! thread invalidates regular files, and replies wait for it, up to [`STALL_TIMEOUT`]: an inode under eviction serves
//! no stale data. Another worker then takes over the queue.
//!
//! The kernel ignores the invalidation of an inode that it does not know, even if a reply that introduces the inode is
//! on its way. So that reply leases the attributes only together with a name, and the worker first waits for its
//! [`Delivery`]: until the thread that asked has applied the reply. In case the kernel has forgotten an inode in
//! between, ignored invalidations are retried.
//!
//! Names follow the same three rules. Revoking a short lease on one invalidates its directory's attributes, and
//! [`crate::name_leases`] does the rest. A *short* (or *brief*) lease on a name can be expired alone. *Long* leases are
//! optional, and can only be ended all at once. A directory is *closed* while the kernel may have stale names in it.

mod names;
mod own_changes;

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::BuildHasherDefault;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use client_core::cache::{Cache, DownstreamCache};
use client_core::progress::{Epoch, Usable};
use fs_client::fs::table::InoHasher;
use metadata::wire::footprint::{key_dirent, key_home, key_inode};
use metadata::wire::types::{Attr, Dirent, FileKind, InodeId, TimeNs};
use multicast::command::Key;
use multicast::ids::GroupId;
use parking_lot::{Condvar, Mutex, RwLock};
use tokio::sync::Notify;

use self::own_changes::OwnChanges;
use crate::device::Device;
use crate::name_leases::{Delivery, NameLeases};
use crate::options::KernelCache;

/// The TTL of a lease. Correctness does not depend on it: it lets the records of unused leases expire.
const LIFETIME: Duration = Duration::from_secs(60);
/// Attribute leases per group. At the bound those that end first are revoked.
const ATTRS_MAX: usize = 1 << 16;
/// The places that are freed when a group is at its bound. Many at once, because each time takes a scan of all leases.
const ATTRS_EVICTED: usize = ATTRS_MAX / 16;
/// Keys of leased names per group. At the bound all names are invalidated.
const NAMES_MAX: usize = 1 << 15;
/// How long a reply waits for a stream that is behind the clock.
const STREAM_PATIENCE: Duration = Duration::from_millis(5);
/// The interval at which a waiting reply checks again.
const PAUSE: Duration = Duration::from_millis(1);
/// An invalidation that takes this long is blocked by its inode's eviction: replies stop waiting for it.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);
/// For how long after a reply its [`Delivery`] is awaited. The first limit always applies. The second applies if the
/// kernel still lacks the inode after the first.
const DELIVERY_PATIENCE: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(90)];
/// Stalled workers at once. At the bound no further worker is started.
const STALLED_MAX: usize = 32;
/// How often expired records are removed, and lost streams are noticed on an idle mount.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Pauses between the retries of an ignored invalidation; each is ten times the previous one.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(1);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
const RETRIES_MAX: usize = 1024;

type AttrLeases = HashMap<u64, Lease, BuildHasherDefault<InoHasher>>;
type Names = HashSet<u64, BuildHasherDefault<InoHasher>>;

/// Whether the kernel has the inode that a reply is about.
#[derive(Clone, Copy, Debug)]
pub enum InKernel {
    /// The kernel has the inode already.
    Known,
    /// The reply introduces the inode, and leases its name for `ttl`.
    Introduced { delivery: Delivery, ttl: Duration },
    /// The reply may introduce the inode, and nothing would show when the kernel has applied it. No lease is granted.
    Untracked,
}

/// The leases that the kernel holds, and the invalidations that are under way.
#[derive(Debug)]
pub struct KernelCaches {
    mode: KernelCache,
    cache: Arc<Cache>,
    groups: RwLock<BTreeMap<GroupId, Arc<GroupLeases>>>,
    device: OnceLock<Device>,
    /// The kernel supports [`Device::forget_names`].
    has_epochs: AtomicBool,
    /// Set if names get short leases.
    names: OnceLock<Arc<NameLeases>>,
    own_changes: OwnChanges,
    started: Instant,
    queue: Mutex<Queue>,
    queued: Condvar,
    /// Number of unfinished [`Invalidation`]s, which bypass the worker.
    direct_pending: AtomicUsize,
    /// Number of the worker's unfinished items, without the stalled ones.
    queued_pending: AtomicUsize,
    progress: Notify,
    /// Invalidations sent so far: of attributes, and of names.
    sent: [AtomicU64; 2],
}

/// One group's leases. `count` mirrors the table's size, for a check without the lock.
#[derive(Debug, Default)]
struct GroupLeases {
    count: AtomicUsize,
    table: Mutex<LeaseTable>,
}

#[derive(Debug, Default)]
struct LeaseTable {
    /// The cache's state at the latest grant. The leases are valid while the cache is usable with the same epoch, and
    /// with this floor or a lower one. The epoch changes when all of the group's entries become invalid. The floor
    /// rises when the mount sees a multi-group update in another group first, which older entries may predate.
    from: Option<Usable>,
    /// By the inode's key in invalidations.
    attrs: AttrLeases,
    /// Keys of the names with long leases, and of the directories that hold them.
    names: Names,
    /// [`NameLeases`] may have names of this group.
    has_brief_names: bool,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    /// The kernel's number for the inode.
    number: u64,
    /// The inode may have pages, so the worker must invalidate it.
    is_file: bool,
    /// The record is needed up to this second since the mount's start: longer than the kernel may use the lease.
    until: u32,
    /// The reply that has introduced the inode with a lease, if any.
    delivery: Option<Delivery>,
    /// The change time in the leased attributes.
    ctime: TimeNs,
}

impl Lease {
    /// Stands for an inode's attributes in an invalidation, whether they are leased or not.
    fn placeholder(number: u64, is_file: bool) -> Lease {
        Lease {
            number,
            is_file,
            until: 0,
            delivery: None,
            ctime: TimeNs(0),
        }
    }

    /// The placeholders of these directories.
    fn of_directories(numbers: impl IntoIterator<Item = u64>) -> Vec<Lease> {
        numbers
            .into_iter()
            .map(|number| Lease::placeholder(number, false))
            .collect()
    }
}

/// Revoked leases that the revoking thread invalidates itself.
#[derive(Debug)]
struct Invalidation {
    /// The inodes whose attributes are to be invalidated.
    numbers: Vec<u64>,
    /// All names of the mount are to be invalidated.
    names: bool,
}

impl Invalidation {
    fn is_any(&self) -> bool {
        self.names || !self.numbers.is_empty()
    }
}

/// The invalidations that are left to the worker thread.
#[derive(Debug, Default)]
struct Queue {
    /// The sequence number of the latest item.
    sequence: u64,
    waiting: VecDeque<Item>,
    /// The start times of the items that are being sent, by sequence number.
    in_flight: BTreeMap<u64, Instant>,
    retries: Vec<Retry>,
    /// The number of workers that are blocked in the kernel, and have been replaced.
    stalled: usize,
    closed: bool,
}

/// An inode for the worker to invalidate.
#[derive(Clone, Copy, Debug)]
struct Item {
    sequence: u64,
    number: u64,
    /// The pause before a retry, if the kernel does not know the inode.
    pause: Duration,
    /// As [`Lease::delivery`].
    delivery: Option<Delivery>,
}

impl Queue {
    fn put(&mut self, number: u64, pause: Duration, delivery: Option<Delivery>) {
        self.sequence += 1;
        self.waiting.push_back(Item {
            sequence: self.sequence,
            number,
            pause,
            delivery,
        });
    }

    /// The lowest sequence number that is not finished.
    fn first(&self) -> Option<u64> {
        self.in_flight
            .keys()
            .next()
            .copied()
            .into_iter()
            .chain(self.waiting.front().map(|item| item.sequence))
            .min()
    }
}

/// An invalidation to repeat, because the kernel may have ignored it.
#[derive(Clone, Copy, Debug)]
struct Retry {
    number: u64,
    due: Instant,
    pause: Duration,
}

impl KernelCaches {
    /// Leases entries of `cache`, but none before [`KernelCaches::start`].
    pub fn new(mode: KernelCache, cache: Arc<Cache>) -> Arc<KernelCaches> {
        Arc::new(KernelCaches {
            mode,
            cache,
            groups: RwLock::default(),
            device: OnceLock::new(),
            has_epochs: AtomicBool::new(false),
            names: OnceLock::new(),
            own_changes: OwnChanges::default(),
            started: Instant::now(),
            queue: Mutex::default(),
            queued: Condvar::new(),
            direct_pending: AtomicUsize::new(0),
            queued_pending: AtomicUsize::new(0),
            progress: Notify::new(),
            sent: Default::default(),
        })
    }

    /// Starts granting leases, and the worker, which runs until [`KernelCaches::stop`].
    pub fn start(self: &Arc<Self>, device: Device) -> std::io::Result<()> {
        if self.mode == KernelCache::Off {
            return Ok(());
        }
        // Long leases on names need this notification, so probe whether the kernel has it.
        if self.mode == KernelCache::Names {
            match device.forget_names() {
                Ok(()) => self.has_epochs.store(true, Ordering::Release),
                Err(error) => {
                    tracing::info!(%error, "the kernel cannot invalidate all names at once; it keeps them only briefly")
                }
            }
        }
        self.cache.lend_to(Arc::new(Listener(Arc::downgrade(self))));
        self.start_thread()?;
        let _ = self.device.set(device);
        Ok(())
    }

    fn start_thread(self: &Arc<Self>) -> std::io::Result<()> {
        let caches = self.clone();
        std::thread::Builder::new()
            .name("fuse-lent".into())
            .spawn(move || caches.run())
            .map(|_| ())
    }

    /// True if names get short leases.
    pub fn has_name_leases(&self) -> bool {
        self.names.get().is_some()
    }

    /// Ends the worker after the unmount.
    pub fn stop(&self) {
        self.queue.lock().closed = true;
        self.queued.notify_all();
        let [attrs, names] = [0, 1].map(|kind: usize| self.sent[kind].load(Ordering::Relaxed));
        tracing::info!(attrs, names, "invalidations sent to the kernel in total");
    }

    /// Leases these attributes if possible, and returns their TTL. `number` is the kernel's number for the inode.
    pub fn attr_ttl(&self, number: u64, attr: &Attr, in_kernel: InKernel) -> Duration {
        let (ttl, delivery) = match in_kernel {
            InKernel::Known => (LIFETIME, None),
            InKernel::Introduced { delivery, ttl } => (ttl, Some(delivery)),
            InKernel::Untracked => return Duration::ZERO,
        };
        let Some(usable) = self.cache.usable(attr.home).filter(|_| self.device.get().is_some()) else {
            return Duration::ZERO;
        };
        let is_current = || {
            self.cache
                .noted_attr(attr.home, attr.ino)
                .is_some_and(|now| *now == *attr)
        };
        if !is_current() {
            return Duration::ZERO;
        }

        let until = self.seconds_after(2 * ttl).saturating_add(1);
        let lease = Lease {
            number,
            is_file: attr.kind == FileKind::File,
            until,
            delivery,
            ctime: attr.ctime,
        };
        let is_recorded = self.leases_of(attr.home).change(|table| {
            self.enqueue_leases(&table.make_room(|| self.seconds_after(Duration::ZERO)));
            table.lease_attr(usable, key_inode(attr.ino).0, lease)
        });

        // Any change from here on finds the lease.
        let is_valid = is_recorded && is_current() && self.cache.usable(attr.home) == Some(usable);
        if is_valid && !self.is_closed(number) {
            ttl
        } else {
            Duration::ZERO
        }
    }

    /// The kernel has forgotten an inode. Its lease stays if it `is_known` again: another reply may have introduced it.
    pub fn forget(&self, home: GroupId, ino: InodeId, is_known: impl FnOnce() -> bool) {
        if let Some(leases) = self.groups.read().get(&home) {
            leases.change(|table| (!is_known()).then(|| table.attrs.remove(&key_inode(ino).0)));
        }
    }

    /// True if all leases are valid and no invalidation is pending: a reply computed before this call may be sent.
    pub fn is_settled(&self) -> bool {
        // Tables first: a revocation raises the pending counts before its leases disappear from a table.
        self.groups
            .read()
            .iter()
            .all(|(group, leases)| leases.holds(self.cache.usable(*group)))
            && self.direct_pending.load(Ordering::Acquire) == 0
            && self.queued_pending.load(Ordering::Acquire) == 0
    }

    /// Returns when a reply computed before this call may be sent. Revokes leases if necessary.
    pub async fn settle(self: &Arc<Self>) {
        if self.is_settled() {
            return;
        }

        // First, each group's leases must be valid: wait briefly for a stream that is behind, or else revoke them all.
        let now = tokio::time::Instant::now;
        let until = now() + STREAM_PATIENCE;
        let groups: Vec<_> = self
            .groups
            .read()
            .iter()
            .map(|(group, leases)| (*group, leases.clone()))
            .collect();
        for (group, leases) in groups {
            loop {
                let progress = self.progress.notified();
                let (stream, usable) = (self.cache.stream(group), self.cache.usable(group));
                if leases.holds(usable) {
                    break;
                }
                if !leases.waits_for(stream, usable) || now() >= until {
                    self.revoke_all(group, &leases);
                    break;
                }
                let _ = tokio::time::timeout(PAUSE, progress).await;
            }
        }

        // Then wait for the invalidations. Items that are queued from now on are not waited for.
        let last = self.queue.lock().sequence;
        while self.direct_pending.load(Ordering::Acquire) > 0 || self.must_wait_for(last) {
            let progress = self.progress.notified();
            if self.direct_pending.load(Ordering::Acquire) > 0 || self.must_wait_for(last) {
                let _ = tokio::time::timeout(PAUSE, progress).await;
            }
        }
    }

    /// True if an item up to sequence number `last` must be waited for. Replaces a stalled worker.
    fn must_wait_for(self: &Arc<Self>, last: u64) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed || queue.first().is_none_or(|first| first > last) {
            return false;
        }

        let stalled = queue
            .in_flight
            .iter()
            .find(|(_, since)| since.elapsed() >= STALL_TIMEOUT)
            .map(|(sequence, _)| *sequence);
        let Some(sequence) = stalled else { return true };
        if queue.stalled >= STALLED_MAX || self.start_thread().is_err() {
            return false;
        }
        tracing::debug!("an invalidation has stalled in the kernel; started another worker");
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

    /// The seconds since the mount's start, `delay` from now.
    fn seconds_after(&self, delay: Duration) -> u32 {
        u32::try_from((self.started.elapsed() + delay).as_secs()).unwrap_or(u32::MAX)
    }

    /// Revokes the leases that depend on these keys.
    fn keys_changed(&self, group: GroupId, keys: &[Key]) {
        let leases = self.groups.read().get(&group).cloned();
        let Some(leases) = leases else { return };
        let invalidation = leases.change(|table| {
            let mut revoked: Vec<Lease> = keys.iter().filter_map(|key| table.attrs.remove(&key.0)).collect();
            if let Some(names) = self.names.get().filter(|_| table.has_brief_names) {
                revoked.extend(Lease::of_directories(names.revoke(keys)));
            }
            let names = keys.iter().any(|key| table.names.contains(&key.0));
            self.begin_invalidation(revoked, names)
        });
        self.finish_invalidation(&invalidation);
    }

    /// Revokes all leases of a group.
    fn revoke_all(&self, group: GroupId, leases: &GroupLeases) {
        let invalidation = leases.change(|table| {
            table.from = None;
            let revoked = std::mem::take(&mut table.attrs).into_values();
            // The leases may be many, so all are marked as files, which sends them to the worker.
            let mut revoked: Vec<Lease> = revoked.map(|lease| Lease { is_file: true, ..lease }).collect();
            if let Some(names) = self.names.get().filter(|_| std::mem::take(&mut table.has_brief_names)) {
                revoked.extend(Lease::of_directories(names.revoke_group(group)));
            }
            self.begin_invalidation(revoked, !table.names.is_empty())
        });
        self.finish_invalidation(&invalidation);
    }

    /// Queues what may block for the worker, and returns the rest for [`KernelCaches::finish_invalidation`]. With
    /// `names`, all names are invalidated too. Called while the leases' table is locked, so that replies wait from the
    /// moment the table no longer shows the leases.
    fn begin_invalidation(&self, revoked: Vec<Lease>, names: bool) -> Invalidation {
        let may_block = |lease: &Lease| lease.is_file || lease.delivery.is_some();
        let (queued, others): (Vec<Lease>, Vec<Lease>) = revoked.into_iter().partition(may_block);
        self.enqueue_leases(&queued);

        let invalidation = Invalidation {
            numbers: others.into_iter().map(|lease| lease.number).collect(),
            names,
        };
        if invalidation.is_any() {
            self.direct_pending.fetch_add(1, Ordering::AcqRel);
        }
        invalidation
    }

    fn enqueue_leases(&self, leases: &[Lease]) {
        self.enqueue(leases.iter().map(|lease| (lease.number, lease.delivery)));
    }

    /// Has the worker invalidate these inodes. Replies wait from now on.
    fn enqueue(&self, inodes: impl ExactSizeIterator<Item = (u64, Option<Delivery>)>) {
        let count = inodes.len();
        if count == 0 {
            return;
        }

        let mut queue = self.queue.lock();
        for (number, delivery) in inodes {
            queue.put(number, RETRY_PAUSE_MIN, delivery);
        }
        self.queued_pending.fetch_add(count, Ordering::AcqRel);
        drop(queue);
        self.queued.notify_one();
    }

    /// Sends the invalidations that cannot block, and wakes the replies that wait for them.
    fn finish_invalidation(&self, invalidation: &Invalidation) {
        if !invalidation.is_any() {
            return;
        }
        if invalidation.names {
            self.invalidate_names();
        }
        for &number in &invalidation.numbers {
            if !self.invalidate_attr(number) {
                self.schedule_retry(Retry {
                    number,
                    due: Instant::now() + RETRY_PAUSE_MIN,
                    pause: RETRY_PAUSE_MIN,
                });
            }
        }
        self.direct_pending.fetch_sub(1, Ordering::AcqRel);
        self.progress.notify_waiters();
    }

    /// Invalidates the names of all groups at once.
    fn invalidate_names(&self) {
        let groups: Vec<_> = self.groups.read().values().cloned().collect();
        for leases in groups {
            leases.change(|table| table.names.clear());
        }
        let Some(device) = self.device.get() else { return };
        self.sent[1].fetch_add(1, Ordering::Relaxed);
        if let Err(error) = device.forget_names() {
            tracing::debug!(%error, "invalidating the kernel's names failed");
        }
    }

    /// Returns false if the kernel does not know the inode.
    fn invalidate_attr(&self, number: u64) -> bool {
        let Some(device) = self.device.get() else { return true };
        self.sent[0].fetch_add(1, Ordering::Relaxed);
        device.forget_attributes(number).unwrap_or_else(|error| {
            tracing::debug!(ino = number, %error, "invalidating the kernel's attributes failed");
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

    /// The worker's loop.
    fn run(&self) {
        let mut swept = Instant::now();
        while let Some(item) = self.next_item(swept) {
            if let Some(item) = item {
                self.invalidate_item(item);
                if !self.finish_item(item.sequence) {
                    return;
                }
            }
            if swept.elapsed() >= SWEEP_INTERVAL {
                swept = Instant::now();
                self.sweep();
            }
        }
    }

    /// Invalidates an inode's attributes, if possible after the kernel has applied the reply that introduces the inode.
    fn invalidate_item(
        &self,
        Item {
            number,
            pause,
            delivery,
            ..
        }: Item,
    ) {
        // Stays set while that reply is not known to be applied: the invalidation may then have overtaken it.
        let mut overtaken = delivery;
        let mut is_known = false;
        for patience in DELIVERY_PATIENCE {
            let names = self.names.get();
            overtaken.take_if(|delivery| names.is_none_or(|names| names.await_delivery(*delivery, number, patience)));
            is_known = self.invalidate_attr(number);
            if is_known || overtaken.is_none() {
                break;
            }
        }

        if (!is_known || overtaken.is_some()) && pause <= RETRY_PAUSE_MAX {
            self.schedule_retry(Retry {
                number,
                due: Instant::now() + pause,
                pause,
            });
        }

        // The stale attributes are still to arrive. Revoking their name makes paths to them wait.
        if let Some(Delivery { home, name, .. }) = overtaken.filter(|_| !is_known) {
            self.keys_changed(home, &[name]);
        }
    }

    /// Waits for the next item. `Some(None)` if it woke up without one; `None` after [`KernelCaches::stop`].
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
        for retry in &due {
            queue.put(retry.number, retry.pause * 10, None);
        }
        let item = queue.waiting.pop_front();
        if let Some(item) = item {
            queue.in_flight.insert(item.sequence, now);
        }
        Some(item)
    }

    /// Returns false if the item had stalled: another worker has replaced this one.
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

    /// Revokes the leases that are no longer valid, and drops the records of those that have ended.
    fn sweep(&self) {
        let now = self.seconds_after(Duration::ZERO);
        let groups: Vec<_> = self
            .groups
            .read()
            .iter()
            .map(|(group, leases)| (*group, leases.clone()))
            .collect();
        for (group, leases) in groups {
            if !leases.holds(self.cache.usable(group)) {
                self.revoke_all(group, &leases);
            }
            leases.change(|table| table.expire(now));
        }
    }
}

impl GroupLeases {
    /// Changes the table and updates `count`.
    fn change<T>(&self, change: impl FnOnce(&mut LeaseTable) -> T) -> T {
        let mut table = self.table.lock();
        let result = change(&mut table);
        self.count.store(table.count(), Ordering::Release);
        result
    }

    /// True if there are no leases, or they are valid under `usable`.
    fn holds(&self, usable: Option<Usable>) -> bool {
        self.count.load(Ordering::Acquire) == 0 || {
            let table = self.table.lock();
            table.count() == 0 || usable.is_some_and(|usable| table.is_within(usable))
        }
    }

    /// True if the leases may soon be valid again: their stream is still there, but behind the clock. Replies do not
    /// wait for an effect that was seen in another group, which may have to come from far away.
    fn waits_for(&self, stream: Option<Epoch>, usable: Option<Usable>) -> bool {
        stream.is_some() && usable.is_none() && self.table.lock().from.map(|from| from.epoch) == stream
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
    /// Records a lease on attributes. False if it must not be granted.
    fn lease_attr(&mut self, usable: Usable, key: u64, mut lease: Lease) -> bool {
        if let Some(known) = self.attrs.get(&key) {
            // The kernel may know an inode by two numbers; only one gets a lease.
            if known.number != lease.number {
                return false;
            }

            // The kernel may apply the two replies in any order.
            lease.until = lease.until.max(known.until);
            lease.delivery = lease.delivery.or(known.delivery);
        }

        let may = self.may_grant(usable);
        if may {
            self.attrs.insert(key, lease);
        }
        may
    }

    /// Drops the records of leases that have ended before the second `now`.
    fn expire(&mut self, now: u32) {
        self.attrs.retain(|_, lease| lease.until >= now);
    }

    /// If the table is full, frees [`ATTRS_EVICTED`] places. Returns the leases that must be revoked for that.
    fn make_room(&mut self, now: impl FnOnce() -> u32) -> Vec<Lease> {
        if self.attrs.len() < ATTRS_MAX {
            return Vec::new();
        }

        self.expire(now());
        let excess = self.attrs.len().saturating_sub(ATTRS_MAX - ATTRS_EVICTED);
        if excess == 0 {
            return Vec::new();
        }

        let mut ends = Vec::from_iter(self.attrs.iter().map(|(key, lease)| (lease.until, *key)));
        let (first, _, _) = ends.select_nth_unstable(excess);
        first.iter().filter_map(|(_, key)| self.attrs.remove(key)).collect()
    }

    fn count(&self) -> usize {
        self.attrs.len() + self.names.len() + usize::from(self.has_brief_names)
    }

    /// True if the existing leases are still valid under `usable`, so that another may join them. Updates `from`.
    fn may_grant(&mut self, usable: Usable) -> bool {
        if self.count() == 0 {
            self.from = Some(usable);
        }
        let may = self.is_within(usable);
        if may {
            // A lease granted under the lower floor need not be valid under the higher one.
            self.from = Some(usable);
        }
        may
    }

    /// True if the table's leases are valid under `usable`.
    fn is_within(&self, usable: Usable) -> bool {
        self.from
            .is_some_and(|from| from.epoch == usable.epoch && from.floor >= usable.floor)
    }
}

/// Receives the cache's invalidations. Weak, so that the cache does not keep the mount alive.
struct Listener(Weak<KernelCaches>);

impl DownstreamCache for Listener {
    fn keys_changed(&self, group: GroupId, keys: &[Key]) {
        if let Some(caches) = self.0.upgrade() {
            caches.keys_changed(group, keys);
        }
    }

    fn group_void(&self, group: GroupId) {
        let Some(caches) = self.0.upgrade() else { return };
        let leases = caches.groups.read().get(&group).cloned();
        if let Some(leases) = leases {
            caches.revoke_all(group, &leases);
        }
    }

    fn stream_moved(&self) {
        if let Some(caches) = self.0.upgrade() {
            caches.progress.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests;
