//! The tree by paths, without a mount: for the command line, for tests, for programs.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use metadata::copies::{COPIES_LEVEL, CopyStatus, InodePolicy, Places};
use metadata::op::{FsOp, NewNode, RenameMode, SetAttr};
use metadata::operate::{Directory, Operation};
use metadata::outcome::Outcome;
use metadata::protocol::Reply;
use metadata::read::{ListEntry, ReadAnswer, ReadOp, ReadResult};
use metadata::rows::Topology;
use metadata::types::{Attr, BlobId, Dirent, FileKind, InodeId, NodeRef};
use metadata::validate::BATCH_MAX;
use multicast::ids::{GroupId, Level, ReplicaId, VectorClock};

use crate::config::{ClientConfig, SessionResume};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::{CreateOutcome, Fs, NewEntry, Write};
use crate::relocation::{self, MoveProgress};
use crate::session::Engine;
use crate::volume::Volume;
use crate::{mirror, policies};

const READ_BYTES: u32 = 4 << 20;
/// Below it the global group keeps no topology.
const TOPOLOGY_LEVEL: Level = Level(2);

/// A client of one cluster: sessions, caches, buffers. Acts as user 0. Cheap to clone; [`Client::close`] ends all
/// clones.
#[derive(Clone, Debug)]
pub struct Client {
    fs: Arc<Fs>,
    engine: Arc<Engine>,
}

/// A directory whose placement differs from its parent's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// Absolute path.
    pub path: String,
    /// Where its children are homed.
    pub placement: GroupId,
    /// Where the directory itself lives.
    pub home: GroupId,
}

/// The facts about a path from which `globalfs explain` derives costs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The inode, if the path exists.
    pub attr: Option<Attr>,
    /// The directory that holds (or would hold) the last name; of the root, the root.
    pub parent: Attr,
    /// The groups whose state a lookup from the root passes, in order, each once.
    pub lookup_groups: Vec<GroupId>,
    /// The groups that a create or unlink of the last name involves.
    pub name_groups: Vec<GroupId>,
    /// The groups that a write, chmod or truncate involves.
    pub write_groups: Vec<GroupId>,
    /// For each part of a file's content, the regions whose buckets have it. Parts with the same regions count as one.
    pub content: BTreeSet<Vec<u16>>,
    /// The regions that are still to get some of it.
    pub pending: BTreeSet<u16>,
}

impl Client {
    /// Connects lazily: succeeds without any node being up. Must be called inside a tokio runtime. Without a `store`
    /// files that are not inline cannot be read or written.
    pub fn connect(
        config: ClientConfig,
        endpoint: net::Endpoint,
        store: Option<datastore::BlobStore>,
    ) -> Result<Client> {
        if config.past.is_some() && store.is_some() {
            return Err(Error::Config("a client that goes on with a session cannot upload blobs".into()));
        }
        let engine = Engine::start(config.clone(), &endpoint)?;
        let volume: Arc<dyn Volume> = engine.clone();
        let fs = Fs::start(volume, &config, store);
        if config.is_mirror {
            mirror::spawn_reporter(&fs, &engine, config.timeouts.keep_alive);
        }
        Ok(Client { fs, engine })
    }

    /// The file system by inodes, for the mount.
    #[doc(hidden)]
    #[must_use]
    pub fn fs(&self) -> &Arc<Fs> {
        &self.fs
    }

    /// Waits until the root directory answers, at most until the deadline.
    pub async fn ready(&self) -> Result<()> {
        match tokio::time::timeout(self.fs.deadline(), self.fs.attrs().attr(root())).await {
            Ok(answered) => Ok(answered.map(|_| ())?),
            Err(_) => Err(Error::Posix(Errno::ETIMEDOUT)),
        }
    }

    /// An inode by its absolute path; symlinks are not followed.
    pub async fn stat(&self, path: &str) -> Result<Attr> {
        self.stat_bytes(path.as_bytes()).await
    }

    /// As [`Client::stat`], for a path that need not be UTF-8.
    pub async fn stat_bytes(&self, path: &[u8]) -> Result<Attr> {
        Ok(self.walk(path).await?.1)
    }

