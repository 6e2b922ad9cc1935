//! Tails, candidates and rewrites.

use bytes::Bytes;
use metadata::rows::compaction::{self, Candidate};
use metadata::wire::compaction::{Found, Layout, LoggedFile, MovedRange, Rewrite, TAIL_BYTES_MAX, TAIL_ROWS_MAX, Wear};
use metadata::wire::copies::{InodePolicy, Places};
use metadata::wire::journal::{Batch, LeaseRequest};
use metadata::wire::op::{Change, FsOp, SetAttr};
use metadata::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, Content, InodeId, NodeRef, TimeNs};
use multicast::ids::{GroupId, Level, SessionId};

use crate::history;
use crate::support::{Cluster, INLINE_BYTES_MAX, ROOT, name, write_op};

const S: SessionId = SessionId(7);

fn with_file() -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new(2);
    cluster.open_session(S);
    let file = cluster.mkfile(S, ROOT, "f");
    (cluster, file)
}

fn id(sequence: u64) -> BlobId {
    BlobId {
        origin: 0,
        writer: 1,
        sequence,
    }
}

fn blob(offset: u64, len: u32, sequence: u64) -> Change {
    let source = BlobRange::from(BlobRef::new(id(sequence), len, 1));
    Change::Blob {
        offset,
        len: len.into(),
        source,
        fresh: true,
    }
}

fn tail(offset: u64, len: usize) -> Change {
    Change::Tail {
        offset,
        bytes: vec![offset as u8; len].into(),
    }
}

fn log_first(origin: u16, len: usize) -> Change {
    Change::LogFirst {
        origin,
        offset: 0,
        bytes: vec![0; len].into(),
    }
}

fn logged(cluster: &Cluster, home: GroupId) -> Option<LoggedFile> {
    compaction::logged_files(&cluster.stores[&home], InodeId(0))
        .unwrap()
        .files
        .pop()
        .map(|(_, file)| file)
}

fn is_too_much(outcome: &Outcome) -> bool {
    matches!(outcome, Err(OpError::Stale(facts)) if matches!(facts[..], [Fact::Attr(_)]))
}

fn layout(cluster: &Cluster, file: NodeRef) -> Layout {
    let Ok(ReadAnswer::Layout(layout)) = cluster.read(
        file.home,
        &ReadOp::Layout {
            ino: file.ino,
            offset: 0,
        },
    ) else {
        panic!()
    };
    layout
}

fn candidate(cluster: &Cluster, home: GroupId) -> Option<Candidate> {
    compaction::candidates(&cluster.stores[&home], InodeId(0))
        .unwrap()
        .files
        .pop()
        .map(|file| file.candidate)
}

/// A rewrite of all pieces that the file has now.
fn rewrite_all(cluster: &Cluster, node: NodeRef, sequence: u64) -> Rewrite {
    let ranges: Vec<_> = layout(cluster, node)
        .pieces
        .iter()
        .map(|piece| MovedRange {
            offset: piece.offset,
            len: piece.len as u32,
            from: Found::of(&piece.source).unwrap(),
        })
        .collect();
    let blob = BlobRef::new(id(sequence), ranges.iter().map(|range| range.len).sum(), 2);
    Rewrite {
        node,
        blob,
        places: vec![0],
        ranges,
    }
}

fn moved(cluster: &mut Cluster, rewrite: Rewrite) -> u64 {
    let Ok(Done::Rewritten { bytes }) = cluster.submit(S, &FsOp::Rewrite(rewrite)) else {
        panic!()
    };
    cluster.check();
    bytes
}

#[test]
fn tails_are_bounded_and_leave_room_for_other_writes() {
    for len in [1, INLINE_BYTES_MAX] {
        let fitting = TAIL_ROWS_MAX;
        let (mut cluster, file) = with_file();
        for at in 0..fitting {
            cluster
                .write(S, file, vec![tail(1000 + u64::from(at * len), len as usize)])
                .unwrap();
        }
        assert!(is_too_much(&cluster.write(S, file, vec![tail(0, 1)])));
        // The writes of a released mount.
        assert!(is_too_much(&cluster.write(
            S,
            file,
            vec![Change::Inline {
                offset: 0,
                bytes: Bytes::from("x")
            }]
        )));
        cluster.write(S, file, vec![blob(0, 10, 1)]).unwrap();
        cluster.check();
        let rewrite = rewrite_all(&cluster, file, 2);
        assert_eq!(moved(&mut cluster, rewrite), u64::from(10 + fitting * len));
        assert_eq!(
            (
                layout(&cluster, file).pieces.len(),
                candidate(&cluster, file.home).unwrap().tails
            ),
            (2, 0)
        );
        cluster.write(S, file, vec![tail(0, 1)]).unwrap();
    }
}

