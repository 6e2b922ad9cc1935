//! Compares past states of a directory tree, for diffs, the trash and the change feed.
//!
//! A *moment* is a logical time that names one consistent state of all groups. Each group lists the inodes and names
//! that it has *touched* between two moments. These are only *candidates*: reads at both moments then tell what has
//! really changed, so surplus candidates cost only time.

mod past;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::{BoxFuture, try_join};
use metadata::wire::history::Touched;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::Moment;
use multicast::ids::GroupId;

use past::{Past, all, join};

/// The cluster, as far as comparisons need it.
pub trait Source<E>: Sync {
    /// Makes a causal read.
    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, std::result::Result<ReadResult, E>>;

    /// The groups, as of the reads so far.
    fn groups(&self) -> BoxFuture<'_, std::result::Result<Vec<GroupId>, E>>;
}

/// Why states could not be compared.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure<E> {
    /// A read has failed.
    Source(E),
    /// One of the moments is not kept.
    NotKept,
    /// A group is still indexing the names that are older than its history.
    Indexing,
    /// An answer does not fit its request.
    WrongAnswer,
}

impl<E> Failure<E> {
    fn of(error: OpError) -> Self {
        match error {
            OpError::Errno(Errno::OutOfRange) => Failure::NotKept,
            OpError::Errno(Errno::Busy) => Failure::Indexing,
            _ => Failure::WrongAnswer,
        }
    }
}

type Result<T, E> = std::result::Result<T, Failure<E>>;

/// What has happened to a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ChangeKind {
    /// The path existed in the old state. Its file is gone or has left the tree.
    Removed,
    /// The file or directory had another path. Whatever is below a directory has moved with it.
    Renamed {
        /// Its path in the old state.
        from: Bytes,
    },
    /// The path is new, or has come into the tree.
    Created,
    /// The file was written or truncated. Its attributes may have changed too.
    Content,
    /// The mode, owner, modification time or extended attributes have changed.
    Attributes,
}

/// A difference between two states of a directory tree.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// What has happened.
    pub kind: ChangeKind,
    /// The path from the tree's root, whose own path is empty. It is a path of the old state for a removal, and
    /// otherwise of the new state.
    pub path: Bytes,
    /// The type of the file.
    pub file_kind: FileKind,
}

/// The inodes that have lost or gained paths.
type Paths = BTreeMap<InodeId, (NodeRef, BTreeSet<Bytes>)>;

/// The net changes of the file or tree at `path`, from one moment to a later one. The same arguments give the same
/// list: removals from the leaves up, renames, creations from the root down, and then the rest.
pub async fn between<E>(source: &dyn Source<E>, path: &[Bytes], from: Moment, to: Moment) -> Result<Vec<Change>, E> {
    let (mut past, candidates) = Past::open(source, (from, to), |_| true).await?;
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    let (mut names, mut inodes) = (BTreeMap::new(), BTreeMap::new());
    for (group, _, item) in candidates {
        match item {
            Touched::Inode(ino) => inodes.insert(ino, group),
            Touched::Added(dir, name) | Touched::Removed(dir, name) => names.insert((dir, name), group),
        };
    }

    // Look up each touched name at both moments. The root is compared too, since `path` may lead to another inode.
    let roots = (past.find_root(path, from).await?, past.find_root(path, to).await?);
    let mut differing = vec![(
        roots.0.map(|node| (node, Bytes::new())),
        roots.1.map(|node| (node, Bytes::new())),
    )];
    let dirs = names
        .iter()
        .flat_map(|((dir, _), group)| [((*dir, from), *group), ((*dir, to), *group)])
        .collect();
    past.load(dirs).await?;
    let at_both = |((dir, name), group): (&(InodeId, Bytes), &GroupId)| {
        let entry = |moment| entry(&past, (*dir, moment), *group, name.clone());
        try_join(entry(from), entry(to))
    };
    let reads = names.iter().map(at_both).collect();
    differing.extend(all(reads).await?);

    // A name whose inode differs between the moments is a removal, a creation or one side of a rename.
    let ino = |entry: &Option<(NodeRef, Bytes)>| entry.as_ref().map(|(node, _)| node.ino);
    let (old, new): (Vec<_>, Vec<_>) = differing.into_iter().filter(|(old, new)| ino(old) != ino(new)).unzip();
    let removed = with_descendants(&mut past, old.into_iter().flatten().collect(), from, to).await?;
    let added = with_descendants(&mut past, new.into_iter().flatten().collect(), to, from).await?;
    let mut changes = pair(removed, added);

    // Add the changes of content and attributes, under each path of the inode that is not reported as created.
    let created: BTreeSet<Bytes> = changes
        .iter()
        .filter(|change| change.kind == ChangeKind::Created)
        .map(|change| change.path.clone())
        .collect();
    let modified = all(inodes
        .iter()
        .map(|(ino, group)| modification(&past, *ino, *group, from, to))
        .collect())
    .await?;
    let wanted = modified
        .iter()
        .flatten()
        .map(|(_, attr)| ((attr.ino, to), attr.home))
        .collect();
    past.load(wanted).await?;
    for (kind, attr) in modified.into_iter().flatten() {
        let paths = past
            .paths((attr.ino, to))
            .into_iter()
            .filter(|path| !created.contains(path));
        changes.extend(paths.map(|path| Change {
            kind: kind.clone(),
            path,
            file_kind: attr.kind,
        }));
    }

    changes.sort_by(|a, b| match (&a.kind, &b.kind) {
        (ChangeKind::Removed, ChangeKind::Removed) => b.path.cmp(&a.path),
        _ => (&a.kind, &a.path).cmp(&(&b.kind, &b.path)),
    });
    Ok(changes)
}

