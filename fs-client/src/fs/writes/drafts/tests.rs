#![allow(clippy::unwrap_used)]

use metadata::wire::op::RenameMode;
use metadata::wire::types::NodeRef;

use super::*;
use crate::fs::tests::run_paused;
use crate::fs::{Write, asked_by};
use crate::testing::{Fate, MemCluster};

const ROOT: NodeRef = NodeRef {
    ino: InodeId::ROOT,
    kind: FileKind::Directory,
    home: GroupId::GLOBAL,
};

const AUTHOR: Thread = 1;
const OTHER: Thread = 2;

fn entry() -> NewEntry {
    NewEntry {
        node: NewNode::File,
        mode: 0o644,
        umask: 0,
        uid: 0,
        gid: 0,
    }
}

fn node(attr: &Attr) -> NodeRef {
    NodeRef {
        ino: attr.ino,
        kind: attr.kind,
        home: attr.home,
    }
}

struct Deferred {
    cluster: Arc<MemCluster>,
    folder: tempfile::TempDir,
    fs: Arc<Fs>,
}

/// A mount that has inode numbers and knows the root.
async fn deferred() -> Deferred {
    let (cluster, folder) = (MemCluster::new(2), tempfile::tempdir().unwrap());
    *cluster.creation.lock() = Creation::Deferred;
    let fs = cluster.fs(folder.path()).await;
    fs.attrs().attr(ROOT).await.unwrap();
    assert!(
        fs.writes()
            .draft(AUTHOR, ROOT.ino, &"none".into(), &entry(), true)
            .is_none(),
        "there are no numbers yet"
    );
    while fs.writes.drafts.numbers.lock()[&ROOT.home].left.is_empty() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.trips();
    Deferred { cluster, folder, fs }
}

impl Deferred {
    fn open(&self, name: &'static str) -> (NodeRef, Arc<OpenFile>) {
        let attr = self
            .fs
            .writes()
            .draft(AUTHOR, ROOT.ino, &name.into(), &entry(), true)
            .unwrap();
        (node(&attr), self.fs.table.file(attr.ino).unwrap())
    }

    async fn write(&self, file: &Arc<OpenFile>, offset: u64, bytes: &[u8]) {
        let write = Write {
            offset,
            bytes,
            append: false,
            kill_privileges: false,
        };
        self.fs.writes().write_settled(file, write).await.unwrap();
    }

    /// Uploads fail until the result is called.
    fn without_bucket(&self) -> impl FnOnce() + use<> {
        let (bucket, away) = (self.folder.path().join("bucket"), self.folder.path().join("away"));
        std::fs::rename(&bucket, &away).unwrap();
        std::fs::write(&bucket, "no folder").unwrap();
        move || {
            std::fs::remove_file(&bucket).unwrap();
            std::fs::rename(&away, &bucket).unwrap();
        }
    }

    /// As somebody elsewhere sees it.
    async fn read(&self, name: &'static str) -> FsResult<Bytes> {
        let fs = self.cluster.fs(self.folder.path()).await;
        let found = fs.names().lookup(ROOT, &name.into()).await?;
        fs.reads().read(node(&found), 0, 1 << 20).await
    }
}

#[test]
fn file_and_its_first_content_are_one_update() {
    run_paused(async {
        let mount = deferred().await;
        let (node, file) = mount.open("f");
        mount.write(&file, 0, b"hello").await;
        assert_eq!(mount.fs.names().lookup(ROOT, &"f".into()).await.unwrap().ino, node.ino);
        assert_eq!(mount.cluster.trips(), [""; 0], "nobody was asked");
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.cluster.trips(), ["CreateWritten 0"]);
        assert_eq!(mount.read("f").await.unwrap(), "hello");
        mount.write(&file, 5, b" world").await;
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "hello world");
        assert!(mount.fs.writes.drafts.is_empty());
        // More than fits into the metadata, and nothing at all.
        let (_, long) = mount.open("long");
        mount.write(&long, 0, &[7; 100_000]).await;
        mount.fs.writes().flush(&long).await.unwrap();
        assert_eq!(mount.read("long").await.unwrap(), vec![7; 100_000]);
        let (empty, file) = mount.open("empty");
        assert_eq!(mount.read("empty").await, Err(Errno::ENOENT));
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(
            (
                mount.read("empty").await.unwrap().len(),
                mount.fs.attrs().attr(empty).await.unwrap().size
            ),
            (0, 0)
        );
    });
}

