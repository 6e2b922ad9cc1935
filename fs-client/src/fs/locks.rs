//! Byte-range locks. The namespace holds them; here is who waits, and what this mount must give back.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::op::{FsOp, LockKind, LockRange};
use metadata::outcome::OpError;
use metadata::read::{ReadAnswer, ReadOp};
use metadata::types::{InodeId, NodeRef};
use multicast::ids::SessionId;
use tokio::runtime::Handle;

use super::causes::spawn_for_asker;
use super::facts::Facts;
use super::lock_owners::{Call, LockSelector, WHOLE};
use super::lock_releases::ReleaseGuard;
use super::{Fs, FsResult, log_errno};
use crate::errno::Errno;
use crate::signals::has_signal;
use crate::waiting::{self, awaited};

const POLL_MIN: Duration = Duration::from_millis(10);
const POLL_MAX: Duration = Duration::from_millis(250);
const GIVE_BACK_PAUSE: Duration = Duration::from_millis(500);
/// So long a lock that is on its way back from here is waited for by who does not want to wait for others. What was written under it goes first,
/// and may take longer.
const RETURN_PATIENCE: Duration = Duration::from_secs(5);
/// So long, and as long as the way from the farthest node, a lock may be in the way that a program has given up by closing
/// its file: close(2) does not wait until the metadata know of it.
const CLOSING_PATIENCE: Duration = Duration::from_millis(250);

/// A wish.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    /// The kernel's lock owner.
    pub owner: u64,
    /// The open file by which it asks.
    pub handle: u64,
    /// The process that the lock belongs to.
    pub pid: u32,
    /// The range.
    pub range: LockRange,
    /// What to hold; `None` unlocks.
    pub kind: Option<LockKind>,
}

/// A lock that whoever asked for it has not been told of: dropped, it is given back.
struct GrantGuard {
    fs: Arc<Fs>,
    node: NodeRef,
    owner: u64,
    /// The request's number; none once its owner knows.
    number: Option<u64>,
}

impl Drop for GrantGuard {
    fn drop(&mut self) {
        if let Some(number) = self.number
            && let Ok(runtime) = Handle::try_current()
        {
            let (fs, node, owner) = (self.fs.clone(), self.node, self.owner);
            runtime.spawn(async move { fs.unlock_with_retries(node, owner, LockSelector::Unreported(number)).await });
        }
    }
}