#[test]
fn write_without_its_logged_bytes_is_refused_like_one_that_is_not_admitted() {
    let (mut cluster, file) = with_file();
    let whole = write_op(file, vec![log_first(3, 5000)]);
    assert_eq!(whole.logged_write().map(|write| write.origin), Some(3));

    let emptied = whole.clone().without_logged_bytes();
    assert!(metadata::wire::codec::encode_op(&emptied).len() < 100);
    assert_eq!(emptied.destinations(), whole.destinations());
    assert!(is_too_much(&cluster.write(S, file, emptied.changes().to_vec())));
    cluster.write(S, file, whole.changes().to_vec()).unwrap();
}

#[test]
fn only_an_empty_file_without_sync_takes_a_tail_beyond_the_inline_limit() {
    let largest = TAIL_BYTES_MAX as usize;
    let (mut cluster, file) = with_file();
    assert!(is_too_much(&cluster.write(S, file, vec![log_first(0, largest + 1)])));
    assert!(is_too_much(&cluster.write(S, file, vec![tail(0, 5000)])));
    assert!(is_too_much(&cluster.write(
        S,
        file,
        vec![log_first(0, 5000), tail(5000, 1)]
    )));

    let command = cluster.command(S, &write_op(file, vec![log_first(0, 5000)]));
    let below_level = cluster.on(file.home, |namespace| {
        namespace.set_level(Level(7));
        namespace.execute(TimeNs(9000), &command, &multicast::Contributions::new())
    });
    assert_eq!(
        metadata::wire::codec::decode_outcome(&below_level).unwrap(),
        Err(OpError::Errno(Errno::Malformed))
    );

    cluster.write(S, file, vec![log_first(0, largest)]).unwrap();
    assert!(is_too_much(&cluster.write(S, file, vec![log_first(0, 5000)])));

    let synced = cluster.mkfile(S, ROOT, "synced");
    let policy = InodePolicy {
        regions: vec![0, 1],
        sync: 1,
        skips_volume: false,
    };
    cluster
        .submit(
            S,
            &FsOp::SetInodeData {
                node: synced,
                policy,
                from: 0,
            },
        )
        .unwrap();
    assert!(is_too_much(&cluster.write(S, synced, vec![log_first(0, 5000)])));
    cluster.check();
}

