//! The causally consistent metadata cache: answers reads without a request to a replica, but never with a state that is
//! older than what the client has already seen.
//!
//! For each group the client subscribes to a *stream*: one replica sends, in log order, its progress and the keys that
//! have changed among those that the client has read. A *fill* inserts the contents of one reply.
//!
//! - Every entry belongs to one group. It is filled from that group's stream (or from the reply to one of this client's
//!   updates) and is valid until the stream invalidates its key or ends.
//! - An entry may be served only while the stream has reached the client's clock ([`Progress::usable`]).
//! - Another client's multi-group update may become visible in one group before it executes in this one. Once the
//!   client has seen such an *effect*, only entries requested since then are served, until the stream is known to have
//!   passed that update. The *floor* is the log index that expresses this bound.
//! - Every entry records the log index that it reflects. An invalidation at index `e` drops entries older than `e`. A
//!   fill older than the stream's position is rejected, because it may have missed an invalidation of its key.
//!
//! An entry is *subscribed*, or *noted*, if the replica will invalidate its key when it changes. Only such entries may
//! be *lent* to a downstream cache, which in a mount is the kernel's.
//!
//! A group's *epoch* is a counter that is raised to invalidate all its entries at once, as when its stream ends. With
//! `durability=fsync`, a *journal* changes the inodes that it has *leased* in a local copy and commits later; lookups
//! of such inodes are answered from that copy (`leased`, `lend_leased`), never from the entries here.

mod leased;
pub mod pages;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use metadata::wire::footprint::{key_dirent, key_home, key_inode};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, Dirent, InodeId};
use multicast::Elsewhere;
use multicast::command::Key;
use multicast::ids::{GroupId, LogIndex};
use pages::Pages;
use parking_lot::Mutex;

use crate::content::FileMap;
use crate::journal::Journals;
use crate::listings::{Listings, NameChange};
use crate::progress::{Epoch, Progress, StreamId, Usable};

/// Invalidations remembered per group, to check fills that arrive out of stream order.
const RECENT_INVALIDATIONS_MAX: usize = 1024;
/// Largest [`FileMap`] that is cached, in bytes of memory.
const MAP_BYTES_MAX: usize = 256 << 10;

type CacheKey = (GroupId, Key);

/// The scope of a change made by other clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// The data under this key have changed; of a file, perhaps its content.
    Key(Key),
    /// The file with this key has changed, but has the same content.
    Attributes(Key),
    /// Anything in the group may have changed: invalidations were, or will be, missed.
    Group(GroupId),
}

/// Callback for changes made by other clients; see [`Cache::on_drop`].
pub type DropListener = Box<dyn Fn(Invalidation) + Send + Sync>;

/// One client's bounded metadata cache. Readers never wait for each other; writers are serialised.
pub struct Cache {
    progress: Arc<Progress>,
    names: quick_cache::sync::Cache<CacheKey, Arc<NameSlot>>,
    inodes: quick_cache::sync::Cache<CacheKey, Arc<InodeSlot>>,
    /// A mark per directory with cached names; a name is valid only while the mark that it was cached with is here.
    /// Removing the mark thus invalidates all those names at once, when the directory moves to another group or is
    /// deleted. Names from a listing use a second mark, under the directory's inode key, which any change in the
    /// directory removes.
    homes: quick_cache::sync::Cache<CacheKey, Arc<HomeMark>>,
    listings: Listings,
    pages: Pages,
    /// The writers' lock, and each group's recent invalidations.
    writing: Mutex<BTreeMap<GroupId, RecentInvalidations>>,
    /// Set by `on_drop`.
    dropped: OnceLock<DropListener>,
    /// Set by `lend_to`.
    borrower: OnceLock<Arc<dyn DownstreamCache>>,
    /// Set by `defer_to`. The journals answer for the inodes that they have leased.
    journals: OnceLock<Arc<Mutex<Journals>>>,
    /// Every lookup misses; see [`Cache::mute`].
    is_mute: bool,
}

/// A downstream cache that holds copies of subscribed entries, and must be invalidated before anything newer is served.
/// All methods but [`DownstreamCache::stream_moved`] run under the cache's lock and must not call back into it.
pub trait DownstreamCache: Send + Sync {
    /// Copies of the data under these keys are stale.
    fn keys_changed(&self, group: GroupId, keys: &[Key]);

