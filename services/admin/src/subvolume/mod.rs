//! Creates, lists and deletes subvolumes.
//!
//! A *subvolume* is a directory tree with its own totals and quota. Its number is its *label*, which each of its inodes
//! has. It may span several groups. Each group keeps its part of the usage, and its *share* of the quota, in an
//! *account*, so the totals are the sum of all groups' accounts. The *ledger*, in the global group, has the quota and
//! issues the shares.

pub mod quota;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::{Counter, Loss, Progress};
use cluster::text::{plain, plain_path};
use cluster::units::{ByteSize, TimeSpan};
use fs_client::connect::{client_failure, path_failure};
use fs_client::fs::{CreateOutcome, NewEntry, Visit, Walk};
use fs_client::{Attr, Bytes, Client, Errno, FileKind, GroupId};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use health::names::directory_path;

use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::outcome::{self, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::subvolume::{ACCOUNTS_MAX, Account, Label, LedgerChange, Quota};
use metadata::wire::types::NodeRef;
use serde::Serialize;
use tokio::time::timeout;

use crate::access;

/// A listing leaves out a group that takes longer than this for one answer.
const PATIENCE: Duration = Duration::from_secs(5);

/// Attempts to draw a free label.
const DRAWS_MAX: usize = 64;

/// A subvolume, as users see it.
#[derive(Debug, Serialize)]
pub struct Listed {
    /// Its number.
    pub id: u32,
    /// Its root; `None` if a directory above it is out of reach.
    pub path: Option<String>,
    /// The allocated bytes of its files.
    pub bytes: u64,
    /// Its inodes, including the root.
    pub inodes: u64,
    /// The limit of `bytes`.
    pub bytes_limit: Option<u64>,
    /// The limit of `inodes`.
    pub inodes_limit: Option<u64>,
    /// Its blobs are encrypted.
    pub encrypted: bool,
}

impl Listed {
    fn new(label: Label, path: Option<String>, accounts: &BTreeMap<GroupId, Account>) -> Listed {
        let (used, quota) = Account::total(accounts.values());
        let (bytes, inodes) = used.clamped();
        Listed {
            id: label.0,
            path,
            bytes,
            inodes,
            bytes_limit: quota.bytes,
            inodes_limit: quota.inodes,
            encrypted: label.is_encrypted(),
        }
    }

    /// True if it has more than a limit allows.
    pub fn is_over_quota(&self) -> bool {
        self.bytes_limit.is_some_and(|limit| self.bytes > limit)
            || self.inodes_limit.is_some_and(|limit| self.inodes > limit)
    }
}

/// The directory of a path's last name, and that name.
pub(crate) async fn split(client: &Client, path: impl AsRef<Path>) -> Result<(Attr, Bytes)> {
    let mut names = path
        .as_ref()
        .as_os_str()
        .as_bytes()
        .rsplit(|byte| *byte == b'/')
        .filter(|name| !name.is_empty());
    let (Some(dir), Some(name)) = (
        path.as_ref().parent(),
        names.next().filter(|name| !matches!(*name, b"." | b"..")),
    ) else {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "the root cannot be replaced: name an entry below it",
        ));
    };
    let dir = dir.join("");
    let found = client.stat_bytes(dir.as_os_str().as_bytes()).await;
    Ok((
        found.map_err(|error| path_failure(&plain_path(&dir), error))?,
        Bytes::copy_from_slice(name),
    ))
}

/// The root of the subvolume at `path`.
pub(crate) async fn find(client: &Client, path: &str) -> Result<Attr> {
    let attr = client.stat(path).await.map_err(|error| path_failure(path, error))?;
    let advice = match attr.label() {
        _ if attr.is_subvolume_root() => return Ok(attr),
        label if !label.is_subvolume() => "`globalfs clone --subvolume` makes one from a directory",
        _ => "it lies inside one, whose root `globalfs subvolume list` shows",
    };
    Err(Failure::new(
        ErrorKind::InvalidInput,
        format!("{} is not a subvolume: {advice}", plain(path)),
    ))
}

/// Why no subvolume can be made at `path`, if so.
pub async fn obstacle(client: &Client, path: impl AsRef<Path>) -> Result<Option<Failure>> {
    let path = path.as_ref();
    let (parent, _) = split(client, path).await?;
    if parent.label().is_subvolume() {
        let problem = format!(
            "{} is inside a subvolume, and subvolumes do not nest: choose a path outside",
            plain_path(path)
        );
        return Ok(Some(Failure::new(ErrorKind::InvalidInput, problem)));
    }
    Ok(None)
}

