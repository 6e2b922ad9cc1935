//! Short leases on names that exist, which the mount expires one by one. What is mounted on a name stays.
//!
//! A *lease* is a reply with a TTL, within which the kernel uses the name without asking. If the name changes
//! meanwhile, the kernel's copy is *stale*, and must not be used once a program may have seen a later state.
//!
//! An expiry (`FUSE_EXPIRE_ONLY`) takes the directory's lock, which a request that waits for this mount may hold. So
//! replies cannot wait for it. Instead the mount *closes* the directory: it invalidates the directory's attributes,
//! which takes no lock. The kernel checks a directory's permissions before it uses any name in it, so it now asks for
//! the attributes, and that request alone waits until the stale names are gone. They are gone in one of three ways:
//!
//! * They are expired. That waits until no request may hold the directory's lock, because an expiry that queues for the
//!   lock would block listings and lookups there for as long as a region is cut off.
//! * The kernel has removed or renamed them itself.
//! * Their leases end. This bounds every wait, also that of a thread that asks for the attributes while it holds the
//!   lock. To keep that rare and short, a lease lasts at most half as long as its directory has been unchanged.
//!
//! The kernel applies a reply in the thread that asked, whenever that runs again, and would undo an expiry that came
//! first. So an expiry also waits until the threads that got leases in the directory have made another request, sleep
//! or are gone. A thread that gets no processor for longer than [`MARGIN`] extends its lease by the excess.
//!
//! Thread 0 is an *invisible* caller, such as one outside the mount's container, whose state the mount cannot see.

mod deliveries;

use std::collections::{BTreeMap, HashMap};
use std::hash::BuildHasherDefault;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use fs_client::fs::Thread;
use fs_client::fs::table::InoHasher;
use metadata::wire::footprint::{key_dirent, key_home, key_inode};
use metadata::wire::types::{InodeId, NodeRef};
use multicast::command::Key;
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

pub use self::deliveries::Delivery;
use crate::device::Device;
use crate::signals::is_at_rest;

/// The longest lease, and so about the longest wait for a closed directory.
const LIFETIME_MAX: Duration = Duration::from_secs(1);
/// A shorter lease is not worth the risk of a wait.
const LIFETIME_MIN: Duration = Duration::from_millis(100);
/// The kernel's lease starts when it applies the reply, and is rounded up to its clock's tick.
const MARGIN: Duration = Duration::from_millis(100);
/// No lease lasts longer than this after its reply.
pub const OUTLASTED_AFTER: Duration = LIFETIME_MAX.saturating_add(MARGIN);
/// Keys of leased names and their directories. At the bound no further leases are granted.
const KEYS_MAX: usize = 1 << 17;
/// Threads that send expiries at once.
const SENDERS_MAX: usize = 8;
/// The interval at which a closed directory checks on the threads that it waits for.
const PAUSE: Duration = Duration::from_millis(1);

type Map<V> = HashMap<u64, V, BuildHasherDefault<InoHasher>>;

/// A name in a directory, which the kernel knows by `number`.
#[derive(Clone, Copy, Debug)]
pub struct Place<'a> {
    pub number: u64,
    pub dir: NodeRef,
    pub name: &'a [u8],
}

impl Place<'_> {
    fn key(&self) -> Key {
        key_dirent(self.dir.ino, self.name)
    }
}

/// The duration of a lease.
#[derive(Clone, Copy, Debug)]
pub enum Term {
    /// A new lease, in a directory that was last modified this long ago.
    New { unchanged_for: Duration },
    /// The lease that a renamed name brings along.
    Until(Instant),
}

/// A name that the kernel may use without asking.
#[derive(Clone, Copy, Debug)]
pub struct HeldName {
    /// Its inode, unless the kernel may have one of several.
    pub ino: Option<InodeId>,
    pub until: Instant,
}

/// The names that the kernel may use without asking, and the directories that are closed.
#[derive(Debug)]
pub struct NameLeases {
    device: Device,
    runtime: Handle,
    table: Mutex<Table>,
    /// The number of closed directories, for a check without the lock.
    closed: AtomicUsize,
    /// Notified when a request ends or a thread has applied its reply, which a closed directory may be waiting for.
    progress: Notify,
    /// Notified when a directory is no longer closed.
    opened: Notify,
    senders: Arc<Semaphore>,
}

