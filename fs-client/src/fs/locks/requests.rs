//! Byte-range locks. The metadata hold them; the mount waits for conflicting locks and releases its own.
//!
//! A group grants or refuses a request at once, so a request that must wait polls. Two races shape the code:
//!
//! - close(2) returns before the file's locks are released. Even a non-blocking request therefore retries for a short
//!   time if the conflicting lock may belong to a closed file.
//! - A lock may be granted although its caller was interrupted or got no answer. The mount counts such a lock as held,
//!   so that it is released later.
//!
//! Locks expire with the session. Each grant has a *fence*, by which the mount recognises writes under an expired lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use backoff::Backoff;
use metadata::wire::op::{FsOp, LockKind, LockRange};
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{InodeId, NodeRef};
use multicast::ids::SessionId;
use tokio::runtime::Handle;

use super::Locks;
use super::owners::{Call, LockSelector, WHOLE};
use super::releases::ReleaseGuard;
use crate::errno::Errno;
use crate::fs::names::facts::Facts;
use crate::fs::writes::causes::spawn_for_asker;
use crate::fs::{Fs, FsResult, log_errno};
use crate::session::volume::Update;
use crate::waiting::{self, awaited};

/// The pause between the attempts of a waiting request doubles from `POLL_MIN` to `POLL_MAX`.
const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);
/// The pause before a release is sent again to a group that has not answered.
const GIVE_BACK_PAUSE: Duration = Duration::from_millis(500);
/// How long a non-blocking request waits for a lock that this mount is releasing. The release first flushes the data
/// written under the lock, which may take longer.
const RETURN_PATIENCE: Duration = Duration::from_secs(5);
/// For this long, plus the latency of the farthest node, a conflict may be with the lock of a file that is already
/// closed: close(2) does not wait for the release. On this mount, the release of a handle is expected for this long
/// after one of its descriptors was closed; the kernel does not say whether that was the last.
const CLOSING_PATIENCE: Duration = Duration::from_millis(250);

/// A request to take, change, test or release a lock.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    /// The kernel's lock owner.
    pub owner: u64,
    /// The file handle of the request.
    pub handle: u64,
    /// The process that the lock belongs to.
    pub pid: u32,
    /// The range.
    pub range: LockRange,
    /// The kind of lock; `None` unlocks.
    pub kind: Option<LockKind>,
}

/// Releases a granted lock when dropped, unless the grant was reported to its owner.
struct GrantGuard {
    fs: Arc<Fs>,
    node: NodeRef,
    owner: u64,
    /// The request's number; `None` once the grant is reported.
    number: Option<u64>,
}

impl Drop for GrantGuard {
    fn drop(&mut self) {
        if let Some(number) = self.number
            && let Ok(runtime) = Handle::try_current()
        {
            let (fs, node, owner) = (self.fs.clone(), self.node, self.owner);
            runtime.spawn(async move {
                fs.locks()
                    .unlock_with_retries(node, owner, LockSelector::Unreported(number))
                    .await
            });
        }
    }
}

/// Why a lock was not taken, changed or dropped.
enum LockError {
    /// Another owner holds a conflicting lock.
    Conflict {
        /// The lock covers the whole file, as those of flock(2) do, so its file may already be closed.
        may_be_closed: bool,
    },
    Errno(Errno),
}

impl From<Errno> for LockError {
    fn from(errno: Errno) -> LockError {
        LockError::Errno(errno)
    }
}

impl From<LockError> for Errno {
    fn from(refused: LockError) -> Errno {
        match refused {
            LockError::Conflict { .. } => Errno::EAGAIN,
            LockError::Errno(errno) => errno,
        }
    }
}

/// The conflicting lock that `F_GETLK` found.
#[derive(Clone, Copy, Debug)]
pub struct TestedLock {
    /// The session that holds it.
    pub session: SessionId,
    /// Its process.
    pub pid: u32,
    /// Its kind.
    pub kind: LockKind,
    /// Its range.
    pub range: LockRange,
}

