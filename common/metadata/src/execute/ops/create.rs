//! open(2) with `O_CREAT`, mkdir(2), symlink(2), mknod(2).
//!
//! A new inode may live in another group than its directory. In `check_create` the directory's group contributes what
//! the inode inherits, and the inode's group its number. In `apply_create` both compute the same attributes from that,
//! and each writes its own rows. The other ways to create an inode involve only one group.

use bytes::Bytes;
use multicast::ids::{GroupId, SessionId};
use multicast::levels::{ACL_LEVEL, COPIES_LEVEL};

use super::xattr::stored_bytes;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::rows::{self, keys};
use crate::wire::acl::{self, Acl, InheritedAcls};
use crate::wire::birth::Birth;
use crate::wire::contribution::{Contribution, Inherited, ParentFacts, Rank};
use crate::wire::copies::{InodePolicy, POLICY_XATTR};
use crate::wire::op::{FsOp, NewNode, UNMASKED};
use crate::wire::outcome::{Done, Errno, Fact};
use crate::wire::publish::NewContent;
use crate::wire::subvolume::{Amount, Label};
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};
use crate::wire::values::InodeRow;

const SET_GROUP_ID: u16 = 0o2000;

impl Namespace<'_> {
    pub(crate) fn check_create(&self, op: &FsOp, part: &mut Contribution) -> Result<(), Error> {
        let FsOp::Create {
            parent,
            name,
            node,
            mode,
            home,
            ..
        } = op
        else {
            return Ok(());
        };
        if parent.home == self.group {
            let checked = self.check_new_entry(*parent, name, node, *mode, *home);
            if let Some((facts, inherited)) = note(&mut part.refusals, checked)? {
                part.facts.parents.push(facts);
                part.inherited = inherited;
            }
        }
        if *home == self.group && part.refusals.is_empty() {
            // Across groups, the number must stay free until the command executes. So it comes from a counter that the
            // command has locked, and not from the group's running counter.
            let ino = if parent.home == self.group {
                InodeId::new(self.group, self.counters()?.inode_last + 1)
            } else {
                self.next_birth(node.shard(parent.ino, name))?.inode(self.group)
            };
            part.facts.fresh = Some(ino);
        }
        Ok(())
    }

    /// Creates a file that its client has opened already, with its content.
    pub(crate) fn create_written(&mut self, now: TimeNs, session: SessionId, op: &FsOp) -> OpResult<Done> {
        let FsOp::CreateWritten {
            parent,
            name,
            ino,
            mode,
            changes,
            ..
        } = op
        else {
            return Err(EarlyExit::errno(Rank::Malformed, Errno::Malformed));
        };
        let (dir, inherited) = self.check_new_entry(*parent, name, &NewNode::File, *mode, parent.home)?;
        // The client has taken `ino` from the numbers that are reserved for its session.
        self.use_number(session, *ino)?;
        let mut attr =
            new_attr(op, *ino, &dir, now).ok_or_else(|| EarlyExit::errno(Rank::Malformed, Errno::Malformed))?;
        let xattrs = inherit(&mut attr, &inherited);
        let entry = NodeRef {
            ino: *ino,
            kind: attr.kind,
            home: attr.home,
        };
        self.insert_entry(parent.ino, name, entry, 0, now)?;
        self.account(&attr, Amount::INODE)?;
        let mut row = self.put_xattrs(InodeRow::new(attr), xattrs)?;
        if !changes.is_empty() {
            self.detach_for_write(&mut row, changes)?;
            row = self.put_content(now, row, 0, changes, 0)?;
        }
        self.put_new(keys::inode(*ino), rows::encode(&row))?;
        Ok(Done::node(row.attr))
    }

    /// Creates a file without a name, as an orphan that only this session holds.
    pub(crate) fn create_nameless(&mut self, now: TimeNs, session: SessionId, op: &FsOp) -> OpResult<Done> {
        let FsOp::CreateNameless { parent, mode, .. } = op else {
            return Err(EarlyExit::errno(Rank::Malformed, Errno::Malformed));
        };
        // An unknown session would never release the orphan.
        if self.store.get(&keys::session(session))?.is_none() {
            return Err(EarlyExit::errno(Rank::Limit, Errno::Invalid));
        }
        let dir = self.directory(*parent)?.attr;
        let inherited = self.inherited(&dir)?;
        // `UNMASKED` says that the client has left out the umask because of a default ACL. That ACL is gone, so the
        // client must ask again.
        if inherited.default_acl.is_none() && mode & UNMASKED != 0 {
            return Err(EarlyExit::again());
        }
        let ino = InodeId::new(self.group, self.counters()?.inode_last + 1);
        self.check_room_for_inode(&dir)?;
        let facts = ParentFacts::of(&dir);
        let mut attr =
            new_attr(op, ino, &facts, now).ok_or_else(|| EarlyExit::errno(Rank::Malformed, Errno::Malformed))?;
        let xattrs = inherit(&mut attr, &inherited);
        attr.nlink = 0;
        self.note_number(ino)?;
        self.account(&attr, Amount::INODE)?;
        // In a file, a `cookie_last` of zero means that it has never had a name, and so may still be linked.
        let row = InodeRow {
            cookie_last: 0,
            ..self.put_xattrs(InodeRow::new(attr), xattrs)?
        };
        self.put_new(keys::inode(ino), rows::encode(&row))?;
        self.put_new(keys::of_inode(keys::ORPHAN, ino), rows::encode(&vec![session]))?;
        Ok(Done::node(row.attr))
    }

    /// Creates a file with its content. The caller must give it its one name in `dir`.
    pub(super) fn create_filled(&mut self, now: TimeNs, dir: &Attr, content: &NewContent) -> OpResult<NodeRef> {
        let NewContent {
            mode, umask, uid, gid, ..
        } = *content;
        self.check_room_for_inode(dir)?;
        let inherited = self.inherited(dir)?;
        let mode = if inherited.default_acl.is_some() {
            mode
        } else {
            mode & !umask
        };
        let ino = InodeId::new(self.group, self.counters()?.inode_last + 1);
        let as_if = FsOp::CreateNameless {
            parent: dir.node(),
            mode,
            uid,
            gid,
        };
        let mut attr = new_attr(&as_if, ino, &ParentFacts::of(dir), now)
            .ok_or_else(|| EarlyExit::errno(Rank::Malformed, Errno::Malformed))?;
        let xattrs = inherit(&mut attr, &inherited);
        self.note_number(ino)?;
        self.account(&attr, Amount::INODE)?;
        let row = self.put_xattrs(InodeRow::new(attr), xattrs)?;
        let row = self.put_content(now, row, 0, &content.changes, 0)?;
        self.put_new(keys::inode(ino), rows::encode(&row))?;
        Ok(row.attr.node())
    }

    /// Creates a symbolic link with the owner of `content`. The caller must give it its name in `dir`.
    pub(super) fn create_symlink(
        &mut self,
        now: TimeNs,
        dir: &Attr,
        target: &Bytes,
        content: &NewContent,
    ) -> OpResult<NodeRef> {
        self.check_room_for_inode(dir)?;
        let ino = InodeId::new(self.group, self.counters()?.inode_last + 1);
        let as_if = FsOp::Create {
            parent: dir.node(),
            name: Bytes::new(),
            node: NewNode::Symlink { target: target.clone() },
            mode: 0o777,
            uid: content.uid,
            gid: content.gid,
            home: self.group,
        };
        let attr = new_attr(&as_if, ino, &ParentFacts::of(dir), now)
            .ok_or_else(|| EarlyExit::errno(Rank::Malformed, Errno::Malformed))?;
        let node = attr.node();
        self.note_number(ino)?;
        self.account(&attr, Amount::INODE)?;
        self.put_new(keys::of_inode(keys::SYMLINK, ino), rows::encode(target))?;
        self.put_new(keys::inode(ino), rows::encode(&InodeRow::new(attr)))?;
        Ok(node)
    }

    /// Creates a character device 0/0, which overlayfs reads as a deleted name.
    pub(super) fn create_whiteout(&mut self, now: TimeNs, uid: u32, gid: u32, label: Label) -> Result<NodeRef, Error> {
        let node = NodeRef {
            ino: InodeId::new(self.group, self.counters()?.inode_last + 1),
            kind: FileKind::CharDevice,
            home: self.group,
        };
        let times = Attr {
            atime: now,
            mtime: now,
            ctime: now,
            btime: now,
            ..Attr::blank(node)
        };
        self.note_number(node.ino)?;
        let attr = Attr {
            mode: 0,
            uid,
            gid,
            ..times
        }
        .labelled(label);
        self.account(&attr, Amount::INODE)?;
        self.put_new(keys::inode(node.ino), rows::encode(&InodeRow::new(attr)))?;
        Ok(node)
    }

    /// Checks that the entry can be created, with the mode `asked` and its inode in the group `home`. Also returns what
    /// the new inode inherits.
    fn check_new_entry(
        &self,
        parent: NodeRef,
        name: &[u8],
        node: &NewNode,
        asked: u16,
        home: GroupId,
    ) -> OpResult<(ParentFacts, Inherited)> {
        let dir = self.directory(parent)?;
        self.check_free(parent.ino, name)?;
        let Attr { ino, placement, .. } = dir.attr;
        if node.placement().is_none() && placement != home {
            return Err(EarlyExit::stale(Fact::Placement { dir: ino, placement }));
        }
        let is_symlink = matches!(node, NewNode::Symlink { .. });
        let inherited = if is_symlink {
            Inherited::default()
        } else {
            self.inherited(&dir.attr)?
        };
        // As in `create_nameless`: the client's mode relies on a default ACL that is gone.
        if inherited.default_acl.is_none() && asked & UNMASKED != 0 && self.level >= ACL_LEVEL {
            return Err(EarlyExit::again());
        }
        if matches!(node, NewNode::Subvolume { .. }) && dir.attr.label().is_subvolume() {
            return Err(EarlyExit::errno(Rank::Kind, Errno::NotSupported));
        }
        if dir.attr.label().is_encrypted() && matches!(node, NewNode::Subvolume { label, .. } if !label.is_encrypted())
        {
            return Err(EarlyExit::errno(Rank::Kind, Errno::NotPermitted));
        }
        self.check_room_for_inode(&dir.attr)?;
        Ok((ParentFacts::of(&dir.attr), inherited))
    }

    fn inherited(&self, dir: &Attr) -> Result<Inherited, Error> {
        if dir.xattrs == 0 || self.level < ACL_LEVEL {
            return Ok(Inherited::default());
        }
        let default_acl = self.store.get(&keys::xattr(dir.ino, acl::DEFAULT))?.map(Bytes::from);
        Ok(Inherited {
            default_acl,
            policy: self.policy_xattr(dir)?,
        })
    }

    /// Writes a new inode's inherited xattrs, and counts their bytes in its row.
    fn put_xattrs(&mut self, mut row: InodeRow, xattrs: Xattrs) -> Result<InodeRow, Error> {
        for (name, value) in xattrs {
            row.xattr_bytes += stored_bytes(name, &value);
            self.put_new(keys::xattr(row.attr.ino, name), value)?;
        }
        Ok(row)
    }

    pub(crate) fn apply_create(&mut self, op: &FsOp, agreement: &Agreement) -> Result<Option<Done>, Error> {
        let FsOp::Create {
            parent,
            name,
            node,
            home,
            ..
        } = op
        else {
            return Ok(None);
        };
        let (Some(ino), Some(dir)) = (agreement.facts.fresh, agreement.facts.parent(parent.ino)) else {
            return Ok(None);
        };
        let Some(mut attr) = new_attr(op, ino, dir, agreement.time) else {
            return Ok(None);
        };
        let Inherited { default_acl, policy } = agreement.inherited.clone();
        let default_acl = default_acl.filter(|_| agreement.level >= ACL_LEVEL);
        let xattrs = inherit(
            &mut attr,
            &Inherited {
                default_acl,
                policy: policy.filter(|_| agreement.level >= COPIES_LEVEL),
            },
        );

        if parent.home == self.group {
            let links = i32::from(attr.kind == FileKind::Directory);
            let entry = NodeRef {
                ino,
                kind: attr.kind,
                home: *home,
            };
            self.insert_entry(parent.ino, name, entry, links, agreement.time)?;
        }
        if *home == self.group {
            self.note_number(ino)?;
            let row = self.put_xattrs(InodeRow::new(attr.clone()), xattrs)?;
            self.put_new(keys::inode(ino), rows::encode(&row))?;
            if let NewNode::Symlink { target } = node {
                self.put_new(keys::of_inode(keys::SYMLINK, ino), rows::encode(target))?;
            }
            self.account(&attr, Amount::INODE)?;
        }
        // The directory's group has checked the quota, so it passes one inode of its share to the inode's group.
        if *home != parent.home {
            self.carry(
                dir.label,
                if *home == self.group {
                    Amount::INODE
                } else {
                    -Amount::INODE
                },
            )?;
        }
        Ok(Some(Done::node(attr)))
    }

    /// Records that an inode number is in use, by advancing the counter that it came from.
    pub(super) fn note_number(&mut self, ino: InodeId) -> Result<(), Error> {
        if let Some(birth) = Birth::of_inode(ino) {
            return self.note_birth(birth);
        }
        let mut counters = self.counters()?;
        // A journal's numbers were counted when they were set aside.
        if ino != InodeId::new(self.group, counters.inode_last + 1) {
            return Ok(());
        }
        counters.inode_last += 1;
        self.put_counters(&counters)
    }
}

