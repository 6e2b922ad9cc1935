//! Conditional replacement of whole files, and listings by name.

use metadata::wire::op::{Change, FsOp};
use metadata::wire::outcome::{Errno, Fact, OpError};
use metadata::wire::publish::{FinalAttributes, NewContent, PageRequest, Publish, Published, Replaced, Stamp, unstamp};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::NodeRef;
use multicast::ids::{GroupId, SessionId};

use crate::support::{Cluster, ROOT, name, node_of};

const S: SessionId = SessionId(1);

fn cluster() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.open_session(S);
    cluster
}

fn text(text: &str) -> Vec<Change> {
    vec![Change::Inline {
        offset: 0,
        bytes: name(text),
    }]
}

fn new(attributes: FinalAttributes) -> Option<Published> {
    let content = NewContent {
        mode: 0o666,
        umask: 0o027,
        changes: text("new"),
        attributes,
        ..NewContent::default()
    };
    Some(Published::New(Box::new(content)))
}

fn publish(replaced: Option<(NodeRef, u64)>, file: Option<Published>) -> FsOp {
    let replaced = replaced.map(|(node, version)| Replaced {
        node,
        data_version: Some(version),
        keep_open: false,
    });
    FsOp::Publish(Publish {
        parent: ROOT,
        name: name("f"),
        replaced,
        file,
    })
}

fn sorted(
    cluster: &Cluster,
    prefix: &str,
    from: &str,
    limit: u32,
) -> (Vec<metadata::wire::publish::SortedEntry>, bool) {
    let op = ReadOp::Sorted {
        dir: ROOT.ino,
        page: Box::new(PageRequest {
            prefix: name(prefix),
            from: name(from),
            limit,
            xattr: name("user.a"),
        }),
    };
    let Ok(ReadAnswer::Sorted { entries, end }) = cluster.read(GroupId::GLOBAL, &op) else {
        panic!("no page")
    };
    (entries, end)
}

#[test]
fn new_file_has_its_content_and_a_stamp_that_a_write_outdates() {
    let mut cluster = cluster();
    let attributes = FinalAttributes {
        stamped: Some((name("user.a"), name("a b"))),
        ..Default::default()
    };
    cluster.submit(S, &publish(None, new(attributes))).unwrap();
    let entry = sorted(&cluster, "", "", 9).0.remove(0);
    let (attr, value) = (entry.attr.unwrap(), entry.xattr.unwrap());
    assert_eq!((attr.size, attr.mode, attr.nlink), (3, 0o640, 1));
    assert_eq!(unstamp(&attr, &value), Some((Stamp::Current, &b"a b"[..])));
    let written = node_of(&cluster.write(S, entry.dirent, text("odd")));
    assert_eq!(unstamp(&written, &value).unwrap().0, Stamp::Outdated);
    assert_eq!(unstamp(&cluster.attr(ROOT), &value).unwrap().0, Stamp::Copied);
    cluster.check();
}

#[test]
fn refused_file_leaves_the_old_one_and_nothing_else() {
    let mut cluster = cluster();
    let old = cluster.mkfile(S, ROOT, "f");
    let usage = cluster.read(GroupId::GLOBAL, &ReadOp::Usage);
    let taken = OpError::Stale(vec![Fact::Name {
        parent: ROOT.ino,
        name: name("f"),
        dirent: Some(old),
    }]);
    assert_eq!(cluster.submit(S, &publish(None, new(Default::default()))), Err(taken));
    assert_eq!(
        cluster.submit(S, &publish(Some((old, 1)), new(Default::default()))),
        Err(OpError::Errno(Errno::Busy))
    );
    let bad_acl = FinalAttributes {
        xattrs: vec![(name("system.posix_acl_access"), name("?"))],
        ..Default::default()
    };
    assert!(cluster.submit(S, &publish(Some((old, 0)), new(bad_acl))).is_err());
    assert_eq!(
        (cluster.lookup(ROOT, "f"), cluster.read(GroupId::GLOBAL, &ReadOp::Usage)),
        (Some(old), usage)
    );
    cluster.check();
}

#[test]
fn three_groups_agree_on_the_version_of_the_replaced_file() {
    let mut cluster = cluster();
    let [old, file] = [1, 2].map(|group| {
        let parent = cluster.mkdir_on(S, ROOT, &group.to_string(), group);
        node_of(&cluster.submit(
            S,
            &FsOp::CreateNameless {
                parent,
                mode: 0o644,
                uid: 0,
                gid: 0,
            },
        ))
        .node()
    });
    cluster
        .submit(S, &publish(None, Some(Published::Nameless(old))))
        .unwrap();
    cluster.write(S, old, text("changed")).unwrap();
    let nameless = || Some(Published::Nameless(file));
    assert_eq!(
        cluster.submit(S, &publish(Some((old, 0)), nameless())),
        Err(OpError::Errno(Errno::Busy))
    );
    let across = publish(Some((old, 1)), new(Default::default()));
    assert_eq!(cluster.submit(S, &across), Err(OpError::Errno(Errno::Malformed)));
    cluster.submit(S, &publish(Some((old, 1)), nameless())).unwrap();
    assert_eq!((cluster.lookup(ROOT, "f"), cluster.attr(file).nlink), (Some(file), 1));
    cluster.check();
    assert_eq!(
        cluster.submit(S, &publish(Some((file, 1)), None)),
        Err(OpError::Errno(Errno::Busy))
    );
    cluster.submit(S, &publish(Some((file, 0)), None)).unwrap();
    assert_eq!(cluster.lookup(ROOT, "f"), None);
    cluster.check();
}

#[test]
fn names_come_in_their_order_within_a_prefix() {
    let mut cluster = cluster();
    for name in ["b", "ab", "a", "c", "a-", "ba"] {
        cluster.mkfile(S, ROOT, name);
    }
    let page = |prefix, from, limit| {
        let (entries, end) = sorted(&cluster, prefix, from, limit);
        (
            entries
                .iter()
                .map(|entry| String::from_utf8_lossy(&entry.name))
                .collect::<Vec<_>>()
                .join(" "),
            end,
        )
    };
    assert_eq!(page("", "", 4), ("a a- ab b".into(), false));
    assert_eq!(page("a", "a\0", 4), ("a- ab".into(), true));
    assert_eq!(page("b", "a", 4), ("b ba".into(), true));
    assert_eq!(page("a", "b", 4), (String::new(), true));
}
