//! The first rows of a group.

use multicast::ids::GroupId;

use crate::error::Error;
use crate::rows::store::StoreMut;
use crate::rows::{self, Counters, Volume, keys};
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, FileKind, InodeId, TimeNs};
use crate::wire::values::InodeRow;

/// The initial settings of a new volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Genesis {
    /// Most bytes of one file that live in the metadata.
    pub inline_bytes_max: u32,
    /// The root directory's owner.
    pub uid: u32,
    /// The root directory's owning group.
    pub gid: u32,
    /// The root directory's permissions.
    pub mode: u16,
    /// The root directory's times. Equal on all replicas.
    pub time: TimeNs,
    /// All blobs are encrypted. Needs a feature level of at least 5.
    pub is_encrypted: bool,
}

/// Writes the first rows of `group` into an empty store. Every group gets the volume's settings and its counters. The
/// global group also gets the root directory.
pub fn genesis(store: &mut dyn StoreMut, group: GroupId, genesis: &Genesis) -> Result<(), Error> {
    let volume = Volume {
        group,
        inline_bytes_max: genesis.inline_bytes_max,
    };
    store.put(keys::volume(), rows::encode(&volume))?;
    let mut counters = Counters::default();
    if group == GroupId::GLOBAL {
        let root = InodeRow::new(root(genesis).labelled(Label::NONE.with_encryption(genesis.is_encrypted)));
        store.put(keys::inode(InodeId::ROOT), rows::encode(&root))?;
        // The root is the only inode so far, and has taken the number 1.
        counters = Counters {
            inode_last: 1,
            inodes: 1,
            ..counters
        };
    }
    store.put(keys::counters(), rows::encode(&counters))
}

fn root(genesis: &Genesis) -> Attr {
    Attr {
        ino: InodeId::ROOT,
        kind: FileKind::Directory,
        mode: genesis.mode & 0o7777,
        nlink: 2,
        uid: genesis.uid,
        gid: genesis.gid,
        rdev: 0,
        size: 0,
        allocated: 0,
        atime: genesis.time,
        mtime: genesis.time,
        ctime: genesis.time,
        btime: genesis.time,
        home: GroupId::GLOBAL,
        placement: GroupId::GLOBAL,
        parent: Some(InodeId::ROOT),
        data_version: 0,
        xattrs: 0,
    }
}
