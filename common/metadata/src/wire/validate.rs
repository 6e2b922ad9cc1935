//! Stateless validation of operations, and the limits on their size.

use std::collections::BTreeMap;

use multicast::ids::GroupId;

use crate::wire::access::{AccessChange, is_machine_name};
use crate::wire::birth::Birth;
use crate::wire::compaction::{MovedRange, RANGES_MAX, REWRITES_MAX, Rewrite};
use crate::wire::copies::{InodePolicy, PolicyChange, REASON_BYTES_MAX, REGIONS_MAX, TASKS_MAX};
use crate::wire::history::{CatalogChange, SNAPSHOTS_MAX, is_snapshot_name};
use crate::wire::imports::{ITEMS_MAX, ImportChange, ImportedContent};
use crate::wire::journal::{ENTRIES_MAX, REQUESTED_MAX, REQUESTS_MAX};
use crate::wire::moves;
use crate::wire::op::{Ancestor, Change, FsOp, NewNode, RenameMode, SetAttr};
use crate::wire::outcome::Errno;
use crate::wire::publish::{FinalAttributes, Publish, Published, STAMP_BYTES_MAX};
use crate::wire::types::{
    BlobRef, FILE_BYTES_MAX, FileKind, InodeId, NAME_BYTES_MAX, NodeRef, SYMLINK_BYTES_MAX, SourceObject, Tag,
};

/// Most changes of one write.
pub const CHANGES_MAX: usize = 4096;
/// Most ancestors that one rename names.
pub const ANCESTORS_MAX: usize = 4096;
/// Most inodes released or read, or blobs collected, by one update.
pub const BATCH_MAX: usize = 1024;
/// Longest xattr name, in bytes.
pub const XATTR_NAME_BYTES_MAX: usize = 255;
/// Longest xattr value, in bytes.
pub const XATTR_VALUE_BYTES_MAX: usize = 64 << 10;
/// Most xattrs of one inode.
pub const XATTRS_MAX: u32 = 1024;
/// All xattrs of one inode, names and values, in bytes.
pub const XATTRS_BYTES_MAX: u32 = 256 << 10;

/// Longest topology document, in bytes: enough for a few thousand nodes.
pub const TOPOLOGY_BYTES_MAX: usize = 512 << 10;

