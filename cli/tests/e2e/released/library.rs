//! The promised interface of the crate `fs-client`. This file stops compiling if an item goes or changes its type, so
//! only add to it. Most of its functions are never called.
#![allow(dead_code, reason = "the compiler is the test")]

use std::collections::BTreeSet;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use fs_client::{
    Attr, Bytes, Change, ChangeBatch, ChangeKind, Client, ClockToken, Condition, ConnectOptions, Cursor, Errno, Error,
    ErrorClass, Explanation, Feed, File, FileKind, GroupId, InodePolicy, InvalidCursor, InvalidToken, ListEntry,
    MoveProgress, NewFile, OpenOptions, Placed, Reader, Result, User, VectorClock,
};

/// A call gives this, and can be spawned on any thread.
fn gives<T>(_: impl Future<Output = Result<T>> + Send) {}

fn connecting(client: &Client, text: &str, path: &Path, options: ConnectOptions, user: User) {
    let _: [ConnectOptions; 2] = [ConnectOptions::new(text), ConnectOptions::new(String::new())];
    let options: ConnectOptions = options
        .identity(text)
        .identity(String::new())
        .deadline(Duration::ZERO)
        .memory(0_u64);
    let options: ConnectOptions = options.disk_cache(text, 0_u64).disk_cache(path, 0).linearizable();
    gives::<Client>(Client::from_config(text, options.clone()));
    gives::<Client>(Client::from_config(path, options));
    let _: fn(&str) -> Result<PathBuf> = Client::tenant_config;
    let _: fn(&Client, &str) -> Option<GroupId> = Client::group_id;
    let _: fn(&Client, &str) -> Option<u16> = Client::region_number;
    let _: fn(&Client, User) -> Client = Client::as_user;
    const _: User = User::new(0_u32, 0_u32);
    let _: User = user.with_groups([0_u32]).with_groups(Vec::new());
    let _: fn(&User) -> bool = User::is_root;
    gives::<()>(client.ready());
    gives::<()>(client.flush());
    gives::<()>(client.close());
}

fn names(client: &Client, path: &str, bytes: &[u8], group: Option<GroupId>) {
    gives::<Attr>(client.stat(path));
    gives::<Attr>(client.stat_bytes(bytes));
    gives::<Attr>(client.mkdir(path, 0_u16, group));
    gives::<Vec<ListEntry>>(client.read_dir(path));
    gives::<Vec<(Bytes, Attr)>>(client.list(path, bytes));
    gives::<()>(client.rename(path, path));
    gives::<()>(client.remove(path));
}

fn files(client: &Client, path: &str, bytes: &[u8], file: File) {
    const OPTIONS: [OpenOptions; 3] = [
        OpenOptions::read_only(),
        OpenOptions::write_only().create(0_u16).truncate(),
        OpenOptions::read_write().create_new(0_u16),
    ];
    gives::<File>(client.open(path, OPTIONS[0]));
    gives::<Bytes>(file.read_at(0_u64, 0_usize));
    gives::<()>(file.write_at(0_u64, bytes));
    gives::<()>(file.set_len(0_u64));
    gives::<Attr>(file.stat());
    gives::<()>(file.sync());
    gives::<()>(file.close());
    gives::<Attr>(client.write_file(path, bytes));
    gives::<Bytes>(client.read_file(path));
}

fn whole_files(client: &Client, path: &str, bytes: &[u8], mut new: NewFile, reader: &Reader) {
    gives::<NewFile>(client.new_file(path, 0_u16));
    gives::<()>(new.write(bytes));
    gives::<()>(new.append(reader));
    gives::<Attr>(new.publish(Condition::Always));
    let _: fn(&Attr) -> Condition = Condition::unchanged;
    gives::<Reader>(client.reader(path));
    let _: &Attr = reader.attr();
    gives::<Bytes>(reader.read(0_u64..1));
}