#[derive(Debug)]
struct Table {
    /// By the kernel's number.
    directories: Map<Directory>,
    /// For each key that a lease depends on, the number of the lease's directory.
    numbers: Map<u64>,
    /// Unanswered requests that may hold a directory's lock, by its number.
    requests: Map<u32>,
    /// Those among them whose replies may change leases, by the thread that asks.
    requests_by_thread: Map<u32>,
    /// Threads that may not have applied their last reply yet.
    applying: BTreeMap<Thread, Applying>,
    /// The latest serial number of a stale name or of an [`Applying`].
    serial: u64,
    pruned: Instant,
}

/// A reply that was sent to a thread, and that the kernel may not have applied yet.
#[derive(Debug)]
struct Applying {
    /// The directories whose names the reply changes. Empty once it is applied.
    numbers: Vec<u64>,
    since: Instant,
    /// Tells this reply from the thread's later ones.
    serial: u64,
    /// The inodes whose attributes the reply leases, and that were invalidated without waiting for it.
    overtaken: Vec<u64>,
}

#[derive(Debug)]
struct Directory {
    ino: InodeId,
    leases: BTreeMap<Key, Lease>,
    stale: BTreeMap<Key, StaleName>,
    /// A task is removing the stale names.
    is_closed: bool,
    /// When leases here were last revoked. It limits new leases as the modification time does, which alone is not
    /// enough because it comes from another machine's clock.
    closed_at: Option<Instant>,
}

#[derive(Clone, Debug)]
struct Lease {
    name: Box<[u8]>,
    /// As [`HeldName::ino`].
    ino: Option<InodeId>,
    /// The directory's group.
    home: GroupId,
    /// A change of the name is reported under its directory's inode key, and not under the name's own key.
    is_listed: bool,
    until: Instant,
}

/// A revoked lease that the kernel may still use.
#[derive(Debug)]
struct StaleName {
    lease: Lease,
    /// Tells this revocation from later ones, which an expiry that is under way does not cover.
    serial: u64,
    /// The kernel drops the name when it applies a reply.
    is_removed: bool,
}

/// What a closed directory needs next.
enum Step {
    Done,
    /// Wait for these threads to apply their replies, and for the requests that may hold the directory's lock.
    Wait(Vec<Thread>),
    /// Expire these names, which are those revoked up to `serial`. Their leases end by `until` in any case.
    Expire {
        names: Vec<Box<[u8]>>,
        serial: u64,
        until: Instant,
    },
}

/// Counts a request that may hold a directory's lock. Drop it after the reply.
#[derive(Debug)]
pub struct DirectoryRequest {
    leases: Arc<NameLeases>,
    number: u64,
    asker: Option<Thread>,
}

fn count_down(counts: &mut Map<u32>, key: u64) {
    match counts.get_mut(&key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => _ = counts.remove(&key),
    }
}

impl Drop for DirectoryRequest {
    fn drop(&mut self) {
        let mut table = self.leases.table.lock();
        count_down(&mut table.requests, self.number);
        if let Some(thread) = self.asker {
            count_down(&mut table.requests_by_thread, thread.into());
        }
        drop(table);
        self.leases.note_progress();
    }
}

impl NameLeases {
    /// No leases yet. The kernel must support [`Device::expire_name`].
    pub fn new(device: Device, runtime: Handle) -> Arc<NameLeases> {
        let table = Table {
            directories: Map::default(),
            numbers: Map::default(),
            requests: Map::default(),
            requests_by_thread: Map::default(),
            applying: BTreeMap::new(),
            serial: 0,
            pruned: Instant::now(),
        };
        Arc::new(NameLeases {
            device,
            runtime,
            table: Mutex::new(table),
            closed: AtomicUsize::new(0),
            progress: Notify::new(),
            opened: Notify::new(),
            senders: Arc::new(Semaphore::new(SENDERS_MAX)),
        })
    }

    /// A request in this directory has arrived. It must name its `asker` if its reply may grant, move or remove a lease.
    pub fn begin_request(self: &Arc<Self>, number: u64, asker: Option<Thread>) -> DirectoryRequest {
        let mut table = self.table.lock();
        *table.requests.entry(number).or_default() += 1;
        if let Some(thread) = asker {
            *table.requests_by_thread.entry(thread.into()).or_default() += 1;
        }
        DirectoryRequest {
            leases: self.clone(),
            number,
            asker,
        }
    }

    /// A thread waits for a new request, so it has applied all earlier replies. Returns the inodes whose attributes the
    /// caller must invalidate again before it answers: see [`NameLeases::await_delivery`].
    pub fn heard_from(&self, thread: Thread) -> Vec<u64> {
        let applied = (thread != 0).then(|| self.table.lock().applying.remove(&thread));
        let Some(applied) = applied.flatten() else {
            return Vec::new();
        };

        self.note_progress();
        applied.overtaken
    }