/// Why a lock was not taken, changed or dropped.
enum LockError {
    /// Another one is in the way.
    Conflict {
        /// It may have been given up by closing the file: flock(2) always locks the whole of it.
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

/// What F_GETLK found in the way.
#[derive(Clone, Copy, Debug)]
pub struct TestedLock {
    /// Whose.
    pub session: SessionId,
    /// Its process.
    pub pid: u32,
    /// Its kind.
    pub kind: LockKind,
    /// Its range.
    pub range: LockRange,
}

impl Fs {
    /// Takes, changes or drops a lock; never waits for others to drop theirs.
    pub async fn lock(self: &Arc<Self>, node: NodeRef, request: LockRequest) -> FsResult<()> {
        if request.kind.is_some() {
            return Ok(self.take_lock(node, request).await.map(|_| ())?);
        }
        // What was written under a lock must be seen by who takes it next.
        if let Some(file) = self.table.file(node.ino).filter(|file| file.is_dirty()) {
            self.write_back(&file).await?;
        }
        let call = self.locks.begin((node.ino, request.owner));
        let _turn = call.turn.lock().await;
        if call.holds(request.range) {
            self.change_lock(&call, node, request, 0).await?;
        }
        Ok(())
    }

    /// Takes a lock; waits for it until the thread `wait` gets a signal, if there is one. Whoever is not there any more when the lock has
    /// come, as he was interrupted and this was dropped, does not have it.
    pub async fn lock_for(self: &Arc<Self>, node: NodeRef, request: LockRequest, wait: Option<u32>) -> FsResult<()> {
        // Whoever closes the file meanwhile has to know.
        let call = self.locks.begin((node.ino, request.owner));
        let mut lock_releases = self.lock_releases.watch(node.ino);
        let (mut pause, mut since) = (POLL_MIN, waiting::since());
        let mut refused_since = None;
        loop {
            let released = self.locks.released.notified();
            lock_releases.look();
            let fs = self.clone();
            // Half of it would be worse than nothing.
            let taking = spawn_for_asker(since, async move {
                let number = fs.take_lock(node, request).await?;
                let grant = GrantGuard { fs: fs.clone(), node, owner: request.owner, number: Some(number) };
                // Nobody else would give it back.
                if fs.table.is_open(node.ino) { Ok(grant) } else { Err(LockError::Errno(Errno::EBADF)) }
            });
            let may_be_closed = match taking.await.unwrap_or(Err(LockError::Errno(Errno::EIO))) {
                Ok(mut grant) => {
                    grant.number.take().into_iter().for_each(|number| call.note_reported(number));
                    return Ok(());
                }
                Err(LockError::Conflict { may_be_closed }) => may_be_closed,
                Err(LockError::Errno(errno)) => return Err(errno),
            };
            let elapsed = refused_since.get_or_insert_with(Instant::now).elapsed();
            if lock_releases.is_outdated() && elapsed < RETURN_PATIENCE {
                let _ = tokio::time::timeout(POLL_MAX, lock_releases.settled()).await;
            } else if wait.is_none() && !(may_be_closed && elapsed < CLOSING_PATIENCE + self.volume.distance()) {
                return Err(Errno::EAGAIN);
            } else {
                let _ = tokio::time::timeout(pause, released).await;
                pause = (pause * 2).min(POLL_MAX);
            }
            // The group answers: who has the lock may keep it for as long as he likes.
            since = Instant::now();
            // Any will do: `alarm(2)` is how programs limit the wait.
            if wait.is_some_and(has_signal) {
                return Err(Errno::EINTR);
            }
        }
    }

    /// Tells the request's number.
    async fn take_lock(self: &Arc<Self>, node: NodeRef, request: LockRequest) -> Result<u64, LockError> {
        let number = self.locks.next();
        let call = self.locks.begin((node.ino, request.owner));
        let _turn = call.turn.lock().await;
        self.change_lock(&call, node, request, number).await.map(|()| number)
    }

    /// In its owner's turn.
    async fn change_lock(
        &self,
        call: &Call<'_>,
        node: NodeRef,
        request: LockRequest,
        number: u64,
    ) -> Result<(), LockError> {
        let mut facts = Facts::new(self.timeouts.deadline);
        loop {
            let op = FsOp::Lock {
                node: facts.at_home(node),
                owner: request.owner,
                flock: false,
                range: request.range,
                kind: request.kind,
                pid: request.pid,
            };
            // Who takes it next may learn of what its owner knows.
            self.settle_drafts_before(&op).await;
            let answer = self.volume.update(op).await;
            match request.kind {
                // A lock that was asked for in vain may be there all the same: then too it must be given back.
                Some(_) if !matches!(answer, Ok(Err(_))) => call.note_locked(request.range, request.handle, number),
                None if matches!(answer, Ok(Ok(_))) => call.note_unlocked(request.range),
                _ => {}
            }
            match answer.map_err(|error| log_errno(&error))? {
                Ok(_) => return Ok(()),
                Err(OpError::LockHeld { range, .. }) => {
                    return Err(LockError::Conflict { may_be_closed: range == WHOLE });
                }
                Err(OpError::Errno(metadata::outcome::Errno::Locked)) => {
                    return Err(LockError::Conflict { may_be_closed: false });
                }
                Err(error) => facts.learn(&self.table, error).await?,
            }
        }
    }

    /// F_GETLK.
    pub async fn test_lock(&self, node: NodeRef, request: LockRequest) -> FsResult<Option<TestedLock>> {
        let Some(kind) = request.kind else { return Ok(None) };
        let op = ReadOp::TestLock {
            ino: node.ino,
            owner: request.owner,
            flock: false,
            range: request.range,
            kind,
            session: self.volume.session(),
        };
        match self.ask(node, op).await? {
            ReadAnswer::Lock(found) => {
                Ok(found.map(|(session, pid, kind, range)| TestedLock { session, pid, kind, range }))
            }
            _ => Err(Errno::EIO),
        }
    }

    /// True if `owner` holds locks on the inode through this mount, or is about to.
    pub fn holds_locks(&self, ino: InodeId, owner: u64) -> bool {
        self.locks.contains((ino, owner))
    }

    /// The number of the lock that was asked for last, by whomever.
    pub fn last_lock(&self) -> u64 {
        self.locks.last()
    }

    /// Drops all locks of an owner, as close(2) does with those of fcntl(2); later, if no quorum answers. Those that it has asked for since
    /// the one with the number `last` stay: closing may take long, and who was interrupted in it goes on.
    pub async fn unlock_all(self: &Arc<Self>, node: NodeRef, owner: u64, last: u64) -> FsResult<()> {
        let dropped = self.unlock_some(node, owner, LockSelector::UpTo(last)).await;
        if dropped.is_err_and(is_transient) {
            let fs = self.clone();
            tokio::spawn(async move { fs.unlock_with_retries(node, owner, LockSelector::UpTo(last)).await });
        }
        dropped
    }

    /// Who has taken locks by a handle that are still held, or may be about to. The kernel does not say whose they are when it closes the
    /// handle, and for locks of the open file itself (`F_OFD_SETLK`) nothing else asks for their end.
    pub fn lock_owners(&self, ino: InodeId, handle: u64) -> Vec<u64> {
        self.locks.owners(ino, handle)
    }

    /// Whoever asks for locks of the file from now on knows that some are on their way back, until what this returns is dropped.
    pub fn begin_lock_release(&self, ino: InodeId) -> ReleaseGuard {
        self.lock_releases.begin(ino)
    }

    /// Drops the locks that an open file holds by itself, once it is closed for good, as flock(2) says.
    pub async fn unlock_closed(self: &Arc<Self>, node: NodeRef, owner: u64, handle: u64) {
        self.unlock_with_retries(node, owner, LockSelector::OfHandle(handle)).await;
    }

    /// Nobody else would do it as long as this mount lives: so for as long as no quorum answers, it is tried again.
    async fn unlock_with_retries(self: &Arc<Self>, node: NodeRef, owner: u64, which: LockSelector) {
        // Each try has its full time.
        while awaited(Instant::now(), self.unlock_some(node, owner, which)).await.is_err_and(is_transient) {
            tokio::time::sleep(GIVE_BACK_PAUSE).await;
        }
    }

    /// Whoever closes a file has flushed it, or was told that it cannot be: others need not wait for the lock until it can.
    async fn unlock_some(&self, node: NodeRef, owner: u64, which: LockSelector) -> FsResult<()> {
        let call = self.locks.begin((node.ino, owner));
        let _turn = call.turn.lock().await;
        for range in call.ranges(which) {
            let request = LockRequest { owner, handle: 0, pid: 0, range, kind: None };
            self.change_lock(&call, node, request, 0).await?;
        }
        Ok(())
    }
}

/// Nobody answers at present.
fn is_transient(errno: Errno) -> bool {
    matches!(errno, Errno::ETIMEDOUT | Errno::EHOSTUNREACH)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::atomic::Ordering;

    use bytes::Bytes;
    use metadata::op::NewNode;
    use metadata::types::FileKind;
    use multicast::ids::GroupId;

    use super::*;
    use crate::fs::lock_owners::WHOLE;
    use crate::fs::{CreateOutcome, NewEntry};
    use crate::testing::{Fate, MemCluster};

    const OWNER: u64 = 7;

    fn request(owner: u64, handle: u64) -> LockRequest {
        let kind = Some(LockKind::Write);
        LockRequest { owner, handle, pid: 1, range: WHOLE, kind }
    }

    async fn unlock_all(fs: &Arc<Fs>, node: NodeRef, owner: u64) -> FsResult<()> {
        fs.unlock_all(node, owner, fs.last_lock()).await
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
            let root = NodeRef { ino: InodeId::ROOT, kind: FileKind::Directory, home: GroupId::GLOBAL };
            let entry = NewEntry { node: NewNode::File, mode: 0o644, umask: 0, uid: 0, gid: 0 };
            let CreateOutcome::New(attr) = one.create(root, &Bytes::from_static(b"f"), &entry).await.unwrap() else {
                panic!("an empty tree has the name")
            };
            let file = NodeRef { ino: attr.ino, kind: attr.kind, home: attr.home };
            one.table.open(file.ino, file.kind, file.home);
            Fixture { _folder: folder, cluster, one, other, file }
        }

        async fn is_free(&self) -> bool {
            let taken = self.other.lock(self.file, request(1, 1)).await;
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
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        // Another one is opened at the same address and takes the lock, before the kernel says that the first was closed.
        one.lock(*file, request(OWNER, 2)).await.unwrap();
        one.unlock_closed(*file, OWNER, 1).await;
        assert!(!fixture.is_free().await, "the first one has given back the lock of the second");
        one.unlock_closed(*file, OWNER, 2).await;
        assert!(fixture.is_free().await, "nobody has given it back");
        assert!(!one.holds_locks(file.ino, OWNER));
    }

    #[tokio::test]
    async fn lock_taken_while_the_last_one_of_that_owner_is_given_back_is_known_to_be_held() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        cluster.doom([Fate::AnswerLate]);
        let (closing, node) = (one.clone(), *file);
        let closing = tokio::spawn(async move { closing.unlock_closed(node, OWNER, 1).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        one.lock(*file, request(OWNER, 2)).await.unwrap();
        closing.await.unwrap();
        assert!(!fixture.is_free().await && one.holds_locks(file.ino, OWNER));
        one.unlock_closed(*file, OWNER, 2).await;
        assert!(fixture.is_free().await, "nobody has given it back");
    }

    #[tokio::test]
    async fn lock_is_given_back_though_its_taking_was_not_answered_and_no_quorum_answers_now() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        cluster.doom([Fate::AnswerLost]);
        assert_eq!(one.lock(*file, request(OWNER, 1)).await, Err(Errno::ETIMEDOUT));
        assert!(!fixture.is_free().await);
        cluster.cut.store(true, Ordering::Relaxed);
        let (closing, node) = (one.clone(), *file);
        let closing = tokio::spawn(async move { closing.unlock_closed(node, OWNER, 1).await });
        tokio::time::sleep(Duration::from_millis(20)).await;
        cluster.cut.store(false, Ordering::Relaxed);
        closing.await.unwrap();
        assert!(fixture.is_free().await, "nobody has given it back");
    }

    #[tokio::test]
    async fn locks_of_a_process_are_given_back_though_no_quorum_answered_when_it_closed_the_file() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, cluster, .. } = &fixture;
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        cluster.cut.store(true, Ordering::Relaxed);
        assert_eq!(unlock_all(one, *file, OWNER).await, Err(Errno::ETIMEDOUT));
        cluster.cut.store(false, Ordering::Relaxed);
        while !fixture.is_free().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(!one.holds_locks(file.ino, OWNER));
        // What the process has taken since is not what it has given up.
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        cluster.cut.store(true, Ordering::Relaxed);
        assert_eq!(unlock_all(one, *file, OWNER).await, Err(Errno::ETIMEDOUT));
        cluster.cut.store(false, Ordering::Relaxed);
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        tokio::time::sleep(GIVE_BACK_PAUSE * 2).await;
        assert!(!fixture.is_free().await);
    }

