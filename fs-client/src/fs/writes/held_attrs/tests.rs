#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use metadata::wire::op::XattrCondition;
use metadata::wire::types::TimeNs;

use super::*;
use crate::errno::Errno;
use crate::fs::Fs;
use crate::fs::tests::{ROOT, make_file, run_paused, write};
use crate::testing::{Fate, MemCluster};

const THEN: TimeNs = TimeNs(1_000_000_000);

struct NewFile {
    cluster: Arc<MemCluster>,
    folder: tempfile::TempDir,
    fs: Arc<Fs>,
    node: NodeRef,
    file: Arc<OpenFile>,
}

/// A file of root with mode 0755, just created and written.
async fn new_file() -> NewFile {
    let (cluster, folder) = (MemCluster::new(1), tempfile::tempdir().unwrap());
    let fs = cluster.fs(folder.path()).await;
    let (node, file) = make_file(&fs, ROOT, "f").await;
    file.is_new.store(true, Ordering::Relaxed);
    write(&fs, &file, 0, b"data").await;
    cluster.trips();
    NewFile {
        cluster,
        folder,
        fs,
        node,
        file,
    }
}

impl NewFile {
    async fn set(&self, set: SetAttr) -> Attr {
        self.fs.attrs().set_attr(self.node, set).await.unwrap()
    }

    fn updates(&self) -> Vec<String> {
        self.cluster
            .trips()
            .into_iter()
            .filter(|trip| !trip.starts_with("GetAttr"))
            .collect()
    }

    async fn elsewhere(&self) -> Arc<Attr> {
        self.cluster
            .fs(self.folder.path())
            .await
            .attrs()
            .attr(self.node)
            .await
            .unwrap()
    }
}

fn mode(mode: u16) -> SetAttr {
    SetAttr {
        mode: Some(mode),
        ..SetAttr::default()
    }
}

fn modified() -> SetAttr {
    SetAttr {
        mtime: Some(SetTime::At(THEN)),
        ..SetAttr::default()
    }
}

#[test]
fn times_owner_and_mode_are_one_update_with_the_data() {
    run_paused(async {
        let new = new_file().await;
        new.set(modified()).await;
        new.set(SetAttr {
            uid: Some(7),
            gid: Some(8),
            kill_privileges: true,
            ..SetAttr::default()
        })
        .await;
        let shown = new.set(mode(0o775)).await;
        let wanted = (THEN, 7, 8, 0o775, 4);
        assert_eq!((shown.mtime, shown.uid, shown.gid, shown.mode, shown.size), wanted);
        new.fs.writes().flush(&new.file).await.unwrap();
        assert_eq!(new.updates(), ["WriteAndSet 0"]);
        let seen = new.elsewhere().await;
        assert_eq!((seen.mtime, seen.uid, seen.gid, seen.mode, seen.size), wanted);
        write(&new.fs, &new.file, 4, b"more").await;
        new.fs.writes().flush(&new.file).await.unwrap();
        assert_eq!(new.updates(), ["Write 0"], "they would undo what others have set since");
    });
}

#[test]
fn a_change_that_takes_a_right_is_committed_at_once() {
    run_paused(async {
        let new = new_file().await;
        new.set(mode(0o600)).await;
        assert_eq!(new.elsewhere().await.mode, 0o600);
        let new = new_file().await;
        new.set(mode(0o775)).await;
        new.set(SetAttr {
            gid: Some(8),
            ..SetAttr::default()
        })
        .await;
        assert_eq!(new.elsewhere().await.gid, 8);
    });
}

#[test]
fn later_changes_come_after_the_held_ones() {
    run_paused(async {
        let new = new_file().await;
        new.set(modified()).await;
        write(&new.fs, &new.file, 4, b"more").await;
        new.fs.writes().flush(&new.file).await.unwrap();
        assert!(new.elsewhere().await.mtime > THEN);

        let new = new_file().await;
        new.set(mode(0o775)).await;
        new.set(SetAttr {
            size: Some(0),
            ..SetAttr::default()
        })
        .await;
        let seen = new.elsewhere().await;
        assert_eq!((seen.mode, seen.size), (0o775, 0));

        let new = new_file().await;
        new.set(SetAttr {
            uid: Some(7),
            ..SetAttr::default()
        })
        .await;
        new.fs
            .attrs()
            .set_xattr(new.node, "security.capability".into(), "x".into(), XattrCondition::Any)
            .await
            .unwrap();
        new.fs.writes().flush(&new.file).await.unwrap();
        assert_eq!(new.elsewhere().await.xattrs, 1);
    });
}

#[test]
fn held_attributes_survive_a_flush_without_an_answer() {
    run_paused(async {
        for fate in [Fate::Late, Fate::AnswerLost, Fate::SessionLost] {
            let new = new_file().await;
            new.set(mode(0o775)).await;
            new.cluster.doom([fate]);
            assert!(matches!(
                new.fs.writes().flush(&new.file).await,
                Err(Errno::ETIMEDOUT | Errno::EIO)
            ));
            new.fs.writes().flush(&new.file).await.unwrap();
            let seen = new.elsewhere().await;
            assert_eq!((seen.mode, seen.size), (0o775, 4), "{fate:?}");
        }
    });
}