#[test]
fn questions_that_only_the_metadata_can_answer_bring_a_draft_home() {
    run_paused(async {
        let mount = deferred().await;
        let fs = &mount.fs;
        let name = |name: &'static str| Bytes::from(name);
        mount.open("listed");
        let directory = crate::fs::Directory::new(ROOT.ino);
        let listed = fs.names().read_dir(&directory, 0, false).await.unwrap();
        assert!(listed.iter().any(|entry| entry.name == "listed"));
        let (node, file) = mount.open("linked");
        mount.write(&file, 0, b"x").await;
        assert_eq!(fs.names().link(node, ROOT, &name("second")).await.unwrap().nlink, 2);
        assert_eq!(mount.read("second").await.unwrap(), "x");
        mount.open("old");
        fs.names()
            .rename((ROOT, &name("old")), (ROOT, &name("new")), RenameMode::Replace)
            .await
            .unwrap();
        assert_eq!(mount.read("new").await.unwrap(), "");
        mount.open("gone");
        fs.names().remove(ROOT, &name("gone"), false).await.unwrap();
        assert_eq!(mount.read("gone").await, Err(Errno::ENOENT));
        let (node, file) = mount.open("cut");
        mount.write(&file, 0, b"much").await;
        let set = SetAttr {
            size: Some(0),
            mode: Some(0o600),
            ..SetAttr::default()
        };
        assert_eq!(fs.attrs().set_attr(node, set).await.unwrap().mode, 0o600);
        mount.write(&file, 1, b"e").await;
        assert_eq!(fs.attrs().stat(node).await.unwrap().size, 2);
        assert_eq!(mount.read("cut").await.unwrap(), "\0e");
        let (node, _) = mount.open("marked");
        fs.attrs()
            .set_xattr(node, name("user.x"), name("y"), metadata::wire::op::XattrCondition::Any)
            .await
            .unwrap();
        assert_eq!(fs.attrs().xattr(node, name("user.x")).await.unwrap(), "y");
        let taken = fs.names().create(ROOT, &name("marked"), &entry()).await.unwrap();
        assert!(matches!(taken, CreateOutcome::Taken(there) if there.ino == node.ino));
    });
}

#[test]
fn what_is_written_goes_into_the_file_that_has_the_name_by_now() {
    run_paused(async {
        let mount = deferred().await;
        let other = mount.cluster.fs(mount.folder.path()).await;
        let (draft, file) = mount.open("f");
        mount.write(&file, 0, b"mine").await;
        let CreateOutcome::New(theirs) = other.names().create(ROOT, &"f".into(), &entry()).await.unwrap() else {
            panic!()
        };
        other.table.open(theirs.ino, theirs.kind, theirs.home);
        let open = other.table.file(theirs.ino).unwrap();
        let write = Write {
            offset: 0,
            bytes: b"theirs, and longer",
            append: false,
            kill_privileges: false,
        };
        other.writes().write_settled(&open, write).await.unwrap();
        other.writes().flush(&open).await.unwrap();
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "mine");
        assert_eq!(
            mount.fs.node(draft.ino),
            node(&theirs),
            "whoever has it open goes on there"
        );
        mount.write(&file, 4, b" too").await;
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "mine too");
        assert_eq!(other.reads().read(node(&theirs), 0, 100).await.unwrap(), "mine too");
        // `>>` keeps what there is. (Somebody else has changed the directory: it must be known again.)
        mount.fs.attrs().attr(ROOT).await.unwrap();
        let attr = mount
            .fs
            .writes()
            .draft(AUTHOR, ROOT.ino, &"log".into(), &entry(), false)
            .unwrap();
        let log = mount.fs.table.file(attr.ino).unwrap();
        let line = |bytes| Write {
            offset: 0,
            bytes,
            append: true,
            kill_privileges: false,
        };
        mount.fs.writes().write_settled(&log, line(b"mine")).await.unwrap();
        let CreateOutcome::New(theirs) = other.names().create(ROOT, &"log".into(), &entry()).await.unwrap() else {
            panic!()
        };
        other.table.open(theirs.ino, theirs.kind, theirs.home);
        let open = other.table.file(theirs.ino).unwrap();
        other.writes().write_settled(&open, line(b"theirs ")).await.unwrap();
        other.writes().flush(&open).await.unwrap();
        mount.fs.writes().flush(&log).await.unwrap();
        assert_eq!(mount.read("log").await.unwrap(), "theirs mine");
    });
}