    fn note_progress(&self) {
        if self.closed.load(Ordering::Acquire) > 0 {
            self.progress.notify_waiters();
        }
    }

    /// Records a lease that `thread` is about to get, and returns its TTL. Its [`DirectoryRequest`] must be open.
    pub fn grant(
        &self,
        place: Place<'_>,
        (ino, is_listed): (InodeId, bool),
        term: Term,
        thread: Thread,
    ) -> Option<Duration> {
        let (now, mut table) = (Instant::now(), self.table.lock());
        table.prune(now);
        let known = table.directories.get(&place.number);
        let (lifetime, until) = match term {
            // Nothing would show that an invisible thread has applied the reply.
            Term::New { .. } if thread == 0 || known.is_some_and(|dir| dir.is_closed) => return None,
            Term::New { unchanged_for } => {
                let open_for = known.and_then(|dir| dir.closed_at).map_or(Duration::MAX, |at| now - at);
                let lifetime = (unchanged_for.min(open_for) / 2).min(LIFETIME_MAX);
                (
                    Some(lifetime).filter(|lifetime| *lifetime >= LIFETIME_MIN)?,
                    now + lifetime + MARGIN,
                )
            }
            Term::Until(until) => (until - now, until),
        };
        // The kernel may know a directory by two numbers; only one gets leases.
        let keys = [place.key(), key_home(place.dir.ino), key_inode(place.dir.ino)];
        let is_taken = |key: &Key| table.numbers.get(&key.0).is_some_and(|number| *number != place.number);
        if table.numbers.len() >= KEYS_MAX || keys.iter().any(is_taken) {
            return None;
        }
        table.numbers.extend(keys.map(|key| (key.0, place.number)));
        let leases = &mut table.directory(place).leases;
        let lease = Lease {
            name: place.name.into(),
            ino: Some(ino),
            home: place.dir.home,
            is_listed,
            until,
        };
        let lease = lease.joined(leases.get(&keys[0]));
        leases.insert(keys[0], lease);
        table.note_reply(thread, place.number, now);
        Some(lifetime)
    }

    /// Revokes the leases that depend on these keys. Returns the directories that it has closed: the caller must
    /// invalidate their attributes before any later reply.
    pub fn revoke(self: &Arc<Self>, keys: &[Key]) -> Vec<u64> {
        let mut table = self.table.lock();
        let mut closed = Vec::new();
        for key in keys {
            let Some(&number) = table.numbers.get(&key.0) else {
                continue;
            };
            let Some(dir) = table.directories.get_mut(&number) else {
                continue;
            };
            // The directory's home key revokes all its names, its inode key the listed ones, and a name's key that
            // name.
            let is_home = *key == key_home(dir.ino);
            let revoked = if is_home || *key == key_inode(dir.ino) {
                dir.take_leases(|lease| is_home || lease.is_listed)
            } else {
                Vec::from_iter(dir.leases.remove_entry(key))
            };
            closed.extend(self.close(&mut table, number, revoked));
        }
        closed
    }

    /// As [`NameLeases::revoke`], for all names in a group's directories.
    pub fn revoke_group(self: &Arc<Self>, group: GroupId) -> Vec<u64> {
        let mut table = self.table.lock();
        let of_group = |(number, dir): (&u64, &mut Directory)| (*number, dir.take_leases(|lease| lease.home == group));
        let revoked: Vec<_> = table.directories.iter_mut().map(of_group).collect();
        revoked
            .into_iter()
            .filter_map(|(number, leases)| self.close(&mut table, number, leases))
            .collect()
    }

    /// As [`NameLeases::revoke`], for a name that gets an unrecorded lease when `thread` applies its reply.
    pub fn revoke_arriving(self: &Arc<Self>, place: Place<'_>, until: Instant, thread: Thread) -> Option<u64> {
        let mut table = self.table.lock();
        table.directory(place);
        table.note_reply(thread, place.number, Instant::now());
        let lease = Lease {
            name: place.name.into(),
            ino: None,
            home: place.dir.home,
            is_listed: false,
            until,
        };
        self.close(&mut table, place.number, vec![(place.key(), lease)])
    }

