//! Checks the change feed: applying its changes between two kept moments to a copy of the earlier tree must give the
//! later tree. A *moment* is a logical time that names one consistent state of all groups.

use std::collections::BTreeMap;

use bytes::Bytes;
use client_core::changes::{self, Change, ChangeKind, Source};
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use metadata::MemStore;
use metadata::read::answer;
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::Moment;
use multicast::ids::GroupId;

use super::model::Model;

/// Spans that are compared in each run, beside the whole one.
const SPANS: usize = 5;

/// The inodes of a tree by their paths, each with the attributes that a feed reports on: number, mode, uid, gid, the
/// count of xattrs, and for a file its size and data version.
type Tree = BTreeMap<Vec<u8>, (InodeId, u16, u32, u32, usize, Option<(u64, u64)>)>;

struct Stores<'a>(&'a BTreeMap<GroupId, MemStore>);

impl Stores<'_> {
    fn answer(&self, group: GroupId, op: &ReadOp) -> Result<ReadResult, String> {
        let store = self.0.get(&group).ok_or_else(|| format!("{group} has no state"))?;
        answer::read(store, group, op).map_err(|error| error.to_string())
    }

    /// The whole volume at a moment.
    fn tree(&self, moment: Moment) -> Result<Tree, String> {
        let root = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GroupId::GLOBAL,
        };
        let (mut tree, mut left) = (Tree::new(), vec![(Vec::new(), root)]);
        while let Some((path, NodeRef { ino, home, kind })) = left.pop() {
            let Ok(ReadAnswer::Attr(attr)) = self.answer(home, &ReadOp::GetAttr { ino }.at(moment))? else {
                return Err(format!("inode {ino} cannot be read at moment {moment}"));
            };
            let list = ReadOp::ReadDir {
                dir: ino,
                after: 0,
                limit: 1000,
                plus: false,
            }
            .at(moment);
            if let Ok(ReadAnswer::Entries { entries, .. }) = self.answer(home, &list)? {
                left.extend(
                    entries
                        .into_iter()
                        .map(|entry| ([&path[..], b"/", &entry.name].concat(), entry.dirent)),
                );
            }
            // The count in the attributes includes a data policy, which programs do not see.
            let Ok(ReadAnswer::Xattrs(names)) = self.answer(home, &ReadOp::ListXattr { ino }.at(moment))? else {
                return Err(format!("the xattrs of inode {ino} cannot be read at moment {moment}"));
            };
            let Attr {
                mode,
                uid,
                gid,
                size,
                data_version,
                ..
            } = *attr;
            tree.insert(
                path,
                (
                    ino,
                    mode,
                    uid,
                    gid,
                    names.len(),
                    (kind == FileKind::File).then_some((size, data_version)),
                ),
            );
        }
        Ok(tree)
    }
}

impl Source<String> for Stores<'_> {
    fn read(&self, group: GroupId, op: ReadOp) -> BoxFuture<'_, Result<ReadResult, String>> {
        ready(self.answer(group, &op)).boxed()
    }

    fn groups(&self) -> BoxFuture<'_, Result<Vec<GroupId>, String>> {
        ready(Ok(self.0.keys().copied().collect())).boxed()
    }
}

/// `models` names the kept moments, in order.
pub fn check(stores: &BTreeMap<GroupId, MemStore>, models: &[(Moment, Model)]) -> Result<(), String> {
    let moments: Vec<Moment> = models
        .iter()
        .step_by(models.len().div_ceil(SPANS).max(1))
        .map(|(at, _)| *at)
        .collect();
    let whole = models.first().zip(models.last()).map(|(first, last)| (first.0, last.0));
    let stores = Stores(stores);
    for (from, to) in moments.windows(2).map(|pair| (pair[0], pair[1])).chain(whole) {
        let (old, new) = (stores.tree(from)?, stores.tree(to)?);
        // The root, and some paths that may exist in only one of the trees.
        for root in old
            .keys()
            .take(1)
            .chain(old.keys().chain(new.keys()).skip(1).step_by(7))
        {
            let names: Vec<Bytes> = root
                .split(|byte| *byte == b'/')
                .skip(1)
                .map(Bytes::copy_from_slice)
                .collect();
            let changes = finish(changes::between(&stores, &names, from, to)).map_err(|why| format!("{why:?}"));
            let (old, new) = (below(&old, root), below(&new, root));
            let copy = changes.clone().and_then(|changes| apply(&old, &changes, &new));
            if copy.as_ref() != Ok(&new) {
                let root = root.escape_ascii();
                return Err(format!(
                    "the feed of \"{root}\" from {from} to {to}, {changes:?}, gives {copy:?}, not {new:?}"
                ));
            }
        }
    }
    Ok(())
}

/// Runs a future that waits for nothing, but may yield.
fn finish<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        if let Some(done) = future.as_mut().now_or_never() {
            return done;
        }
    }
}

/// The rest of a path, if it is at or below `dir`.
fn rest<'p>(path: &'p [u8], dir: &[u8]) -> Option<&'p [u8]> {
    path.strip_prefix(dir).filter(|rest| matches!(rest, [] | [b'/', ..]))
}

fn below(tree: &Tree, root: &[u8]) -> Tree {
    tree.iter()
        .filter_map(|(path, inode)| Some((rest(path, root)?.to_vec(), *inode)))
        .collect()
}

/// Does what a consumer does: it takes from `new` only the paths that a change names.
fn apply(old: &Tree, changes: &[Change], new: &Tree) -> Result<Tree, String> {
    let key = |path: &Bytes| {
        if path.is_empty() {
            Vec::new()
        } else {
            [b"/", &path[..]].concat()
        }
    };
    let moves = changes.iter().filter_map(|change| match &change.kind {
        ChangeKind::Removed => Some((key(&change.path), None)),
        ChangeKind::Renamed { from } => Some((key(from), Some(key(&change.path)))),
        _ => None,
    });
    let (moves, mut copy): (BTreeMap<_, _>, _) = (moves.collect(), Tree::new());
    if let Some(path) = moves.keys().find(|path| !old.contains_key(*path)) {
        return Err(format!("{} did not exist", path.escape_ascii()));
    }
    for (path, inode) in old {
        // In reverse order of paths, the first match is the deepest renamed or removed ancestor, or the path itself.
        match moves.iter().rev().find_map(|(from, to)| Some((rest(path, from)?, to))) {
            None => _ = copy.insert(path.clone(), *inode),
            Some((rest, Some(to))) => _ = copy.insert([to, rest].concat(), *inode),
            Some(([], None)) => {}
            Some((_, None)) => return Err(format!("{} is left in a removed directory", path.escape_ascii())),
        }
    }
    for Change { kind, path, .. } in changes {
        if matches!(kind, ChangeKind::Created | ChangeKind::Content | ChangeKind::Attributes) {
            let inode = *new.get(&key(path)).ok_or_else(|| format!("{path:?} does not exist"))?;
            let before = copy.insert(key(path), inode).map(|(ino, ..)| ino);
            let expected = if *kind == ChangeKind::Created {
                None
            } else {
                Some(inode.0)
            };
            if before != expected {
                return Err(format!("{path:?} was {before:?} before it is {kind:?}"));
            }
        }
    }
    Ok(copy)
}
