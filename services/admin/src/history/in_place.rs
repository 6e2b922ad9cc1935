//! Replaces the entries of a directory that [stays](super::replaced).
//!
//! No rename crosses a subvolume's border, so the copy is built in a staging directory inside that directory. A
//! subvolume's quota is raised meanwhile. The old limits are first noted outside, where no tenant can change them and
//! where the next run finds them if this one is killed.
//!
//! A *site* is a directory that stays, which means that it keeps its inode, together with the past directory whose
//! entries it gets.

use std::collections::BTreeSet;

use cluster::progress::Counter;
use fs_client::{Bytes, Client, Errno, FileKind, Result};
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::op::{NewNode, RenameMode};
use metadata::wire::subvolume::{Account, Label, Quota};
use metadata::wire::types::NodeRef;
use serde::{Deserialize, Serialize};

use super::replaced::Site;
use super::tree_copy::{COPY, Subvolumes, TreeCopy, create, make_staging_dir};
use crate::subvolume::{quota, remove_tree};

const RENAMES_AT_ONCE: usize = 64;
/// The directory of the notes, in the staging directory beside the target.
static NOTES: Bytes = Bytes::from_static(b"quotas");

/// A quota that is raised. It is stored as the target of a symbolic link, which appears in one step.
#[derive(Serialize, Deserialize)]
struct Note {
    label: Label,
    own: Quota,
    raised: Quota,
}

/// How much a copy may take in a subvolume.
#[derive(Clone, Copy)]
pub(super) enum Room {
    /// The whole quota, beside what it replaces.
    Quota,
    /// No limit, for a source that is over that quota.
    Any,
}

/// Raises the quotas of the subvolumes among the sites, until [`lower_quotas`]. False if none needed that.
pub(super) async fn raise_quotas(
    client: &Client,
    sites: &[Site<'_>],
    staging_dir: NodeRef,
    room: Room,
) -> Result<bool> {
    let mut has_raised = false;
    let notes = create(client, staging_dir, &NOTES, NewNode::Directory { placement: None }).await?;
    for label in sites
        .iter()
        .filter(|site| site.dir.is_subvolume_root())
        .map(|site| site.dir.label())
    {
        let shares = client.shares(label).await?;
        let (own, (bytes, inodes)) = (
            shares.ledger.quota,
            Account::total(shares.accounts.values()).0.clamped(),
        );
        let raise = |limit: Option<u64>, used: u64| match room {
            Room::Quota => limit.map(|limit| limit.saturating_add(used)),
            Room::Any => None,
        };
        let raised = Quota {
            bytes: raise(own.bytes, bytes),
            inodes: raise(own.inodes, inodes),
        };
        if raised != own {
            let target = serde_json::to_vec(&Note { label, own, raised })
                .map_err(|_| Errno::EIO)?
                .into();
            create(client, notes, &label.to_string().into(), NewNode::Symlink { target }).await?;
            quota::replace(client, label, raised).await?;
            has_raised = true;
        }
    }
    Ok(has_raised)
}

/// Gives the subvolumes that are noted in a staging directory their own quotas again, unless somebody has set others
/// since.
pub(super) async fn lower_quotas(client: &Client, staging_dir: NodeRef) -> Result<()> {
    let fs = client.fs();
    let notes = match fs.names().lookup(staging_dir, &NOTES).await {
        Ok(notes) if notes.uid == 0 && !notes.label().is_subvolume() => notes.node(),
        Ok(_) | Err(Errno::ENOENT) => return Ok(()),
        Err(errno) => return Err(errno.into()),
    };
    for entry in fs
        .names()
        .list(notes)
        .await?
        .into_iter()
        .filter(|entry| entry.dirent.kind == FileKind::Symlink)
    {
        let Ok(Note { label, own, raised }) = serde_json::from_slice(&fs.attrs().read_link(entry.dirent).await?) else {
            continue;
        };
        // Also if the ledger has the own quota already: a killed run may not have told the groups.
        if [raised, own].contains(&client.shares(label).await?.ledger.quota) {
            quota::replace(client, label, own).await?;
        }
    }
    Ok(())
}

/// Builds the copy of a site's source, without the entries that stay. Returns the directory that has it.
pub(super) async fn build<'a>(client: &Client, tree: &TreeCopy<'a>, site: &Site<'a>, name: &Bytes) -> Result<NodeRef> {
    remove_tree(client, site.dir.node(), name, tree.counter()).await?;
    let staging_dir = make_staging_dir(client, site.dir.node(), name).await?;
    let subvolumes = if site.dir.label().is_subvolume() {
        Subvolumes::Never
    } else {
        Subvolumes::AsInSource
    };
    tree.copy(site.source, staging_dir, subvolumes, site.spot).await?;
    Ok(client.fs().names().lookup(staging_dir, &COPY).await?.node())
}

/// Moves the entries of `copy` into the site, each by one rename, and what the site had into `copy`.
pub(super) async fn exchange(client: &Client, site: &Site<'_>, copy: NodeRef, staging_dir: &Bytes) -> Result<()> {
    let (names, dir) = (client.fs().names(), site.dir.node());
    let list = async |dir| {
        names
            .list(dir)
            .await
            .map(|all| BTreeSet::from_iter(all.into_iter().map(|one| one.name)))
    };
    let (new, old) = (list(copy).await?, list(dir).await?);

    // A name that both have is exchanged, so that it is never missing.
    let bring = async |name: &Bytes| match names.rename((copy, name), (dir, name), RenameMode::NoReplace).await {
        Err(Errno::EEXIST) => names.rename((copy, name), (dir, name), RenameMode::Exchange).await,
        brought => brought,
    };
    stream::iter(&new)
        .map(bring)
        .buffer_unordered(RENAMES_AT_ONCE)
        .try_collect::<()>()
        .await?;

    // Then move out the names that the copy lacks, except the staging directory and the directories that stay.
    let take = async |name: &Bytes| match names.rename((dir, name), (copy, name), RenameMode::NoReplace).await {
        Err(Errno::ENOENT) => Ok(()),
        taken => taken,
    };
    let surplus = old
        .difference(&new)
        .filter(|name| *name != staging_dir && !site.spot.below(name).stays());
    Ok(stream::iter(surplus)
        .map(take)
        .buffer_unordered(RENAMES_AT_ONCE)
        .try_collect::<()>()
        .await?)
}

/// Removes the sites' staging directories, with what was replaced.
pub(super) async fn clear(client: &Client, sites: &[Site<'_>], name: &Bytes, counter: &Counter) -> Result<()> {
    for site in sites {
        remove_tree(client, site.dir.node(), name, counter).await?;
    }
    Ok(())
}