    /// All copies taken from `group` so far are stale.
    fn group_void(&self, group: GroupId);

    /// A stream has advanced: work that waited for it may continue.
    fn stream_moved(&self);
}

impl std::fmt::Debug for Cache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cache")
            .field("names", &self.names.len())
            .field("inodes", &self.inodes.len())
            .finish()
    }
}

/// The latest invalidations from a group's current stream.
#[derive(Debug)]
struct RecentInvalidations {
    /// After this index `keys` is complete, and the replica has registered all subscriptions that it should.
    since: LogIndex,
    /// The invalidated keys, in log order.
    keys: VecDeque<(LogIndex, Key)>,
}

/// A token that is compared by address; see `Cache::homes`.
#[derive(Debug)]
struct HomeMark;

#[derive(Debug)]
struct NameSlot {
    stamp: Stamp,
    parent: InodeId,
    name: Bytes,
    dirent: Option<Dirent>,
    home: Arc<HomeMark>,
    /// The name came with a listing, so the session is subscribed to its directory's key instead of its own.
    is_listed: bool,
}

/// A cached name that the stream will invalidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotedName {
    /// Its target; `None` if it does not exist.
    pub dirent: Option<Dirent>,
    /// The stream reports a change under the directory's [`key_inode`], and not under the name's own key.
    pub is_listed: bool,
}

/// Everything cached about one inode. All parts share one invalidation key.
#[derive(Clone, Debug)]
struct InodeSlot {
    ino: InodeId,
    attr: Option<(Stamp, Arc<Attr>)>,
    map: Option<(Stamp, Arc<FileMap>)>,
    target: Option<(Stamp, Bytes)>,
    /// Names with their values; `None` if the xattr is known not to exist.
    xattrs: Vec<(Stamp, Bytes, Option<Bytes>)>,
}

/// Which state of which stream an entry reflects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    epoch: Epoch,
    /// The log index of the state that the entry reflects.
    as_of: LogIndex,
    /// The group's [`Progress::effects`] when the entry was requested.
    asked: LogIndex,
    /// The stream will invalidate the entry when it changes. Otherwise the entry is valid only until a newer state of
    /// its group is seen.
    subscribed: bool,
}

/// Inserts the contents of one reply, holding the writers' lock. Returned by [`Cache::fill`] unless the reply is stale.
#[derive(Debug)]
pub struct Fill<'a> {
    cache: &'a Cache,
    group: GroupId,
    stamp: Stamp,
    /// The reply arrived in stream order.
    in_order: bool,
    /// If set, only these inode keys are subscribed: the replica cannot subscribe an inode whose number was not known
    /// in advance.
    subscribed_keys: Option<Vec<Key>>,
    guard: parking_lot::MutexGuard<'a, BTreeMap<GroupId, RecentInvalidations>>,
}

/// Most xattrs cached of one inode.
const XATTRS_MAX: usize = 8;

impl Cache {
    /// An empty cache of about `entries_max` entries.
    pub fn new(progress: Arc<Progress>, entries_max: usize) -> Cache {
        let part = (entries_max / 2).max(16);
        Cache {
            progress,
            names: quick_cache::sync::Cache::new(part),
            inodes: quick_cache::sync::Cache::new(part),
            homes: quick_cache::sync::Cache::new((part / 4).max(16)),
            listings: Listings::default(),
            pages: pages::no_pages(),
            writing: Mutex::default(),
            dropped: OnceLock::new(),
            borrower: OnceLock::new(),
            journals: OnceLock::new(),
            is_mute: false,
        }
    }

    /// Makes every lookup miss, for clients whose reads must reflect what others have just done.
    #[must_use]
    pub fn mute(self) -> Cache {
        Cache { is_mute: true, ..self }
    }

    /// Sets the listener for other clients' changes. It runs under the cache's lock and must not call back into it.
    pub fn on_drop(&self, listener: DropListener) {
        if self.dropped.set(listener).is_err() {
            tracing::error!("the cache already has a listener, ignoring the new one; report this as a bug");
        }
    }