    #[tokio::test]
    async fn locks_of_an_open_file_itself_are_known_by_its_handle() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, .. } = &fixture;
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        assert!(one.lock_owners(file.ino, 2).is_empty());
        assert_eq!(one.lock_owners(file.ino, 1), [OWNER]);
        one.unlock_closed(*file, OWNER, 1).await;
        assert!(fixture.is_free().await && one.lock_owners(file.ino, 1).is_empty());
    }

    #[tokio::test]
    async fn whoever_gives_up_waiting_does_not_get_the_lock() {
        let fixture = Fixture::new().await;
        let Fixture { one, other, file, cluster, .. } = &fixture;
        other.lock(*file, request(1, 1)).await.unwrap();
        let waiting = one.lock_for(*file, request(OWNER, 1), Some(0));
        assert!(tokio::time::timeout(Duration::from_millis(50), waiting).await.is_err());
        unlock_all(other, *file, 1).await.unwrap();
        tokio::time::sleep(POLL_MAX).await;
        assert!(fixture.is_free().await && !one.holds_locks(file.ino, OWNER));
        // Interrupted while the answer is on its way.
        cluster.doom([Fate::AnswerLate]);
        let taking = one.lock_for(*file, request(OWNER, 1), Some(0));
        assert!(tokio::time::timeout(Duration::from_millis(5), taking).await.is_err());
        while !fixture.is_free().await || one.holds_locks(file.ino, OWNER) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        one.lock_for(*file, request(OWNER, 1), Some(0)).await.unwrap();
        assert!(!fixture.is_free().await);
    }

    #[tokio::test]
    async fn locks_taken_since_a_close_began_stay() {
        let fixture = Fixture::new().await;
        let Fixture { one, file, .. } = &fixture;
        one.lock(*file, request(OWNER, 1)).await.unwrap();
        let last = one.last_lock();
        one.lock(*file, request(OWNER, 2)).await.unwrap();
        one.unlock_all(*file, OWNER, last).await.unwrap();
        assert!(!fixture.is_free().await);
    }
}