#[test]
fn files_only_tail_becomes_a_blob_in_all_moments_and_in_their_restores() {
    let mut cluster = Cluster::new(1);
    cluster.open_session(S);
    history::switch_on(&mut cluster, 3600);
    let files = ["f", "g"].map(|name| cluster.mkfile(S, ROOT, name));
    let end_moment = |cluster: &mut Cluster| {
        let moment = cluster.moment;
        history::beat_after(cluster, 1);
        moment
    };
    let while_empty = end_moment(&mut cluster);

    for file in files {
        cluster.write(S, file, vec![log_first(0, 50_000)]).unwrap();
    }
    let when_written = end_moment(&mut cluster);
    let set = SetAttr {
        mode: Some(0o600),
        ..SetAttr::default()
    };
    cluster.submit(S, &FsOp::SetAttr { node: files[0], set }).unwrap();
    let after_chmod = end_moment(&mut cluster);

    let rewrites = vec![rewrite_all(&cluster, files[0], 1), rewrite_all(&cluster, files[1], 2)];
    let outcome = cluster.submit(
        S,
        &FsOp::RewriteMany {
            home: ROOT.home,
            origin: 0,
            rewrites,
        },
    );
    assert_eq!(outcome, Ok(Done::Rewritten { bytes: 100_000 }));
    end_moment(&mut cluster);
    cluster.check();

    let rows = metadata::Store::scan(&cluster.stores[&ROOT.home], &[], &[], usize::MAX).unwrap();
    assert!(rows.iter().all(|(_, value)| value.len() < 50_000), "a tail is left");
    assert_eq!(
        (candidate(&cluster, ROOT.home), logged(&cluster, ROOT.home)),
        (None, None)
    );

    let content = ReadOp::Content {
        ino: files[0].ino,
        offset: 0,
        len: 50_000,
    };
    let blobs = |cluster: &Cluster, op: &ReadOp| match cluster.read(ROOT.home, op) {
        Ok(ReadAnswer::Content {
            content: Content::Extents { extents, .. },
            ..
        }) => Vec::from_iter(extents.iter().map(|extent| extent.source.clone().unwrap().blob.id)),
        Ok(ReadAnswer::Content {
            content: Content::Inline(bytes),
            ..
        }) if bytes.is_empty() => Vec::new(),
        other => panic!("{other:?}"),
    };
    for (moment, expected) in [
        (while_empty, vec![]),
        (when_written, vec![id(1)]),
        (after_chmod, vec![id(1)]),
    ] {
        assert_eq!(blobs(&cluster, &content.at(moment)), expected);
        let restored = history::restore(&cluster, moment);
        assert_eq!(logged(&restored, ROOT.home), None);
        restored.check();
        assert_eq!(blobs(&restored, &content), expected);
    }
}

#[test]
fn logged_file_stays_in_its_group_until_it_is_uploaded() {
    let (mut cluster, file) = with_file();
    cluster.write(S, file, vec![log_first(0, 5000)]).unwrap();
    let moving = FsOp::MoveInode {
        parent: ROOT,
        name: name("f"),
        node: file,
        to: GroupId(1),
    };
    assert!(cluster.submit(S, &moving).is_err());
    assert_eq!(logged(&cluster, GroupId(1)), None);

    let upload = rewrite_all(&cluster, file, 1);
    assert_eq!(moved(&mut cluster, upload), 5000);
    cluster.submit(S, &moving).unwrap();
}

#[test]
fn logged_file_keeps_its_writers_region_through_a_move_at_level_8_and_an_append() {
    let (mut cluster, file) = with_file();
    cluster.level = multicast::Level(8);
    cluster.write(S, file, vec![log_first(3, 5000)]).unwrap();
    let record = logged(&cluster, file.home).unwrap();
    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: ROOT,
                name: name("f"),
                node: file,
                to: GroupId(1),
            },
        )
        .unwrap();
    let file = NodeRef {
        home: GroupId(1),
        ..file
    };
    cluster.write(S, file, vec![tail(5000, 10)]).unwrap();
    assert_eq!(
        [0, 1].map(|group| logged(&cluster, GroupId(group))),
        [None, Some(record)]
    );

    let unaware = rewrite_all(&cluster, file, 1);
    assert_eq!(moved(&mut cluster, unaware), 0);
    // The second sender has found the writer's region out of use.
    for (sequence, origin, bytes) in [(2, 0, 0), (3, 3, 5010)] {
        let rewrites = vec![rewrite_all(&cluster, file, sequence)];
        let outcome = cluster.submit(
            S,
            &FsOp::RewriteMany {
                home: file.home,
                origin,
                rewrites,
            },
        );
        assert_eq!(outcome, Ok(Done::Rewritten { bytes }));
    }
    assert_eq!(logged(&cluster, file.home), None);
}

#[test]
fn record_of_a_logged_file_ends_with_its_tail() {
    let endings: [&dyn Fn(NodeRef) -> FsOp; 3] = [
        &|target| FsOp::Unlink {
            parent: ROOT,
            name: name("f"),
            target,
            keep_open: false,
        },
        &|node| FsOp::SetAttr {
            node,
            set: SetAttr {
                size: Some(0),
                ..SetAttr::default()
            },
        },
        &|file| write_op(file, vec![blob(0, 6000, 1)]),
    ];
    for ending in endings {
        let (mut cluster, file) = with_file();
        cluster.write(S, file, vec![log_first(3, 5000)]).unwrap();
        cluster.submit(S, &ending(file)).unwrap();
        cluster.drain();
        assert_eq!(logged(&cluster, file.home), None, "{:?}", ending(file));
    }
}