    /// Sets the downstream cache. Call it at most once.
    pub fn lend_to(&self, borrower: Arc<dyn DownstreamCache>) {
        if self.borrower.set(borrower).is_err() {
            tracing::error!("the cache already has a borrower, ignoring the new one; report this as a bug");
        }
    }

    /// The client's clock and stream positions.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// The condition that entries of `group` must meet to be served now; `None` if none may be.
    #[must_use]
    pub fn usable(&self, group: GroupId) -> Option<Usable> {
        if self.is_mute {
            None
        } else {
            self.progress.usable(group)
        }
    }

    /// The epoch of the current stream of `group`, however far that lags.
    #[must_use]
    pub fn stream(&self, group: GroupId) -> Option<Epoch> {
        self.progress.stream(group).map(|(epoch, _)| epoch)
    }

    /// As [`Cache::attr`], but only if a [`DownstreamCache`] will hear of its change.
    #[must_use]
    pub fn noted_attr(&self, group: GroupId, ino: InodeId) -> Option<Arc<Attr>> {
        if let Some(ReadAnswer::Attr(attr)) = self.lend_leased(group, || (ReadOp::GetAttr { ino }, key_inode(ino))) {
            return Some(attr.into());
        }
        let usable = self.usable_for(group, ino)?;
        let slot = self.slot(group, ino)?;
        let (stamp, attr) = slot.attr.as_ref()?;
        (stamp.subscribed && self.is_valid(group, usable, stamp)).then(|| attr.clone())
    }

    /// Looks up `name` in a directory of `group`. `Some(None)` means that the name is known not to exist.
    #[must_use]
    pub fn dirent(&self, group: GroupId, parent: InodeId, name: &[u8]) -> Option<Option<Dirent>> {
        let lookup = || ReadOp::Lookup {
            parent,
            name: Bytes::copy_from_slice(name),
        };
        if let Some(ReadAnswer::Lookup(found)) = self.leased(group, lookup) {
            return Some(found.map(|(dirent, _)| dirent));
        }
        match self.name(group, parent, name) {
            Some(slot) => Some(slot.dirent),
            None => self.is_absent(group, parent, name).then_some(None),
        }
    }

    /// True if the directory's complete listing is cached and lacks the name.
    fn is_absent(&self, group: GroupId, parent: InodeId, name: &[u8]) -> bool {
        let is_absent = |dir: &Attr| {
            self.listings
                .is_absent((group, key_inode(parent)), parent, dir.data_version, name)
        };
        self.committed_attr(group, parent)
            .is_some_and(|dir| dir.nlink > 0 && is_absent(&dir))
    }

    /// Records a lookup of an absent name in `parent`. True if the caller should now fetch the complete listing.
    #[must_use]
    pub fn miss(&self, group: GroupId, parent: InodeId) -> bool {
        !self.is_mute && self.listings.miss((group, key_inode(parent)))
    }

    /// As [`Cache::dirent`], but only if a [`DownstreamCache`] will hear of its change.
    #[must_use]
    pub fn noted_dirent(&self, group: GroupId, parent: InodeId, name: &[u8]) -> Option<NotedName> {
        let lookup = || {
            (
                ReadOp::Lookup {
                    parent,
                    name: Bytes::copy_from_slice(name),
                },
                key_dirent(parent, name),
            )
        };
        if let Some(ReadAnswer::Lookup(Some((dirent, _)))) = self.lend_leased(group, lookup) {
            return Some(NotedName {
                dirent: Some(dirent),
                is_listed: false,
            });
        }
        let slot = self.name(group, parent, name).filter(|slot| slot.stamp.subscribed)?;
        Some(NotedName {
            dirent: slot.dirent,
            is_listed: slot.is_listed,
        })
    }

    /// The cached entry of a name, if it may be served now.
    fn name(&self, group: GroupId, parent: InodeId, name: &[u8]) -> Option<Arc<NameSlot>> {
        let usable = self.usable_for(group, parent)?;
        let slot = self.names.get(&(group, key_dirent(parent, name)))?;
        // Keys are hashes, so the slot may belong to another name.
        if !self.is_valid(group, usable, &slot.stamp) || slot.parent != parent || slot.name != name {
            return None;
        }
        let home = self.homes.get(&(
            group,
            if slot.is_listed {
                key_inode(parent)
            } else {
                key_home(parent)
            },
        ))?;
        Arc::ptr_eq(&home, &slot.home).then_some(slot)
    }

