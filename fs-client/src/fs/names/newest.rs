//! Close-to-open consistency, and `globalfs sync`.
//!
//! A causal mount may lag behind other clients. With [`Consistency::CloseToOpen`], each open makes a linearizable read
//! in the inode's group, so that later answers include everything acknowledged there before. The kernel may have
//! resolved the path in an older state, so its names are checked again. If one has changed, the open fails with
//! `ESTALE`, and the kernel resolves the path once more. A name that seems not to exist is confirmed by a linearizable
//! read, too.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{Attr, Dirent, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::Names;
use super::catch_up::CatchUp;
use super::facts::Facts;
use crate::config::Consistency;
use crate::errno::Errno;
use crate::fs::writes::causes::{Thread, asker};
use crate::fs::{FsResult, MOVES_MAX, log_errno};

/// Names remembered per thread. Of a deeper path only the last ones are checked.
const NAMES_MAX: usize = 64;
/// Threads with remembered lookups. At the bound all are forgotten, and the paths of their next opens are not checked.
const THREADS_MAX: usize = 4096;

pub(super) type CatchUps = Mutex<HashMap<GroupId, Arc<CatchUp>>>;

/// Each thread's lookups since its last open.
#[derive(Debug, Default)]
pub(in crate::fs) struct Walks(Mutex<HashMap<Thread, Walk>>);

#[derive(Debug, Default)]
struct Walk {
    steps: VecDeque<PathComponent>,
    /// The thread's open got `ESTALE`, and the kernel is resolving the path again.
    again: Option<Retry>,
}

/// A name and the result of its lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PathComponent {
    parent: InodeId,
    name: Bytes,
    found: Dirent,
}

#[derive(Debug)]
struct Retry {
    /// The last name of the path.
    name: Bytes,
    /// The name was looked up again. The next open belongs to the same open(2), and needs no further check.
    is_found: bool,
}

impl Walks {
    fn note(&self, thread: Thread, step: PathComponent) {
        let mut walks = self.0.lock();
        if walks.len() >= THREADS_MAX && !walks.contains_key(&thread) {
            walks.clear();
        }
        let walk = walks.entry(thread).or_default();
        if let Some(again) = walk.again.as_mut().filter(|again| again.name == step.name)
            && std::mem::replace(&mut again.is_found, true)
        {
            // A second lookup belongs to another system call.
            walk.again = None;
        }
        if walk.steps.len() == NAMES_MAX {
            walk.steps.pop_front();
        }
        walk.steps.push_back(step);
    }

    /// The path by which a thread has reached the inode that it opens, last name first. `None` for a retry after
    /// `ESTALE`.
    fn end(&self, thread: Thread, ino: InodeId) -> Option<Vec<PathComponent>> {
        let Some(walk) = self.0.lock().remove(&thread) else {
            return Some(Vec::new());
        };
        let is_last = walk.steps.back().is_some_and(|step| step.found.ino == ino);
        if is_last && walk.again.is_some_and(|again| again.is_found) {
            return None;
        }
        // Lookups that are not on the chain of parents are unrelated, except for symlinks.
        let (mut at, mut way) = (ino, Vec::new());
        for step in walk.steps.into_iter().rev() {
            if step.found.ino == at {
                at = step.parent;
                way.push(step);
            } else if step.found.kind == FileKind::Symlink {
                way.push(step);
            }
        }
        Some(way)
    }

    /// The thread's open gets `ESTALE`, so the kernel will look up `name`, the last of the path, again.
    fn look_again(&self, thread: Thread, name: Bytes) {
        let walk = Walk {
            steps: VecDeque::new(),
            again: Some(Retry { name, is_found: false }),
        };
        self.0.lock().insert(thread, walk);
    }

    /// The thread's lookup has missed, so no open follows.
    fn forget(&self, thread: Thread) {
        self.0.lock().remove(&thread);
    }
}