    /// Makes a directory; `placement` overrides what it would inherit.
    pub async fn mkdir(&self, path: &str, mode: u16, placement: Option<GroupId>) -> Result<Attr> {
        let (parent, name) = self.parent_of(path).await?;
        let entry = NewEntry { node: NewNode::Directory { placement }, mode, umask: 0, uid: 0, gid: 0 };
        match self.fs.names().create(parent, &name, &entry).await? {
            CreateOutcome::New(attr) => Ok(attr),
            CreateOutcome::Taken(_) => Err(Errno::EEXIST.into()),
        }
    }

    /// A directory's entries.
    pub async fn read_dir(&self, path: &str) -> Result<Vec<ListEntry>> {
        let (node, _) = self.walk(path).await?;
        Ok(self.fs.names().list(node).await?)
    }

    /// Creates or replaces a file's content. Durable when it returns.
    pub async fn write_file(&self, path: &str, content: &[u8]) -> Result<Attr> {
        let (parent, name) = self.parent_of(path).await?;
        let entry = NewEntry { node: NewNode::File, mode: 0o644, umask: 0, uid: 0, gid: 0 };
        let (node, is_new) = match self.fs.names().create(parent, &name, &entry).await? {
            CreateOutcome::New(attr) => (node_of(&attr), true),
            CreateOutcome::Taken(dirent) if dirent.kind == FileKind::File => (dirent, false),
            CreateOutcome::Taken(_) => return Err(Errno::EISDIR.into()),
        };
        self.fs.table.open(node.ino, node.kind, node.home);
        let written = self.replace_content(node, content, is_new).await;
        self.fs.close_handle(node.ino);
        written
    }

    async fn replace_content(&self, node: NodeRef, content: &[u8], is_new: bool) -> Result<Attr> {
        if !is_new {
            let set = SetAttr { size: Some(0), ..SetAttr::default() };
            self.fs.attrs().set_attr(node, set).await?;
        }
        let file = self.fs.table.file(node.ino).ok_or(Error::Posix(Errno::EBADF))?;
        let mut offset = 0;
        for part in content.chunks(READ_BYTES as usize) {
            let write = Write { offset, bytes: part, append: false, kill_privileges: false };
            self.fs.writes().write_settled(&file, write).await?;
            offset += part.len() as u64;
        }
        self.fs.writes().flush(&file).await?;
        Ok((*self.fs.attrs().attr(node).await?).clone())
    }

    /// A file's content.
    pub async fn read_file(&self, path: &str) -> Result<Bytes> {
        let (node, attr) = self.walk(path).await?;
        match attr.kind {
            FileKind::File => {}
            FileKind::Directory => return Err(Errno::EISDIR.into()),
            _ => return Err(Errno::EINVAL.into()),
        }
        let mut content = Vec::new();
        loop {
            let part = self.fs.reads().read(node, content.len() as u64, READ_BYTES).await?;
            if part.is_empty() {
                return Ok(content.into());
            }
            content.extend_from_slice(&part);
        }
    }