    /// The cached attributes of an inode homed in `group`.
    #[must_use]
    pub fn attr(&self, group: GroupId, ino: InodeId) -> Option<Arc<Attr>> {
        match self.leased(group, || ReadOp::GetAttr { ino }) {
            Some(ReadAnswer::Attr(attr)) => Some(attr.into()),
            _ => self.committed_attr(group, ino),
        }
    }

    /// As `attr`, but never from a journal, whose changes may be uncommitted.
    fn committed_attr(&self, group: GroupId, ino: InodeId) -> Option<Arc<Attr>> {
        let usable = self.usable_for(group, ino)?;
        let slot = self.slot(group, ino)?;
        let (stamp, attr) = slot.attr.as_ref()?;
        self.is_valid(group, usable, stamp).then(|| attr.clone())
    }

    /// The last known dirent of a name, however old: for hints only.
    #[must_use]
    pub fn dirent_hint(&self, group: GroupId, parent: InodeId, name: &[u8]) -> Option<Dirent> {
        let slot = self.names.get(&(group, key_dirent(parent, name)))?;
        slot.dirent.filter(|_| slot.parent == parent && slot.name == name)
    }

    /// The last attributes that were known, however old: for hints only.
    #[must_use]
    pub fn attr_hint(&self, group: GroupId, ino: InodeId) -> Option<Arc<Attr>> {
        let cached = || self.slot(group, ino)?.attr.as_ref().map(|(_, attr)| attr.clone());
        self.leased_attr_hint(group, ino).or_else(cached)
    }

    /// See [`Progress::seen`].
    #[must_use]
    pub fn seen(&self, group: GroupId) -> LogIndex {
        self.progress.seen(group)
    }

    /// See [`Progress::effects`].
    #[must_use]
    pub fn effects(&self, group: GroupId) -> LogIndex {
        self.progress.effects(group)
    }

    /// The cached map of a file's content.
    #[must_use]
    pub fn map(&self, group: GroupId, ino: InodeId) -> Option<Arc<FileMap>> {
        let usable = self.usable_for(group, ino)?;
        let slot = self.slot(group, ino)?;
        let (stamp, map) = slot.map.as_ref()?;
        self.is_valid(group, usable, stamp).then(|| map.clone())
    }

    /// A symlink's target.
    #[must_use]
    pub fn target(&self, group: GroupId, ino: InodeId) -> Option<Bytes> {
        let usable = self.usable_for(group, ino)?;
        let slot = self.slot(group, ino)?;
        let (stamp, target) = slot.target.as_ref()?;
        self.is_valid(group, usable, stamp).then(|| target.clone())
    }

    /// An xattr's value; `Some(None)` is known not to exist.
    #[must_use]
    pub fn xattr(&self, group: GroupId, ino: InodeId, name: &[u8]) -> Option<Option<Bytes>> {
        if matches!(self.leased(group, || ReadOp::GetAttr { ino }), Some(ReadAnswer::Attr(attr)) if attr.xattrs == 0) {
            return Some(None);
        }
        let usable = self.usable_for(group, ino)?;
        let slot = self.slot(group, ino)?;
        if let Some((stamp, attr)) = &slot.attr
            && self.is_valid(group, usable, stamp)
            && attr.xattrs == 0
        {
            return Some(None);
        }
        let (stamp, _, value) = slot.xattrs.iter().find(|(_, known, _)| known == name)?;
        self.is_valid(group, usable, stamp).then(|| value.clone())
    }

