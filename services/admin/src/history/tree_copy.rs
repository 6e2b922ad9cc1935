//! Builds a copy of a past tree from ordinary updates. Each file's copy lives in the group that had its source, because
//! only there can it share the blobs.
//!
//! The copy is built in a *staging directory*, which only root can enter. A new inode is born in the group on which its
//! directory is placed. A file that needs another group, or has several names, is therefore created in a *bench*: a
//! temporary directory that is placed on the group of the file's source. It is then linked to its real names.
//!
//! A directory of the target that *stays* keeps its inode and only gets new entries; `replaced.rs` decides which do.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use cluster::config::Cluster;
use cluster::progress::Counter;
use fs_client::fs::{CreateOutcome, NewEntry};
use fs_client::{Attr, Bytes, Client, Errno, FileKind, GroupId, InodePolicy, Result};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use metadata::read::answer::ENTRIES_MAX;
use metadata::wire::acl;
use metadata::wire::copies::POLICY_XATTR;
use metadata::wire::imports::{ImportRecord, RecordKey};
use metadata::wire::op::{Change, FsOp, NewNode, SetAttr, SetTime, WriteAt, XattrCondition};
use metadata::wire::outcome::{self, Fact, OpError};
use metadata::wire::publish::{FinalAttributes, NewContent, Publish, Published};
use metadata::wire::read::{ListEntry, ReadAnswer, ReadOp};
use metadata::wire::registry::{Intent, Registry};
use metadata::wire::subvolume::{Label, Quota};
use metadata::wire::types::{Content, Extent, InodeId, NodeRef, Tag};
use multicast::levels::IMPORT_RECORDS_LEVEL;
use tokio::sync::OnceCell;

use super::past::Past;
use super::replaced::{STAGING_PREFIX, Site, Spot};
use crate::subvolume::{quota, remove_tree, take_label};

/// Entries of one directory that are worked on together.
const ENTRIES_AT_ONCE: usize = 256;
/// Pages of listings that are worked on together.
const PAGES_AT_ONCE: usize = 16;
const SET_ID_BITS: u16 = 0o6000;
/// The name of the copy inside a staging directory.
pub(super) static COPY: Bytes = Bytes::from_static(b"copy");

/// One copy in the making.
pub(super) struct TreeCopy<'a> {
    client: &'a Client,
    cluster: &'a Cluster,
    past: Past<'a>,
    confinement: Confinement,
    /// Some tree leaves the volume's regions out.
    has_only_trees: bool,
    counter: Counter,
    totals: RefCell<Totals>,
    /// The copies of the inodes with several names. No link crosses a subvolume's border.
    linked: RefCell<HashMap<(InodeId, Label), Shared>>,
    /// Temporary directories, each in a staging directory and placed on one group.
    benches: RefCell<HashMap<(NodeRef, GroupId), Shared>>,
    /// The new subvolumes. They get their quotas last, because a source may be over its own.
    quotas: RefCell<Vec<(Label, Quota)>>,
    /// The names that lead from the source to the only entry that is wanted; none if all are.
    way: &'a [Bytes],
    /// The source is one file, and not a tree.
    is_single_file: Cell<bool>,
}

/// What a copy must know of the trees that leave the volume's regions out.
///
/// A file requests its copies when it is created, by its directory's policy. So if there are such trees, each new
/// directory makes its choice before it gets entries. Benches serve any place, and therefore leave the volume's regions
/// out; their files get them back with their own policies.
pub(super) struct Confinement {
    pub registry: Arc<Registry>,
    /// The source goes back to its own path, and all its intents with it. A clone takes only those of `--only` along.
    pub is_restore: bool,
    /// The tops of those trees that had their present paths in the source already.
    pub unmoved: BTreeSet<InodeId>,
}

