#![allow(clippy::unwrap_used)]

use metadata::wire::op::{NewNode, RenameMode, XattrCondition};
use metadata::wire::types::Attr;

use super::*;
use crate::fs::{CreateOutcome, NewEntry};
use crate::testing::{Fate as Answer, MemCluster};

const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: GroupId::GLOBAL,
};
const TO: GroupId = GroupId(1);
const DIRECTORIES: u64 = 3;
const FILES: u64 = 200;
const ENTRIES: u64 = DIRECTORIES * (1 + FILES);

fn client(cluster: &Arc<MemCluster>) -> Arc<Fs> {
    Fs::start(cluster.client(), &cluster.config(), None)
}

async fn make(fs: &Arc<Fs>, parent: NodeRef, name: &str, node: NewNode) -> NodeRef {
    let entry = NewEntry {
        node,
        mode: 0o755,
        umask: 0,
        uid: 0,
        gid: 0,
    };
    match fs
        .names()
        .create(parent, &name.to_owned().into(), &entry)
        .await
        .unwrap()
    {
        CreateOutcome::New(Attr { ino, kind, home, .. }) => NodeRef { ino, kind, home },
        CreateOutcome::Taken(_) => panic!("{name} is taken"),
    }
}

/// Nested directories below the root, each with files.
async fn tree(fs: &Arc<Fs>) {
    let mut dir = ROOT;
    for _ in 0..DIRECTORIES {
        dir = make(fs, dir, "dir", NewNode::Directory { placement: None }).await;
        for file in 0..FILES {
            make(fs, dir, &file.to_string(), NewNode::File).await;
        }
    }
}

async fn move_all(cluster: &Arc<MemCluster>, report: impl FnMut(MoveProgress)) -> FsResult<MoveProgress> {
    move_below(
        &client(cluster),
        ROOT,
        (TO, Spared::default()),
        MoveProgress::default(),
        report,
    )
    .await
}

/// The entries whose inode, or whose future children, live outside [`TO`].
async fn left_behind(cluster: &Arc<MemCluster>) -> u64 {
    let (fs, mut unlisted, mut left) = (client(cluster), vec![ROOT], 0);
    while let Some(dir) = unlisted.pop() {
        for ListEntry { dirent, .. } in fs.names().list(dir).await.unwrap() {
            let attr = fs.attrs().attr(dirent).await.unwrap();
            left += u64::from(attr.home != TO || attr.placement != TO);
            unlisted.extend((dirent.kind == FileKind::Directory).then_some(dirent));
        }
    }
    left
}

fn count(cluster: &MemCluster, kind: &str) -> u64 {
    cluster
        .trips()
        .iter()
        .filter(|trip| trip.split(' ').next() == Some(kind))
        .count() as u64
}

#[tokio::test]
async fn a_tree_moves_with_few_requests() {
    let cluster = MemCluster::new(2);
    tree(&client(&cluster)).await;
    let before = cluster.counts().0;
    let progress = move_all(&cluster, drop).await.unwrap();
    assert_eq!(
        progress,
        MoveProgress {
            found: ENTRIES,
            done: ENTRIES,
            moved: ENTRIES,
            kept: 0
        }
    );
    assert_eq!(cluster.counts().0 - before, 2 * DIRECTORIES + 1);
    assert_eq!(left_behind(&cluster).await, 0);
}

#[tokio::test]
async fn repeated_move_takes_what_an_interrupted_one_has_left() {
    let cluster = MemCluster::new(2);
    tree(&client(&cluster)).await;
    cluster.doom([Answer::Answered, Answer::AnswerLost]);
    assert_eq!(move_all(&cluster, drop).await, Err(Errno::ETIMEDOUT));
    let left = left_behind(&cluster).await;
    assert!(0 < left && left < ENTRIES, "{left}");
    assert_eq!(move_all(&cluster, drop).await.unwrap().moved, left);
    assert_eq!(left_behind(&cluster).await, 0);
}

#[tokio::test]
async fn file_with_many_names_moves_if_all_are_in_the_tree() {
    let cluster = MemCluster::new(2);
    let fs = client(&cluster);
    let top = make(&fs, ROOT, "top", NewNode::Directory { placement: None }).await;
    let below = make(&fs, top, "below", NewNode::Directory { placement: None }).await;
    let (inside, shared) = (
        make(&fs, top, "inside", NewNode::File).await,
        make(&fs, top, "shared", NewNode::File).await,
    );
    for link in 0..FILES {
        fs.names().link(inside, below, &link.to_string().into()).await.unwrap();
    }
    fs.names().link(shared, ROOT, &"outside".into()).await.unwrap();
    let progress = move_below(
        &client(&cluster),
        top,
        (TO, Spared::default()),
        MoveProgress::default(),
        drop,
    )
    .await
    .unwrap();
    assert_eq!(
        progress,
        MoveProgress {
            found: FILES + 3,
            done: FILES + 3,
            moved: 2,
            kept: 1
        }
    );

    let names = vec![(top, "shared".into()), (ROOT, "outside".into())];
    let progress = move_files(&client(&cluster), vec![NamedInode { node: shared, names }], TO)
        .await
        .unwrap();
    assert_eq!((progress.moved, progress.kept), (1, 0));
    assert_eq!(left_behind(&cluster).await, 1, "only the top");
}

#[tokio::test]
async fn large_inodes_take_several_batches() {
    let cluster = MemCluster::new(2);
    let fs = client(&cluster);
    for file in 0..40 {
        let (node, value) = (
            make(&fs, ROOT, &file.to_string(), NewNode::File).await,
            vec![1; 60 << 10].into(),
        );
        let op = FsOp::SetXattr {
            node,
            name: "user.large".into(),
            value,
            condition: XattrCondition::Any,
        };
        fs.volume.update(op).await.unwrap().unwrap();
    }
    cluster.trips();
    assert_eq!(move_all(&cluster, drop).await.unwrap().moved, 40);
    assert_eq!(count(&cluster, "MoveInodes"), 5);
}

#[tokio::test]
async fn names_that_have_changed_since_the_listing_are_followed_or_skipped() {
    let cluster = MemCluster::new(2);
    let fs = client(&cluster);
    let (name, other) = (Bytes::from("name"), Bytes::from("other"));
    let (replaced, renamed) = (
        make(&fs, ROOT, "name", NewNode::File).await,
        make(&fs, ROOT, "other", NewNode::File).await,
    );
    fs.names()
        .rename((ROOT, &other), (ROOT, &name), RenameMode::Replace)
        .await
        .unwrap();
    let still = make(&fs, ROOT, "still", NewNode::File).await;
    let listed = [(renamed, other), (replaced, name), (still, "still".into())];
    let listed = listed.map(|(node, name)| NamedInode {
        node,
        names: vec![(ROOT, name)],
    });
    cluster.trips();
    let progress = move_files(&fs, listed.into(), TO).await.unwrap();
    assert_eq!(
        (progress.done, progress.moved, count(&cluster, "MoveInodes")),
        (3, 2, 2)
    );
    assert_eq!(left_behind(&cluster).await, 0);
}
