//! Listings of directories that change meanwhile.
#![allow(clippy::unwrap_used)]

use bytes::Bytes;
use metadata::wire::op::{FsOp, NewNode, RenameMode};

use super::*;
use crate::config::{Consistency, Durability};
use crate::fs::Fs;
use crate::fs::tests::{ROOT, make, node, run_paused};
use crate::testing::MemCluster;

/// Entries that fit into the kernel's buffer.
const BUFFER_ENTRIES: usize = 100;
const MANY: usize = 2 * PAGE_ENTRIES as usize + 50;

async fn directory_of(fs: &Arc<Fs>, count: usize) -> NodeRef {
    let dir = node(&make(fs, ROOT, "dir", NewNode::Directory { placement: None }).await);
    for number in 0..count {
        make(fs, dir, &format!("f{number}"), NewNode::File).await;
    }
    dir
}

async fn rename(fs: &Arc<Fs>, dir: NodeRef, name: &Bytes) {
    let new = Bytes::from([name, &b"+"[..]].concat());
    fs.names()
        .rename((dir, name), (dir, &new), RenameMode::NoReplace)
        .await
        .unwrap();
}

/// Lists from `offset` to the end as the kernel does, with and without attributes in turn, and calls `each` for every
/// name.
async fn list(fs: &Arc<Fs>, open: &Directory, mut offset: u64, each: impl AsyncFn(&DirEntry)) -> Vec<DirEntry> {
    let (mut all, mut plus) = (Vec::new(), false);
    loop {
        let mut listed = fs.names().read_dir(open, offset, plus).await.unwrap();
        listed.truncate(BUFFER_ENTRIES);
        let Some(last) = listed.last() else { return all };
        (offset, plus) = (last.offset, !plus);
        for entry in listed.into_iter().filter(|entry| entry.offset > DOT_DOT) {
            each(&entry).await;
            all.push(entry);
        }
        assert!(all.len() <= MANY, "the listing does not end");
    }
}

fn names(entries: &[DirEntry]) -> Vec<Bytes> {
    entries.iter().map(|entry| entry.name.clone()).collect()
}

/// Two of three entries are renamed as they are listed, in two passes over one handle.
async fn check_renaming_pass(cluster: &Arc<MemCluster>, count: usize, by_another_mount: bool) {
    let folder = tempfile::tempdir().unwrap();
    let fs = cluster.fs(folder.path()).await;
    let renamer = if by_another_mount {
        cluster.fs(folder.path()).await
    } else {
        fs.clone()
    };
    let dir = directory_of(&renamer, count).await;
    let open = Directory::new(dir.ino);
    for _ in 0..2 {
        // This also caches the pages.
        let before = list(&fs, &Directory::new(dir.ino), 0, async |_| {}).await;
        assert_eq!(before.len(), count);
        let rename_most = async |entry: &DirEntry| {
            if !entry.ino.0.is_multiple_of(3) {
                rename(&renamer, dir, &entry.name).await;
            }
        };
        assert!(names(&list(&fs, &open, 0, rename_most).await) == names(&before));
    }
}

#[test]
fn listing_ends_although_its_entries_are_renamed() {
    for (count, by_another_mount) in [(150, false), (150, true), (MANY, false), (MANY, true)] {
        run_paused(check_renaming_pass(&MemCluster::new(1), count, by_another_mount));
    }
}

#[test]
fn listing_ends_although_its_entries_are_renamed_in_a_journal() {
    for count in [150, MANY] {
        let cluster = MemCluster::new(1);
        *cluster.durability.lock() = Durability::Fsync;
        run_paused(check_renaming_pass(&cluster, count, false));
    }
}

#[test]
fn linearizable_listing_ends_although_its_entries_are_renamed() {
    let cluster = MemCluster::new(1);
    *cluster.consistency.lock() = Consistency::Linearizable;
    run_paused(check_renaming_pass(&cluster, 150, true));
}

#[test]
fn seeking_keeps_the_end_of_a_listing_and_rewinding_renews_it() {
    run_paused(async {
        let (cluster, folder) = (MemCluster::new(1), tempfile::tempdir().unwrap());
        let fs = cluster.fs(folder.path()).await;
        let dir = directory_of(&fs, MANY - 1).await;
        let (open, sought) = (Directory::new(dir.ino), Directory::new(dir.ino));
        let first = list(&fs, &open, 0, async |_| {}).await;
        // A handle that never reads from the start has an end, too.
        fs.names().read_dir(&sought, first[9].offset, false).await.unwrap();
        make(&fs, dir, "late", NewNode::File).await;
        for handle in [&open, &sought] {
            assert!(names(&list(&fs, handle, first[4].offset, async |_| {}).await) == names(&first[5..]));
            assert_eq!(list(&fs, handle, 0, async |_| {}).await.last().unwrap().name, "late");
        }
    });
}

#[test]
fn end_of_a_small_listing_costs_no_request() {
    run_paused(async {
        let (cluster, folder) = (MemCluster::new(1), tempfile::tempdir().unwrap());
        // Without caches every read shows.
        *cluster.consistency.lock() = Consistency::Linearizable;
        let fs = cluster.fs(folder.path()).await;
        let dir = directory_of(&fs, 10).await;
        cluster.trips();
        assert_eq!(list(&fs, &Directory::new(dir.ino), 0, async |_| {}).await.len(), 10);
        assert_eq!(
            cluster.trips(),
            ["GetAttr 0", "ReadDir 0"],
            "the parent for `..`, and the page"
        );
    });
}

#[test]
fn symlink_of_an_unreachable_group_is_not_listed_shorter_than_its_target() {
    run_paused(async {
        let (cluster, folder) = (MemCluster::new(2), tempfile::tempdir().unwrap());
        let (fs, other) = (cluster.fs(folder.path()).await, cluster.fs(folder.path()).await);
        let dir = directory_of(&other, 0).await;
        other
            .volume
            .update(FsOp::SetPlacement {
                dir,
                placement: GroupId(1),
            })
            .await
            .unwrap()
            .unwrap();
        make(
            &other,
            dir,
            "link",
            NewNode::Symlink {
                target: vec![b'x'; SYMLINK_BYTES_MAX].into(),
            },
        )
        .await;
        cluster.unanswered.lock().insert(GroupId(1));
        let listed = fs
            .names()
            .read_dir(&Directory::new(dir.ino), DOT_DOT, true)
            .await
            .unwrap();
        assert_eq!(listed[0].attr.as_ref().unwrap().size, SYMLINK_BYTES_MAX as u64);
    });
}