    /// Begins a fill from a reply that reflects `group` at `as_of`. `None` if the reply is stale or the group has no
    /// stream.
    ///
    /// `asked` is the group's [`Progress::effects`] when the request was sent. `source` is the stream that carried the
    /// reply, if that stream will also invalidate its keys.
    #[must_use]
    pub fn fill(&self, group: GroupId, source: Option<StreamId>, as_of: LogIndex, asked: LogIndex) -> Option<Fill<'_>> {
        let guard = self.writing.lock();
        // The stream may have ended between the caller's check and taking the lock.
        if source.is_some_and(|stream| !self.progress.is_current(group, stream)) {
            return None;
        }
        let (epoch, position) = self.progress.stream(group)?;
        // Effects seen since the request raise the floor above `asked`.
        let floor = self.progress.floor(group);
        (as_of >= position && asked >= floor).then_some(Fill {
            cache: self,
            group,
            stamp: Stamp {
                epoch,
                as_of,
                asked,
                subscribed: source.is_some(),
            },
            in_order: source.is_some(),
            subscribed_keys: None,
            guard,
        })
    }

    /// Begins a fill with the future result of this client's multi-group update. Another group has answered the update,
    /// and `group` has committed it at `index` but may not have executed it yet.
    ///
    /// If the stream began before `index`, its replica subscribed the client to the update's names and `changed` keys
    /// when it applied that index. The fill is then valid even if the stream has since invalidated other keys.
    #[must_use]
    pub fn fill_own(&self, group: GroupId, index: LogIndex, changed: Vec<Key>) -> Option<Fill<'_>> {
        let guard = self.writing.lock();
        let (epoch, position) = self.progress.stream(group)?;
        let subscribed = guard.get(&group).is_some_and(|recent| index > recent.since);
        let floor = self.progress.floor(group);
        ((subscribed || index >= position) && index >= floor).then_some(Fill {
            cache: self,
            group,
            stamp: Stamp {
                epoch,
                as_of: index,
                asked: index,
                subscribed,
            },
            in_order: false,
            subscribed_keys: Some(changed),
            guard,
        })
    }

    /// `position` is `(index, settled)`. Invalidates `keys` at `index`, then publishes `index` as the stream's
    /// position, and that all updates prepared up to `settled` have executed. Does nothing if the stream has ended.
    pub fn invalidate(&self, group: GroupId, stream: StreamId, keys: &[Key], position: (LogIndex, LogIndex)) {
        self.invalidate_keeping_pages(group, stream, keys, &[], position);
    }

    /// As [`Cache::invalidate`], but the [listener](Cache::on_drop) hears of the keys in `same_content`, which is
    /// ascending, as [`Invalidation::Attributes`].
    pub fn invalidate_keeping_pages(
        &self,
        group: GroupId,
        stream: StreamId,
        keys: &[Key],
        same_content: &[Key],
        (index, settled): (LogIndex, LogIndex),
    ) {
        let mut guard = self.writing.lock();
        if !self.progress.is_current(group, stream) {
            return;
        }
        for &key in keys {
            self.invalidate_key((group, key), index, same_content.binary_search(&key).is_ok());
        }
        if let Some(recent) = guard.get_mut(&group) {
            recent.note(index, keys);
        }
        if let Some(borrower) = self.borrower.get()
            && !keys.is_empty()
        {
            borrower.keys_changed(group, keys);
        }

        // Advance only now: readers take no lock, and rely on all invalidations up to the position being applied.
        self.progress.advance_stream(group, index);
        self.progress.settle(group, settled);
        drop(guard);
        if let Some(borrower) = self.borrower.get() {
            borrower.stream_moved();
        }
    }

    /// Drops the keys that this client's update, answered by another group, changes in `own.group`.
    pub fn see_own(&self, own: &Elsewhere, changed: impl IntoIterator<Item = Key>) {
        let _guard = self.writing.lock();
        // Before the keys are dropped, so that replies to earlier requests cannot bring them back.
        self.progress.see_own(own);
        self.drop_keys(own.group, changed);
    }

    /// Invalidates all entries of `group` because the replica dropped its subscriptions at `index`. The stream
    /// continues.
    pub fn invalidate_all(&self, group: GroupId, stream: StreamId, index: LogIndex) {
        let mut guard = self.writing.lock();
        if !self.progress.is_current(group, stream) {
            return;
        }
        guard.insert(group, RecentInvalidations::since(index));
        self.progress.void(group);
        self.notify_group_invalid(group);
    }

    /// Drops keys that one of this client's updates has changed, or may have changed, in `group`.
    pub fn forget(&self, group: GroupId, keys: impl IntoIterator<Item = Key>) {
        let _guard = self.writing.lock();
        self.drop_keys(group, keys);
    }

    fn drop_keys(&self, group: GroupId, keys: impl IntoIterator<Item = Key>) {
        let keys: Vec<Key> = keys.into_iter().collect();
        for &key in &keys {
            self.names.remove(&(group, key));
            self.inodes.remove(&(group, key));
            self.pages.remove(&(group, key));
            self.homes.remove(&(group, key));
        }
        if let Some(borrower) = self.borrower.get() {
            borrower.keys_changed(group, &keys);
        }
    }

    /// Starts a stream of `group` that carries every invalidation from `position` on. Older entries become invalid.
    pub fn begin_stream(&self, group: GroupId, position: LogIndex) -> StreamId {
        let mut guard = self.writing.lock();
        let stream = self.progress.begin_stream(group, position);
        guard.insert(group, RecentInvalidations::since(position));
        self.notify_group_invalid(group);
        stream
    }

    /// Ends the stream of `group`, which invalidates all the group's entries.
    pub fn end_stream(&self, group: GroupId) {
        let mut guard = self.writing.lock();
        self.progress.end_stream(group);
        guard.remove(&group);
        self.listings.forget_group(group);
        self.notify_group_invalid(group);
    }

    fn notify_group_invalid(&self, group: GroupId) {
        if let Some(listener) = self.dropped.get() {
            listener(Invalidation::Group(group));
        }
        if let Some(borrower) = self.borrower.get() {
            borrower.group_void(group);
        }
    }

    /// True if an entry with this stamp may be served: it is of the current epoch, and was not requested before the
    /// floor. An unsubscribed entry gets no invalidation, so it is valid only while neither the clock nor the stream
    /// shows a newer state of the group.
    fn is_valid(&self, group: GroupId, usable: Usable, stamp: &Stamp) -> bool {
        let newest = || {
            self.progress
                .stream(group)
                .is_some_and(|(_, position)| position <= stamp.as_of)
        };
        let is_current = stamp.epoch == usable.epoch && stamp.asked >= usable.floor;
        is_current && (stamp.subscribed || (self.progress.seen(group) <= stamp.as_of && newest()))
    }

    fn slot(&self, group: GroupId, ino: InodeId) -> Option<Arc<InodeSlot>> {
        self.inodes.get(&(group, key_inode(ino))).filter(|slot| slot.ino == ino)
    }

    /// Drops what is cached under the key and older than `index`, and tells the listener.
    fn invalidate_key(&self, cache_key: CacheKey, index: LogIndex, has_same_content: bool) {
        let slot = self.inodes.peek(&cache_key);
        let stale = |stamp: &Stamp| stamp.as_of < index;
        // If the cached attributes already reflect this change, the listener need not hear of it.
        let is_known = slot
            .as_ref()
            .and_then(|slot| slot.attr.as_ref())
            .is_some_and(|(stamp, _)| !stale(stamp));
        if let Some(slot) = slot {
            let mut kept = InodeSlot::clone(&slot);
            kept.attr = kept.attr.filter(|(stamp, _)| !stale(stamp));
            kept.map = kept.map.filter(|(stamp, _)| !stale(stamp));
            kept.target = kept.target.filter(|(stamp, _)| !stale(stamp));
            kept.xattrs.retain(|(stamp, _, _)| !stale(stamp));
            if kept.is_empty() {
                self.inodes.remove(&cache_key);
            } else {
                self.inodes.insert(cache_key, Arc::new(kept));
            }
        }

        if let Some(slot) = self.names.peek(&cache_key)
            && slot.stamp.as_of < index
        {
            self.names.remove(&cache_key);
        }
        self.pages.remove(&cache_key);
        self.homes.remove(&cache_key);

        // A file may be open although it is no longer cached. Notify last, so that the listener finds nothing stale.
        if let Some(listener) = self.dropped.get().filter(|_| !is_known) {
            let (_, key) = cache_key;
            listener(if has_same_content {
                Invalidation::Attributes(key)
            } else {
                Invalidation::Key(key)
            });
        }
    }
}