#[test]
fn history_keeps_the_origin_of_a_logged_file_that_is_removed_before_its_upload() {
    let mut cluster = Cluster::new(1);
    cluster.open_session(S);
    history::switch_on(&mut cluster, 3600);
    let file = cluster.mkfile(S, ROOT, "f");
    let while_empty = cluster.moment;
    history::beat_after(&mut cluster, 1);
    cluster.write(S, file, vec![log_first(3, 5000)]).unwrap();
    let when_written = cluster.moment;
    history::beat_after(&mut cluster, 1);

    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: ROOT,
                name: name("f"),
                target: file,
                keep_open: false,
            },
        )
        .unwrap();
    history::beat_after(&mut cluster, 1);
    cluster.check();

    let answer = cluster.read(file.home, &ReadOp::Logged { ino: file.ino }.at(when_written));
    assert!(
        matches!(answer, Ok(ReadAnswer::Logged(Some(LoggedFile { origin: 3, .. })))),
        "{answer:?}"
    );
    let origin_at = |moment| logged(&history::restore(&cluster, moment), ROOT.home).map(|file| file.origin);
    assert_eq!([while_empty, when_written].map(origin_at), [None, Some(3)]);
}

#[test]
fn logged_file_is_owed_to_the_regions_of_its_policy_until_it_is_uploaded() {
    let (mut cluster, file) = with_file();
    cluster
        .submit(
            S,
            &FsOp::SetData {
                home: file.home,
                regions: vec![1],
            },
        )
        .unwrap();
    cluster.write(S, file, vec![log_first(0, 5000)]).unwrap();
    let debts = |cluster: &Cluster| {
        let obligations = metadata::rows::copies::obligations(&cluster.stores[&file.home]).unwrap();
        Vec::from_iter(obligations.debts.iter().map(|debt| (debt.target, debt.since)))
    };
    assert_eq!(debts(&cluster), [(1, logged(&cluster, file.home).unwrap().since)]);

    let rewrite = Rewrite {
        places: vec![0, 1],
        ..rewrite_all(&cluster, file, 1)
    };
    assert_eq!((moved(&mut cluster, rewrite), debts(&cluster)), (5000, vec![]));
}

#[test]
fn many_logged_files_without_a_policy_hide_no_debt() {
    let (mut cluster, first) = with_file();
    let mut last = first;
    for number in 0..1100 {
        last = cluster.mkfile(S, ROOT, &number.to_string());
        cluster.write(S, last, vec![log_first(0, 5000)]).unwrap();
    }
    let policy = InodePolicy {
        regions: vec![1],
        sync: 0,
        skips_volume: false,
    };
    cluster
        .submit(
            S,
            &FsOp::SetInodeData {
                node: last,
                policy,
                from: 0,
            },
        )
        .unwrap();

    let obligations = metadata::rows::copies::obligations(&cluster.stores[&last.home]).unwrap();
    assert_eq!(Vec::from_iter(obligations.debts.iter().map(|debt| debt.target)), [1]);
}

#[test]
fn group_below_level_five_takes_no_tails_and_marks_no_files() {
    let (mut cluster, file) = with_file();
    for (change, is_taken) in [(blob(0, 100, 1), true), (blob(50, 100, 2), true), (tail(500, 1), false)] {
        let command = cluster.command(S, &write_op(file, vec![change]));
        let outcome = cluster.on(file.home, |namespace| {
            namespace.set_level(Level(4));
            namespace.execute(TimeNs(9000), &command, &multicast::Contributions::new())
        });
        assert_eq!(
            metadata::wire::codec::decode_outcome(&outcome).unwrap().is_ok(),
            is_taken
        );
    }
    assert_eq!(candidate(&cluster, file.home), None);
}

