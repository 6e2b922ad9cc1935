//! What others did before a file was opened here: close-to-open consistency, and `globalfs sync`.
//!
//! A causal mount may trail behind others. With [`Consistency::CloseToOpen`] it finds out when something is opened: the inode's group is
//! asked as linearizable readers ask, and all that this mount answers afterwards has what was acknowledged there before. But open(2) has
//! come by names, which the kernel has looked up just before, perhaps in an older state. So they must stand for the same still; if not, the
//! kernel is told that the inode is stale, and looks all of them up again, once. A name that does not seem to exist is asked for in the same
//! way before anybody is told so.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use metadata::outcome::OpError;
use metadata::read::{ReadAnswer, ReadOp};
use metadata::types::{Attr, Dirent, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::causes::{Thread, asker};
use super::facts::Facts;
use super::{Fs, FsResult, MOVES_MAX, log_errno};
use crate::config::Consistency;
use crate::errno::Errno;

/// Names that are remembered of each thread: of deeper paths the last ones are looked at.
const NAMES_MAX: usize = 64;
/// Threads that have looked something up and not opened anything since; then all are forgotten, and what they open next is taken as found.
const THREADS_MAX: usize = 4096;

/// What each thread has looked up since it last opened something.
#[derive(Debug, Default)]
pub(super) struct Walks(Mutex<HashMap<Thread, Walk>>);

#[derive(Debug, Default)]
struct Walk {
    steps: VecDeque<PathComponent>,
    /// It was told to look again.
    again: Option<Retry>,
}

/// A name, and what the kernel was told that it stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PathComponent {
    parent: InodeId,
    name: Bytes,
    found: Dirent,
}

#[derive(Debug)]
struct Retry {
    /// The last name that it had looked up.
    name: Bytes,
    /// It has done so again: to open that is still the same open(2), and was asked for before.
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
            // Twice: that is another call.
            walk.again = None;
        }
        if walk.steps.len() == NAMES_MAX {
            walk.steps.pop_front();
        }
        walk.steps.push_back(step);
    }

    /// The thread opens something: how it has come there. `None` if it was told to look again, and has done so.
    fn end(&self, thread: Thread, ino: InodeId) -> Option<Vec<PathComponent>> {
        let Some(walk) = self.0.lock().remove(&thread) else { return Some(Vec::new()) };
        let is_last = walk.steps.back().is_some_and(|step| step.found.ino == ino);
        if is_last && walk.again.is_some_and(|again| again.is_found) {
            return None;
        }
        // From the end to the beginning; what is not on the way was looked up for another reason, but for symlinks.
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

    fn look_again(&self, thread: Thread, name: Bytes) {
        let walk = Walk { steps: VecDeque::new(), again: Some(Retry { name, is_found: false }) };
        self.0.lock().insert(thread, walk);
    }

    /// It has found nothing, and will not open that.
    fn forget(&self, thread: Thread) {
        self.0.lock().remove(&thread);
    }
}

impl Fs {
    /// True if what is opened is to have what was acknowledged before.
    pub fn asks_at_open(&self) -> bool {
        self.consistency == Consistency::CloseToOpen
    }

    /// A thread is told what a name stands for.
    pub fn note_name(&self, thread: Thread, parent: InodeId, name: &Bytes, attr: &Attr) {
        if self.asks_at_open() {
            let found = NodeRef { ino: attr.ino, kind: attr.kind, home: attr.home };
            // A name shares its frame's memory with others.
            self.walks.note(thread, PathComponent { parent, name: Bytes::copy_from_slice(name), found });
        }
    }

    /// Before something is opened: what its group has acknowledged until now is seen here. `ESTALE` if a name on the way stands for
    /// something else by now: the kernel looks again.
    pub async fn see_newest(self: &Arc<Self>, node: NodeRef) -> FsResult<()> {
        let thread = asker();
        let Some(way) = self.walks.end(thread, node.ino) else { return Ok(()) };
        if self.drafted_inode(node.ino).is_some() {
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
                    self.walks.look_again(thread, name);
                }
                Err(Errno::ESTALE)
            }
            Err(error) => Err(error),
        }
    }

    /// Asks where the inode lives, and where its name does if that is apart: in which groups.
    async fn ask_for_newest(&self, node: NodeRef, name: Option<&PathComponent>) -> FsResult<Vec<GroupId>> {
        let apart = name.filter(|_| node.kind != FileKind::Directory).and_then(|step| {
            let dir = self.table.directory(step.parent);
            (dir.home != node.home).then_some((dir, step))
        });
        let inode = self.ask_newest(node, ReadOp::GetAttr { ino: node.ino });
        let Some((dir, step)) = apart else {
            inode.await?;
            return Ok(vec![self.table.home(node.ino)]);
        };
        let name = self.ask_newest(dir, ReadOp::Lookup { parent: step.parent, name: step.name.clone() });
        tokio::try_join!(inode, name)?;
        Ok(vec![self.table.home(node.ino), self.table.home(dir.ino)])
    }

    /// True if all these names that live in one of the groups stand for what they stood for.
    async fn are_still_there(self: &Arc<Self>, way: &[PathComponent], groups: &[GroupId]) -> FsResult<bool> {
        let facts = Facts::new(self.timeouts.deadline);
        for step in way {
            let dir = self.table.directory(step.parent);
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

    /// What a name stands for that nothing seemed to stand for.
    pub(super) async fn find_newest(
        &self,
        parent: NodeRef,
        name: &Bytes,
    ) -> FsResult<Option<(Dirent, Option<Arc<Attr>>)>> {
        match self.ask_newest(parent, ReadOp::Lookup { parent: parent.ino, name: name.clone() }).await? {
            ReadAnswer::Lookup(Some((dirent, attr))) => Ok(Some((dirent, attr.map(Arc::from)))),
            ReadAnswer::Lookup(None) => {
                self.walks.forget(asker());
                Ok(None)
            }
            _ => Err(Errno::EIO),
        }
    }

    async fn ask_newest(&self, node: NodeRef, op: ReadOp) -> FsResult<ReadAnswer> {
        let mut home = node.home;
        for _ in 0..MOVES_MAX {
            match self.volume.read_newest(home, op.clone()).await.map_err(|error| log_errno(&error))? {
                Ok(answer) => return Ok(answer),
                Err(OpError::Moved { ino, home: now }) if ino == node.ino => {
                    self.table.moved(ino, now);
                    home = now;
                }
                Err(error) => return Err(Errno::from(&error)),
            }
        }
        Err(Errno::ESTALE)
    }

    /// Brings home what was written here, and returns when everything that was acknowledged anywhere before is seen here. All groups are
    /// asked; the first error is told.
    pub async fn catch_up(self: &Arc<Self>) -> FsResult<()> {
        let mut result = self.flush_all().await;
        let mut asking = tokio::task::JoinSet::new();
        for group in self.volume.groups() {
            let volume = self.volume.clone();
            asking.spawn(async move { volume.read_newest(group, ReadOp::Usage).await.map(|_| ()) });
        }
        while let Some(asked) = asking.join_next().await {
            let asked = asked.map_err(|_| Errno::EIO).and_then(|asked| asked.map_err(|error| log_errno(&error)));
            result = result.and(asked);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn step(parent: u64, name: &'static str, ino: u64, kind: FileKind) -> PathComponent {
        let found = NodeRef { ino: InodeId(ino), kind, home: GroupId(1) };
        PathComponent { parent: InodeId(parent), name: name.into(), found }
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
        assert_eq!(walks.end(7, InodeId(5)), Some(vec![]), "a handle is opened by its number");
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
