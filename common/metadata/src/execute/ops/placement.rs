//! Directory placement, and moves of inodes between groups.

use multicast::ids::GroupId;

use super::transfer::is_copied_alike;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::wire::contribution::Contribution;
use crate::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use crate::wire::types::{FileKind, NodeRef, TimeNs};

impl Namespace<'_> {
    pub(crate) fn set_placement(&mut self, now: TimeNs, dir: NodeRef, placement: GroupId) -> OpResult<Done> {
        let mut row = self.directory(dir)?;
        if row.attr.placement != placement {
            row.attr.placement = placement;
            self.touch(now).changed(&mut row.attr);
            self.put_inode(&row)?;
        }
        Ok(Done::node(row.attr))
    }

    pub(crate) fn check_move(
        &self,
        parent: NodeRef,
        name: &[u8],
        node: NodeRef,
        to: GroupId,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        if parent.home == self.group {
            let checked = self.directory(parent).and_then(|_| self.check_name(parent.ino, name, node));
            note(&mut part.refusals, checked)?;
        }
        if to == self.group {
            self.check_absent(node, part)?;
            let checked = self.arrived_ahead(node.ino);
            part.facts.ahead = note(&mut part.refusals, checked)?.flatten();
        }
        if node.home != self.group {
            return Ok(());
        }
        let checked = self.subject(node);
        let Some(row) = note(&mut part.refusals, checked)? else { return Ok(()) };
        if !part.refusals.is_empty() {
            return Ok(());
        }
        match self.bundle(node.ino, to)? {
            Some(bundle) => part.facts.bundle.push(bundle),
            // The inode has other names or locks, or is too big to move at once.
            None => {
                note(&mut part.refusals, Err::<(), _>(EarlyExit::stale(Fact::Attr(Box::new(row.attr)))))?;
            }
        }
        Ok(())
    }

    pub(crate) fn apply_move(
        &mut self,
        parent: NodeRef,
        name: &[u8],
        node: NodeRef,
        to: GroupId,
        agreement: &Agreement,
    ) -> Result<Outcome, Error> {
        let Some(bundle) = agreement.facts.bundle(node.ino) else { return Ok(Err(OpError::Errno(Errno::Malformed))) };
        if !is_copied_alike(bundle, agreement.facts.ahead) {
            // The groups are in different transfers, or one of them has cancelled it.
            return Ok(Err(OpError::Errno(Errno::Busy)));
        }
        let mut attr = bundle.row.attr.clone();
        attr.home = to;
        if attr.kind != FileKind::Directory {
            attr.placement = to;
        }
        if parent.home == self.group {
            self.repoint_entry(parent.ino, name, NodeRef { home: to, ..node })?;
        }
        if node.home == self.group {
            self.depart(node.ino, to, agreement.time)?;
        }
        if to == self.group {
            self.arrive(bundle, attr.clone(), agreement.time)?;
        }
        Ok(Ok(Done::node(attr)))
    }
}