impl Locks<'_> {
    /// Takes, changes or drops a lock; never waits for others to drop theirs.
    pub async fn lock(self, node: NodeRef, request: LockRequest) -> FsResult<()> {
        if request.kind.is_some() {
            return Ok(self.take_lock(node, request).await.map(|_| ())?);
        }
        // The lock's next holder must see the data written under it.
        if let Some(file) = self.fs.table.file(node.ino).filter(|file| file.is_dirty()) {
            self.fs.writes().write_back(&file).await?;
        }
        let call = self.state.owners.begin((node.ino, request.owner));
        let _turn = call.turn.lock().await;
        if call.holds(request.range) {
            self.change_lock(&call, node, request, 0).await?;
        }
        Ok(())
    }

    /// Takes a lock. With `wait`, waits for conflicting locks, and fails with `EINTR` once `wait` returns true. If the
    /// future is dropped, a lock that is granted later is released again.
    pub async fn lock_for(
        self,
        node: NodeRef,
        request: LockRequest,
        wait: Option<&(dyn Fn() -> bool + Sync)>,
    ) -> FsResult<()> {
        // Makes the request visible to a concurrent close.
        let call = self.state.owners.begin((node.ino, request.owner));
        let mut lock_releases = self.state.releases.watch(node.ino);
        let mut backoff = Backoff::new(POLL_MIN, POLL_MAX);
        let mut since = waiting::since();
        let mut refused_since = None;
        loop {
            let released = self.state.owners.released.notified();
            lock_releases.look();
            let fs = self.fs.clone();
            // In a task of its own, so that an interrupt cannot lose track of a grant.
            let taking = spawn_for_asker(since, async move {
                let number = fs.locks().take_lock(node, request).await?;
                let grant = GrantGuard {
                    fs: fs.clone(),
                    node,
                    owner: request.owner,
                    number: Some(number),
                };
                // After the last close, only the guard can release the lock.
                if fs.table.is_open(node.ino) {
                    Ok(grant)
                } else {
                    Err(LockError::Errno(Errno::EBADF))
                }
            });
            let may_be_closed = match taking.await.unwrap_or(Err(LockError::Errno(Errno::EIO))) {
                Ok(mut grant) => {
                    if let Some(number) = grant.number.take() {
                        call.note_reported(number);
                    }
                    return Ok(());
                }
                Err(LockError::Conflict { may_be_closed }) => may_be_closed,
                Err(LockError::Errno(errno)) => return Err(errno),
            };

            // The request has met a conflict. If this mount is releasing locks of the file, it tries again after that
            // release. Otherwise a non-blocking request fails, unless the holder may have closed its file just now.
            let elapsed = refused_since.get_or_insert_with(Instant::now).elapsed();
            let may_be_closed = may_be_closed || self.expected_release(node.ino, request).is_some();
            if lock_releases.is_outdated() && elapsed < RETURN_PATIENCE {
                let _ = tokio::time::timeout(POLL_MAX, lock_releases.settled()).await;
            } else if wait.is_none() && !(may_be_closed && elapsed < CLOSING_PATIENCE + self.fs.volume.distance()) {
                return Err(Errno::EAGAIN);
            } else {
                let _ = tokio::time::timeout(backoff.next_full_pause(), released).await;
            }
            // The group is answering, and a lock may be held for any time: restart the deadline.
            since = Instant::now();
            if wait.is_some_and(|is_interrupted| is_interrupted()) {
                return Err(Errno::EINTR);
            }
        }
    }

    /// Takes over the locks that an owner got from the previous process. Only the group knows their ranges.
    pub(in crate::fs) fn inherit(self, ino: InodeId, owner: u64, handle: u64) {
        let (call, number) = (self.state.owners.begin((ino, owner)), self.state.owners.next());
        call.record(self.fs.handover(), handle);
        call.note_locked(WHOLE, handle, number);
        call.note_fence(
            self.fs
                .volume
                .fences()
                .map(|fences| fences.inherited(self.fs.node(ino).home)),
        );
        call.note_reported(number);
    }

    /// Makes one attempt to take a lock, and returns the request's number.
    async fn take_lock(self, node: NodeRef, request: LockRequest) -> Result<u64, LockError> {
        let number = self.state.owners.next();
        let call = self.state.owners.begin((node.ino, request.owner));
        let _turn = call.turn.lock().await;
        call.record(self.fs.handover(), request.handle);
        self.change_lock(&call, node, request, number).await.map(|()| number)
    }

    /// Sends a lock or an unlock, and records its effect in `call`, whose `turn` the caller holds. `number` identifies
    /// a lock request, and is unused for an unlock.
    async fn change_lock(
        self,
        call: &Call<'_>,
        node: NodeRef,
        request: LockRequest,
        number: u64,
    ) -> Result<(), LockError> {
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let node = facts.at_home(node);
            let op = FsOp::Lock {
                node,
                owner: request.owner,
                flock: false,
                range: request.range,
                kind: request.kind,
                pid: request.pid,
            };
            // The lock's next holder may learn of this owner's new files, so those that are still only drafts on this
            // mount are created first.
            self.fs.writes().settle_drafts_before(&op).await;

            let fence = request
                .kind
                .and(self.fs.volume.fences())
                .map(|fences| fences.current(node.home));
            let update = Update::fenced(op, fence);
            let answer = self.fs.volume.settle(&update).await;
            match request.kind {
                // A request without an answer may have been granted, so its lock must be released, too.
                Some(_) if !matches!(answer, Ok(Err(_))) => call.note_locked(request.range, request.handle, number),
                None if matches!(answer, Ok(Ok(_))) => call.note_unlocked(request.range),
                _ => {}
            }
            if request.kind.is_some() && matches!(answer, Ok(Ok(_))) {
                call.note_fence(update.fence.clone());
            }
            if update.is_fenced_off() {
                // The session has expired, and any grant with it, so the lock is requested again in the new session.
                self.note_expired();
                continue;
            }

            match answer.map_err(|error| log_errno(&error))? {
                Ok(_) => return Ok(()),
                Err(OpError::LockHeld { range, .. }) => {
                    return Err(LockError::Conflict {
                        may_be_closed: range == WHOLE,
                    });
                }
                Err(OpError::Errno(metadata::wire::outcome::Errno::Locked)) => {
                    return Err(LockError::Conflict { may_be_closed: false });
                }
                Err(error) => facts.learn(&self.fs.table, error).await?,
            }
        }
    }

    /// F_GETLK. A lock of a file that was closed on this mount is not reported: the call waits for its release.
    pub async fn test_lock(self, node: NodeRef, request: LockRequest) -> FsResult<Option<TestedLock>> {
        let mut lock_releases = self.state.releases.watch(node.ino);
        lock_releases.look();
        let found = self.find_lock(node, request).await?;
        if found.is_none_or(|lock| lock.session != self.fs.volume.session()) {
            return Ok(found);
        }
        if let Some(until) = self.expected_release(node.ino, request) {
            let _ = tokio::time::timeout_at(until.into(), self.await_expected_release(node.ino, request)).await;
        }
        if !lock_releases.is_outdated() {
            return Ok(found);
        }
        let _ = tokio::time::timeout(RETURN_PATIENCE, lock_releases.settled()).await;
        self.find_lock(node, request).await
    }

    /// The time until which a lock of this mount in the request's range may turn out to belong to a closed file. Call
    /// this before `Watch::is_outdated`, or a release that ends between the two calls is missed.
    fn expected_release(self, ino: InodeId, request: LockRequest) -> Option<Instant> {
        let until = self.state.owners.last_close(ino, request.owner, request.range)? + CLOSING_PATIENCE;
        (Instant::now() < until).then_some(until)
    }

    async fn await_expected_release(self, ino: InodeId, request: LockRequest) {
        loop {
            let released = self.state.owners.released.notified();
            if self.expected_release(ino, request).is_none() {
                return;
            }
            released.await;
        }
    }

    async fn find_lock(self, node: NodeRef, request: LockRequest) -> FsResult<Option<TestedLock>> {
        let Some(kind) = request.kind else { return Ok(None) };
        let op = ReadOp::TestLock {
            ino: node.ino,
            owner: request.owner,
            flock: false,
            range: request.range,
            kind,
            session: self.fs.volume.session(),
        };
        match self.fs.ask(node, op).await? {
            ReadAnswer::Lock(found) => Ok(found.map(|(session, pid, kind, range)| TestedLock {
                session,
                pid,
                kind,
                range,
            })),
            _ => Err(Errno::EIO),
        }
    }

    /// True if `owner` holds locks on the inode through this mount, or is about to.
    pub fn holds_locks(self, ino: InodeId, owner: u64) -> bool {
        self.state.owners.contains((ino, owner))
    }

    /// The number of the latest lock request on this mount.
    pub fn last_lock(self) -> u64 {
        self.state.owners.last()
    }

    /// Releases an owner's locks, as close(2) does with those of fcntl(2); in the background if no quorum answers.
    /// Locks from requests after number `last` stay: a process whose close was interrupted may take new ones meanwhile.
    pub async fn unlock_all(self, node: NodeRef, owner: u64, last: u64) -> FsResult<()> {
        let dropped = self.unlock_some(node, owner, LockSelector::UpTo(last)).await;
        if dropped.is_err_and(is_transient) {
            let fs = self.fs.clone();
            tokio::spawn(async move {
                fs.locks()
                    .unlock_with_retries(node, owner, LockSelector::UpTo(last))
                    .await
            });
        }
        dropped
    }

    /// The owners that hold locks through a handle, or may be about to. The kernel does not name them when it releases
    /// the handle, and sends no other request to end `F_OFD_SETLK` locks.
    pub fn lock_owners(self, ino: InodeId, handle: u64) -> Vec<u64> {
        self.state.owners.owners(ino, handle)
    }

    /// Records that a descriptor of this handle was closed. If it was the last, the handle's release follows.
    pub fn note_descriptor_closed(self, ino: InodeId, handle: u64) {
        self.state.owners.note_close(self.fs.node(ino).ino, handle);
    }

    /// Marks locks of the file as being released, until the guard is dropped.
    pub fn begin_lock_release(self, ino: InodeId) -> ReleaseGuard {
        self.state.releases.begin(ino)
    }

    /// Drops the locks that an open file holds by itself, once it is closed for good, as flock(2) says.
    pub async fn unlock_closed(self, node: NodeRef, owner: u64, handle: u64) {
        self.unlock_with_retries(node, owner, LockSelector::OfHandle(handle))
            .await;
    }

    /// Retries until a quorum answers: nothing else releases these locks while the mount lives.
    async fn unlock_with_retries(self, node: NodeRef, owner: u64, which: LockSelector) {
        // Each try has its full time.
        while awaited(Instant::now(), self.unlock_some(node, owner, which))
            .await
            .is_err_and(is_transient)
        {
            tokio::time::sleep(GIVE_BACK_PAUSE).await;
        }
    }

    /// Releases the selected locks. Does not flush first: the close has done so or reported the failure, and other
    /// owners should not wait for a retry.
    async fn unlock_some(self, node: NodeRef, owner: u64, which: LockSelector) -> FsResult<()> {
        let call = self.state.owners.begin((node.ino, owner));
        let _turn = call.turn.lock().await;
        for range in call.ranges(which) {
            let request = LockRequest {
                owner,
                handle: 0,
                pid: 0,
                range,
                kind: None,
            };
            self.change_lock(&call, node, request, 0).await?;
        }
        Ok(())
    }
}