/// The target and path of a directory entry, if it was in the tree. `likely` is the group to ask first.
async fn entry<E>(
    past: &Past<'_, E>,
    dir: past::Version,
    likely: GroupId,
    name: Bytes,
) -> Result<Option<(NodeRef, Bytes)>, E> {
    let Some(path) = past.path(dir) else { return Ok(None) };
    Ok(past
        .lookup(dir, likely, &name)
        .await?
        .map(|node| (node, join(&path, &name))))
}

/// Collects the paths of `entries`. For each directory among them that is in the tree at `moment` but not at `other`,
/// it adds all that is below the directory at `moment`.
async fn with_descendants<E>(
    past: &mut Past<'_, E>,
    mut entries: Vec<(NodeRef, Bytes)>,
    moment: Moment,
    other: Moment,
) -> Result<Paths, E> {
    let mut paths = Paths::new();
    while !entries.is_empty() {
        entries.retain(|(node, path)| {
            let is_new = paths
                .entry(node.ino)
                .or_insert_with(|| (*node, BTreeSet::new()))
                .1
                .insert(path.clone());
            is_new && node.kind == FileKind::Directory
        });
        let wanted = entries.iter().map(|(dir, _)| ((dir.ino, other), dir.home)).collect();
        past.load(wanted).await?;
        entries.retain(|(dir, _)| past.path((dir.ino, other)).is_none());
        let listings = all(entries.iter().map(|(dir, _)| past.list(*dir, moment)).collect()).await?;
        let below = entries.into_iter().zip(listings).flat_map(|((_, path), listing)| {
            listing
                .into_iter()
                .map(move |entry| (entry.dirent, join(&path, &entry.name)))
        });
        entries = below.collect();
    }
    Ok(paths)
}

/// Turns lost and gained paths into changes. An inode that has lost a path and gained another was renamed.
fn pair(mut removed: Paths, added: Paths) -> Vec<Change> {
    let mut changes = Vec::new();
    for (node, paths) in added.into_values() {
        for path in paths {
            let from = removed.get_mut(&node.ino).and_then(|(_, old)| old.pop_first());
            let kind = from.map_or(ChangeKind::Created, |from| ChangeKind::Renamed { from });
            changes.push(Change {
                kind,
                path,
                file_kind: node.kind,
            });
        }
    }
    for (node, paths) in removed.into_values() {
        changes.extend(paths.into_iter().map(|path| Change {
            kind: ChangeKind::Removed,
            path,
            file_kind: node.kind,
        }));
    }
    changes
}