/// Refuses operations that are invalid in any state.
pub(crate) fn validate(op: &FsOp) -> Result<(), Errno> {
    match op {
        FsOp::Create {
            parent,
            name,
            node,
            home,
            ..
        } => {
            directory(*parent)?;
            entry_name(name)?;
            new_node(node)?;
            match node {
                _ if node.placement().is_some_and(|placement| placement != *home) => Err(Errno::Malformed),
                NewNode::Subvolume { label, .. } if !label.is_valid() => Err(Errno::Malformed),
                _ => Ok(()),
            }
        }
        FsOp::CreateWritten {
            parent,
            name,
            ino,
            changes,
            ..
        } => {
            directory(*parent)?;
            entry_name(name)?;
            // The number must be from the directory's group, and not from the range of creates across groups.
            if ino.birth_group() != parent.home || Birth::of_inode(*ino).is_some() {
                return Err(Errno::Malformed);
            }
            content(changes)
        }
        FsOp::Link { parent, name, .. } | FsOp::Unlink { parent, name, .. } | FsOp::Rmdir { parent, name, .. } => {
            directory(*parent)?;
            entry_name(name)
        }
        FsOp::Rename {
            from_parent,
            from_name,
            to_parent,
            to_name,
            ..
        } => {
            directory(*from_parent)?;
            directory(*to_parent)?;
            entry_name(from_name)?;
            entry_name(to_name)?;
            rename_chains(op).map(|_| ()).ok_or(Errno::Malformed)
        }
        FsOp::Register(change) => change
            .next
            .as_ref()
            .is_none_or(|record| record.subject() == change.subject)
            .then_some(())
            .ok_or(Errno::Malformed),
        FsOp::Access(change) => match &**change {
            AccessChange::Join { name, .. } if !is_machine_name(name) => Err(Errno::Invalid),
            _ => Ok(()),
        },
        FsOp::Publish(op) => publish(op),
        FsOp::Import { home, change } => import_change(*home, change),
        FsOp::SetAttr { set, .. } => match set.size {
            Some(size) if size > FILE_BYTES_MAX => Err(Errno::FileTooBig),
            _ => Ok(()),
        },
        FsOp::WriteAndSet {
            set: SetAttr { size: Some(_), .. },
            ..
        } => Err(Errno::Malformed),
        FsOp::Write { changes, .. } | FsOp::WriteAndSet { changes, .. } => content(changes),
        FsOp::SetXattr { name, value, .. } => xattr(name, value.len()),
        FsOp::RemoveXattr { name, .. } => xattr_name(name),
        FsOp::Lock { range, .. } => {
            if range.start > range.end {
                return Err(Errno::Invalid);
            }
            Ok(())
        }
        FsOp::ReleaseOrphans { inodes, .. } => batch(inodes.len()),
        FsOp::Accessed { files, .. } => batch(files.len()),
        FsOp::Compacted { files, .. } => batch(files.len()),
        FsOp::Rewrite(moved) => rewrite(moved),
        FsOp::RewriteMany { home, rewrites, .. } => {
            let ranges: usize = rewrites.iter().map(|one| one.ranges.len()).sum();
            let is_at_home = |one: &Rewrite| one.node.home == *home;
            if rewrites.len() > REWRITES_MAX || ranges > RANGES_MAX || !rewrites.iter().all(is_at_home) {
                return Err(Errno::Malformed);
            }
            rewrites.iter().try_for_each(rewrite)
        }
        FsOp::CreateNameless { parent, .. } => directory(*parent),
        FsOp::Collected { blobs, .. } => batch(blobs.len()),
        FsOp::SetTopology { document, .. } if document.len() > TOPOLOGY_BYTES_MAX => Err(Errno::TooBig),
        FsOp::SetPlacement { dir, .. } | FsOp::Unprotect { dir } => directory(*dir),
        FsOp::Ledger { label, .. } | FsOp::Share { label, .. } => {
            label.is_valid().then_some(()).ok_or(Errno::Malformed)
        }
        FsOp::StageMove { dir, to, .. } => {
            directory(*dir)?;
            if dir.home == *to { Err(Errno::Invalid) } else { Ok(()) }
        }
        FsOp::Batch(batch) => {
            let fits = batch.entries.len() <= ENTRIES_MAX
                && batch.requests.len() <= REQUESTS_MAX
                && batch
                    .requests
                    .iter()
                    .all(|request| request.inodes.len() <= REQUESTED_MAX);
            if fits { Ok(()) } else { Err(Errno::Malformed) }
        }
        FsOp::SetData { regions, .. }
        | FsOp::Policy {
            change: PolicyChange::Replace { regions, .. } | PolicyChange::Pin { expected: regions, .. },
            ..
        } => policy_regions(regions),
        FsOp::Policy {
            change: PolicyChange::Suspend { regions, .. },
            ..
        } => policy_regions(&Vec::from_iter(regions.0.keys().copied())),
        FsOp::Policy {
            change: PolicyChange::Covered(entries),
            ..
        } => (entries.len() <= TASKS_MAX).then_some(()).ok_or(Errno::Malformed),
        FsOp::Policy {
            change: PolicyChange::BucketReplaced(_) | PolicyChange::NewBucket { .. },
            ..
        } => Ok(()),
        FsOp::Policy {
            home,
            change: PolicyChange::Unregistered(entry),
        } => {
            if entry.parent.home == *home {
                Ok(())
            } else {
                Err(Errno::Malformed)
            }
        }
        FsOp::Policy {
            change: PolicyChange::Source(change),
            ..
        } => (1..=SourceObject::SOURCE_BYTES_MAX)
            .contains(&change.source.len())
            .then_some(())
            .ok_or(Errno::Malformed),
        FsOp::SetInodeData { node, policy, .. } => inode_policy(*node, policy),
        FsOp::SkipVolume { inode, policy } => {
            let is_well_formed = inode.names.is_empty() || moves::is_well_formed(std::slice::from_ref(inode));
            if !is_well_formed || !policy.skips_volume {
                return Err(Errno::Malformed);
            }
            for (parent, name) in &inode.names {
                directory(*parent)?;
                entry_name(name)?;
            }
            inode_policy(inode.node, policy)
        }
        FsOp::Missing { blobs, .. } => {
            let fits = blobs.len() <= TASKS_MAX && blobs.iter().all(BlobRef::is_valid);
            if fits { Ok(()) } else { Err(Errno::Malformed) }
        }
        FsOp::Replicate { reports, claim, .. } => {
            let fits = reports.len() <= TASKS_MAX
                && reports
                    .iter()
                    .flat_map(|report| &report.failure)
                    .all(|reason| reason.len() <= REASON_BYTES_MAX)
                && claim.is_none_or(|claim| claim.lasts_ms > 0);
            if fits { Ok(()) } else { Err(Errno::Malformed) }
        }
        FsOp::Catalog(CatalogChange::Snapshot { name, .. }) if !is_snapshot_name(name) => Err(Errno::Invalid),
        FsOp::Catalog(CatalogChange::BackedUp { group, groups, .. } | CatalogChange::Quiet { group, groups, .. }) => {
            let fits = groups.is_sorted_by(|a, b| a < b) && groups.contains(group) && groups.contains(&GroupId::GLOBAL);
            if fits { Ok(()) } else { Err(Errno::Malformed) }
        }
        FsOp::Retain { home, retention } => {
            let fits = retention.snapshots.len() <= SNAPSHOTS_MAX && retention.snapshots.is_sorted();
            if fits && *home != GroupId::GLOBAL {
                Ok(())
            } else {
                Err(Errno::Malformed)
            }
        }
        FsOp::CancelMove { .. } | FsOp::ReserveNumbers { .. } | FsOp::SetTopology { .. } | FsOp::Catalog(_) => Ok(()),
        FsOp::MoveInode { parent, name, node, to } => {
            directory(*parent)?;
            entry_name(name)?;
            if node.home == *to { Err(Errno::Invalid) } else { Ok(()) }
        }
        FsOp::Repair(repair) if !repair.is_well_formed() => Err(Errno::Malformed),
        FsOp::Repair(repair) => repair.names.iter().try_for_each(|entry| entry_name(&entry.name)),
        FsOp::MoveInodes { inodes, to } => {
            if !moves::is_well_formed(inodes) || inodes.iter().any(|inode| inode.node.home != inodes[0].node.home) {
                return Err(Errno::Malformed);
            }
            moves::names_of(inodes).try_for_each(|(parent, name)| directory(*parent).and(entry_name(name)))?;
            if inodes[0].node.home == *to {
                Err(Errno::Invalid)
            } else {
                Ok(())
            }
        }
    }
}

