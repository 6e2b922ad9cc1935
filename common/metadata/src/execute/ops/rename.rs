//! rename(2) and renameat2(2).
//!
//! A rename involves the groups of two directories and of up to two inodes, and must execute in all of them or in none.
//! Each group first checks its own rows against what the client saw, and puts its refusals and the facts that the
//! others need into its *contribution* (`check_rename`). If no group refuses, each writes its own rows, and learns of
//! the others' only from the merged facts (`apply_rename`).
//!
//! An inode's *home* is the group that stores it. A renamed non-directory may move to the group of its new directory;
//! its rows then travel in the contribution, as a *bundle*. A directory keeps its home.

use multicast::ids::{GroupId, SessionId};
use multicast::levels::REPARENT_LEVEL;

use super::entry::stale_name;
use super::link::unlinked;
use crate::error::Error;
use crate::execute::file_time::Touch;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::wire::contribution::{Contribution, Facts, ParentFacts, Rank, Refusal};
use crate::wire::op::{Ancestor, FsOp, RenameMode};
use crate::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef};
use crate::wire::validate::rename_chains;

/// The fields of an [`FsOp::Rename`].
#[derive(Clone, Copy)]
struct Rename<'a> {
    from_parent: NodeRef,
    from_name: &'a [u8],
    source: NodeRef,
    to_parent: NodeRef,
    to_name: &'a [u8],
    target: Option<NodeRef>,
    mode: RenameMode,
    keep_open: bool,
}

impl<'a> Rename<'a> {
    fn of(op: &'a FsOp) -> Option<Self> {
        let FsOp::Rename {
            from_parent,
            from_name,
            source,
            to_parent,
            to_name,
            target,
            mode,
            keep_open,
            ..
        } = op
        else {
            return None;
        };
        Some(Rename {
            from_parent: *from_parent,
            from_name,
            source: *source,
            to_parent: *to_parent,
            to_name,
            // The expected target is irrelevant if the name must be free.
            target: target.filter(|_| *mode != RenameMode::NoReplace),
            mode: *mode,
            keep_open: *keep_open,
        })
    }

    fn reparents(&self) -> bool {
        self.from_parent.ino != self.to_parent.ino
    }

    fn exchanges(&self) -> bool {
        self.mode == RenameMode::Exchange
    }

    /// Both names stand for the same inode: nothing happens.
    fn is_idle(&self) -> bool {
        self.target.is_some_and(|target| target.ino == self.source.ino)
    }

    /// Files and directories do not replace each other.
    fn check_kinds(&self) -> OpResult<()> {
        let Some(target) = self.target.filter(|_| !self.exchanges() && !self.is_idle()) else {
            return Ok(());
        };
        match (is_directory(self.source), is_directory(target)) {
            (true, false) => Err(EarlyExit::errno(Rank::Kind, Errno::NotDirectory)),
            (false, true) => Err(EarlyExit::errno(Rank::Kind, Errno::IsDirectory)),
            (true, true) | (false, false) => Ok(()),
        }
    }

    /// The attributes of `node` under its new name in `parent`. Every group computes the same ones.
    fn renamed(&self, node: NodeRef, parent: NodeRef, facts: &Facts, touch: Touch) -> Option<Attr> {
        let mut attr = facts.node(node.ino)?.clone();
        touch.changed(&mut attr);
        if is_directory(node) {
            attr.parent = Some(parent.ino);
        } else {
            let home = new_home(node, parent, facts);
            attr.home = home;
            attr.placement = home;
        }
        Some(attr)
    }
}

fn is_directory(node: NodeRef) -> bool {
    node.kind == FileKind::Directory
}

/// The home of a renamed non-directory: its new directory's group, if that is the placement and the inode can move in
/// one step; otherwise its old home.
fn new_home(node: NodeRef, parent: NodeRef, facts: &Facts) -> GroupId {
    let wanted = facts
        .parent(parent.ino)
        .is_some_and(|facts| facts.placement == parent.home);
    let can = facts.bundle(node.ino).is_some();
    if wanted && can { parent.home } else { node.home }
}

