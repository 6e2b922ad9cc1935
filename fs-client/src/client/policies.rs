//! The [data policies](metadata::wire::copies::InodePolicy) of whole trees.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt;
use metadata::wire::copies::InodePolicy;
use metadata::wire::types::{FileKind, InodeId, NodeRef};

use crate::errno::Errno;
use crate::fs::{Fs, FsResult};

/// Updates under way.
const AT_ONCE: usize = 128;

/// Others go on working in the tree.
pub(crate) fn unless_gone<T: Default>(result: FsResult<T>) -> FsResult<T> {
    match result {
        Err(Errno::ENOENT | Errno::ESTALE) => Ok(T::default()),
        result => result,
    }
}

/// Gives an inode's new policy, from its present one.
pub(crate) type Change<'a> = &'a (dyn Fn(&InodePolicy) -> InodePolicy + Sync);

/// Changes the policy of `top` and of all below it, and returns the number of inodes. `report` gets the inodes done and
/// found so far.
pub(crate) async fn set_below(
    fs: &Arc<Fs>,
    top: NodeRef,
    change: Change<'_>,
    mut report: impl FnMut(u64, u64),
) -> FsResult<u64> {
    let set = |node: NodeRef| async move {
        fs.writes().set_inode_policy(node, &change(&fs.writes().inode_policy(node).await?)).await
    };
    let policy = change(&fs.writes().inode_policy(top).await?);
    if policy != InodePolicy::default() || top.kind != FileKind::Directory {
        return set_trees(fs, vec![top], &set, 0, &mut report).await;
    }
    // The top is cleared last: after an interruption its policy shows that some below it are left.
    let first = children(fs, top).await?;
    let known: BTreeSet<InodeId> = first.iter().map(|node| node.ino).collect();
    let done = set_trees(fs, first, &set, 0, &mut report).await?;
    fs.writes().set_inode_policy(top, &policy).await?;
    let mut new = children(fs, top).await?;
    new.retain(|node| !known.contains(&node.ino));
    set_trees(fs, new, &set, done + 1, &mut report).await
}

/// The entries that can have a policy.
async fn children(fs: &Arc<Fs>, dir: NodeRef) -> FsResult<Vec<NodeRef>> {
    let nodes = fs.names().list(dir).await?.into_iter().map(|entry| entry.dirent);
    Ok(nodes.filter(|node| matches!(node.kind, FileKind::File | FileKind::Directory)).collect())
}

/// Counts on from `done`. A directory is set before it is listed, so what is created meanwhile inherits the policy.
pub(crate) async fn set_trees<F: Future<Output = FsResult<()>>>(
    fs: &Arc<Fs>,
    mut waiting: Vec<NodeRef>,
    set: &impl Fn(NodeRef) -> F,
    mut done: u64,
    report: &mut impl FnMut(u64, u64),
) -> FsResult<u64> {
    while !waiting.is_empty() {
        // Taken from the end, so that the walk goes deep and the list stays short.
        let batch = waiting.split_off(waiting.len().saturating_sub(8 * AT_ONCE));
        let found = done + (waiting.len() + batch.len()) as u64;
        let visit = |node: NodeRef| async move {
            set(node).await?;
            if node.kind == FileKind::Directory { children(fs, node).await } else { Ok(Vec::new()) }
        };
        let mut visits = futures::stream::iter(batch).map(visit).buffer_unordered(AT_ONCE);
        while let Some(entries) = visits.next().await {
            waiting.extend(unless_gone(entries)?);
            done += 1;
            report(done, found);
        }
    }
    Ok(done)
}

/// The directories whose policy is not their parent's, at most `depth` levels below the root.
pub(crate) async fn list(fs: &Arc<Fs>, root: NodeRef, depth: usize) -> FsResult<Vec<(String, InodePolicy)>> {
    let (mut found, mut waiting) = (Vec::new(), vec![(String::new(), root, InodePolicy::default(), 0)]);
    while let Some((path, dir, above, level)) = waiting.pop() {
        let Some(policy) = unless_gone(fs.writes().inode_policy(dir).await.map(Some))? else { continue };
        if level < depth {
            for entry in unless_gone(fs.names().list(dir).await)?
                .into_iter()
                .filter(|entry| entry.dirent.kind == FileKind::Directory)
            {
                let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                waiting.push((path, entry.dirent, policy.clone(), level + 1));
            }
        }
        if policy != above {
            found.push((if path.is_empty() { "/".into() } else { path }, policy));
        }
    }
    found.sort_by(|one, other| one.0.cmp(&other.0));
    Ok(found)
}