/// The chains of ancestors that a rename has to name, so that its groups can check that it creates no loop.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Chains<'a> {
    /// From the new name's directory upwards, if the source is a directory that gets another parent.
    pub(crate) source: &'a [Ancestor],
    /// From the old name's directory upwards, if an exchanged target is a directory that gets another parent: up to
    /// where it meets `source`.
    pub(crate) target: &'a [Ancestor],
    /// The rest of the target's chain, which it shares with `source`.
    pub(crate) target_rest: &'a [Ancestor],
}

/// Splits a rename's ancestors into chains. `None` unless they are exactly the required directories, each once.
pub(crate) fn rename_chains(op: &FsOp) -> Option<Chains<'_>> {
    let FsOp::Rename {
        from_parent,
        source,
        to_parent,
        target,
        mode,
        ancestors,
        ..
    } = op
    else {
        return None;
    };
    if ancestors.len() > ANCESTORS_MAX {
        return None;
    }
    let reparents = from_parent.ino != to_parent.ino;
    let mut chains = Chains::default();
    let mut rest = ancestors.as_slice();
    if reparents && source.kind == FileKind::Directory {
        (chains.source, _, rest) = chain(to_parent.ino, &[], rest)?;
    }
    let swapped = target.filter(|target| *mode == RenameMode::Exchange && target.kind == FileKind::Directory);
    if reparents && swapped.is_some() {
        (chains.target, chains.target_rest, rest) = chain(from_parent.ino, chains.source, rest)?;
    }
    rest.is_empty().then_some(chains)
}