    /// Records that the kernel removes a name when `thread` applies its reply, so that the name needs no expiry.
    /// Returns the name's lease, which goes along if the name moves to the directory with the number `to`.
    pub fn removed(&self, place: Place<'_>, to: Option<u64>, thread: Thread) -> Option<HeldName> {
        let (key, now, mut table) = (place.key(), Instant::now(), self.table.lock());
        let dir = table.directories.get_mut(&place.number)?;
        let stale = dir.stale.get_mut(&key).map(|stale| {
            stale.is_removed = thread != 0;
            &stale.lease
        });
        let lease = dir.leases.get(&key).or(stale)?.clone().joined(stale);
        let held = Some(HeldName {
            ino: lease.ino,
            until: lease.until,
        })
        .filter(|held| held.until > now)?;
        if thread != 0 {
            table.note_reply(thread, place.number, now);
        }
        // A lookup's reply that is applied late renews the lease at the new place.
        for applying in table
            .applying
            .values_mut()
            .filter(|applying| applying.numbers.contains(&place.number))
        {
            applying.numbers.extend(to.filter(|to| !applying.numbers.contains(to)));
        }
        Some(held)
    }

    /// Makes revoked leases stale and closes their directory. Returns its number, unless the leases had all ended.
    fn close(self: &Arc<Self>, table: &mut Table, number: u64, mut revoked: Vec<(Key, Lease)>) -> Option<u64> {
        let now = Instant::now();
        revoked.retain(|(_, lease)| lease.until > now);
        let dir = table.directories.get_mut(&number).filter(|_| !revoked.is_empty())?;
        table.serial += 1;
        for (key, lease) in revoked {
            let lease = lease.joined(dir.stale.get(&key).map(|earlier| &earlier.lease));
            dir.stale.insert(
                key,
                StaleName {
                    lease,
                    serial: table.serial,
                    is_removed: false,
                },
            );
        }
        dir.closed_at = Some(now);
        if !std::mem::replace(&mut dir.is_closed, true) {
            self.closed.fetch_add(1, Ordering::AcqRel);
            self.runtime.spawn(self.clone().reopen(number));
        }
        Some(number)
    }

    /// True if the kernel may have stale names in this directory, and must not get its attributes.
    pub fn is_closed(&self, number: u64) -> bool {
        self.closed.load(Ordering::Acquire) > 0
            && self
                .table
                .lock()
                .directories
                .get(&number)
                .is_some_and(|dir| dir.is_closed)
    }

    /// Returns when the directory is not closed. That is within [`LIFETIME_MAX`] and [`MARGIN`] of its closing, because
    /// it gets no new leases meanwhile.
    pub async fn opened(&self, number: u64) {
        loop {
            let opened = self.opened.notified();
            if !self.is_closed(number) {
                return;
            }
            opened.await;
        }
    }

    /// The task that removes the stale names of a closed directory, and then opens it.
    async fn reopen(self: Arc<Self>, number: u64) {
        let mut check_at = Instant::now() + PAUSE;
        loop {
            let progress = self.progress.notified();
            let step = self.table.lock().next_step(number, Instant::now());
            match step {
                Step::Done => break,
                Step::Wait(threads) => {
                    let _ = tokio::time::timeout_at(check_at, progress).await;
                    if Instant::now() >= check_at {
                        self.check_on(threads);
                        check_at = Instant::now() + PAUSE;
                    }
                }
                Step::Expire { names, serial, until } => {
                    // If the expiry fails or blocks, the names are gone when their leases end.
                    if tokio::time::timeout_at(until, self.expire(number, names)).await != Ok(true) {
                        tokio::time::sleep_until(until).await;
                    }
                    if let Some(dir) = self.table.lock().directories.get_mut(&number) {
                        dir.stale.retain(|_, stale| stale.serial > serial);
                    }
                }
            }
        }
        self.closed.fetch_sub(1, Ordering::AcqRel);
        self.opened.notify_waiters();
    }

    /// Finds the threads that have applied their replies and made no further request.
    fn check_on(&self, threads: Vec<Thread>) {
        // A thread also sleeps while it waits for the reply. So sleep counts only if the thread has no open request,
        // before and after the look at its state.
        let answered = |table: &Table, thread: Thread| {
            let applying = table
                .applying
                .get(&thread)
                .filter(|applying| !applying.numbers.is_empty())?;
            (!table.requests_by_thread.contains_key(&thread.into())).then_some(applying.since)
        };
        for thread in threads {
            let before = answered(&self.table.lock(), thread);
            if before.is_some() && is_at_rest(thread) {
                let mut table = self.table.lock();
                if answered(&table, thread) == before {
                    table.note_applied(thread);
                }
            }
        }
    }