impl Namespace<'_> {
    /// Adds this group's refusals and facts to its contribution, `part`.
    pub(crate) fn check_rename(&self, op: &FsOp, part: &mut Contribution) -> Result<(), Error> {
        let (Some(rename), Some(chains)) = (Rename::of(op), rename_chains(op)) else {
            return Ok(());
        };
        self.check_from(&rename, part)?;
        self.check_to(&rename, part)?;
        self.check_chain(chains.source, &[], rename.source, part)?;
        if let Some(target) = rename.target {
            self.check_chain(chains.target, chains.target_rest, target, part)?;
        }
        note(&mut part.refusals, rename.check_kinds())?;
        self.check_nodes(&rename, part)?;

        // A non-directory may move to the group of its new name, which must not have that inode already.
        let exchanged = rename
            .target
            .filter(|_| rename.exchanges())
            .map(|target| (target, rename.from_parent));
        for (node, parent) in exchanged.into_iter().chain([(rename.source, rename.to_parent)]) {
            if parent.home == self.group && !is_directory(node) {
                self.check_absent(node, part)?;
            }
        }
        Ok(())
    }

    fn check_from(&self, rename: &Rename<'_>, part: &mut Contribution) -> Result<(), Error> {
        if rename.from_parent.home != self.group {
            return Ok(());
        }
        let checked = self.directory(rename.from_parent);
        let Some(dir) = note(&mut part.refusals, checked)? else {
            return Ok(());
        };
        part.facts.parents.push(ParentFacts::of(&dir.attr));
        if matches!(rename.mode, RenameMode::Whiteout { .. }) {
            note(&mut part.refusals, self.check_room_for_inode(&dir.attr))?;
        }
        let checked = self.check_name(rename.from_parent.ino, rename.from_name, rename.source);
        note(&mut part.refusals, checked)?;
        Ok(())
    }

    fn check_to(&self, rename: &Rename<'_>, part: &mut Contribution) -> Result<(), Error> {
        if rename.to_parent.home != self.group {
            return Ok(());
        }
        let checked = self.directory(rename.to_parent);
        let Some(dir) = note(&mut part.refusals, checked)? else {
            return Ok(());
        };
        part.facts.parents.push(ParentFacts::of(&dir.attr));
        let checked = self.check_target_name(rename);
        note(&mut part.refusals, checked)?;
        Ok(())
    }

    fn check_target_name(&self, rename: &Rename<'_>) -> OpResult<()> {
        let found = self.dirent(rename.to_parent.ino, rename.to_name)?.map(|row| row.node);
        match (rename.mode, found) {
            (RenameMode::NoReplace, Some(found)) => Err(EarlyExit::Refused(Refusal {
                rank: Rank::NameTaken,
                error: OpError::Exists(found),
            })),
            (RenameMode::Exchange, None) => Err(EarlyExit::errno(Rank::NameMissing, Errno::NotFound)),
            (_, found) if found == rename.target => Ok(()),
            (_, found) => Err(stale_name(rename.to_parent.ino, rename.to_name, found)),
        }
    }

    /// Checks that the local ancestors of a directory's new parent are as the client saw them, and that the chain does
    /// not contain the directory itself. `rest` is the part that is verified with the other chain.
    fn check_chain(
        &self,
        chain: &[Ancestor],
        rest: &[Ancestor],
        moved: NodeRef,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        for ancestor in chain.iter().filter(|ancestor| ancestor.dir.home == self.group) {
            let checked = self.check_ancestor(ancestor);
            note(&mut part.refusals, checked)?;
        }
        if chain.iter().chain(rest).any(|ancestor| ancestor.dir.ino == moved.ino) {
            note(
                &mut part.refusals,
                Err::<(), _>(EarlyExit::errno(Rank::Loop, Errno::Invalid)),
            )?;
        }
        Ok(())
    }

    fn check_ancestor(&self, ancestor: &Ancestor) -> OpResult<()> {
        let dir = self.directory(ancestor.dir)?;
        match dir.attr.parent {
            Some(parent) if parent == ancestor.parent => Ok(()),
            parent => {
                let parent = parent.unwrap_or(InodeId::ROOT);
                Err(EarlyExit::stale(Fact::Parent {
                    dir: ancestor.dir.ino,
                    parent,
                }))
            }
        }
    }

    fn check_nodes(&self, rename: &Rename<'_>, part: &mut Contribution) -> Result<(), Error> {
        if rename.source.home == self.group {
            let checked = self.subject(rename.source);
            if let Some(row) = note(&mut part.refusals, checked)? {
                let attr = if rename.is_idle() {
                    row.attr
                } else {
                    self.attr_for_new_name(&row)?
                };
                part.facts.nodes.push(attr);
                self.add_bundle(rename.source, rename.to_parent.home, part)?;
            }
        }
        let Some(target) = rename
            .target
            .filter(|target| target.home == self.group && !rename.is_idle())
        else {
            return Ok(());
        };
        if rename.exchanges() {
            let checked = self.subject(target);
            if let Some(row) = note(&mut part.refusals, checked)? {
                part.facts.nodes.push(self.attr_for_new_name(&row)?);
                self.add_bundle(target, rename.from_parent.home, part)?;
            }
            return Ok(());
        }
        let checked = self.check_removable(target);
        part.facts.nodes.extend(note(&mut part.refusals, checked)?);
        Ok(())
    }

    /// Contributes the rows of a non-directory whose new name is in another group, `to`, if the inode can move in one
    /// step.
    fn add_bundle(&self, node: NodeRef, to: GroupId, part: &mut Contribution) -> Result<(), Error> {
        if to == self.group || is_directory(node) || !part.refusals.is_empty() {
            return Ok(());
        }
        part.facts.bundle.extend(self.bundle(node.ino, to)?);
        Ok(())
    }

    /// Does this group's part. The flag is true if nothing had to be done, because both names have the same inode.
    pub(crate) fn apply_rename(
        &mut self,
        op: &FsOp,
        session: SessionId,
        agreement: &Agreement,
    ) -> Result<(Outcome, bool), Error> {
        let malformed = (Err(OpError::Errno(Errno::Malformed)), false);
        let Some(rename) = Rename::of(op) else {
            return Ok(malformed);
        };
        if rename.is_idle() {
            let Some(attr) = agreement.facts.node(rename.source.ino) else {
                return Ok(malformed);
            };
            let attr = Box::new(attr.clone());
            return Ok((
                Ok(Done::Renamed {
                    target: Some(attr.clone()),
                    attr,
                    directories: Vec::new(),
                }),
                true,
            ));
        }
        let Some(source) = rename.renamed(
            rename.source,
            rename.to_parent,
            &agreement.facts,
            self.touch(agreement.time),
        ) else {
            return Ok(malformed);
        };
        let done = if rename.exchanges() {
            self.apply_exchange(&rename, source, agreement)?
        } else {
            self.apply_replace(&rename, source, session, agreement)?
        };
        Ok(done.map_or(malformed, |done| (Ok(done), false)))
    }

    fn apply_replace(
        &mut self,
        rename: &Rename<'_>,
        source: Attr,
        session: SessionId,
        agreement: &Agreement,
    ) -> Result<Option<Done>, Error> {
        let target = match rename.target {
            Some(target) => match agreement.facts.node(target.ino) {
                Some(attr) => Some(attr.clone()),
                None => return Ok(None),
            },
            None => None,
        };

        // A subdirectory counts as a link of its parent: `arrives` is the link that changes parents, and `goes` is that
        // of a replaced directory.
        let arrives = i32::from(is_directory(rename.source) && rename.reparents());
        let goes = i32::from(target.as_ref().is_some_and(|attr| attr.kind == FileKind::Directory));
        if rename.from_parent.home == self.group {
            let (dir, name) = (rename.from_parent.ino, rename.from_name);
            if let RenameMode::Whiteout { uid, gid } = rename.mode {
                let whiteout =
                    self.create_whiteout(agreement.time, uid, gid, agreement.facts.label_in(rename.from_parent))?;
                self.replace_entry(dir, name, whiteout, -arrives, agreement.time)?;
            } else {
                self.remove_entry(dir, name, -arrives, agreement.time)?;
            }
        }
        if rename.to_parent.home == self.group {
            let entry = NodeRef {
                home: source.home,
                ..rename.source
            };
            let (dir, name) = (rename.to_parent.ino, rename.to_name);
            if target.is_some() {
                self.replace_entry(dir, name, entry, arrives - goes, agreement.time)?;
            } else {
                self.insert_entry(dir, name, entry, arrives, agreement.time)?;
            }
        }
        self.put_renamed(rename.source, &source, rename.reparents(), agreement)?;
        let target = match target {
            None => None,
            Some(mut attr) => {
                unlinked(&mut attr, self.touch(agreement.time));
                if rename.target.is_some_and(|target| target.home == self.group) {
                    self.put_unlinked(&attr, session, rename.keep_open.then_some(session))?;
                }
                Some(Box::new(attr))
            }
        };
        Ok(Some(Done::Renamed {
            attr: Box::new(source),
            target,
            directories: Vec::new(),
        }))
    }

    fn apply_exchange(
        &mut self,
        rename: &Rename<'_>,
        source: Attr,
        agreement: &Agreement,
    ) -> Result<Option<Done>, Error> {
        let Some(node) = rename.target else { return Ok(None) };
        let Some(target) = rename.renamed(node, rename.from_parent, &agreement.facts, self.touch(agreement.time))
        else {
            return Ok(None);
        };
        let links = if rename.reparents() {
            i32::from(is_directory(rename.source)) - i32::from(is_directory(node))
        } else {
            0
        };
        if rename.from_parent.home == self.group {
            let entry = NodeRef {
                home: target.home,
                ..node
            };
            self.replace_entry(rename.from_parent.ino, rename.from_name, entry, -links, agreement.time)?;
        }
        if rename.to_parent.home == self.group {
            let entry = NodeRef {
                home: source.home,
                ..rename.source
            };
            self.replace_entry(rename.to_parent.ino, rename.to_name, entry, links, agreement.time)?;
        }
        self.put_renamed(rename.source, &source, rename.reparents(), agreement)?;
        self.put_renamed(node, &target, rename.reparents(), agreement)?;
        let (attr, target) = (Box::new(source), Some(Box::new(target)));
        Ok(Some(Done::Renamed {
            attr,
            target,
            directories: Vec::new(),
        }))
    }

    /// Writes this group's part of a renamed inode. If the inode changes groups, its old home drops it and its new home
    /// takes in the bundle.
    fn put_renamed(&mut self, node: NodeRef, attr: &Attr, reparents: bool, agreement: &Agreement) -> Result<(), Error> {
        if attr.home != node.home {
            if node.home == self.group {
                self.depart(node.ino, attr.home, agreement.time)?;
            }
            if let Some(bundle) = agreement.facts.bundle(node.ino).filter(|_| attr.home == self.group) {
                self.arrive(bundle, attr.clone(), agreement.time)?;
                self.detach_renamed(node.ino)?;
            }
            return Ok(());
        }
        if node.home != self.group {
            return Ok(());
        }
        // A directory's entries may have changed since the verdict, so write only the fields that a rename changes. A
        // rename within one parent must not write `parent`: it has locked the name but not the parent key, so a later
        // rename may already have moved the directory.
        let mut row = self.owned_inode(node.ino)?;
        if reparents || agreement.level < REPARENT_LEVEL {
            row.attr.parent = attr.parent;
        }
        self.touch(agreement.time).changed(&mut row.attr);
        self.put_inode(&row)?;
        self.detach_renamed(node.ino)
    }
}