    /// rename(2).
    pub async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let (from, from_name) = self.parent_of(from).await?;
        let (to, to_name) = self.parent_of(to).await?;
        Ok(self.fs.names().rename((from, &from_name), (to, &to_name), RenameMode::Replace).await?)
    }

    /// unlink(2), or rmdir(2) of a directory.
    pub async fn remove(&self, path: &str) -> Result<()> {
        let (_, attr) = self.walk(path).await?;
        let (parent, name) = self.parent_of(path).await?;
        Ok(self.fs.names().remove(parent, &name, attr.kind == FileKind::Directory).await?)
    }

    /// Places a directory on a group, which becomes the home of inodes created below it from now on.
    pub async fn set_placement(&self, path: &str, group: GroupId) -> Result<()> {
        self.place(path, group).await.map(drop)
    }

    /// As [`Client::set_placement`], and moves the directory and all that is below it to the group, calling `report`
    /// after each step. The tree stays usable throughout. After a failure, another call moves the rest.
    pub async fn move_tree(
        &self,
        path: &str,
        group: GroupId,
        report: impl FnMut(MoveProgress),
    ) -> Result<MoveProgress> {
        let ino = self.place(path, group).await?.ino;
        let mut progress = MoveProgress::default();
        if ino != InodeId::ROOT {
            let (parent, name) = self.parent_of(path).await?;
            progress.moved = u64::from(self.fs.names().move_inode(parent, &name, group).await?);
        }
        let top = self.fs.table_or(ino, group);
        Ok(relocation::move_below(&self.fs, top, group, progress, report).await?)
    }

    async fn place(&self, path: &str, group: GroupId) -> Result<NodeRef> {
        let (node, attr) = self.walk(path).await?;
        if attr.kind != FileKind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        self.fs.names().set_placement(node, group).await?;
        Ok(node)
    }

    /// Directories placed otherwise than their parents, at most `depth` levels below the root.
    pub async fn placements(&self, depth: usize) -> Result<Vec<Placed>> {
        let attr = self.fs.attrs().attr(root()).await?;
        let mut found = vec![Placed { path: "/".into(), placement: attr.placement, home: attr.home }];
        let mut level = vec![(String::new(), root(), attr.placement)];
        for _ in 0..depth {
            let mut next = Vec::new();
            for (path, dir, placement) in level {
                let entries = match self.fs.names().list(dir).await {
                    Err(Errno::ENOENT | Errno::ESTALE) => continue,
                    entries => entries?,
                };
                for entry in entries {
                    if entry.dirent.kind != FileKind::Directory {
                        continue;
                    }
                    let attr = match self.fs.attrs().attr(entry.dirent).await {
                        Ok(attr) => attr,
                        Err(Errno::ENOENT | Errno::ESTALE) => continue,
                        Err(error) => return Err(error.into()),
                    };
                    let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                    if attr.placement != placement {
                        found.push(Placed { path: path.clone(), placement: attr.placement, home: attr.home });
                    }
                    next.push((path, node_of(&attr), attr.placement));
                }
            }
            level = next;
        }
        Ok(found)
    }

    /// The facts behind `globalfs explain`.
    pub async fn explain(&self, path: &str) -> Result<Explanation> {
        let mut lookup_groups: Vec<GroupId> = Vec::new();
        let mut pass = |group: GroupId| {
            if lookup_groups.last() != Some(&group) && !lookup_groups.contains(&group) {
                lookup_groups.push(group);
            }
        };
        let mut parent = self.fs.attrs().attr(root()).await?;
        let mut found = Some(parent.clone());
        let mut names = names_of(path.as_bytes())?.into_iter().peekable();
        let mut name = Bytes::new();
        while let Some(next) = names.next() {
            parent = found.take().ok_or(Error::Posix(Errno::ENOENT))?;
            name = next;
            pass(parent.home);
            found = match self.fs.names().lookup(node_of(&parent), &name).await {
                Ok(attr) => Some(attr),
                Err(Errno::ENOENT) if names.peek().is_none() => None,
                Err(error) => return Err(error.into()),
            };
        }
        if let Some(attr) = &found {
            pass(attr.home);
        }
        let groups = |op: FsOp| op.destinations().into_iter().map(|destination| destination.group).collect();
        let parent_node = node_of(&parent);
        let name_groups = groups(match &found {
            Some(attr) => FsOp::Unlink { parent: parent_node, name, target: node_of(attr), keep_open: false },
            None => FsOp::Create {
                parent: parent_node,
                name,
                node: NewNode::File,
                mode: 0,
                uid: 0,
                gid: 0,
                home: parent.placement,
            },
        });
        let write_groups = vec![found.as_ref().map_or(parent.placement, |attr| attr.home)];
        let (mut content, mut pending) = (BTreeSet::new(), BTreeSet::new());
        if let Some(file) = found.as_ref().filter(|attr| attr.kind == FileKind::File && attr.size > 0) {
            let blobs: Vec<BlobId> =
                self.fs.reads().blobs_of(node_of(file)).await?.iter().map(|blob| blob.id).collect();
            for places in self.places(file.home, &blobs).await?.into_iter().flatten() {
                pending.extend(places.pending.iter().map(|(region, _)| *region));
                content.insert(places.stored);
            }
        }
        Ok(Explanation {
            attr: found.map(|attr| (*attr).clone()),
            parent: (*parent).clone(),
            lookup_groups,
            name_groups,
            write_groups,
            content,
            pending,
        })
    }

    /// True if any node has ever answered, even with a refusal. None does where UDP is blocked.
    #[must_use]
    pub fn has_heard(&self) -> bool {
        self.engine.has_heard()
    }

    /// A node's status document (JSON).
    pub async fn node_status(&self, node: ReplicaId) -> Result<Bytes> {
        self.engine.node_status(node).await
    }

    /// Sends an operator's request to a node and returns its reply unchecked.
    pub async fn operate(&self, node: ReplicaId, operation: Operation) -> Result<Reply> {
        self.engine.operate(node, operation).await
    }

    /// The groups' members, as far as a node knows them.
    pub async fn node_directory(&self, node: ReplicaId) -> Result<Directory> {
        self.engine.node_directory(node).await
    }

    /// Executes a raw update, for maintenance such as the collection of blobs.
    pub async fn update(&self, op: FsOp) -> Result<Outcome> {
        Volume::update(&*self.engine, op).await
    }

    /// Makes a raw read in one group; causal like every read.
    pub async fn query(&self, group: GroupId, op: ReadOp) -> Result<ReadResult> {
        Volume::read(&*self.engine, group, op).await
    }

    /// The group's level, as its nodes have reported it.
    pub async fn level(&self, group: GroupId) -> Result<Level> {
        self.engine.open_session(group).await?;
        if self.engine.level(group) < Level::NEWEST {
            // The reports may date from before the group's founding. The primary sends a new one ahead of this answer.
            self.engine.ask_levels();
            let _ = self.engine.read_newest(group, ReadOp::Usage).await?;
        }
        Ok(self.engine.level(group))
    }

    /// The cluster's topology, if its version is later than `known`. Only operators may change it.
    pub async fn topology(&self, known: u64) -> Result<Option<Topology>> {
        if !self.has_reached(GroupId::GLOBAL, TOPOLOGY_LEVEL).await? {
            return Ok(None);
        }
        match self.query(GroupId::GLOBAL, ReadOp::Topology { known }).await? {
            Ok(ReadAnswer::Topology(found)) => Ok(found),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// The topology in one node's replica of `global`, however far behind that is. Fails with [`Error::Net`] if the
    /// node cannot be reached, and with [`Error::Refused`] if it cannot tell.
    pub async fn topology_at(&self, node: ReplicaId) -> Result<Option<Topology>> {
        match self.engine.read_at(node, GroupId::GLOBAL, ReadOp::Topology { known: 0 }, TOPOLOGY_LEVEL).await? {
            Ok(ReadAnswer::Topology(found)) => Ok(found),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// A group's data policy and backlogs; `None` below the level of copies.
    pub async fn copies(&self, group: GroupId) -> Result<Option<CopyStatus>> {
        if !self.has_reached(group, COPIES_LEVEL).await? {
            return Ok(None);
        }
        match self.query(group, ReadOp::Copies).await? {
            Ok(ReadAnswer::Copies(status)) => Ok(Some(status)),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// The regions of blobs, in their order; `None` for one that the group does not refer to. Below the level of copies
    /// that is each blob's origin.
    pub async fn places(&self, group: GroupId, blobs: &[BlobId]) -> Result<Vec<Option<Places>>> {
        if !self.has_reached(group, COPIES_LEVEL).await? {
            return Ok(blobs
                .iter()
                .map(|blob| Some(Places { stored: vec![blob.origin], pending: Vec::new() }))
                .collect());
        }
        let mut all = Vec::new();
        for part in blobs.chunks(BATCH_MAX) {
            all.append(&mut self.fs.writes().places(group, part.to_vec()).await?);
        }
        Ok(all)
    }

    /// The own data policy of a file or directory.
    pub async fn policy(&self, path: &str) -> Result<InodePolicy> {
        Ok(self.fs.writes().inode_policy(self.walk(path).await?.0).await?)
    }

    /// Sets the own data policy of a file, or of a directory and all below it. Returns the number of inodes; `report`
    /// gets those done and found so far. After a failure, another call sets the rest.
    pub async fn set_policy(&self, path: &str, policy: &InodePolicy, report: impl FnMut(u64, u64)) -> Result<u64> {
        self.change_policy(path, |_| policy.clone(), report).await
    }

    /// As [`Client::set_policy`], with a policy for each inode that `change` derives from its present one.
    pub async fn change_policy(
        &self,
        path: &str,
        change: impl Fn(&InodePolicy) -> InodePolicy + Sync,
        report: impl FnMut(u64, u64),
    ) -> Result<u64> {
        Ok(policies::set_below(&self.fs, self.walk(path).await?.0, &change, report).await?)
    }

    /// The directories whose own data policy is not their parent's, at most `depth` levels below the root.
    pub async fn policies(&self, depth: usize) -> Result<Vec<(String, InodePolicy)>> {
        Ok(policies::list(&self.fs, root(), depth).await?)
    }

    /// Makes updates fail with `EROFS`, or lets them through again.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.engine.set_read_only(is_read_only);
    }

    /// As [`Client::level`], but opens no session.
    async fn has_reached(&self, group: GroupId, level: Level) -> Result<bool> {
        if self.engine.level(group) < level {
            // The known level may be outdated, or not reported yet.
            self.engine.ask_levels();
            let _ = self.query(group, ReadOp::GetAttr { ino: InodeId::ROOT }).await?;
        }
        Ok(self.engine.level(group) >= level)
    }

    /// Forgets groups that have been removed.
    pub fn forget_groups(&self, groups: &[GroupId]) {
        self.engine.forget_groups(groups);
    }

    /// This client's vector clock. Pass it to another client's [`Client::await_clock`] to make that see the same.
    #[must_use]
    pub fn clock(&self) -> VectorClock {
        self.engine.clock()
    }

    /// Makes all later reads see at least what `clock` has seen; returns when the groups named in it can answer such.
    pub async fn await_clock(&self, clock: &VectorClock) -> Result<()> {
        self.engine.adopt(clock).await
    }

    /// Commits all written data.
    pub async fn flush(&self) -> Result<()> {
        self.fs.writes().flush_bounded().await
    }

    /// Flushes, closes sessions and connections; ends within the configured time.
    pub async fn close(&self) -> Result<()> {
        self.fs.close().await
    }

    /// The session, for another client to go on with once this one is closed.
    #[must_use]
    pub fn past(&self) -> SessionResume {
        self.engine.past()
    }

    async fn walk(&self, path: impl AsRef<[u8]>) -> Result<(NodeRef, Attr)> {
        let mut attr = self.fs.attrs().attr(root()).await?;
        for name in names_of(path.as_ref())? {
            if attr.kind != FileKind::Directory {
                return Err(Errno::ENOTDIR.into());
            }
            attr = self.fs.names().lookup(node_of(&attr), &name).await?;
        }
        Ok((node_of(&attr), (*attr).clone()))
    }

    async fn parent_of(&self, path: &str) -> Result<(NodeRef, Bytes)> {
        let (parent, name) = path.trim_end_matches('/').rsplit_once('/').ok_or(Error::Posix(Errno::EINVAL))?;
        let (node, attr) = self.walk(&format!("{parent}/")).await?;
        if attr.kind != FileKind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        Ok((node, Bytes::copy_from_slice(name.as_bytes())))
    }
}

fn root() -> NodeRef {
    NodeRef { ino: InodeId::ROOT, kind: FileKind::Directory, home: GroupId::GLOBAL }
}

fn node_of(attr: &Attr) -> Dirent {
    NodeRef { ino: attr.ino, kind: attr.kind, home: attr.home }
}

/// The names of an absolute path.
fn names_of(path: &[u8]) -> Result<Vec<Bytes>> {
    let rest = path.strip_prefix(b"/").ok_or(Error::Posix(Errno::EINVAL))?;
    let names = rest.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".");
    if names.clone().any(|name| name == b"..") {
        return Err(Errno::EINVAL.into());
    }
    Ok(names.map(Bytes::copy_from_slice).collect())
}