/// Makes an empty subvolume, whose root belongs to this process's user. Encryption needs an active master key.
pub async fn create(client: &Client, path: &str, quota: Quota, is_encrypted: bool) -> Result<Listed> {
    obstacle(client, path).await?.map_or(Ok(()), Err)?;
    let (parent, name) = split(client, path).await?;
    let made = async {
        match client.stat(path).await {
            Err(fs_client::Error::Posix(Errno::ENOENT)) => {}
            found => return found.and(Err(Errno::EEXIST.into())),
        }
        let node = NewNode::Subvolume {
            placement: None,
            label: take_label(client, quota, is_encrypted || parent.label().is_encrypted()).await?,
        };
        let (uid, gid) = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
        let entry = NewEntry {
            node,
            mode: 0o777,
            umask: 0o022,
            uid,
            gid,
        };
        match client.fs().names().create(parent.node(), &name, &entry).await? {
            CreateOutcome::New(root) => Ok(root.label()),
            CreateOutcome::Taken(_) => Err(Errno::EEXIST.into()),
        }
    };
    let label = made.await.map_err(|error| match error {
        fs_client::Error::Posix(Errno::EEXIST) => Failure::new(
            ErrorKind::Conflict,
            format!(
                "{} exists: choose another name, or convert it with `globalfs clone --subvolume`",
                plain(path)
            ),
        ),
        error => path_failure(path, error),
    })?;
    let shares = quota::divide(client, label, None).await.map_err(client_failure)?;
    Ok(Listed {
        bytes_limit: quota.bytes,
        inodes_limit: quota.inodes,
        ..Listed::new(label, Some(path.into()), &shares.accounts)
    })
}

/// Draws a free label and opens its ledger. The label is random, so that a label whose ledger was lost in a failover is
/// unlikely to be given out again.
pub(crate) async fn take_label(client: &Client, quota: Quota, is_encrypted: bool) -> fs_client::Result<Label> {
    for draw in 0..DRAWS_MAX {
        let label = Label(1 + RandomState::new().hash_one(draw) as u32 % Label::MAX.0).with_encryption(is_encrypted);
        match client
            .update(FsOp::Ledger {
                label,
                change: LedgerChange::Open(quota),
            })
            .await?
        {
            Ok(_) => return Ok(label),
            Err(OpError::Errno(outcome::Errno::Exists)) => {}
            Err(error) => return Err(Errno::from(&error).into()),
        }
    }
    Err(Errno::ENOSPC.into())
}

/// Deletes a subvolume, which must be empty unless `is_recursive`. It can be repeated after an interruption.
pub async fn delete(client: &Client, path: &str, is_recursive: bool, progress: &Progress) -> Result {
    let root = find(client, path).await?;
    let (parent, name) = split(client, path).await?;
    let entries = client
        .fs()
        .names()
        .list(root.node())
        .await
        .map_err(|errno| path_failure(path, errno.into()))?;
    if is_recursive || entries.is_empty() {
        progress
            .confirm(losses(client, path, root.label(), !entries.is_empty()).await)
            .await?;
    }
    let removed = match is_recursive {
        true => remove_tree(client, parent.node(), &name, &progress.count("entries")).await,
        false => client.fs().names().remove_subvolume(parent.node(), &name).await,
    };
    removed.map_err(|errno| match errno {
        Errno::ENOTEMPTY => {
            let advice = if is_recursive {
                "stop the programs that write there, and try again"
            } else {
                "add --recursive to delete its files too"
            };
            Failure::new(
                ErrorKind::Conflict,
                format!("subvolume {} is not empty: {advice}", plain(path)),
            )
        }
        errno => path_failure(path, errno.into()),
    })
}

/// Describes what is lost with a subvolume, for the user to confirm. The reads are limited in time and may fail,
/// because deleting a subvolume needs only its own groups, not the global one.
async fn losses(client: &Client, path: &str, label: Label, has_files: bool) -> Vec<Loss> {
    let (shares, history, access) = tokio::join!(
        timeout(PATIENCE, client.shares(label)),
        timeout(PATIENCE, client.history(GroupId::GLOBAL)),
        timeout(PATIENCE, access::read(client)),
    );
    let amount = shares
        .ok()
        .and_then(|shares| shares.ok())
        .map_or("all its files".into(), |shares| {
            let (bytes, inodes) = Account::total(shares.accounts.values()).0.clamped();
            format!("{inodes} files and directories of {}", ByteSize(bytes))
        });
    let undo = match history
        .ok()
        .and_then(|history| history.ok())
        .map(|status| status.catalog.window_s)
    {
        Some(Some(window)) => {
            format!(
                "; `globalfs restore --at` undoes that for {}",
                TimeSpan(Duration::from_secs(window.into()))
            )
        }
        Some(None) => "; history is off, so that cannot be undone".into(),
        None => String::new(),
    };
    let (path, access) = (
        plain(path),
        access.ok().and_then(|access| access.ok()).unwrap_or_default(),
    );
    let mut losses = Vec::new();
    if has_files {
        let text = format!("subvolume {path} is deleted with {amount}{undo}");
        losses.push(Loss::of_promise(path.clone(), text));
    }
    for name in access::tenants_of(&access, label) {
        losses.push(format!("tenant {name} loses subvolume {path}, and its mounts of it become empty").into());
    }
    losses
}