fn placement(client: &Client, path: &str, group: GroupId, policy: &InodePolicy, calls: &mut u64) {
    gives::<()>(client.set_placement(path, group));
    gives::<MoveProgress>(client.move_tree(path, group, |_: MoveProgress| *calls += 1));

    gives::<Vec<Placed>>(client.placements(0_usize));
    gives::<Explanation>(client.explain(path));
    gives::<InodePolicy>(client.policy(path));
    gives::<u64>(client.set_policy(path, policy, |_: u64, _: u64| *calls += 1));
    gives::<u64>(client.change_policy(path, |_: &InodePolicy| policy.clone(), |_: u64, _: u64| *calls += 1));
    gives::<Vec<(String, InodePolicy)>>(client.policies(0_usize));
}

fn clocks_and_feeds(client: &Client, path: &str, clock: &mut VectorClock, token: &ClockToken, feed: &mut Feed) {
    let _: fn(&Client) -> VectorClock = Client::clock;
    clock.merge(&VectorClock::new());
    gives::<()>(client.await_clock(clock));
    gives::<ClockToken>(client.clock_token());
    gives::<()>(client.await_token(token));
    gives::<Feed>(client.watch(path, None::<Cursor>));
    gives::<ChangeBatch>(feed.next());
    let _: fn(&Feed) -> Cursor = Feed::cursor;
    let _: fn(&ChangeBatch, usize) -> Cursor = ChangeBatch::cursor_after;
}

fn fields(attr: Attr, entry: ListEntry, placed: Placed, explained: Explanation, batch: ChangeBatch, change: Change) {
    let _: [u64; 4] = [attr.ino.0, attr.size, attr.allocated, attr.data_version];
    let _: [u32; 5] = [attr.nlink, attr.uid, attr.gid, attr.rdev, attr.xattrs];
    let _: [i64; 4] = [attr.atime.0, attr.mtime.0, attr.ctime.0, attr.btime.0];
    let _: [i128; 2] = [attr.accessed_ns(), attr.modified_ns()];
    let _: [GroupId; 2] = [attr.home, attr.placement];
    let _: (FileKind, u16, Option<u64>) = (attr.kind, attr.mode, attr.parent.map(|parent| parent.0));
    let _: (usize, bool, bool) = (attr.name_count(), attr.is_subvolume_root(), attr.waits_for_copies());
    let _: (u64, Bytes, Option<Box<Attr>>) = (entry.cookie, entry.name, entry.attr);
    let _: (u64, FileKind, GroupId) = (entry.dirent.ino.0, entry.dirent.kind, entry.dirent.home);
    let _: (String, GroupId, GroupId) = (placed.path, placed.placement, placed.home);
    let _: (Option<Attr>, Attr) = (explained.attr, explained.parent);
    let _: [Vec<GroupId>; 3] = [explained.lookup_groups, explained.name_groups, explained.write_groups];
    let _: (BTreeSet<Vec<u16>>, BTreeSet<u16>) = (explained.content, explained.pending);
    let _: (Vec<Change>, Cursor, ClockToken) = (batch.changes, batch.cursor, batch.token);
    let _: (ChangeKind, Bytes, FileKind) = (change.kind, change.path, change.file_kind);
    let progress = MoveProgress::default();
    let _: [u64; 4] = [progress.found, progress.done, progress.moved, progress.kept];
    let _ = InodePolicy {
        regions: Vec::<u16>::new(),
        sync: 0_u8,
        skips_volume: false,
    };
    let _ = [GroupId(0_u16), GroupId::GLOBAL];
}

/// Programs may match these without a wildcard, so no variant can be added either.
fn closed_enums(kind: FileKind, class: ErrorClass, condition: Condition) {
    use FileKind::{BlockDevice, CharDevice, Directory, Fifo, File, Socket, Symlink};
    let (File | Directory | Symlink | Fifo | CharDevice | BlockDevice | Socket) = kind;
    let (ErrorClass::Application | ErrorClass::Retry | ErrorClass::Caller | ErrorClass::Corrupt) = class;
    let (Condition::Always
    | Condition::Absent
    | Condition::Unchanged {
        ino: 0..=u64::MAX,
        data_version: 0..=u64::MAX,
    }) = condition;
}