/// True if the error only means that the group is not answering.
fn is_transient(errno: Errno) -> bool {
    matches!(errno, Errno::ETIMEDOUT | Errno::EHOSTUNREACH)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::Ordering;

    use bytes::Bytes;
    use metadata::wire::op::NewNode;
    use metadata::wire::types::FileKind;
    use multicast::ids::GroupId;

    use super::*;
    use crate::fs::locks::owners::WHOLE;
    use crate::fs::tests::until;
    use crate::fs::{CreateOutcome, NewEntry};
    use crate::testing::{Fate, MemCluster};

    const OWNER: u64 = 7;

    fn request(owner: u64, handle: u64) -> LockRequest {
        let kind = Some(LockKind::Write);
        LockRequest {
            owner,
            handle,
            pid: 1,
            range: WHOLE,
            kind,
        }
    }

    async fn unlock_all(fs: &Arc<Fs>, node: NodeRef, owner: u64) -> FsResult<()> {
        fs.locks().unlock_all(node, owner, fs.locks().last_lock()).await
    }

    struct Fixture {
        _folder: tempfile::TempDir,
        cluster: Arc<MemCluster>,
        one: Arc<Fs>,
        other: Arc<Fs>,
        file: NodeRef,
    }

    impl Fixture {
        async fn new() -> Fixture {
            let folder = tempfile::tempdir().unwrap();
            let cluster = MemCluster::new(1);
            let (one, other) = (cluster.fs(folder.path()).await, cluster.fs(folder.path()).await);
            let root = NodeRef {
                ino: InodeId::ROOT,
                kind: FileKind::Directory,
                home: GroupId::GLOBAL,
            };
            let entry = NewEntry {
                node: NewNode::File,
                mode: 0o644,
                umask: 0,
                uid: 0,
                gid: 0,
            };
            let CreateOutcome::New(attr) = one
                .names()
                .create(root, &Bytes::from_static(b"f"), &entry)
                .await
                .unwrap()
            else {
                panic!("an empty tree has the name")
            };
            let file = NodeRef {
                ino: attr.ino,
                kind: attr.kind,
                home: attr.home,
            };
            one.table.open(file.ino, file.kind, file.home);
            Fixture {
                _folder: folder,
                cluster,
                one,
                other,
                file,
            }
        }

        async fn is_free(&self) -> bool {
            let taken = self.other.locks().lock(self.file, request(1, 1)).await;
            if taken.is_ok() {
                unlock_all(&self.other, self.file, 1).await.unwrap();
            }
            taken.is_ok()
        }
    }

    #[tokio::test]
    async fn lock_of_an_open_file_whose_owner_had_its_name_from_a_closed_one_stays_and_is_given_back() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, .. } = &fixture;
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        // Another file is opened at the same address and takes the lock, before the kernel releases the first.
        one.locks().lock(*file, request(OWNER, 2)).await.unwrap();
        one.locks().unlock_closed(*file, OWNER, 1).await;
        assert!(
            !fixture.is_free().await,
            "the first one has given back the lock of the second"
        );
        one.locks().unlock_closed(*file, OWNER, 2).await;
        assert!(fixture.is_free().await, "nobody has given it back");
        assert!(!one.locks().holds_locks(file.ino, OWNER));
    }

    #[tokio::test(start_paused = true)]
    async fn lock_taken_while_the_last_one_of_that_owner_is_given_back_is_known_to_be_held() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        cluster.doom([Fate::AnswerLate]);
        let (closing, node) = (one.clone(), *file);
        let closing = tokio::spawn(async move { closing.locks().unlock_closed(node, OWNER, 1).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        one.locks().lock(*file, request(OWNER, 2)).await.unwrap();
        closing.await.unwrap();
        assert!(!fixture.is_free().await && one.locks().holds_locks(file.ino, OWNER));
        one.locks().unlock_closed(*file, OWNER, 2).await;
        assert!(fixture.is_free().await, "nobody has given it back");
    }

    #[tokio::test(start_paused = true)]
    async fn lock_is_given_back_though_its_taking_was_not_answered_and_no_quorum_answers_now() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        cluster.doom([Fate::AnswerLost]);
        assert_eq!(one.locks().lock(*file, request(OWNER, 1)).await, Err(Errno::ETIMEDOUT));
        assert!(!fixture.is_free().await);
        cluster.cut.store(true, Ordering::Relaxed);
        let (closing, node) = (one.clone(), *file);
        let closing = tokio::spawn(async move { closing.locks().unlock_closed(node, OWNER, 1).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        cluster.cut.store(false, Ordering::Relaxed);
        closing.await.unwrap();
        assert!(fixture.is_free().await, "nobody has given it back");
    }

    #[tokio::test(start_paused = true)]
    async fn locks_of_a_process_are_given_back_though_no_quorum_answered_when_it_closed_the_file() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        cluster.cut.store(true, Ordering::Relaxed);
        assert_eq!(unlock_all(one, *file, OWNER).await, Err(Errno::ETIMEDOUT));
        cluster.cut.store(false, Ordering::Relaxed);
        while !fixture.is_free().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(!one.locks().holds_locks(file.ino, OWNER));
        // What the process has taken since is not what it has given up.
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        cluster.cut.store(true, Ordering::Relaxed);
        assert_eq!(unlock_all(one, *file, OWNER).await, Err(Errno::ETIMEDOUT));
        cluster.cut.store(false, Ordering::Relaxed);
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        tokio::time::sleep(GIVE_BACK_PAUSE * 2).await;
        assert!(!fixture.is_free().await);
    }

    #[tokio::test]
    async fn locks_of_an_open_file_itself_are_known_by_its_handle() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, .. } = &fixture;
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        assert!(one.locks().lock_owners(file.ino, 2).is_empty());
        assert_eq!(one.locks().lock_owners(file.ino, 1), [OWNER]);
        one.locks().unlock_closed(*file, OWNER, 1).await;
        assert!(fixture.is_free().await && one.locks().lock_owners(file.ino, 1).is_empty());
    }

    /// The kernel's release arrives only after the next request has met the lock.
    #[tokio::test]
    async fn lock_of_a_closed_file_is_in_nobodys_way_although_its_release_comes_late() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        let part = |owner, handle| LockRequest {
            range: LockRange { start: 5, end: 9 },
            ..request(owner, handle)
        };
        let release_after_request = async || {
            while cluster.trips().is_empty() {
                tokio::task::yield_now().await;
            }
            let _release = one.locks().begin_lock_release(file.ino);
            one.locks().unlock_closed(*file, OWNER, 1).await;
        };
        let lock_and_close = async || {
            one.locks().lock(*file, part(OWNER, 1)).await.unwrap();
            one.locks().note_descriptor_closed(file.ino, 1);
            cluster.trips();
        };

        // A release is expected only for a moment after the close, which a stall can outlast.
        until("a test finds no lock", async || {
            lock_and_close().await;
            let (found, ()) = tokio::join!(one.locks().test_lock(*file, part(8, 2)), release_after_request());
            found.unwrap().is_none()
        })
        .await;
        until("the lock is taken", async || {
            lock_and_close().await;
            let (taken, ()) = tokio::join!(one.locks().lock_for(*file, part(8, 2), None), release_after_request());
            taken.is_ok()
        })
        .await;
    }

    #[tokio::test]
    async fn lock_stays_in_the_way_if_the_closed_descriptor_was_not_the_last() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        one.locks().note_descriptor_closed(file.ino, 1);
        cluster.trips();
        assert!(one.locks().test_lock(*file, request(8, 2)).await.unwrap().is_some());
        assert_eq!(cluster.trips(), ["TestLock 0"]);
        assert_eq!(
            one.locks().lock_for(*file, request(8, 2), None).await,
            Err(Errno::EAGAIN)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_gives_up_waiting_does_not_get_the_lock() {
        let fixture = Fixture::new().await;
        let Fixture {
            one,
            other,
            file,
            cluster,
            ..
        } = &fixture;
        other.locks().lock(*file, request(1, 1)).await.unwrap();
        let waiting = one.locks().lock_for(*file, request(OWNER, 1), Some(&|| false));
        assert!(tokio::time::timeout(Duration::from_millis(50), waiting).await.is_err());
        unlock_all(other, *file, 1).await.unwrap();
        tokio::time::sleep(POLL_MAX).await;
        assert!(fixture.is_free().await && !one.locks().holds_locks(file.ino, OWNER));
        // Interrupted while the answer is on its way.
        cluster.doom([Fate::AnswerLate]);
        let taking = one.locks().lock_for(*file, request(OWNER, 1), Some(&|| false));
        assert!(tokio::time::timeout(Duration::from_millis(5), taking).await.is_err());
        while !fixture.is_free().await || one.locks().holds_locks(file.ino, OWNER) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        one.locks()
            .lock_for(*file, request(OWNER, 1), Some(&|| false))
            .await
            .unwrap();
        assert!(!fixture.is_free().await);
    }

    #[tokio::test]
    async fn locks_taken_since_a_close_began_stay() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, .. } = &fixture;
        one.locks().lock(*file, request(OWNER, 1)).await.unwrap();
        let last = one.locks().last_lock();
        one.locks().lock(*file, request(OWNER, 2)).await.unwrap();
        one.locks().unlock_all(*file, OWNER, last).await.unwrap();
        assert!(!fixture.is_free().await);
    }
}