/// Removes a directory with all below it, subvolumes too, if it exists.
pub(crate) async fn remove_tree(
    client: &Client,
    parent: NodeRef,
    name: &Bytes,
    counter: &Counter,
) -> std::result::Result<(), Errno> {
    let names = client.fs().names();
    let top = match names.lookup(parent, name).await {
        Err(Errno::ENOENT) => return Ok(()),
        found => found?.node(),
    };
    // Each directory with its parent, by their depth.
    let levels = &std::cell::RefCell::new(BTreeMap::<usize, Vec<(NodeRef, Bytes)>>::new());
    let remove = |visit: Visit<NodeRef>| async move {
        if visit.node.kind == FileKind::Directory {
            let name = if visit.depth == 0 { name.clone() } else { visit.name };
            levels
                .borrow_mut()
                .entry(visit.depth)
                .or_default()
                .push((visit.above, name));
            return Ok(Some(visit.node));
        }
        // `false` makes this an unlink, not an rmdir.
        names.remove(visit.above, &visit.name, false).await?;
        counter.advance(1);
        Ok(None)
    };
    client
        .fs()
        .trees()
        .walk(Walk::ALL, (top, parent), remove, |_, _| {})
        .await
        .map_err(|error| Errno::from(&error))?;

    // From the deepest level up, each directory is empty when its turn comes.
    for level in levels.take().into_values().rev() {
        stream::iter(level)
            .map(|(parent, name)| async move { names.remove_subvolume(parent, &name).await })
            .buffer_unordered(Walk::ALL.at_once)
            .inspect_ok(|()| counter.advance(1))
            .try_collect::<()>()
            .await?;
    }
    Ok(())
}

/// All subvolumes by path, and the groups that did not answer, whose roots and files are missing.
pub async fn list(client: &Client, cluster: &Cluster) -> Result<(Vec<Listed>, Vec<String>)> {
    let (all, silent) = in_use(client, cluster).await?;
    let (mut listed, mut names) = (Vec::new(), BTreeMap::new());
    for (label, accounts) in all {
        let root = |(&home, account): (_, &Account)| {
            Some(NodeRef {
                ino: account.root?,
                kind: FileKind::Directory,
                home,
            })
        };
        let Some(root) = accounts.iter().find_map(root) else {
            continue;
        };
        match timeout(PATIENCE, directory_path(client, root, &mut names)).await {
            Ok(Err(Errno::ESTALE)) => {}
            path => listed.push(Listed::new(label, path.ok().and_then(|path| path.ok()), &accounts)),
        }
    }
    listed.sort_by(|one, other| one.path.cmp(&other.path));
    Ok((listed, silent))
}

/// The accounts of the subvolumes that have inodes, and the groups that did not answer. After a move, an empty account
/// may be the only one that knows the quota.
async fn in_use(
    client: &Client,
    cluster: &Cluster,
) -> Result<(BTreeMap<Label, BTreeMap<GroupId, Account>>, Vec<String>)> {
    let (mut all, mut silent) = (BTreeMap::<_, BTreeMap<_, _>>::new(), Vec::new());
    let answers = join_all(cluster.groups.iter().map(|group| accounts_of(client, group))).await;
    for (group, accounts) in cluster.groups.iter().zip(answers) {
        silent.extend(accounts.is_none().then(|| group.name.clone()));
        for (label, account) in accounts.into_iter().flatten() {
            all.entry(label).or_default().insert(group.id, account);
        }
    }
    if silent.len() == cluster.groups.len() {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            "no group answers: see `globalfs status`",
        ));
    }
    all.retain(|_, accounts| accounts.values().any(|account| account.used.inodes > 0));
    Ok((all, silent))
}

async fn accounts_of(client: &Client, group: &Group) -> Option<Vec<(Label, Account)>> {
    // This read is linearizable, so the ones after it see all that the group has acknowledged.
    timeout(PATIENCE, client.history(group.id)).await.ok()?.ok()?;

    let mut all = Vec::new();
    let mut next = Some(Label::NONE);
    while let Some(from) = next {
        let ReadAnswer::Accounts(page) = client.query(group.id, ReadOp::Accounts { from }).await.ok()?.ok()? else {
            return None;
        };
        // Only a full page can be followed by another.
        next = page.get(ACCOUNTS_MAX - 1).map(|(last, _)| Label(last.0 + 1));
        all.extend(page);
    }
    Some(all)
}
