#![allow(clippy::unwrap_used)]

use metadata::wire::op::{NewNode, RenameMode};
use metadata::wire::types::Attr;

use super::*;
use crate::fs::{CreateOutcome, NewEntry};
use crate::testing::{Fate as Answer, MemCluster};

const ROOT: NodeRef = NodeRef { ino: InodeId::ROOT, kind: FileKind::Directory, home: GroupId::GLOBAL };
const TO: GroupId = GroupId(1);
const DIRECTORIES: u64 = 3;
const FILES: u64 = 200;
const ENTRIES: u64 = DIRECTORIES * (1 + FILES);

fn client(cluster: &Arc<MemCluster>) -> Arc<Fs> {
    Fs::start(cluster.client(), &cluster.config(), None)
}

async fn make(fs: &Arc<Fs>, parent: NodeRef, name: &str, node: NewNode) -> NodeRef {
    let entry = NewEntry { node, mode: 0o755, umask: 0, uid: 0, gid: 0 };
    match fs.names().create(parent, &name.to_owned().into(), &entry).await.unwrap() {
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
    move_below(&client(cluster), ROOT, TO, MoveProgress::default(), report).await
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

#[tokio::test]
async fn files_move_many_at_a_time_with_one_request_each() {
    let cluster = MemCluster::new(2);
    tree(&client(&cluster)).await;
    cluster.trips();
    let (before, mut most_ahead) = (cluster.counts().0, 0);
    let note = |progress: MoveProgress| most_ahead = most_ahead.max(cluster.counts().0 - before - progress.done);
    let progress = move_all(&cluster, note).await.unwrap();
    assert_eq!(progress, MoveProgress { found: ENTRIES, done: ENTRIES, moved: ENTRIES, kept: 0 });
    assert!(most_ahead > 16, "only {most_ahead} updates were in flight");
    let trips = cluster.trips();
    let count = |kind: &str| trips.iter().filter(|trip| trip.starts_with(kind)).count() as u64;
    assert_eq!((count("MoveInode"), count("Lookup")), (ENTRIES, 0));
    assert_eq!(left_behind(&cluster).await, 0);
}

#[tokio::test]
async fn repeated_move_sends_only_what_an_interrupted_one_has_left() {
    let cluster = MemCluster::new(2);
    tree(&client(&cluster)).await;
    cluster.doom([Answer::Answered; 300].into_iter().chain([Answer::AnswerLost]));
    assert_eq!(move_all(&cluster, drop).await, Err(Errno::ETIMEDOUT));
    let left = left_behind(&cluster).await;
    assert!(0 < left && left < ENTRIES, "{left}");
    cluster.trips();
    assert_eq!(move_all(&cluster, drop).await.unwrap().moved, left);
    assert_eq!(cluster.trips().iter().filter(|trip| trip.starts_with("MoveInode")).count() as u64, left);
    assert_eq!(left_behind(&cluster).await, 0);
}

#[tokio::test]
async fn file_with_many_names_is_tried_once_and_kept() {
    let cluster = MemCluster::new(2);
    let fs = client(&cluster);
    let file = make(&fs, ROOT, "file", NewNode::File).await;
    for link in 0..FILES {
        fs.names().link(file, ROOT, &link.to_string().into()).await.unwrap();
    }
    let before = cluster.counts().0;
    let progress = move_all(&cluster, drop).await.unwrap();
    assert_eq!(progress, MoveProgress { found: FILES + 1, done: FILES + 1, moved: 0, kept: 1 });
    assert_eq!(cluster.counts().0 - before, 2, "one update as listed, and one after a lookup");
}

#[tokio::test]
async fn names_that_have_changed_since_the_listing_are_followed_or_skipped() {
    let cluster = MemCluster::new(2);
    let fs = client(&cluster);
    let (name, other) = (Bytes::from("name"), Bytes::from("other"));
    let (replaced, renamed) =
        (make(&fs, ROOT, "name", NewNode::File).await, make(&fs, ROOT, "other", NewNode::File).await);
    fs.names().rename((ROOT, &other), (ROOT, &name), RenameMode::Replace).await.unwrap();
    let gone = move_entry(fs.clone(), ROOT, other, renamed, TO).await;
    assert!(matches!(gone, Ok(Step::Tried { fate: Fate::Gone, .. })));
    let followed = move_entry(fs.clone(), ROOT, name, replaced, TO).await;
    assert!(matches!(followed, Ok(Step::Tried { fate: Fate::Moved, .. })));
    assert_eq!(left_behind(&cluster).await, 0);
}