/// Splits off the start of `ancestors` that leads from `dir` up to the root, or up to a directory of the chain `known`.
///
/// Returns that start, the part of `known` that continues it to the root, and the unused rest of `ancestors`. `None` if
/// `ancestors` does not begin with such a chain.
fn chain<'a>(
    dir: InodeId,
    known: &'a [Ancestor],
    ancestors: &'a [Ancestor],
) -> Option<(&'a [Ancestor], &'a [Ancestor], &'a [Ancestor])> {
    let places: BTreeMap<InodeId, usize> = known.iter().map(|step| step.dir.ino).zip(0..).collect();
    let mut next = dir;
    let mut len = 0;
    while next != InodeId::ROOT {
        if let Some(&place) = places.get(&next) {
            let (own, left) = ancestors.split_at(len);
            return Some((own, &known[place..], left));
        }
        let step = ancestors.get(len)?;
        if step.dir.ino != next || step.dir.kind != FileKind::Directory {
            return None;
        }
        next = step.parent;
        len += 1;
    }
    let (own, left) = ancestors.split_at(len);
    Some((own, &[], left))
}

fn directory(node: NodeRef) -> Result<(), Errno> {
    if node.kind == FileKind::Directory {
        Ok(())
    } else {
        Err(Errno::NotDirectory)
    }
}

fn entry_name(name: &[u8]) -> Result<(), Errno> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Errno::NameTooLong);
    }
    if name.is_empty() || name == b"." || name == b".." || name.iter().any(|byte| matches!(byte, 0 | b'/')) {
        return Err(Errno::Invalid);
    }
    Ok(())
}

fn xattr_name(name: &[u8]) -> Result<(), Errno> {
    if name.is_empty() || name.len() > XATTR_NAME_BYTES_MAX {
        return Err(Errno::OutOfRange);
    }
    if name.contains(&0) { Err(Errno::Invalid) } else { Ok(()) }
}

fn new_node(node: &NewNode) -> Result<(), Errno> {
    let NewNode::Symlink { target } = node else {
        return Ok(());
    };
    if target.is_empty() {
        return Err(Errno::NotFound);
    }
    if target.len() > SYMLINK_BYTES_MAX {
        return Err(Errno::NameTooLong);
    }
    if target.contains(&0) {
        Err(Errno::Invalid)
    } else {
        Ok(())
    }
}

fn publish(publish: &Publish) -> Result<(), Errno> {
    directory(publish.parent)?;
    entry_name(&publish.name)?;
    if publish.nodes().any(|node| node.kind == FileKind::Directory) {
        return Err(Errno::IsDirectory);
    }
    let replaced = publish.replaced.map(|replaced| replaced.node);
    let needs_one_group = publish.file.as_ref().is_some_and(Published::needs_one_group);
    let is_spread = publish.nodes().any(|node| node.home != publish.parent.home);
    if needs_one_group && is_spread {
        return Err(Errno::Malformed);
    }
    if let Some(imported) = publish.imported() {
        version_of_object(&imported.source, &imported.tag)?;
        if let ImportedContent::Symlink { target, content } = &imported.content {
            new_node(&NewNode::Symlink { target: target.clone() })?;
            if !content.changes.is_empty() {
                return Err(Errno::Malformed);
            }
        }
    }

    let Some(new) = publish.new_content() else {
        // The update must change something: it cannot remove no file, or replace a file with itself.
        let is_idle = publish.nameless().map(|node| node.ino) == replaced.map(|node| node.ino);
        return if is_idle { Err(Errno::Malformed) } else { Ok(()) };
    };
    let FinalAttributes { set, xattrs, stamped } = &new.attributes;
    if set.size.is_some_and(|size| size > FILE_BYTES_MAX) {
        return Err(Errno::FileTooBig);
    }
    batch(xattrs.len())?;
    xattrs.iter().try_for_each(|(name, value)| xattr(name, value.len()))?;
    stamped
        .iter()
        .try_for_each(|(name, value)| xattr(name, STAMP_BYTES_MAX + value.len()))?;
    content(&new.changes)
}

