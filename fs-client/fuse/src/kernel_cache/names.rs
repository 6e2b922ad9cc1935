//! Decides which names the kernel may keep. [`NameLeases`] has the short leases. With [`KernelCache::Names`], a name
//! that has a subscription of its own gets a long one, which only [`Device::forget_names`] can end.
//!
//! A *lease* is a reply with a TTL, within which the kernel uses the name without asking. A name is leased only if it
//! is *noted*: the mount has cached it, and the group's stream of invalidations will report its change. A *listed* name
//! was cached from a listing and has no subscription of its own, so any change of its directory revokes it.

use std::time::SystemTime;

use client_core::cache::NotedName;
use fs_client::fs::Thread;
use metadata::wire::types::NodeRef;

use super::*;
use crate::convert::system_time;
use crate::name_leases::{DirectoryRequest, HeldName, Place, Term};

/// A directory that only this mount has changed counts as unchanged for at most this long. Leases of half that time
/// save nearly all lookups. They also keep the wait short if the mount then removes such a name while a thread that got
/// the lease keeps computing, in which case the lease has to run out.
const OWN_CHANGES_CREDIT: Duration = Duration::from_millis(250);

impl KernelCaches {
    /// Starts granting short leases on names, if the mode allows them.
    pub fn start_names(&self, leases: Arc<NameLeases>) {
        if matches!(self.mode, KernelCache::On | KernelCache::Names) {
            let _ = self.names.set(leases);
        }
    }

    /// Holds back the expiry of names in the directory `number` until the result is dropped, because the request may
    /// hold the directory's lock. See [`NameLeases::begin_request`].
    pub fn begin_request(&self, number: u64, asker: Option<Thread>) -> Option<DirectoryRequest> {
        self.names.get().map(|names| names.begin_request(number, asker))
    }

    /// The thread has sent a new request, so it has applied all earlier replies. Repeats the invalidations that may
    /// have overtaken those replies.
    pub fn heard_from(&self, thread: Thread) {
        if let Some(names) = self.names.get() {
            let overtaken = names.heard_from(thread).into_iter();
            self.enqueue(overtaken.map(|number| (number, None)));
        }
    }

    /// The mount is about to add a name to this directory, or to remove that of a file.
    pub fn note_own_change(&self, dir: NodeRef) {
        if let Some(attr) = self.names.get().and_then(|_| self.cache.attr_hint(dir.home, dir.ino)) {
            self.own_changes.note_change(&attr);
        }
    }

    /// The mount has made this inode.
    pub fn note_created(&self, attr: &Attr) {
        if attr.kind == FileKind::Directory {
            self.own_changes.note_new(attr);
        }
    }

    /// The state of an inode that a reply to `thread` introduces, under a name whose lease has this `ttl`.
    pub fn introduction(&self, place: Place<'_>, ttl: Duration, thread: Thread) -> InKernel {
        let names = self.names.get().filter(|_| !ttl.is_zero() && ttl < LIFETIME);
        let delivery = names.and_then(|names| names.delivery(place, thread));
        delivery.map_or(InKernel::Untracked, |delivery| InKernel::Introduced { delivery, ttl })
    }

    /// True while the directory is *closed*: the kernel may have stale names in it, and must not get its attributes.
    pub fn is_closed(&self, number: u64) -> bool {
        self.names.get().is_some_and(|names| names.is_closed(number))
    }

    /// Returns when attributes computed before this call may be sent. The kernel takes a directory's attributes as
    /// permission to use its cached names, so the stale names must be gone first.
    pub async fn settle_names(self: &Arc<Self>, number: u64) {
        if let Some(names) = self.names.get() {
            // Settling may revoke leases, and so close the directory.
            self.settle().await;
            names.opened(number).await;
        }
    }

    /// Leases a directory entry, or its absence, to `thread` if possible, and returns its TTL.
    pub fn name_ttl(&self, place: Place<'_>, dirent: Option<Dirent>, thread: Thread) -> Duration {
        let is_wanted = |noted: NotedName| noted.dirent == dirent;
        let granted = self.lease_noted(place, is_wanted, |usable, noted| {
            // A listed name depends on every change in its directory, which is too often to drop all names.
            if self.has_epochs.load(Ordering::Acquire) && !noted.is_listed {
                return self
                    .lease_name(place.dir.home, usable, place.dir.ino, place.name)
                    .then_some(LIFETIME);
            }
            // Some kernels do not expire names that do not exist.
            let kind = dirent?.kind;

            // Own updates revoke all listed names, and programs often remove the files that they have just made.
            let discounts_own_changes = kind == FileKind::Directory && !noted.is_listed;
            let unchanged_for = self.unchanged_for(place.dir, discounts_own_changes)?;
            self.lease_briefly(place, usable, noted, Term::New { unchanged_for }, thread)
        });
        granted.unwrap_or_default()
    }