#[test]
fn late_open_of_a_replaced_draft_must_look_up_again() {
    run_paused(async {
        let mount = deferred().await;
        let other = mount.cluster.fs(mount.folder.path()).await;
        let (draft, file) = mount.open("f");
        other.names().create(ROOT, &"f".into(), &entry()).await.unwrap();
        mount.fs.writes().flush(&file).await.unwrap();
        assert!(
            !mount.fs.names().is_gone(draft.ino),
            "a further handle would be redirected like the first"
        );
        mount.fs.close_handle(draft.ino);
        // A second program had found the draft by its name, and opens it only now.
        mount.fs.table.open(draft.ino, draft.kind, draft.home);
        assert!(
            mount.fs.names().is_gone(draft.ino),
            "its writes would go to an inode that does not exist"
        );
    });
}

#[test]
fn what_stands_in_the_way_is_told_by_close() {
    run_paused(async {
        let mount = deferred().await;
        let other = mount.cluster.fs(mount.folder.path()).await;
        let (_, file) = mount.open("d");
        let directory = NewEntry {
            node: NewNode::Directory { placement: None },
            ..entry()
        };
        other.names().create(ROOT, &"d".into(), &directory).await.unwrap();
        assert_eq!(mount.fs.writes().flush(&file).await, Err(Errno::EEXIST));
        assert!(mount.fs.writes.drafts.is_empty());
        // In a directory that somebody else has removed.
        let there = mount.fs.names().lookup(ROOT, &"d".into()).await.unwrap();
        mount.fs.table.remember(&there);
        let attr = mount
            .fs
            .writes()
            .draft(AUTHOR, there.ino, &"f".into(), &entry(), true)
            .unwrap();
        let file = mount.fs.table.file(attr.ino).unwrap();
        mount.write(&file, 0, b"x").await;
        other.names().remove(ROOT, &"d".into(), true).await.unwrap();
        assert_eq!(mount.fs.writes().flush(&file).await, Err(Errno::ENOENT));
        assert_eq!(
            mount.fs.names().lookup_cached(there.ino, b"f").and_then(Result::ok),
            None
        );
    });
}

#[test]
fn draft_comes_into_being_once_whatever_becomes_of_the_answer() {
    run_paused(async {
        let mount = deferred().await;
        for (name, fate, other) in [
            ("a", Fate::AnswerLost, false),
            ("b", Fate::Late, true),
            ("c", Fate::SessionLost, false),
        ] {
            let (node, file) = mount.open(name);
            mount.write(&file, 0, name.as_bytes()).await;
            mount.cluster.doom([fate]);
            assert!(mount.fs.writes().flush(&file).await.is_err(), "{fate:?}");
            if other {
                mount.cluster.deliver_late();
            }
            mount.fs.writes().flush(&file).await.unwrap();
            assert_eq!(mount.read(name).await.unwrap(), name);
            assert_eq!(mount.fs.node(node.ino), node);
        }
        assert!(mount.fs.writes.drafts.is_empty());
    });
}