impl FsOp {
    /// The file that a [`FsOp::CreateWritten`] makes, before anything is written to it, in a directory that is as
    /// `parent` says. `None` for other updates.
    #[must_use]
    pub fn newborn(&self, parent: &Attr, now: TimeNs) -> Option<Attr> {
        let FsOp::CreateWritten { ino, .. } = self else {
            return None;
        };
        new_attr(self, *ino, &ParentFacts::of(parent), now)
    }
}

/// Names and values.
type Xattrs = Vec<(&'static [u8], Vec<u8>)>;

/// Applies the directory's default ACL and data policy to a new inode. The result is the same in every group.
fn inherit(attr: &mut Attr, inherited: &Inherited) -> Xattrs {
    let mut xattrs = Xattrs::new();
    if let Some(Ok(list)) = inherited.default_acl.as_ref().map(|list| Acl::decode(list)) {
        let InheritedAcls { mode, lists } = list.inherit(attr.mode, attr.kind == FileKind::Directory);
        (attr.mode, xattrs) = (mode, lists);
    }
    if let (Some(policy), FileKind::File | FileKind::Directory) = (&inherited.policy, attr.kind) {
        attr.set_waits_for_copies(InodePolicy::decode(policy).is_ok_and(|policy| policy.sync > 0));
        xattrs.push((POLICY_XATTR, policy.to_vec()));
    }
    attr.xattrs = xattrs.len() as u32;
    xattrs
}

/// The new inode: the same in every group.
fn new_attr(op: &FsOp, ino: InodeId, parent: &ParentFacts, now: TimeNs) -> Option<Attr> {
    let (node, mode, uid, gid, home) = match op {
        FsOp::Create {
            node,
            mode,
            uid,
            gid,
            home,
            ..
        } => (node, mode, uid, gid, home),
        FsOp::CreateWritten {
            parent, mode, uid, gid, ..
        }
        | FsOp::CreateNameless { parent, mode, uid, gid } => (&NewNode::File, mode, uid, gid, &parent.home),
        _ => return None,
    };
    let (kind, rdev, size) = match node {
        NewNode::File => (FileKind::File, 0, 0),
        NewNode::Directory { .. } | NewNode::Subvolume { .. } | NewNode::Resharded { .. } => {
            (FileKind::Directory, 0, 0)
        }
        NewNode::Symlink { target } => (FileKind::Symlink, 0, target.len() as u64),
        NewNode::Fifo => (FileKind::Fifo, 0, 0),
        NewNode::Socket => (FileKind::Socket, 0, 0),
        NewNode::CharDevice { rdev } => (FileKind::CharDevice, *rdev, 0),
        NewNode::BlockDevice { rdev } => (FileKind::BlockDevice, *rdev, 0),
    };
    let directory = kind == FileKind::Directory;
    let inherits_group = parent.mode & SET_GROUP_ID != 0;
    let inherited_bit = if inherits_group && directory { SET_GROUP_ID } else { 0 };
    let attr = Attr {
        ino,
        kind,
        mode: mode & 0o7777 | inherited_bit,
        nlink: if directory { 2 } else { 1 },
        uid: *uid,
        gid: if inherits_group { parent.gid } else { *gid },
        rdev,
        size,
        allocated: 0,
        atime: now,
        mtime: now,
        ctime: now,
        btime: now,
        home: *home,
        placement: *home,
        parent: directory.then_some(parent.ino),
        data_version: 0,
        xattrs: 0,
    };
    Some(match node {
        NewNode::Subvolume { label, .. } => attr.into_subvolume_root(*label),
        _ => attr.labelled(parent.label),
    })
}