impl RecentInvalidations {
    fn since(index: LogIndex) -> RecentInvalidations {
        RecentInvalidations {
            since: index,
            keys: VecDeque::new(),
        }
    }

    fn note(&mut self, index: LogIndex, keys: &[Key]) {
        self.keys.extend(keys.iter().map(|&key| (index, key)));
        while self.keys.len() > RECENT_INVALIDATIONS_MAX
            && let Some((index, _)) = self.keys.pop_front()
        {
            self.since = self.since.max(index);
        }
    }

    /// True if `key` was invalidated after `index`.
    fn has_changed(&self, key: Key, index: LogIndex) -> bool {
        self.keys
            .iter()
            .rev()
            .take_while(|(at, _)| *at > index)
            .any(|(_, changed)| *changed == key)
    }
}

impl InodeSlot {
    fn new(ino: InodeId) -> InodeSlot {
        InodeSlot {
            ino,
            attr: None,
            map: None,
            target: None,
            xattrs: Vec::new(),
        }
    }

    fn is_empty(&self) -> bool {
        self.attr.is_none() && self.map.is_none() && self.target.is_none() && self.xattrs.is_empty()
    }
}

impl Fill<'_> {
    /// Caches a name's dirent, or its absence.
    pub fn dirent(&self, parent: InodeId, name: &Bytes, dirent: Option<Dirent>) {
        let cache_key = (self.group, key_dirent(parent, name));
        let home_key = (self.group, key_home(parent));
        let is_older = self
            .cache
            .names
            .peek(&cache_key)
            .is_some_and(|slot| !self.is_newer(&slot.stamp));
        if is_older || [cache_key, home_key].iter().any(|(_, key)| self.is_late(*key)) {
            return;
        }
        // A name shares its frame's memory with others: a cache must not keep the frame alive.
        let (name, home) = (Bytes::copy_from_slice(name), self.mark(home_key));
        let slot = NameSlot {
            stamp: self.stamp,
            parent,
            name,
            dirent,
            home,
            is_listed: false,
        };
        self.cache.names.insert(cache_key, Arc::new(slot));
    }

    /// The directory's mark under this key; a new mark if it has none.
    fn mark(&self, cache_key: CacheKey) -> Arc<HomeMark> {
        self.cache.homes.get(&cache_key).unwrap_or_else(|| {
            let mark = Arc::new(HomeMark);
            self.cache.homes.insert(cache_key, mark.clone());
            mark
        })
    }

    /// Caches an inode's attributes, if it is homed in this group.
    pub fn attr(&self, attr: &Attr) {
        if attr.home == self.group {
            self.change(attr.ino, |slot, stamp| {
                slot.attr = Some((stamp, Arc::new(attr.clone())))
            });
        }
    }

    /// Caches the map of a file's content, unless it is too large.
    pub fn map(&self, map: &Arc<FileMap>) {
        if map.attr.home == self.group && map.weight() <= MAP_BYTES_MAX {
            self.change(map.attr.ino, |slot, stamp| slot.map = Some((stamp, map.clone())));
        }
    }

    /// Caches a symlink's target.
    pub fn target(&self, ino: InodeId, target: &Bytes) {
        let target = Bytes::copy_from_slice(target);
        self.change(ino, |slot, stamp| slot.target = Some((stamp, target)));
    }

    /// Caches an xattr's value, or its absence.
    pub fn xattr(&self, ino: InodeId, name: &Bytes, value: Option<&Bytes>) {
        let (name, value) = (
            Bytes::copy_from_slice(name),
            value.map(|value| Bytes::copy_from_slice(value)),
        );
        self.change(ino, |slot, stamp| {
            slot.xattrs.retain(|(_, known, _)| *known != name);
            if slot.xattrs.len() < XATTRS_MAX {
                slot.xattrs.push((stamp, name, value));
            }
        });
    }

    /// Caches a directory's complete listing, if its version is known for the same state.
    pub fn listing<'n>(&self, dir: InodeId, names: impl Iterator<Item = &'n Bytes>) {
        let cache_key = (self.group, key_inode(dir));
        let Some(slot) = self.cache.inodes.peek(&cache_key).filter(|slot| slot.ino == dir) else {
            return;
        };
        let Some((stamp, attr)) = &slot.attr else { return };
        // The attributes came from the same stream and have not been invalidated since.
        let is_same_state = stamp.epoch == self.stamp.epoch
            && (stamp.as_of == self.stamp.as_of || (stamp.subscribed && stamp.as_of < self.stamp.as_of));
        if is_same_state && self.stamp.subscribed {
            let names = names.map(|name| name[..].into()).collect();
            self.cache
                .listings
                .put(cache_key, dir, attr.data_version, self.stamp.as_of, names);
        }
    }

    /// Applies this client's name changes to a listing. `now`: the directory's new attributes, if the reply has them.
    pub fn names(&self, dir: InodeId, changes: &[NameChange<'_>], now: Option<&Attr>) {
        let (cache_key, version) = ((self.group, key_inode(dir)), now.map(|attr| attr.data_version));
        self.cache
            .listings
            .change(cache_key, changes, self.stamp.as_of, version, self.in_order);
    }

    /// Caches the empty listing of a new directory.
    pub fn empty_directory(&self, attr: &Attr) {
        if attr.home == self.group {
            let cache_key = (self.group, key_inode(attr.ino));
            self.cache
                .listings
                .put(cache_key, attr.ino, attr.data_version, self.stamp.as_of, HashSet::new());
        }
    }

    /// Drops an inode that has changed in a way that the reply does not describe.
    pub fn forget_inode(&self, ino: InodeId) {
        self.cache.inodes.remove(&(self.group, key_inode(ino)));
    }

    /// Replaces everything cached about an inode with these attributes, unless the cached ones are newer.
    pub fn replace(&self, attr: &Attr) {
        let cache_key = (self.group, key_inode(attr.ino));
        let newer = self
            .cache
            .inodes
            .peek(&cache_key)
            .is_none_or(|slot| slot.attr.as_ref().is_none_or(|(stamp, _)| self.is_newer(stamp)));
        if newer {
            self.cache.inodes.remove(&cache_key);
            self.attr(attr);
        }
    }

    /// True if the stream has invalidated `key` after the state that this fill reflects.
    fn is_late(&self, key: Key) -> bool {
        self.guard
            .get(&self.group)
            .is_some_and(|recent| recent.has_changed(key, self.stamp.as_of))
    }

    /// True if this fill may replace an entry with the stamp `than`, which is of another epoch or of no later index.
    fn is_newer(&self, than: &Stamp) -> bool {
        than.epoch != self.stamp.epoch || than.as_of <= self.stamp.as_of
    }

    /// Applies `change` to a copy of the inode's slot and stores that, unless the fill is outdated for this inode.
    fn change(&self, ino: InodeId, change: impl FnOnce(&mut InodeSlot, Stamp)) {
        let cache_key = (self.group, key_inode(ino));
        let is_subscribed = self
            .subscribed_keys
            .as_ref()
            .is_none_or(|keys| keys.contains(&cache_key.1));
        let stamp = Stamp {
            subscribed: self.stamp.subscribed && is_subscribed,
            ..self.stamp
        };
        let is_newest = || {
            self.cache
                .progress
                .stream(self.group)
                .is_some_and(|(_, at)| at <= stamp.as_of)
        };
        if self.is_late(cache_key.1) || !(stamp.subscribed || is_newest()) {
            return;
        }

        let before = self.cache.inodes.peek(&cache_key).filter(|slot| slot.ino == ino);
        let mut slot = match before {
            Some(slot) => {
                let mut slot = InodeSlot::clone(&slot);
                // Leave a newer slot untouched: a mix of two states would reflect neither.
                let newest = slot.newest(self.stamp.epoch);
                if newest.is_some_and(|as_of| as_of > self.stamp.as_of) {
                    return;
                }
                slot.xattrs.retain(|(stamp, _, _)| stamp.epoch == self.stamp.epoch);
                slot
            }
            None => InodeSlot::new(ino),
        };
        change(&mut slot, stamp);
        self.cache.inodes.insert(cache_key, Arc::new(slot));
    }
}

impl InodeSlot {
    /// The highest index that the slot's attributes, map or target reflect in this epoch.
    fn newest(&self, epoch: Epoch) -> Option<LogIndex> {
        let stamps = [
            self.attr.as_ref().map(|(stamp, _)| stamp),
            self.map.as_ref().map(|(stamp, _)| stamp),
            self.target.as_ref().map(|(stamp, _)| stamp),
        ];
        stamps
            .into_iter()
            .flatten()
            .filter(|stamp| stamp.epoch == epoch)
            .map(|stamp| stamp.as_of)
            .max()
    }
}

#[cfg(test)]
mod tests;