#[test]
fn numbers_of_another_time_do_not_matter() {
    run_paused(async {
        let mount = deferred().await;
        mount.fs.writes.drafts.numbers.lock().get_mut(&ROOT.home).unwrap().left =
            std::iter::once(1 << 40..1 << 41).collect();
        let (draft, file) = mount.open("f");
        mount.write(&file, 0, b"x").await;
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "x");
        assert_ne!(mount.fs.node(draft.ino), draft);
        assert_eq!(mount.fs.attrs().stat(mount.fs.node(draft.ino)).await.unwrap().size, 1);
    });
}

#[test]
fn file_that_stays_open_is_seen_by_others_soon() {
    run_paused(async {
        let mount = deferred().await;
        let (_, file) = mount.open("log");
        mount.write(&file, 0, b"x").await;
        while mount.read("log").await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert!(file.is_dirty(), "what was written waits for a flush as always");
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.read("log").await.unwrap(), "x");
    });
}

/// What a thread makes: a directory.
async fn make(fs: &Arc<Fs>, thread: Thread, name: &'static str) {
    let directory = NewEntry {
        node: NewNode::Directory { placement: None },
        ..entry()
    };
    let made = asked_by(thread, fs.names().create(ROOT, &name.into(), &directory))
        .await
        .unwrap();
    assert!(matches!(made, CreateOutcome::New(_)));
}

#[test]
fn nothing_that_may_follow_from_a_draft_is_there_before_it() {
    run_paused(async {
        let mount = deferred().await;
        let fs = &mount.fs;
        let updates = || {
            let mut trips = mount.cluster.trips();
            trips.retain(|trip| trip.starts_with("Create"));
            trips
        };
        let (made, came) = ("Create 0", "CreateWritten 0");
        let (_, first) = mount.open("first");
        make(fs, OTHER, "of another").await;
        assert_eq!(updates(), [made], "who knows nothing of it does not wait for it");
        make(fs, AUTHOR, "of its author").await;
        assert_eq!(updates(), [came, made]);
        assert!(first.draft().is_none());
        // Who has looked at one knows of it, and of what led to it.
        let (_, second) = mount.open("second");
        let (third, _) = mount.open("third");
        fs.writes().note_look(third.ino, OTHER);
        make(fs, OTHER, "of a reader").await;
        assert_eq!(updates(), [came, came, made]);
        assert!(second.draft().is_none());
        // So does who may be anybody.
        mount.open("fourth");
        make(fs, 0, "of anybody").await;
        assert_eq!(updates(), [came, made]);
    });
}

#[test]
fn nothing_that_was_written_after_a_draft_was_opened_is_there_before_it() {
    run_paused(async {
        let mount = deferred().await;
        let (_, log) = mount.open("log");
        mount.fs.writes().flush(&log).await.unwrap();
        let (_, first) = mount.open("first");
        mount.fs.writes().note_write(log.ino, AUTHOR);
        mount.write(&log, 0, b"the first is open").await;
        mount.fs.writes().flush(&log).await.unwrap();
        assert!(first.draft().is_none());
        assert_eq!(mount.read("first").await.unwrap(), "");
        // A file and its content come at once, if nothing else is open.
        let (second, file) = mount.open("second");
        mount.fs.writes().note_write(second.ino, AUTHOR);
        mount.write(&file, 0, b"content").await;
        mount.cluster.trips();
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.cluster.trips(), ["CreateWritten 0"]);
    });
}

#[test]
fn new_file_is_there_for_others_before_a_long_upload_ends() {
    run_paused(async {
        let mount = deferred().await;
        let other = mount.cluster.fs(mount.folder.path()).await;
        let (_, file) = mount.open("f");
        mount.write(&file, 0, &[7; 100_000]).await;
        let give_back = mount.without_bucket();
        let (fs, flushed) = (mount.fs.clone(), file.clone());
        let flush = tokio::spawn(async move { fs.writes().flush(&flushed).await });
        while other.names().lookup(ROOT, &"f".into()).await.is_err() {
            assert!(!flush.is_finished());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        assert_eq!(other.names().lookup(ROOT, &"f".into()).await.unwrap().size, 0);
        // Another file takes its name: what was written does not go there.
        other.names().create(ROOT, &"new".into(), &entry()).await.unwrap();
        other
            .names()
            .rename((ROOT, &"new".into()), (ROOT, &"f".into()), RenameMode::Replace)
            .await
            .unwrap();
        give_back();
        let _ = flush.await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "");
    });
}