impl Confinement {
    /// The intent of `source` if its copy gets that. An intent of the inode that the copy replaces comes first.
    fn intent_of_copy(&self, source: &Attr, spot: Spot<'_>) -> Option<&Intent> {
        let intent = self.registry.intent(source.ino)?;
        let occupant = spot.occupant();
        let is_overruled = occupant.is_some_and(|old| self.registry.intent(old.ino).is_some());
        // A clone must not take the volume's regions from a path that has them.
        let is_new_confined_tree =
            intent.policy.skips_volume && source.kind == FileKind::Directory && occupant.is_none();
        if is_overruled || spot.stays() || !(self.is_restore || is_new_confined_tree) {
            return None;
        }
        Some(intent)
    }
}

/// What was copied.
#[derive(Default)]
pub(super) struct Totals {
    pub files: u64,
    pub directories: u64,
    pub bytes: u64,
    /// Each subvolume of the source that has become one, and the new one.
    pub subvolumes: Vec<(Label, Label)>,
    /// The regions that the source's policies name, and that have been removed since.
    pub removed_regions: BTreeSet<u16>,
    /// Some inode has a policy with `sync`.
    pub has_sync: bool,
    /// All new directories, each after its parent.
    pub successors: Vec<Successor>,
}

/// A new directory, and those whose settings it may take over.
pub(super) struct Successor {
    pub copy: NodeRef,
    pub source: InodeId,
    /// The directory that has its path now.
    pub replaced: Option<InodeId>,
    /// It leaves the volume's regions out.
    pub skips_volume: bool,
    /// It does so because its source did, and not because of its place.
    pub is_confined: bool,
}

/// An inode that several tasks need; the first of them creates it.
type Shared = Rc<OnceCell<NodeRef>>;

/// Which directories become subvolumes.
#[derive(Clone, Copy)]
pub(super) enum Subvolumes {
    /// None, because the copy is inside one.
    Never,
    /// Those that were, with their sources' quotas.
    AsInSource,
    /// The top one, with this quota or else its source's.
    Here(Option<Quota>),
}

/// A directory that gets copies.
#[derive(Clone, Copy)]
struct Destination {
    dir: NodeRef,
    placement: Option<GroupId>,
    /// A directory of the same subvolume, for the benches.
    staging_dir: NodeRef,
    subvolumes: Subvolumes,
    label: Label,
    /// The files that are created in `dir` are known to leave the volume's regions out.
    skips_volume: bool,
}

/// A directory of the source, its copy, and where that is going.
#[derive(Clone)]
struct Directory<'a> {
    source: Attr,
    copy: Destination,
    spot: Spot<'a>,
    /// The number of directories above this one, up to the top of the source.
    depth: usize,
}

/// Makes the directory in which a copy is built. Only root can enter it, and it passes on no ACL.
pub(super) async fn make_staging_dir(client: &Client, parent: NodeRef, name: &Bytes) -> Result<NodeRef> {
    let staging_dir = create(client, parent, name, NewNode::Directory { placement: None }).await?;
    match client
        .fs()
        .attrs()
        .remove_xattr(staging_dir, Bytes::from_static(acl::DEFAULT))
        .await
    {
        Ok(()) | Err(Errno::ENODATA) => Ok(staging_dir),
        Err(errno) => Err(errno.into()),
    }
}

/// Makes an inode that only root can use.
pub(super) async fn create(client: &Client, parent: NodeRef, name: &Bytes, node: NewNode) -> Result<NodeRef> {
    create_with(client, parent, name, node, 0).await
}

async fn create_with(client: &Client, parent: NodeRef, name: &Bytes, node: NewNode, bits: u16) -> Result<NodeRef> {
    let entry = NewEntry {
        node,
        mode: 0o700 | bits,
        umask: 0,
        uid: 0,
        gid: 0,
    };
    match client.fs().names().create(parent, name, &entry).await? {
        CreateOutcome::New(attr) => Ok(attr.node()),
        CreateOutcome::Taken(_) => Err(Errno::EBUSY.into()),
    }
}