    /// The time since a directory's last change; `None` if that is not known.
    fn unchanged_for(&self, dir: NodeRef, discounts_own_changes: bool) -> Option<Duration> {
        let age = |time| SystemTime::now().duration_since(time).unwrap_or_default();
        let Some(attr) = self.cache.attr_hint(dir.home, dir.ino) else {
            // The cache evicts attributes that are leased, because the kernel has no reason to ask for them.
            let leased = self
                .leases_of(dir.home)
                .table
                .lock()
                .attrs
                .get(&key_inode(dir.ino).0)
                .copied()?;
            return Some(age(system_time(leased.ctime.0.into())));
        };

        let unchanged_for = age(system_time(attr.modified_ns()));
        if !discounts_own_changes {
            return Some(unchanged_for);
        }
        let by_others = age(self.own_changes.changed_by_others(&attr));
        Some(unchanged_for.max(by_others.min(OWN_CHANGES_CREDIT)))
    }

    /// Before the reply to a successful unlink or rmdir.
    pub fn name_removed(&self, place: Place<'_>, thread: Thread) {
        if let Some(names) = self.names.get() {
            names.removed(place, None, thread);
        }
    }

    /// Before the reply to a successful rename. The kernel moves a lease along with its name.
    pub fn name_renamed(&self, from: Place<'_>, to: Place<'_>, is_exchange: bool, thread: Thread) {
        let Some(names) = self.names.get() else { return };
        // The leases that move from `from` to `to` and, in an exchange, the other way.
        let forth = names.removed(from, Some(to.number), thread);
        let back = names
            .removed(to, is_exchange.then_some(from.number), thread)
            .filter(|_| is_exchange);
        for (place, held) in [(to, forth), (from, back)] {
            let Some(HeldName { ino, until }) = held else { continue };
            let is_wanted = |noted: NotedName| noted.dirent.is_some_and(|dirent| Some(dirent.ino) == ino);
            let grant = |usable, noted| self.lease_briefly(place, usable, noted, Term::Until(until), thread);
            // The kernel keeps the lease anyway. If it cannot be recorded at its new place, it is revoked at once.
            if self.lease_noted(place, is_wanted, grant).is_none() {
                let invalidation = self.leases_of(place.dir.home).change(|_| {
                    self.begin_invalidation(
                        Lease::of_directories(names.revoke_arriving(place, until, thread)),
                        false,
                    )
                });
                self.finish_invalidation(&invalidation);
            }
        }
    }

    /// Calls `grant` if the stream covers the name. Returns its TTL unless the name has changed meanwhile.
    fn lease_noted(
        &self,
        place: Place<'_>,
        is_wanted: impl Fn(NotedName) -> bool,
        grant: impl FnOnce(Usable, NotedName) -> Option<Duration>,
    ) -> Option<Duration> {
        let home = place.dir.home;
        let usable = self.cache.usable(home).filter(|_| self.device.get().is_some())?;
        let noted = || self.cache.noted_dirent(home, place.dir.ino, place.name);
        let before = noted().filter(|noted| is_wanted(*noted))?;
        let ttl = grant(usable, before)?;
        // Any change from here on finds the lease.
        (noted() == Some(before) && self.cache.usable(home) == Some(usable)).then_some(ttl)
    }

    /// Records a short lease on a name that exists, and returns its TTL.
    fn lease_briefly(
        &self,
        place: Place<'_>,
        usable: Usable,
        noted: NotedName,
        term: Term,
        thread: Thread,
    ) -> Option<Duration> {
        let (names, ino) = (self.names.get()?, noted.dirent?.ino);
        self.leases_of(place.dir.home).change(|table| {
            let ttl = table
                .may_grant(usable)
                .then(|| names.grant(place, (ino, noted.is_listed), term, thread))??;
            table.has_brief_names = true;
            Some(ttl)
        })
    }

    /// Records a long lease, which takes two keys: the name's and its directory's. False if it must not be granted.
    pub(super) fn lease_name(&self, home: GroupId, usable: Usable, parent: InodeId, name: &[u8]) -> bool {
        let leases = self.leases_of(home);
        // Long leases can only be ended all at once, so at the bound all names are invalidated (`true`).
        if leases.table.lock().names.len() + 2 > NAMES_MAX {
            self.finish_invalidation(&self.begin_invalidation(Vec::new(), true));
        }
        leases.lease_name(usable, key_dirent(parent, name).0, key_home(parent).0)
    }
}