fn import_change(home: GroupId, change: &ImportChange) -> Result<(), Errno> {
    if let Some(dir) = change.directory() {
        directory(dir)?;
        if dir.home != home {
            return Err(Errno::Malformed);
        }
    }
    let is_valid = match change {
        ImportChange::Record { dir, records } => {
            for (key, record) in records {
                entry_name(&key.name)?;
                version_of_object(&record.source, &record.tag)?;
            }
            records.len() <= ITEMS_MAX && records.iter().all(|(key, _)| key.dir == dir.ino)
        }
        ImportChange::Forget(keys) => keys.len() <= ITEMS_MAX,
        ImportChange::Gathered(_) => true,
        ImportChange::Gone(blobs) => blobs.len() <= ITEMS_MAX && blobs.iter().all(BlobRef::is_valid),
        ImportChange::Returned(blobs) => blobs.len() <= ITEMS_MAX,
    };
    if is_valid { Ok(()) } else { Err(Errno::Malformed) }
}

fn version_of_object(source: &str, tag: &Tag) -> Result<(), Errno> {
    if source.len() <= SourceObject::SOURCE_BYTES_MAX && tag.len_bytes() <= Tag::BYTES_MAX {
        Ok(())
    } else {
        Err(Errno::Malformed)
    }
}

fn xattr(name: &[u8], value_bytes: usize) -> Result<(), Errno> {
    xattr_name(name)?;
    if value_bytes > XATTR_VALUE_BYTES_MAX {
        Err(Errno::TooBig)
    } else {
        Ok(())
    }
}

fn inode_policy(node: NodeRef, policy: &InodePolicy) -> Result<(), Errno> {
    policy_regions(&policy.regions)?;
    let has_content = matches!(node.kind, FileKind::File | FileKind::Directory);
    if has_content && usize::from(policy.sync) <= policy.regions.len() {
        Ok(())
    } else {
        Err(Errno::Invalid)
    }
}

fn policy_regions(regions: &[u16]) -> Result<(), Errno> {
    if regions.len() <= REGIONS_MAX && regions.is_sorted_by(|a, b| a < b) {
        Ok(())
    } else {
        Err(Errno::Malformed)
    }
}

fn rewrite(
    Rewrite {
        blob, places, ranges, ..
    }: &Rewrite,
) -> Result<(), Errno> {
    let end = |range: &MovedRange| range.offset.saturating_add(range.len.into());
    let bytes: u64 = ranges.iter().map(|range| u64::from(range.len)).sum();
    let is_valid = ranges.len() <= RANGES_MAX
        && ranges.iter().all(|range| range.len > 0 && end(range) <= FILE_BYTES_MAX)
        && ranges.is_sorted_by(|one, next| end(one) <= next.offset)
        && (ranges.is_empty() || bytes == u64::from(blob.content_len()))
        && blob.is_valid()
        && blob.slice().is_none()
        // The regions of the group's policy and of the file's, and the blob's origin.
        && places.len() <= 2 * REGIONS_MAX + 1
        && places.is_sorted_by(|one, next| one < next);
    if is_valid { Ok(()) } else { Err(Errno::Malformed) }
}

fn batch(len: usize) -> Result<(), Errno> {
    if len > BATCH_MAX { Err(Errno::Malformed) } else { Ok(()) }
}

fn content(changes: &[Change]) -> Result<(), Errno> {
    if changes.len() > CHANGES_MAX {
        return Err(Errno::Malformed);
    }
    changes.iter().try_for_each(change)
}

fn change(change: &Change) -> Result<(), Errno> {
    let (offset, len) = change.range();
    if offset.checked_add(len).is_none_or(|end| end > FILE_BYTES_MAX) {
        return Err(Errno::FileTooBig);
    }
    match change {
        Change::Tail { .. } | Change::LogFirst { .. } if len == 0 => Err(Errno::Malformed),
        Change::Inline { .. } | Change::Tail { .. } | Change::LogFirst { .. } => Ok(()),
        Change::Blob { source, .. } => {
            let end = u64::from(source.start).checked_add(len);
            let inside = end.is_some_and(|end| end <= u64::from(source.blob.content_len()));
            if len == 0 || !inside || !source.blob.is_valid() {
                Err(Errno::Malformed)
            } else {
                Ok(())
            }
        }
        Change::Hole { .. } | Change::Zero { .. } | Change::Allocate { .. } => {
            if len == 0 {
                return Err(Errno::Invalid);
            }
            Ok(())
        }
    }
}