fn open_enums(group: GroupId, text: &str, from: Bytes, error: &Error) {
    use ChangeKind::{Attributes, Content, Created, Removed, Renamed};
    let _ = [Removed, Renamed { from }, Created, Content, Attributes];
    let _: [fs_client::error::Error; 9] = [
        Error::Posix(fs_client::errno::Errno(0_i32)),
        Error::Timeout {
            group,
            elapsed_ms: 0_u64,
            why: text.to_owned(),
        },
        Error::Unreachable {
            group,
            silent_ms: 0_u64,
        },
        Error::SessionLost { group },
        Error::Overtaken { group },
        Error::AfterLoss,
        Error::Refused {
            node: text.to_owned(),
            why: text.to_owned(),
        },
        Error::Config(text.to_owned()),
        Error::Closing,
    ];
    let _ = matches!(error, Error::Data(_) | Error::Net(_));
    let _: (ErrorClass, Errno) = (error.class(), Errno::from(error));
    let _: [io::Error; 2] = [Error::from(Errno::EIO).into(), Errno::EIO.into()];
    let _: Result<(), io::Error> = Ok(());
    macro_rules! errnos {
        ($($name:ident)*) => { [$(Errno::$name),*] };
    }
    let _ = errnos! {
        E2BIG EACCES EAGAIN EBADF EBUSY EDQUOT EEXIST EFBIG EHOSTUNREACH EINTR EINVAL EIO EISDIR EMLINK ENAMETOOLONG
        ENODATA ENOENT ENOKEY ENOLCK ENOSPC ENOSYS ENOTDIR ENOTEMPTY ENXIO EOPNOTSUPP EPERM ERANGE EROFS ESTALE
        ETIMEDOUT EXDEV
    };
}

fn traits() {
    fn shared<T: Debug + Send + Sync + 'static>() {}
    fn cloned<T: Clone + Debug + Send + Sync + 'static>() {}
    fn compared<T: Clone + Debug + Eq + Send + Sync + 'static>() {}
    fn copied<T: Copy + Debug + Eq + Send + Sync + 'static>() {}
    fn key<T: Hash>() {}
    fn ordered<T: Ord>() {}
    fn error<T: std::error::Error>() {}
    fn text<T: Display + FromStr<Err = E>, E>() {}
    // A tuple has a trait if all its parts have it.
    shared::<(File, NewFile, Reader, Feed)>();
    cloned::<(Client, ConnectOptions, ChangeBatch, Error)>();
    compared::<(
        Attr,
        ListEntry,
        Placed,
        Explanation,
        InodePolicy,
        User,
        Change,
        ChangeKind,
        ClockToken,
        VectorClock,
    )>();
    copied::<(
        OpenOptions,
        Condition,
        Cursor,
        Errno,
        ErrorClass,
        FileKind,
        GroupId,
        MoveProgress,
    )>();
    copied::<(InvalidCursor, InvalidToken)>();
    key::<(Errno, FileKind, GroupId)>();
    ordered::<(ChangeKind, FileKind, GroupId)>();
    let _: (InodePolicy, VectorClock) = Default::default();
    let _ = [error::<Error>, error::<InvalidCursor>, error::<InvalidToken>];
    let _ = [text::<Cursor, InvalidCursor>, text::<ClockToken, InvalidToken>];
    let _ = (InvalidCursor, InvalidToken, Errno::EIO.to_string());
    let _ = (serde_json::from_str::<(Cursor, ClockToken, VectorClock, Attr, ListEntry, InodePolicy)>(""))
        .map(|all| serde_json::to_string(&all));
}
