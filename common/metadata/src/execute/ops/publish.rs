//! Gives a name to a finished file, or takes it away, under a condition.
//!
//! The condition is that the name still has the target that the client expects, or is still free. `publish_new` creates
//! the file in the same update, in one group. `check_publish` and `apply_publish` may involve several groups: they link
//! a file that was created without a name, or only remove the name.

use multicast::ids::SessionId;

use super::entry::stale_name;
use super::link::unlinked;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::wire::contribution::{Contribution, ParentFacts, Rank};
use crate::wire::op::XattrCondition;
use crate::wire::outcome::{Done, Errno};
use crate::wire::publish::{NewContent, Publish, Replaced};
use crate::wire::types::{Attr, NodeRef, TimeNs};

impl Namespace<'_> {
    pub(crate) fn check_publish(&self, publish: &Publish, part: &mut Contribution) -> Result<(), Error> {
        if publish.parent.home == self.group {
            let dir = note(&mut part.refusals, self.check_expected_name(publish))?;
            part.facts.parents.extend(dir.as_ref().map(ParentFacts::of));
        }
        if let Some(replaced) = publish.replaced.filter(|replaced| replaced.node.home == self.group) {
            part.facts
                .nodes
                .extend(note(&mut part.refusals, self.check_replaced(replaced))?);
        }
        if let Some(node) = publish.nameless().filter(|node| node.home == self.group) {
            part.facts
                .nodes
                .extend(note(&mut part.refusals, self.check_linkable(node))?);
        }
        Ok(())
    }

    /// Checks that the name has the expected target, or is free if none is expected. Returns the directory.
    pub(super) fn check_expected_name(
        &self,
        Publish {
            parent, name, replaced, ..
        }: &Publish,
    ) -> OpResult<Attr> {
        let dir = self.directory(*parent)?;
        let found = self.dirent(parent.ino, name)?.map(|row| row.node);
        match found == replaced.map(|replaced| replaced.node) {
            true => Ok(dir.attr),
            false => Err(stale_name(parent.ino, name, found)),
        }
    }

    pub(super) fn check_replaced(&self, replaced: Replaced) -> OpResult<Attr> {
        let attr = self.check_removable(replaced.node)?;
        match replaced.data_version.is_none_or(|version| version == attr.data_version) {
            true => Ok(attr),
            false => Err(EarlyExit::errno(Rank::Limit, Errno::Busy)),
        }
    }

    pub(crate) fn apply_publish(
        &mut self,
        publish: &Publish,
        session: SessionId,
        agreement: &Agreement,
    ) -> Result<Option<Done>, Error> {
        let Publish {
            parent, name, replaced, ..
        } = publish;
        let attr_of = |node: NodeRef| agreement.facts.node(node.ino).cloned();
        match (publish.nameless().and_then(attr_of), replaced) {
            // A contribution lacks the attributes that its group owes.
            _ if publish.nodes().any(|node| attr_of(node).is_none()) => Ok(None),
            (Some(file), _) => {
                let file = self.put_linked(file, agreement.time)?;
                let old = replaced.and_then(|replaced| attr_of(replaced.node));
                self.put_name(agreement.time, session, publish, file, old).map(Some)
            }
            // Without a file, the operation only removes the name.
            (None, Some(Replaced { node, keep_open, .. })) => {
                self.apply_remove(*parent, name, *node, session, keep_open.then_some(session), agreement)
            }
            (None, None) => Ok(None),
        }
    }

    pub(crate) fn publish_new(&mut self, now: TimeNs, session: SessionId, publish: &Publish) -> OpResult<Done> {
        if let Some(imported) = publish.imported() {
            return self.publish_import(now, session, publish, imported);
        }
        let content = publish
            .new_content()
            .ok_or_else(|| EarlyExit::errno(Rank::Malformed, Errno::Malformed))?;
        let dir = self.check_expected_name(publish)?;
        let old = publish
            .replaced
            .map(|replaced| self.check_replaced(replaced))
            .transpose()?;
        let node = self.create_complete(now, &dir, content)?;
        // This comes last: the replaced file may become an orphan, and a refusal would not undo the notices of that.
        Ok(self.put_name(now, session, publish, self.owned_inode(node.ino)?.attr, old)?)
    }

    /// Creates a file with its content and its final attributes. The caller must give it its name in `dir`.
    pub(super) fn create_complete(&mut self, now: TimeNs, dir: &Attr, content: &NewContent) -> OpResult<NodeRef> {
        let node = self.create_filled(now, dir, content)?;
        self.set_attr(now, node, &content.attributes.set)?;
        for (name, value) in content.attributes.xattrs_of(&self.owned_inode(node.ino)?.attr) {
            self.set_xattr(now, node, &name, &value, XattrCondition::Any)?;
        }
        Ok(node)
    }

    /// This group's part of passing the name from `old` to `file`.
    pub(super) fn put_name(
        &mut self,
        now: TimeNs,
        session: SessionId,
        Publish {
            parent, name, replaced, ..
        }: &Publish,
        file: Attr,
        mut old: Option<Attr>,
    ) -> Result<Done, Error> {
        match old {
            _ if parent.home != self.group => {}
            Some(_) => self.replace_entry(parent.ino, name, file.node(), 0, now)?,
            None => self.insert_entry(parent.ino, name, file.node(), 0, now)?,
        }
        if let (Some(old), Some(replaced)) = (&mut old, replaced) {
            unlinked(old, self.touch(now));
            if old.home == self.group {
                self.put_unlinked(old, session, replaced.keep_open.then_some(session))?;
            }
        }
        Ok(Done::Renamed {
            attr: Box::new(file),
            target: old.map(Box::new),
            directories: Vec::new(),
        })
    }
}