/// How an inode that exists at both moments has changed, with its new attributes.
async fn modification<E>(
    past: &Past<'_, E>,
    ino: InodeId,
    likely: GroupId,
    from: Moment,
    to: Moment,
) -> Result<Option<(ChangeKind, Box<Attr>)>, E> {
    let Some(old) = past.attr((ino, from), likely).await? else {
        return Ok(None);
    };
    let Some(new) = past.attr((ino, to), likely).await? else {
        return Ok(None);
    };
    let is_written = old.data_version != new.data_version;
    if is_written && new.kind == FileKind::File {
        return Ok(Some((ChangeKind::Content, new)));
    }
    // A directory's time follows its entries, which are reported themselves.
    let differs = (old.mode, old.uid, old.gid) != (new.mode, new.uid, new.gid)
        || (old.mtime != new.mtime && !is_written)
        || (old.xattrs + new.xattrs > 0 && xattrs(past, &old, from).await? != xattrs(past, &new, to).await?);
    Ok(differs.then_some((ChangeKind::Attributes, new)))
}

async fn xattrs<E>(past: &Past<'_, E>, attr: &Attr, moment: Moment) -> Result<Vec<(Bytes, Option<ReadAnswer>)>, E> {
    let (ino, home) = (attr.ino, attr.home);
    let Some(ReadAnswer::Xattrs(names)) = past.read((ino, moment), home, ReadOp::ListXattr { ino }).await? else {
        return Ok(Vec::new());
    };
    let reads = names.iter().map(|name| {
        past.read(
            (ino, moment),
            home,
            ReadOp::GetXattr {
                ino,
                name: name.clone(),
            },
        )
    });
    let reads = reads.collect();
    let values = all(reads).await?;
    Ok(names.into_iter().zip(values).collect())
}

/// A name that was removed or replaced, other than by renaming its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removal {
    /// The first moment without the name.
    pub moment: Moment,
    /// The name's path until then, from the volume's root.
    pub path: Bytes,
    /// The type of its file.
    pub file_kind: FileKind,
    /// The bytes of a regular file.
    pub bytes: u64,
}

/// The removals at or below `path` between two moments, all of which must be kept. The newest come first.
pub async fn removals<E>(source: &dyn Source<E>, path: &[Bytes], from: Moment, to: Moment) -> Result<Vec<Removal>, E> {
    let (mut past, candidates) = Past::open(source, (from, to), |item| matches!(item, Touched::Removed(..))).await?;
    let mut names = Vec::new();
    for (group, moment, item) in candidates {
        if let Touched::Removed(dir, name) = item {
            names.push(((dir, moment.previous()), group, name));
        }
    }
    let dirs = names.iter().map(|(dir, group, _)| (*dir, *group)).collect();
    past.load(dirs).await?;

    let top = path.join(&b'/');
    let is_below = |path: &[u8]| top.is_empty() || matches!(path.strip_prefix(&top[..]), Some([] | [b'/', ..]));
    names.retain(|(dir, _, name)| past.path(*dir).is_some_and(|path| is_below(&join(&path, name))));
    let found = all(names
        .into_iter()
        .map(|(dir, group, name)| removal(&past, dir, group, name))
        .collect())
    .await?;
    let mut found: Vec<Removal> = found.into_iter().flatten().collect();
    found.sort_by(|a, b| (b.moment, &a.path).cmp(&(a.moment, &b.path)));
    found.dedup();
    Ok(found)
}

/// The removal of `name` in the moment after that of `dir`. `None` unless the name's file has lost a name then.
async fn removal<E>(
    past: &Past<'_, E>,
    dir: past::Version,
    likely: GroupId,
    name: Bytes,
) -> Result<Option<Removal>, E> {
    let (before, moment) = (dir.1, dir.1.next());
    let Some((node, path)) = entry(past, dir, likely, name).await? else {
        return Ok(None);
    };
    let (old, new) = try_join(
        past.attr((node.ino, before), node.home),
        past.attr((node.ino, moment), node.home),
    )
    .await?;
    // A renamed file has as many names as before.
    let lost = old.filter(|old| new.is_none_or(|new| new.name_count() < old.name_count()));
    let bytes = |attr: Box<Attr>| if attr.kind == FileKind::File { attr.size } else { 0 };
    Ok(lost.map(|old| Removal {
        moment,
        path,
        file_kind: node.kind,
        bytes: bytes(old),
    }))
}