#[test]
fn tails_move_with_their_file_and_end_with_it() {
    let (mut cluster, file) = with_file();
    cluster
        .write(S, file, (0..1000).map(|at| blob(at * 100, 100, at + 1)).collect())
        .unwrap();
    for at in 0..100 {
        cluster.write(S, file, vec![tail(at * 100 + 10, 50)]).unwrap();
    }
    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: ROOT,
                name: name("f"),
                node: file,
                to: GroupId(1),
            },
        )
        .unwrap();
    cluster.check();
    assert_eq!(
        (
            candidate(&cluster, GroupId(0)),
            candidate(&cluster, GroupId(1)).unwrap().tails
        ),
        (None, 100)
    );
    let target = NodeRef {
        home: GroupId(1),
        ..file
    };
    cluster.step_rows = 100;
    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: ROOT,
                name: name("f"),
                target,
                keep_open: false,
            },
        )
        .unwrap();
    cluster.check();
    cluster.drain();
    cluster.check();
    assert_eq!(candidate(&cluster, GroupId(1)), None);
}

#[test]
fn only_wear_marks_a_file_and_later_wear_outlasts_a_look() {
    let (mut cluster, file) = with_file();
    cluster.write(S, file, vec![blob(0, 1000, 1)]).unwrap();
    cluster
        .write(S, file, vec![blob(0, 4 << 20, 2), blob(4 << 20, 4 << 20, 3)])
        .unwrap();
    assert_eq!(candidate(&cluster, file.home), None);
    let look = |cluster: &mut Cluster, seen| {
        cluster
            .submit(
                S,
                &FsOp::Compacted {
                    home: file.home,
                    files: vec![(file.ino, seen)],
                },
            )
            .unwrap();
        candidate(cluster, file.home).map(|candidate| candidate.wear)
    };
    cluster.write(S, file, vec![blob(500, 70, 4)]).unwrap();
    let seen = candidate(&cluster, file.home).unwrap().wear;
    assert_eq!(
        seen,
        Wear {
            short_pieces: 1,
            wasted_bytes: 70
        }
    );
    let set = SetAttr {
        size: Some((8 << 20) - 9),
        ..SetAttr::default()
    };
    cluster.submit(S, &FsOp::SetAttr { node: file, set }).unwrap();
    let later = Wear {
        short_pieces: 0,
        wasted_bytes: 9,
    };
    assert_eq!(
        (look(&mut cluster, seen), look(&mut cluster, later)),
        (Some(later), None)
    );
}

#[test]
fn rewrite_leaves_newer_bytes_and_all_attributes() {
    let (mut cluster, file) = with_file();
    cluster
        .write(S, file, vec![blob(0, 100, 1), tail(100, 10), tail(110, 10)])
        .unwrap();
    let rewrite = rewrite_all(&cluster, file, 9);
    // The same blob at another offset, and other bytes in the same row.
    let shifted = BlobRange {
        blob: BlobRef::new(id(1), 100, 1),
        start: 1,
    };
    let changes = vec![
        Change::Blob {
            offset: 20,
            len: 30,
            source: shifted,
            fresh: false,
        },
        Change::Tail {
            offset: 100,
            bytes: vec![0; 10].into(),
        },
    ];
    cluster.write(S, file, changes).unwrap();
    let attr = cluster.attr(file);
    assert_eq!(
        (moved(&mut cluster, rewrite.clone()), moved(&mut cluster, rewrite)),
        (80, 0)
    );
    let blobs: Vec<_> = layout(&cluster, file)
        .pieces
        .iter()
        .map(|piece| (piece.offset, Found::of(&piece.source).unwrap()))
        .collect();
    let at = |sequence, start| Found::Blob {
        id: id(sequence),
        start,
    };
    assert_eq!(
        [blobs[0], blobs[1], blobs[2], blobs[4]],
        [(0, at(9, 0)), (20, at(1, 1)), (50, at(9, 50)), (110, at(9, 110))]
    );
    assert_eq!(cluster.attr(file), attr);
}