    /// True if the kernel has expired all these names.
    async fn expire(self: &Arc<Self>, number: u64, names: Vec<Box<[u8]>>) -> bool {
        let (permit, leases) = (self.senders.clone().acquire_owned().await, self.clone());
        let send = move || {
            let _permit = permit;
            let sent = names
                .iter()
                .try_for_each(|name| leases.device.expire_name(number, name));
            sent.inspect_err(|error| tracing::debug!(ino = number, %error, "expiring the kernel's names failed"))
                .is_ok()
        };
        self.runtime.spawn_blocking(send).await.unwrap_or(false)
    }
}

impl Directory {
    fn take_leases(&mut self, is_meant: impl Fn(&Lease) -> bool) -> Vec<(Key, Lease)> {
        let keys: Vec<Key> = self
            .leases
            .iter()
            .filter(|(_, lease)| is_meant(lease))
            .map(|(key, _)| *key)
            .collect();
        keys.iter().filter_map(|key| self.leases.remove_entry(key)).collect()
    }
}

impl Table {
    fn directory(&mut self, place: Place<'_>) -> &mut Directory {
        self.directories.entry(place.number).or_insert_with(|| {
            let (leases, stale) = Default::default();
            Directory {
                ino: place.dir.ino,
                leases,
                stale,
                is_closed: false,
                closed_at: None,
            }
        })
    }

    /// Records that `thread` is about to get a reply that changes leases in the directory with this number.
    fn note_reply(&mut self, thread: Thread, number: u64, now: Instant) {
        let applying = self.applying.entry(thread).or_insert_with(|| {
            self.serial += 1;
            Applying {
                numbers: Vec::new(),
                since: now,
                serial: self.serial,
                overtaken: Vec::new(),
            }
        });
        applying.since = now;
        if !applying.numbers.contains(&number) {
            applying.numbers.push(number);
        }
    }

    /// Nothing waits for the thread any longer. Its record stays only for the sake of [`Applying::overtaken`].
    fn note_applied(&mut self, thread: Thread) {
        match self.applying.get_mut(&thread) {
            Some(applying) if !applying.overtaken.is_empty() => applying.numbers.clear(),
            _ => _ = self.applying.remove(&thread),
        }
    }

    /// Decides what a closed directory needs next. Opens the directory if it has no stale names left.
    fn next_step(&mut self, number: u64, now: Instant) -> Step {
        let Some(dir) = self.directories.get_mut(&number) else {
            return Step::Done;
        };
        let is_awaited = |applying: &Applying| applying.numbers.contains(&number) && applying.is_recent(now);
        let threads: Vec<Thread> = self
            .applying
            .iter()
            .filter(|(_, applying)| is_awaited(applying))
            .map(|(thread, _)| *thread)
            .collect();

        // A stale name is gone once its lease has ended, or the reply that removes it has been applied.
        dir.stale
            .retain(|_, stale| stale.lease.until > now && !(stale.is_removed && threads.is_empty()));
        let Some(until) = dir.stale.values().map(|stale| stale.lease.until).max() else {
            dir.is_closed = false;
            return Step::Done;
        };
        if !threads.is_empty() || self.requests.contains_key(&number) {
            return Step::Wait(threads);
        }
        let names = dir.stale.values().map(|stale| stale.lease.name.clone()).collect();
        Step::Expire {
            names,
            serial: self.serial,
            until,
        }
    }

    /// Now and then removes the records of leases that have ended.
    fn prune(&mut self, now: Instant) {
        if now - self.pruned < LIFETIME_MAX {
            return;
        }
        self.pruned = now;
        self.applying.retain(|_, applying| applying.is_recent(now));
        self.numbers.clear();
        self.directories.retain(|number, dir| {
            dir.leases.retain(|_, lease| lease.until > now);
            let own = [key_home(dir.ino), key_inode(dir.ino)]
                .into_iter()
                .filter(|_| !dir.leases.is_empty());
            self.numbers
                .extend(dir.leases.keys().copied().chain(own).map(|key| (key.0, *number)));
            !dir.leases.is_empty() || dir.is_closed || dir.closed_at.is_some_and(|at| now - at < 2 * LIFETIME_MAX)
        });
    }
}

impl Lease {
    /// Covers another lease on the same name, too: the kernel may apply their replies in any order.
    fn joined(self, other: Option<&Lease>) -> Lease {
        let Some(other) = other else { return self };
        Lease {
            ino: self.ino.filter(|_| self.ino == other.ino),
            until: self.until.max(other.until),
            ..self
        }
    }
}

impl Applying {
    /// False once every lease in the reply has ended.
    fn is_recent(&self, now: Instant) -> bool {
        now - self.since < LIFETIME_MAX + MARGIN
    }
}

#[cfg(test)]
mod tests;