impl Names<'_> {
    /// True on a close-to-open mount.
    pub fn asks_at_open(self) -> bool {
        self.fs.consistency == Consistency::CloseToOpen
    }

    /// Records the result of a thread's lookup.
    pub fn note_name(self, thread: Thread, parent: InodeId, name: &Bytes, attr: &Attr) {
        if self.asks_at_open() {
            let found = NodeRef {
                ino: attr.ino,
                kind: attr.kind,
                home: attr.home,
            };
            // Copied, so that the name does not keep a whole network frame alive.
            self.state.walks.note(
                thread,
                PathComponent {
                    parent,
                    name: Bytes::copy_from_slice(name),
                    found,
                },
            );
        }
    }

    /// Before an open: catches up with the inode's group. Fails with `ESTALE` if a name on the path has changed.
    pub async fn see_newest(self, node: NodeRef) -> FsResult<()> {
        let thread = asker();
        let Some(way) = self.state.walks.end(thread, node.ino) else {
            return Ok(());
        };
        if self.fs.writes().drafted_inode(node.ino).is_some() {
            return Ok(());
        }
        let last = way.first().map(|step| step.name.clone());
        let seen = match self.ask_for_newest(node, way.first()).await {
            Ok(groups) => self.are_still_there(&way, &groups).await,
            Err(error) => Err(error),
        };
        match seen {
            Ok(true) => Ok(()),
            Ok(false) | Err(Errno::ENOENT | Errno::ESTALE) => {
                if let Some(name) = last {
                    self.state.walks.look_again(thread, name);
                }
                Err(Errno::ESTALE)
            }
            Err(error) => Err(error),
        }
    }

    /// Makes a linearizable read in the inode's group, and in its name's if that is another. Returns these groups.
    async fn ask_for_newest(self, node: NodeRef, name: Option<&PathComponent>) -> FsResult<Vec<GroupId>> {
        let apart = name.filter(|_| node.kind != FileKind::Directory).and_then(|step| {
            let dir = self.fs.table.directory(step.parent);
            (dir.home != node.home).then_some((dir, step))
        });
        let inode = self.ask_newest(node, ReadOp::GetAttr { ino: node.ino });
        let Some((dir, step)) = apart else {
            inode.await?;
            return Ok(vec![self.fs.table.home(node.ino)]);
        };
        let name = self.ask_newest(
            dir,
            ReadOp::Lookup {
                parent: step.parent,
                name: step.name.clone(),
            },
        );
        tokio::try_join!(inode, name)?;
        Ok(vec![self.fs.table.home(node.ino), self.fs.table.home(dir.ino)])
    }

    /// True if the path's names in these groups are unchanged.
    async fn are_still_there(self, way: &[PathComponent], groups: &[GroupId]) -> FsResult<bool> {
        let facts = Facts::new(self.fs.timeouts.deadline);
        for step in way {
            let dir = self.fs.table.directory(step.parent);
            if !groups.contains(&dir.home) {
                continue;
            }
            match self.find(dir, &step.name, &facts).await? {
                Some((now, _)) if now.ino == step.found.ino => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Confirms a missed lookup with a linearizable read.
    pub(super) async fn find_newest(
        self,
        parent: NodeRef,
        name: &Bytes,
    ) -> FsResult<Option<(Dirent, Option<Arc<Attr>>)>> {
        match self
            .ask_newest(
                parent,
                ReadOp::Lookup {
                    parent: parent.ino,
                    name: name.clone(),
                },
            )
            .await?
        {
            ReadAnswer::Lookup(Some((dirent, attr))) => Ok(Some((dirent, attr.map(Arc::from)))),
            ReadAnswer::Lookup(None) => {
                self.state.walks.forget(asker());
                Ok(None)
            }
            _ => Err(Errno::EIO),
        }
    }

    /// Makes a linearizable read in an inode's group, following the inode if it moves.
    async fn ask_newest(self, node: NodeRef, op: ReadOp) -> FsResult<ReadAnswer> {
        let mut home = node.home;
        for _ in 0..MOVES_MAX {
            match self
                .fs
                .volume
                .read_newest(home, op.clone())
                .await
                .map_err(|error| log_errno(&error))?
            {
                Ok(answer) => return Ok(answer),
                Err(OpError::Moved { ino, home: now }) if ino == node.ino => {
                    self.fs.table.moved(ino, now);
                    home = now;
                }
                Err(error) => return Err(Errno::from(&error)),
            }
        }
        Err(Errno::ESTALE)
    }

    /// Makes later reads include all that an inode's group had acknowledged at `since`. Callers share requests.
    pub async fn catch_up_with(self, node: NodeRef, since: Instant) -> FsResult<()> {
        // An inode of a past state, as below `.snapshots`, never changes.
        if crate::is_past(node.ino) {
            return Ok(());
        }
        let group = self.state.catch_ups.lock().entry(node.home).or_default().clone();
        if group.has_passed(since) {
            return Ok(());
        }
        // Any linearizable read will do, because only its effect on the mount's clock matters.
        let read = async {
            let answer = self.fs.volume.read_newest(node.home, ReadOp::Usage).await;
            answer.map(drop).map_err(|error| log_errno(&error))
        };
        let asking = group.pass(since, read);
        // The time in the queue counts towards the deadline.
        crate::waiting::awaited(Instant::now(), asking).await
    }

    /// Flushes all files, and catches up with everything that any group has acknowledged. Returns the first error.
    pub async fn catch_up(self) -> FsResult<()> {
        let mut result = self.fs.writes().flush_files().await;
        let mut asking = tokio::task::JoinSet::new();
        for group in self.fs.volume.groups() {
            let volume = self.fs.volume.clone();
            asking.spawn(async move {
                let asked = volume.read_newest(group, ReadOp::Usage).await.map(drop);
                // The client may learn only meanwhile that the group was deleted.
                if volume.groups().contains(&group) {
                    asked
                } else {
                    Ok(())
                }
            });
        }
        while let Some(asked) = asking.join_next().await {
            let asked = asked
                .map_err(|_| Errno::EIO)
                .and_then(|asked| asked.map_err(|error| log_errno(&error)));
            result = result.and(asked);
        }
        self.fs.writes().finish_flush_all(result).await
    }

    /// Makes later reads include all that a directory's group has acknowledged, and the group of its new entries.
    pub async fn catch_up_in(self, dir: InodeId) -> FsResult<()> {
        let mut asked = Vec::new();
        // An answer may show that the directory was moved, or placed elsewhere.
        loop {
            let attr = self.fs.attrs().attr(self.fs.node(dir)).await?;
            let Some(group) = [attr.home, attr.placement]
                .into_iter()
                .find(|group| !asked.contains(group))
            else {
                return Ok(());
            };
            let _ = self
                .fs
                .volume
                .read_newest(group, ReadOp::Usage)
                .await
                .map_err(|error| log_errno(&error))?;
            asked.push(group);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn step(parent: u64, name: &'static str, ino: u64, kind: FileKind) -> PathComponent {
        let found = NodeRef {
            ino: InodeId(ino),
            kind,
            home: GroupId(1),
        };
        PathComponent {
            parent: InodeId(parent),
            name: name.into(),
            found,
        }
    }

    #[test]
    fn way_to_an_inode_is_what_led_there_and_all_symlinks() {
        let walks = Walks::default();
        let [dir, link, other, file] = [
            step(1, "dir", 2, FileKind::Directory),
            step(2, "current", 3, FileKind::Symlink),
            step(2, "other", 4, FileKind::File),
            step(2, "f", 5, FileKind::File),
        ];
        for step in [&dir, &link, &other, &file] {
            walks.note(7, step.clone());
        }
        assert_eq!(walks.end(8, InodeId(5)), Some(vec![]), "another thread");
        assert_eq!(walks.end(7, InodeId(5)), Some(vec![file, link, dir]));
        assert_eq!(
            walks.end(7, InodeId(5)),
            Some(vec![]),
            "a handle is opened by its number"
        );
    }

    #[test]
    fn who_is_told_to_look_again_need_not_ask_again() {
        let walks = Walks::default();
        let found = step(1, "f", 3, FileKind::File);
        walks.look_again(7, found.name.clone());
        walks.note(7, found.clone());
        assert_eq!(walks.end(7, InodeId(3)), None);
        walks.note(7, found.clone());
        assert_eq!(walks.end(7, InodeId(3)).unwrap().len(), 1, "another call");
        // It was not allowed to open what it found, and comes back later.
        walks.look_again(7, found.name.clone());
        walks.note(7, found.clone());
        walks.note(7, found);
        assert!(walks.end(7, InodeId(3)).is_some());
    }
}