#[test]
fn rewrite_that_must_not_happen_only_makes_garbage() {
    let lease = |file: NodeRef| {
        let requests = vec![LeaseRequest {
            inodes: vec![file.ino],
            below: None,
        }];
        FsOp::Batch(Batch {
            home: file.home,
            journal: 1,
            begins: true,
            entries: Vec::new(),
            requests,
            ends: false,
        })
    };
    let obstacles: [&dyn Fn(NodeRef) -> FsOp; 5] = [
        &lease,
        &|file| FsOp::SetData {
            home: file.home,
            regions: vec![1],
        },
        &|file| FsOp::Collected {
            home: file.home,
            blobs: vec![id(10)],
        },
        &|node| FsOp::MoveInode {
            parent: ROOT,
            name: name("f"),
            node,
            to: GroupId(1),
        },
        &|node| FsOp::SetAttr {
            node,
            set: SetAttr {
                size: Some(10),
                ..SetAttr::default()
            },
        },
    ];
    for obstacle in obstacles {
        let (mut cluster, file) = with_file();
        cluster
            .write(S, file, (0..50).map(|at| tail(at * 10, 1)).collect())
            .unwrap();
        let rewrite = rewrite_all(&cluster, file, 9);
        cluster.step_rows = 4;
        cluster.submit(S, &obstacle(file)).unwrap();
        assert_eq!(moved(&mut cluster, rewrite), 0, "{:?}", obstacle(file));
        assert_eq!(
            cluster.read(file.home, &ReadOp::Garbage { limit: 9 }),
            Ok(ReadAnswer::Garbage(vec![id(9)]))
        );
    }
}

#[test]
fn rewrite_records_no_copy_that_no_policy_wants() {
    let (mut cluster, file) = with_file();
    cluster.write(S, file, vec![tail(0, 10)]).unwrap();
    let rewrite = Rewrite {
        places: vec![0, 1],
        ..rewrite_all(&cluster, file, 9)
    };
    assert_eq!(moved(&mut cluster, rewrite), 10);
    let places = Places {
        stored: vec![0],
        pending: Vec::new(),
    };
    let answer = cluster.read(file.home, &ReadOp::Places { blobs: vec![id(9)] });
    assert_eq!(answer, Ok(ReadAnswer::Places(vec![Some(places)])));
}

#[test]
fn rewrite_with_inconsistent_ranges_is_malformed() {
    let (mut cluster, file) = with_file();
    cluster
        .write(S, file, vec![blob(0, 100, 1), blob(100, 100, 2)])
        .unwrap();
    let spoilers: [fn(&mut Rewrite); 4] = [
        |rewrite| rewrite.ranges.reverse(),
        |rewrite| rewrite.ranges[1].offset -= 1,
        |rewrite| rewrite.ranges[1].offset = u64::MAX,
        |rewrite| rewrite.blob.len_bytes -= 1,
    ];
    for spoil in spoilers {
        let mut rewrite = rewrite_all(&cluster, file, 9);
        spoil(&mut rewrite);
        assert_eq!(
            cluster.submit(S, &FsOp::Rewrite(rewrite)),
            Err(OpError::Errno(Errno::Malformed))
        );
    }
}

#[test]
fn rewrite_needs_the_substitute_and_not_the_suspended_region() {
    let (mut cluster, file) = with_file();
    cluster
        .submit(
            S,
            &FsOp::SetData {
                home: file.home,
                regions: vec![0, 1],
            },
        )
        .unwrap();
    cluster
        .write(S, file, vec![blob(0, 100, 1), blob(100, 100, 2)])
        .unwrap();
    cluster.suspend(S, file.home, 1, 2);

    let with_lost = Rewrite {
        places: vec![0, 1],
        ..rewrite_all(&cluster, file, 8)
    };
    assert_eq!(moved(&mut cluster, with_lost), 0);
    let with_substitute = Rewrite {
        places: vec![0, 2],
        ..rewrite_all(&cluster, file, 9)
    };
    assert_eq!(moved(&mut cluster, with_substitute), 200);

    let Ok(ReadAnswer::Places(places)) = cluster.read(file.home, &ReadOp::Places { blobs: vec![id(9)] }) else {
        panic!()
    };
    let Places { stored, pending } = places[0].clone().unwrap();
    assert_eq!((stored, pending[0].0), (vec![0, 2], 1));
}

#[test]
fn rewrite_into_a_suspended_region_moves_nothing() {
    let (mut cluster, file) = with_file();
    cluster
        .write(S, file, vec![blob(0, 100, 1), blob(100, 100, 2)])
        .unwrap();
    let delayed = rewrite_all(&cluster, file, 8);
    cluster.suspend(S, file.home, delayed.blob.id.origin, 2);
    assert_eq!(moved(&mut cluster, delayed), 0);
}