impl<'a> TreeCopy<'a> {
    pub(super) fn new(past: Past<'a>, cluster: &'a Cluster, confinement: Confinement, counter: Counter) -> Self {
        let (totals, linked, benches, quotas) = Default::default();
        TreeCopy {
            client: past.client,
            cluster,
            past,
            has_only_trees: confinement.registry.has_tree_that_skips_volume(),
            confinement,
            counter,
            totals,
            linked,
            benches,
            quotas,
            way: &[],
            is_single_file: Cell::new(false),
        }
    }

    /// Restricts the copy to the entry that the names of `way` lead to from the source, with its ancestors and all
    /// below it.
    pub(super) fn along(self, way: &'a [Bytes]) -> Self {
        TreeCopy { way, ..self }
    }

    pub(super) fn counter(&self) -> &Counter {
        &self.counter
    }

    pub(super) fn take_totals(&self) -> Totals {
        self.totals.take()
    }

    /// Copies `source` to [`COPY`] in the staging directory, with all below it but the directories that stay below
    /// `spot`.
    pub(super) async fn copy(
        &self,
        source: &Attr,
        staging_dir: NodeRef,
        subvolumes: Subvolumes,
        spot: Spot<'a>,
    ) -> Result<()> {
        self.is_single_file.set(source.kind == FileKind::File);
        let label = self.client.fs().attrs().attr(staging_dir).await?.label();
        let into = Destination {
            dir: staging_dir,
            placement: None,
            staging_dir,
            subvolumes,
            label,
            skips_volume: false,
        };
        let top = ListEntry {
            cookie: 0,
            name: COPY.clone(),
            dirent: source.node(),
            attr: None,
        };

        // Walk the source page by page. `waiting` has directories, each with the cookie after which its listing
        // continues.
        let mut directories: Vec<Directory<'a>> = Vec::from_iter(self.copy_entry(into, top, spot).await?);
        let (mut waiting, mut running) = (
            Vec::from_iter(directories.first().map(|top| (top.clone(), 0))),
            FuturesUnordered::new(),
        );
        loop {
            let room = PAGES_AT_ONCE - running.len();
            let next = waiting.split_off(waiting.len().saturating_sub(room));
            running.extend(next.into_iter().map(|(dir, after)| self.copy_page(dir, after)));
            let Some((rest, below)) = running.try_next().await? else {
                break;
            };
            waiting.extend(rest.into_iter().chain(below.iter().map(|dir| (dir.clone(), 0))));
            directories.extend(below);
        }

        for (staging_dir, group) in self.benches.take().into_keys() {
            remove_tree(self.client, staging_dir, &bench_name(staging_dir, group), &self.counter).await?;
        }
        for (label, limits) in self.quotas.take() {
            quota::replace(self.client, label, limits).await?;
        }

        let successor = |dir: &Directory<'_>| Successor {
            copy: dir.copy.dir,
            source: dir.source.ino,
            skips_volume: dir.spot.skips_volume,
            is_confined: dir.spot.is_confined,
            replaced: dir.spot.directory().map(|old| old.ino),
        };
        self.totals
            .borrow_mut()
            .successors
            .extend(directories.iter().filter(|dir| !dir.spot.stays()).map(successor));
        // Last, because new entries would change the times and inherit the ACLs.
        let finished =
            futures::stream::iter(&directories).map(|dir| self.copy_attributes(&dir.source, dir.copy.dir, dir.spot));
        finished
            .buffer_unordered(ENTRIES_AT_ONCE * PAGES_AT_ONCE)
            .try_collect::<()>()
            .await
    }

    /// Gives a directory that stays the attributes of its source, and no others.
    pub(super) async fn adopt_attributes(&self, site: &Site<'_>) -> Result<()> {
        let (attrs, dir, wanted) = (
            self.client.fs().attrs(),
            site.dir.node(),
            self.past.xattr_names(site.source).await?,
        );
        for name in attrs
            .xattr_names(dir)
            .await?
            .split(|byte| *byte == 0)
            .map(Bytes::copy_from_slice)
        {
            if !name.is_empty() && !wanted.contains(&name) {
                attrs.remove_xattr(dir, name).await?;
            }
        }
        self.copy_attributes(site.source, dir, site.spot).await
    }

    /// Copies the entries after a cookie. Returns where to continue, and the subdirectories, which are still empty.
    async fn copy_page(
        &self,
        dir: Directory<'a>,
        after: u64,
    ) -> Result<(Option<(Directory<'a>, u64)>, Vec<Directory<'a>>)> {
        let deeper = |below: Directory<'a>| Directory {
            depth: dir.depth + 1,
            ..below
        };
        if let Some(name) = self.way.get(dir.depth) {
            let dirent = self.past.lookup(dir.source.node(), name).await?.ok_or(Errno::ENOENT)?;
            let entry = ListEntry {
                cookie: 0,
                name: name.clone(),
                dirent,
                attr: None,
            };
            return Ok((
                None,
                Vec::from_iter(
                    self.copy_entry(dir.copy, entry, dir.spot.below(name))
                        .await?
                        .map(deeper),
                ),
            ));
        }
        let op = ReadOp::ReadDir {
            dir: dir.source.ino,
            after,
            limit: ENTRIES_MAX as u32,
            plus: true,
        };
        let ReadAnswer::Entries { entries, end } = self.past.read(dir.source.home, op).await? else {
            return Err(Errno::EIO.into());
        };
        let last = entries.last().map(|entry| entry.cookie).filter(|_| !end);
        let entries = entries.into_iter().map(|entry| (dir.spot.below(&entry.name), entry));
        let entries =
            entries.filter(|(spot, entry)| !spot.stays() && !entry.name.starts_with(STAGING_PREFIX.as_bytes()));
        let copies = futures::stream::iter(entries).map(|(spot, entry)| self.copy_entry(dir.copy, entry, spot));
        let below: Vec<_> = copies.buffer_unordered(ENTRIES_AT_ONCE).try_collect().await?;
        let below = below.into_iter().flatten().map(deeper).collect();
        Ok((last.map(|last| (dir, last)), below))
    }

    /// Copies one entry into a directory. If the entry is a directory, returns its copy, which is still empty.
    async fn copy_entry(
        &self,
        into: Destination,
        ListEntry { name, dirent, attr, .. }: ListEntry,
        mut spot: Spot<'a>,
    ) -> Result<Option<Directory<'a>>> {
        let source = match attr {
            Some(attr) => *attr,
            None => self.past.attr(dirent).await?,
        };
        self.counter.advance(1);
        // The intent is today's. It may have got `--only` after the source's moment, and at another path.
        if let Some(intent) = self.confinement.intent_of_copy(&source, spot)
            && (!intent.policy.skips_volume
                || self.confinement.unmoved.contains(&source.ino)
                || self.past_policy(&source).await?.skips_volume)
        {
            spot = spot.under(intent);
        }
        if source.kind == FileKind::Directory {
            self.totals.borrow_mut().directories += 1;
            let mut copy = self.copy_directory(&source, into, &name).await?;
            self.choose_for_entries(copy.dir, spot.skips_volume, spot.is_confined)
                .await?;
            copy.skips_volume = spot.skips_volume;
            if source.has_records() {
                self.mark_as_copy(&source, copy.dir).await?;
            }
            return Ok(Some(Directory {
                source,
                copy,
                spot,
                depth: 0,
            }));
        }
        if source.label().is_encrypted() != into.label.is_encrypted() {
            return Err(Errno::EXDEV.into());
        }
        self.totals.borrow_mut().files += 1;
        let Destination {
            dir: parent,
            placement,
            staging_dir,
            label,
            ..
        } = into;

        // The usual case needs no bench: the file has one name, and its copy is born in the right group and gets no copies
        // that it should not have.
        let would_be_copied = spot.skips_volume && !into.skips_volume;
        if source.nlink == 1 && placement == Some(source.home) && !would_be_copied {
            return self.copy_inode(&source, parent, &name, spot).await.map(|_| None);
        }
        // Create the copy in a bench, once for all its names: a link leaves an inode in its group, wherever the name
        // is.
        let linked = self.linked.borrow_mut().entry((source.ino, label)).or_default().clone();
        let make = async || {
            let bench = self
                .benches
                .borrow_mut()
                .entry((staging_dir, source.home))
                .or_default()
                .clone();
            let bench = *bench
                .get_or_try_init(|| self.make_bench(staging_dir, source.home))
                .await?;
            self.copy_inode(&source, bench, &source.ino.to_string().into(), spot)
                .await
        };
        self.client
            .fs()
            .names()
            .link(*linked.get_or_try_init(make).await?, parent, &name)
            .await?;
        Ok(None)
    }

    async fn make_bench(&self, staging_dir: NodeRef, group: GroupId) -> Result<NodeRef> {
        let placed = NewNode::Directory { placement: Some(group) };
        let bench = create(self.client, staging_dir, &bench_name(staging_dir, group), placed).await?;
        self.choose_for_entries(bench, true, true).await?;
        Ok(bench)
    }

    /// Sets whether the files that are created in a new directory leave the volume's regions out. If they are confined, they
    /// do not get the regions that the directory has inherited either.
    async fn choose_for_entries(&self, dir: NodeRef, skips_volume: bool, is_confined: bool) -> Result<()> {
        if !self.has_only_trees {
            return Ok(());
        }
        let writes = self.client.fs().writes();
        let inherited = writes.inode_policy(dir).await?;
        let policy = InodePolicy {
            skips_volume,
            ..inherited.filtered(|_| !is_confined)
        };
        if policy != inherited {
            writes.assign_inode_policy(dir, &policy).await?;
        }
        Ok(())
    }

    /// Tells later imports that the names which the copy of an imported directory lacks may have been removed.
    async fn mark_as_copy(&self, source: &Attr, copy: NodeRef) -> Result<()> {
        let mark = ImportRecord {
            time: Some(source.ctime),
            ..ImportRecord::new("", Tag::default(), source)
        };
        let records = vec![(RecordKey::copy_mark(copy.ino), mark)];
        Ok(self.client.fs().names().record(copy, records).await?)
    }

    /// Creates the empty copy of a directory, as a new subvolume if `into.subvolumes` asks for one.
    async fn copy_directory(&self, source: &Attr, into: Destination, name: &Bytes) -> Result<Destination> {
        let placement = Some(source.placement);
        let limits = match (into.subvolumes, source.is_subvolume_root()) {
            (Subvolumes::Never, _) | (Subvolumes::AsInSource, false) => {
                let dir = create(self.client, into.dir, name, NewNode::Directory { placement }).await?;
                return Ok(Destination { dir, placement, ..into });
            }
            (Subvolumes::Here(Some(limits)), _) => limits,
            (_, true) => self.client.shares(source.label()).await?.ledger.quota,
            (_, false) => Quota::default(),
        };
        let label = take_label(self.client, Quota::default(), source.label().is_encrypted()).await?;
        self.quotas.borrow_mut().push((label, limits));
        self.totals
            .borrow_mut()
            .subvolumes
            .extend(source.is_subvolume_root().then_some((source.label(), label)));
        let dir = create(self.client, into.dir, name, NewNode::Subvolume { placement, label }).await?;
        Ok(Destination {
            dir,
            placement,
            staging_dir: dir,
            subvolumes: Subvolumes::Never,
            label,
            ..into
        })
    }

    async fn copy_inode(&self, source: &Attr, parent: NodeRef, name: &Bytes, spot: Spot<'_>) -> Result<NodeRef> {
        let node = match source.kind {
            FileKind::File | FileKind::Directory => return self.copy_file(source, parent, name, spot).await,
            FileKind::Fifo => NewNode::Fifo,
            FileKind::Socket => NewNode::Socket,
            FileKind::CharDevice => NewNode::CharDevice { rdev: source.rdev },
            FileKind::BlockDevice => NewNode::BlockDevice { rdev: source.rdev },
            FileKind::Symlink => match self
                .past
                .read(source.home, ReadOp::ReadLink { ino: source.ino })
                .await?
            {
                ReadAnswer::Target(target) => NewNode::Symlink { target },
                _ => return Err(Errno::EIO.into()),
            },
        };
        let copy = create(self.client, parent, name, node).await?;
        self.copy_attributes(source, copy, spot).await.map(|()| copy)
    }

    async fn copy_file(&self, source: &Attr, parent: NodeRef, name: &Bytes, spot: Spot<'_>) -> Result<NodeRef> {
        self.totals.borrow_mut().bytes += source.size;
        let (mut changes, mut next) = self.content(source, 0).await?;
        // The copy of a tree leaves unchanged imports in their source. An ordinary write detaches any other file from
        // that, which gets it bytes of its own.
        let has_slices = changes.iter().any(is_slice);
        let detaches = has_slices && (source.is_detached() || self.is_single_file.get());
        let mut at = WriteAt::Offsets;
        if has_slices && !detaches && self.client.level(source.home).await? >= IMPORT_RECORDS_LEVEL {
            at = WriteAt::Filling;
        }
        // Most files need only this one update.
        if next.is_none()
            && !detaches
            && let Some(copy) = self.publish(source, parent, name, changes.clone()).await?
        {
            return self.copy_xattrs(source, copy, spot).await.map(|()| copy);
        }
        // The file is incomplete for a while. No mode keeps a tenant from writing to it, but set-id bits do, so it gets
        // those at once.
        let copy = create_with(self.client, parent, name, NewNode::File, source.mode & SET_ID_BITS).await?;
        if changes.iter().any(is_inline) {
            (changes, next) = self.copy_logged_tail(source, copy).await?;
        }
        loop {
            // If the group refuses this many inline bytes, the extents go first and the inline bytes follow as tails.
            if !self.write(copy, at, changes.clone(), source.size).await? {
                let (inline, shared) = changes.into_iter().partition(is_inline);
                self.write(copy, at, shared, source.size).await?;
                for change in inline {
                    let Change::Inline { offset, bytes } = change else {
                        continue;
                    };
                    self.write_tails(copy, offset, bytes).await?;
                }
            }
            let Some(offset) = next else {
                return self.copy_attributes(source, copy, spot).await.map(|()| copy);
            };
            (changes, next) = self.content(source, offset).await?;
        }
    }

    /// A new small file may be only in the log, as a tail that has yet to become a blob. This writes the copy of such a
    /// file in the same way, so that it is uploaded to the same regions. Returns the rest of the file's first pieces,
    /// as [`Self::content`] does.
    async fn copy_logged_tail(&self, source: &Attr, copy: NodeRef) -> Result<(Vec<Change>, Option<u64>)> {
        let origin = self.past.logged_origin(source).await?;
        // Read the pieces after the origin, because an upload ends the origin's record and changes the past pieces in
        // one step.
        let (mut changes, next) = self.content(source, 0).await?;

        if let Some(origin) = origin
            && let Some(at) = changes.iter().position(is_inline)
            && let Change::Inline { offset, bytes } = changes[at].clone()
            && self
                .write(
                    copy,
                    WriteAt::Offsets,
                    vec![Change::LogFirst { origin, offset, bytes }],
                    0,
                )
                .await?
        {
            changes.remove(at);
        }
        Ok((changes, next))
    }

    /// A file's pieces from an offset on, and the offset of those that did not fit into the answer.
    async fn content(&self, &Attr { ino, home, size, .. }: &Attr, offset: u64) -> Result<(Vec<Change>, Option<u64>)> {
        if offset >= size {
            return Ok((Vec::new(), None));
        }
        let ReadAnswer::Content { content, .. } = self
            .past
            .read(
                home,
                ReadOp::Content {
                    ino,
                    offset,
                    len: size - offset,
                },
            )
            .await?
        else {
            return Err(Errno::EIO.into());
        };
        let (extents, inline, more) = match content {
            Content::Inline(bytes) => (Vec::new(), vec![(0, bytes)], false),
            Content::Extents { extents, more } => (extents, Vec::new(), more),
            Content::Mixed { extents, inline, more } => (extents, inline, more),
        };
        // Preallocated space may reach beyond the end.
        let shared = extents.iter().map(|extent| {
            Extent {
                len: extent.len.min(size - extent.offset),
                ..extent.clone()
            }
            .into()
        });
        let changes: Vec<Change> = shared
            .chain(
                inline
                    .into_iter()
                    .map(|(offset, bytes)| Change::Inline { offset, bytes }),
            )
            .collect();
        let next = more.then(|| end_of(&changes));
        Ok((changes, next))
    }

    /// Creates the file with its contents, owner, mode and times in one update. `None` if it has too many inline bytes
    /// for that.
    async fn publish(
        &self,
        source: &Attr,
        parent: NodeRef,
        name: &Bytes,
        changes: Vec<Change>,
    ) -> Result<Option<NodeRef>> {
        let is_written = |change: &Change| !matches!(change, Change::Allocate { .. });
        let has_size = end_of(&changes) == source.size && changes.iter().all(is_written);
        let set = SetAttr {
            size: (!has_size).then_some(source.size),
            ..attributes(source)
        };
        let content = NewContent {
            changes,
            attributes: FinalAttributes {
                set,
                ..Default::default()
            },
            ..Default::default()
        };
        let file = Some(Published::New(Box::new(content)));
        let done = self
            .update(FsOp::Publish(Publish {
                parent,
                name: name.clone(),
                replaced: None,
                file,
            }))
            .await?;
        Ok(done.and_then(|done| done.inodes().next().map(Attr::node)))
    }

    /// Writes more bytes than one update may have inline. The volume's limit for that is found by trial.
    async fn write_tails(&self, node: NodeRef, mut offset: u64, mut bytes: Bytes) -> Result<()> {
        let mut len = bytes.len();
        while !bytes.is_empty() {
            let piece = bytes.slice(..len.min(bytes.len()));
            if self
                .write(
                    node,
                    WriteAt::Offsets,
                    vec![Change::Tail {
                        offset,
                        bytes: piece.clone(),
                    }],
                    0,
                )
                .await?
            {
                (offset, bytes) = (offset + piece.len() as u64, bytes.slice(piece.len()..));
            } else {
                len = Some(piece.len() / 2).filter(|half| *half > 0).ok_or(Errno::ENOSPC)?;
            }
        }
        Ok(())
    }

    /// Writes `changes`, and extends the file to at least `size_min`. False if the update has too many inline bytes.
    async fn write(&self, node: NodeRef, at: WriteAt, changes: Vec<Change>, size_min: u64) -> Result<bool> {
        let op = FsOp::Write {
            node,
            at,
            changes,
            size_min,
            mtime: None,
            kill_privileges: false,
        };
        Ok(self.update(op).await?.is_some())
    }

    /// Copies owner, mode and times, and only then the extended attributes, because a change of owner drops
    /// capabilities.
    async fn copy_attributes(&self, source: &Attr, node: NodeRef, spot: Spot<'_>) -> Result<()> {
        self.update(FsOp::SetAttr {
            node,
            set: attributes(source),
        })
        .await?;
        self.copy_xattrs(source, node, spot).await
    }

    async fn copy_xattrs(&self, source: &Attr, node: NodeRef, spot: Spot<'_>) -> Result<()> {
        let names = self.past.xattr_names(source).await?;

        let policy = self.policy_beside(source, &names).await?;
        for name in names {
            let value = self.past.xattr(source, name.clone()).await?;
            self.update(FsOp::SetXattr {
                node,
                name,
                value,
                condition: XattrCondition::Any,
            })
            .await?;
        }
        let policy = spot.policy_with(self.without_removed_regions(policy));
        // Even an empty policy is set if the copy may have inherited one that leaves the volume's regions out.
        let is_needed = !policy.is_empty() || self.has_only_trees;
        if is_needed && matches!(node.kind, FileKind::File | FileKind::Directory) {
            self.totals.borrow_mut().has_sync |= policy.sync > 0;
            self.client.fs().writes().assign_inode_policy(node, &policy).await?;
        }
        Ok(())
    }

    async fn past_policy(&self, source: &Attr) -> Result<InodePolicy> {
        self.policy_beside(source, &self.past.xattr_names(source).await?).await
    }

    /// The source's data policy. That is an extended attribute which the inode counts, but the listed `names` omit.
    async fn policy_beside(&self, source: &Attr, names: &[Bytes]) -> Result<InodePolicy> {
        if names.len() >= source.xattrs as usize {
            return Ok(InodePolicy::default());
        }
        let value = self.past.xattr(source, Bytes::from_static(POLICY_XATTR)).await?;
        Ok(InodePolicy::decode(&value).map_err(|_| Errno::EIO)?)
    }

    /// Drops removed regions from a policy, because writers would wait for them in vain.
    fn without_removed_regions(&self, mut policy: InodePolicy) -> InodePolicy {
        let removed = policy.regions.extract_if(.., |region| self.cluster.is_removed(*region));
        self.totals.borrow_mut().removed_regions.extend(removed);
        InodePolicy {
            sync: policy.sync.min(u8::try_from(policy.regions.len()).unwrap_or(u8::MAX)),
            ..policy
        }
    }

    /// Executes an update. `None` if it has too many inline bytes.
    async fn update(&self, op: FsOp) -> Result<Option<outcome::Done>> {
        match self.client.update(op).await? {
            Ok(done) => Ok(Some(done)),
            Err(OpError::Stale(facts)) if matches!(facts[..], [Fact::Attr(_)]) => Ok(None),
            Err(OpError::Errno(errno)) => Err(Errno::from(errno).into()),
            Err(_) => Err(Errno::ESTALE.into()),
        }
    }
}

fn is_inline(change: &Change) -> bool {
    matches!(change, Change::Inline { .. })
}

fn end_of(changes: &[Change]) -> u64 {
    changes
        .iter()
        .map(Change::range)
        .map(|(offset, len)| offset + len)
        .max()
        .unwrap_or(0)
}

/// Gives an inode the owner, mode and times of `source`.
fn attributes(source: &Attr) -> SetAttr {
    let [atime, mtime] = [source.accessed_ns(), source.modified_ns()].map(|ns| Some(SetTime::from_ns(ns)));
    let (mode, uid, gid) = (Some(source.mode), Some(source.uid), Some(source.gid));
    SetAttr {
        mode,
        uid,
        gid,
        atime,
        mtime,
        ..SetAttr::default()
    }
}

/// The name of a group's bench. The staging directory is newer than the source, so no copied entry has this name.
fn bench_name(staging_dir: NodeRef, group: GroupId) -> Bytes {
    format!(".globalfs-bench-{}-{group}", staging_dir.ino).into()
}

fn is_slice(change: &Change) -> bool {
    matches!(change, Change::Blob { source, .. } if source.blob.slice().is_some())
}