#[test]
fn content_is_not_left_behind_when_a_draft_becomes_another_file() {
    run_paused(async {
        let mount = deferred().await;
        let other = mount.cluster.fs(mount.folder.path()).await;
        let (_, file) = mount.open("f");
        mount.write(&file, 0, b"old").await;
        other.names().create(ROOT, &"f".into(), &entry()).await.unwrap();
        mount.fs.writes().publish(&file).await;
        let gone = async {
            while file.is_dirty() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        // It would be written over what is newer.
        tokio::time::timeout(Duration::from_secs(2), gone).await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "old");
    });
}

#[test]
fn synced_directory_has_its_new_files() {
    run_paused(async {
        let mount = deferred().await;
        let (_, file) = mount.open("f");
        mount.write(&file, 0, b"x").await;
        mount.fs.writes().sync_dir(ROOT.ino).await.unwrap();
        assert_eq!(mount.read("f").await.unwrap(), "x");
        mount.open("g");
        mount.cluster.cut.store(true, Ordering::Relaxed);
        assert!(mount.fs.writes().sync_dir(ROOT.ino).await.is_err());
    });
}

/// Nobody knows whether the name is there when its content is.
#[test]
fn content_of_a_file_whose_name_was_not_answered_for_stays() {
    run_paused(async {
        for append in [false, true] {
            let mount = deferred().await;
            let (_, file) = mount.open("f");
            let write = Write {
                offset: 0,
                bytes: &[7; 100_000],
                append,
                kill_privileges: false,
            };
            mount.fs.writes().write_settled(&file, write).await.unwrap();
            let give_back = mount.without_bucket();
            mount.cluster.doom([Fate::AnswerLost]);
            let (fs, flushed) = (mount.fs.clone(), file.clone());
            let flush = tokio::spawn(async move { fs.writes().flush(&flushed).await });
            while !mount
                .cluster
                .trips()
                .iter()
                .any(|trip| trip.starts_with("CreateWritten"))
            {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            give_back();
            assert!(flush.await.unwrap().is_err());
            mount.fs.writes().flush(&file).await.unwrap();
            assert_eq!(mount.read("f").await.unwrap(), vec![7; 100_000], "{append}");
            assert!(file.draft().is_none() && !file.is_dirty());
        }
    });
}

#[test]
fn nothing_is_opened_in_a_directory_that_is_known_to_be_removed() {
    run_paused(async {
        let mount = deferred().await;
        let (fs, name) = (&mount.fs, Bytes::from("d"));
        let entry_of_dir = NewEntry {
            node: NewNode::Directory { placement: None },
            ..entry()
        };
        let CreateOutcome::New(attr) = fs.names().create(ROOT, &name, &entry_of_dir).await.unwrap() else {
            panic!("it is new")
        };
        let dir = node(&attr);
        fs.table.open(dir.ino, dir.kind, dir.home);
        mount
            .cluster
            .fs(mount.folder.path())
            .await
            .names()
            .remove(ROOT, &name, true)
            .await
            .unwrap();
        // Whatever is done with it tells that it has no name any more.
        fs.attrs()
            .set_attr(
                dir,
                SetAttr {
                    mode: Some(0o711),
                    ..SetAttr::default()
                },
            )
            .await
            .unwrap();
        assert!(
            fs.writes()
                .draft(AUTHOR, dir.ino, &"f".into(), &entry(), true)
                .is_none()
        );
        assert_eq!(
            fs.names().create(dir, &"f".into(), &entry()).await.unwrap_err(),
            Errno::ENOENT
        );
    });
}
