//! Surveys the tree that a copy is to replace, and decides what of it stays.
//!
//! Encryption, a quota, tenants' rights and running mounts all hang on a directory's inode. Such a directory therefore
//! *stays*, as do those on the way to it, and only its entries are replaced. Data policies, promises and rules pass to the
//! copy by path.
//!
//! The *target* is the path that gets the copy, and the *source* is the past tree that is copied.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Instant;

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cluster::config::Cluster;
use cluster::progress::Loss;
use cluster::text::escaped;
use fs_client::fs::{Setting, Visit, Walk};
use fs_client::{Attr, Bytes, Client, FileKind, InodePolicy, Result};
use metadata::wire::access::Access;
use metadata::wire::registry::Intent;

use super::past::Past;
use crate::access::tenants_of;

/// Begins the name of a directory in which a copy is built. It is no part of any tree that is copied.
pub(super) const STAGING_PREFIX: &str = ".globalfs-clone-";

/// What is at the target.
#[derive(Default)]
pub(super) struct Replaced {
    /// The top, all directories, and the files with a policy of their own; each after its parent.
    nodes: Vec<Node>,
    /// The index in `nodes` for a parent's index and a name.
    by_name: HashMap<(usize, Bytes), usize>,
    /// If nothing is there, the policy of the target's directory.
    inherited: InodePolicy,
    /// The target's path.
    path: PathBuf,
    /// The number of names of all kinds but directories.
    pub files: u64,
    /// The sum of the sizes behind those names.
    pub bytes: u64,
}

struct Node {
    parent: Option<usize>,
    name: Bytes,
    attr: Attr,
    policy: InodePolicy,
    is_mounted: bool,
    /// What the source has here. It is looked up only at and above subvolumes and mounted directories.
    source: Option<Attr>,
    stays: bool,
}

/// A path at or below the target.
#[derive(Clone, Copy)]
pub(super) struct Spot<'a> {
    tree: &'a Replaced,
    /// The index of the path's node, or else of the nearest node above it.
    index: usize,
    /// The node at `index` is the path's own, not an ancestor's.
    is_exact: bool,
    /// A copy here leaves the volume's regions out.
    pub skips_volume: bool,
    /// The path is in a tree of `--only` that the copy brings along, so it gains no regions from what is here now.
    pub is_confined: bool,
}

impl<'a> Spot<'a> {
    pub(super) fn below(self, name: &Bytes) -> Spot<'a> {
        let found = self
            .tree
            .by_name
            .get(&(self.index, name.clone()))
            .filter(|_| self.is_exact);
        let mut skips_volume = self.skips_volume;
        if !self.is_confined
            && let Some(index) = found
        {
            skips_volume = self.tree.nodes[*index].policy.skips_volume;
        }
        Spot {
            index: found.copied().unwrap_or(self.index),
            is_exact: found.is_some(),
            skips_volume,
            ..self
        }
    }

    /// The spot for the top of a tree whose intent comes along.
    pub(super) fn under(self, intent: &Intent) -> Spot<'a> {
        Spot {
            skips_volume: intent.policy.skips_volume,
            is_confined: intent.policy.skips_volume,
            ..self
        }
    }

    /// The inode that is at this path now, if it is a directory or has a policy of its own.
    pub(super) fn occupant(self) -> Option<&'a Attr> {
        if !self.is_exact {
            return None;
        }
        self.tree.nodes.get(self.index).map(|node| &node.attr)
    }

    /// The directory that is at this path now.
    pub(super) fn directory(self) -> Option<&'a Attr> {
        self.occupant().filter(|attr| attr.kind == FileKind::Directory)
    }

    pub(super) fn stays(self) -> bool {
        self.is_exact && self.tree.nodes.get(self.index).is_some_and(|node| node.stays)
    }

    /// The policy of a copy here, which asks for no less than the present one and its source's. Whether the volume's
    /// regions apply depends only on the place.
    pub(super) fn policy_with(self, mut source: InodePolicy) -> InodePolicy {
        if self.is_confined {
            return InodePolicy {
                skips_volume: true,
                ..source
            };
        }
        let policy = self
            .tree
            .nodes
            .get(self.index)
            .map_or(&self.tree.inherited, |node| &node.policy);
        source.regions.extend(&policy.regions);
        source.regions.sort_unstable();
        source.regions.dedup();
        InodePolicy {
            sync: source.sync.max(policy.sync),
            skips_volume: self.skips_volume,
            ..source
        }
    }
}

/// A directory that stays, and the one whose entries it gets.
pub(super) struct Site<'a> {
    pub dir: &'a Attr,
    pub source: &'a Attr,
    pub spot: Spot<'a>,
}

impl Replaced {
    /// For a name that is free, in a directory with this policy.
    pub(super) fn nothing(inherited: InodePolicy) -> Replaced {
        Replaced {
            inherited,
            ..Replaced::default()
        }
    }

    /// Walks the tree at `path`.
    pub(super) async fn survey(client: &Client, path: &Path, top: Attr) -> Result<Replaced> {
        let fs = client.fs();
        let began = Instant::now();
        let tree = &RefCell::new(Replaced {
            path: path.components().collect(),
            ..Replaced::default()
        });
        let note = |Visit { node, name, above, .. }: Visit<Option<usize>>| async move {
            if name.starts_with(STAGING_PREFIX.as_bytes()) {
                return Ok(None);
            }
            fs.names().catch_up_with(node, began).await?;
            let attr = Attr::clone(&*fs.attrs().attr(node).await?);
            let policy = fs.writes().inode_policy(node).await?;

            let mut tree = tree.borrow_mut();
            tree.add(above, name, attr, policy);
            Ok(Some(tree.nodes.len().checked_sub(1)))
        };
        fs.trees().walk(Walk::ALL, (top.node(), None), note, |_, _| {}).await?;
        Ok(tree.take())
    }

    fn add(&mut self, parent: Option<usize>, name: Bytes, attr: Attr, policy: InodePolicy) {
        if attr.kind != FileKind::Directory {
            (self.files, self.bytes) = (self.files + 1, self.bytes.saturating_add(attr.size));
            if parent.is_some_and(|parent| policy.is_empty() || policy == self.nodes[parent].policy) {
                return;
            }
        }
        self.by_name
            .extend(parent.map(|parent| ((parent, name.clone()), self.nodes.len())));
        self.nodes.push(Node {
            parent,
            name,
            attr,
            policy,
            is_mounted: false,
            source: None,
            stays: false,
        });
    }

    pub(super) fn top(&self) -> Spot<'_> {
        let policy = self.nodes.first().map_or(&self.inherited, |top| &top.policy);
        Spot {
            tree: self,
            index: 0,
            is_exact: true,
            skips_volume: policy.skips_volume,
            is_confined: false,
        }
    }

    /// Notes that a mount shows the directory with this path in the volume.
    pub(super) fn note_mount(&mut self, path: &Path) {
        let Ok(way) = path.strip_prefix(&self.path) else { return };
        let names = way.iter().map(|name| Bytes::copy_from_slice(name.as_encoded_bytes()));
        let Spot { index, is_exact, .. } = names.fold(self.top(), |spot, name| spot.below(&name));
        if let Some(node) = self.nodes.get_mut(index).filter(|_| is_exact) {
            node.is_mounted = true;
        }
    }

    /// Decides which directories stay if `source` comes to the top.
    pub(super) async fn compare(
        &mut self,
        past: Past<'_>,
        source: &Attr,
        as_subvolume: bool,
        access: &Access,
    ) -> Result<()> {
        let is_needed = |node: &Node| node.attr.is_subvolume_root() || node.is_mounted;
        let concerned = self.with_ancestors(self.nodes.iter().map(is_needed).collect());
        let mut can_stay = vec![false; self.nodes.len()];
        for index in (0..self.nodes.len()).filter(|index| concerned[*index] || *index == 0) {
            let node = &self.nodes[index];
            let found = match node.parent.map(|parent| &self.nodes[parent].source) {
                None => Some(source.clone()),
                Some(None) => None,
                Some(Some(dir)) => match past.lookup(dir.node(), &node.name).await? {
                    Some(found) => Some(past.attr(found).await?),
                    None => None,
                },
            };
            let label = node.attr.label();

            // Whether the present directory can keep its inode and take the entries of `source`.
            let fits = |source: &Attr| match node.parent {
                _ if [source.kind, node.attr.kind] != [FileKind::Directory; 2] => false,
                // An inode never changes its *label*, the number of its subvolume, which also says whether it is
                // encrypted.
                _ if source.label().is_encrypted() != label.is_encrypted() => false,
                None => label.is_subvolume() || !(as_subvolume || source.is_subvolume_root()),
                Some(_) if !label.is_subvolume() => !source.is_subvolume_root(),
                // The command has not named this inner subvolume, so its tenants must not get another one's files.
                Some(_) => !node.attr.is_subvolume_root() || strangers(access, &node.attr, source).is_empty(),
            };
            can_stay[index] = node.parent.is_none_or(|parent| can_stay[parent]) && found.as_ref().is_some_and(fits);
            self.nodes[index].source = found;
        }

        // Of the directories that can stay, only subvolumes' roots, mounted directories and their ancestors do.
        let stay = self
            .nodes
            .iter()
            .zip(can_stay)
            .map(|(node, can_stay)| can_stay && is_needed(node));
        let stay = self.with_ancestors(stay.collect());
        self.nodes
            .iter_mut()
            .zip(stay)
            .for_each(|(node, stays)| node.stays = stays);
        Ok(())
    }

    /// Extends `marks`, one for each node, to the ancestors of the marked nodes. One backward pass is enough, because
    /// each node comes after its parent.
    fn with_ancestors(&self, mut marks: Vec<bool>) -> Vec<bool> {
        for (index, node) in self.nodes.iter().enumerate().rev() {
            if let Some(parent) = node.parent {
                marks[parent] |= marks[index];
            }
        }
        marks
    }

    /// The directories that stay, the top first. There are none unless the top stays.
    pub(super) fn sites(&self) -> Vec<Site<'_>> {
        let staying = self.nodes.iter().enumerate().filter(|(_, node)| node.stays);
        staying
            .filter_map(|(index, node)| {
                Some(Site {
                    dir: &node.attr,
                    source: node.source.as_ref()?,
                    spot: Spot { index, ..self.top() },
                })
            })
            .collect()
    }

    pub(super) fn has_subvolumes(&self) -> bool {
        self.nodes.iter().any(|node| node.attr.is_subvolume_root())
    }

    /// The path of an encrypted subvolume in whose place the copy would be plain.
    pub(super) fn losing_encryption(&self) -> Option<String> {
        let is_plain = |source: &Attr| !source.label().is_encrypted();
        let mut roots = self.nodes.iter().filter(|node| node.attr.is_subvolume_root());
        let found = roots.find(|node| node.attr.label().is_encrypted() && node.source.as_ref().is_some_and(is_plain));
        found.map(|node| self.path_of(node))
    }

    /// What goes or changes beside the files, each as a sentence.
    pub(super) fn losses(&self, access: &Access) -> Vec<Loss> {
        let mut losses: Vec<Loss> = Vec::new();
        if let Some(
            top @ Node {
                attr,
                source: Some(source),
                ..
            },
        ) = self.nodes.first()
            && attr.kind == FileKind::Directory
        {
            let path = self.path_of(top);
            if source.kind != FileKind::Directory {
                let text = format!(
                    "{path} is a directory with {} files, and a single file replaces it",
                    self.files
                );
                losses.push(text.into());
            }
            if attr.is_subvolume_root() && source.kind == FileKind::Directory {
                let gains =
                    |name| format!("tenant {name} gets the files of another subvolume, because it may read {path}");
                losses.extend(strangers(access, attr, source).into_iter().map(gains).map(Loss::from));
            }
        }
        for node in self
            .nodes
            .iter()
            .filter(|node| !node.stays && (node.attr.is_subvolume_root() || node.is_mounted))
        {
            let path = self.path_of(node);
            let has_successor =
                node.parent.is_none() && node.source.as_ref().is_some_and(|dir| dir.kind == node.attr.kind);
            if !node.attr.is_subvolume_root() || has_successor {
                losses.push(format!("{path} gets a new inode or goes, so mounts of it must be made again").into());
                continue;
            }
            let text = format!("subvolume {path} is deleted, with its quota; mounts of it become empty");
            losses.push(Loss::of_promise(path.clone(), text));
            let loses = |name| format!("tenant {name} loses subvolume {path}");
            losses.extend(tenants_of(access, node.attr.label()).map(loses).map(Loss::from));
        }
        losses
    }

    /// One sentence for each directory that goes with settings, because the source has no directory at its path.
    pub(super) async fn lost_settings(&self, past: Past<'_>, source: &Attr, cluster: &Cluster) -> Result<Vec<Loss>> {
        let registry = past.client.registry().await?;
        let mut losses = Vec::new();
        for (index, node) in self.nodes.iter().enumerate() {
            let is_ruled = cluster.rules.iter().any(|rule| rule.directory.ino == node.attr.ino);
            let is_promised = registry
                .intent(node.attr.ino)
                .is_some_and(|intent| !intent.policy.is_empty());
            let settings = [(is_promised, Setting::Intent), (is_ruled, Setting::Rule)];
            let names = Vec::from_iter(
                settings
                    .into_iter()
                    .filter_map(|(is_set, setting)| is_set.then_some(setting.name())),
            );
            if names.is_empty() || node.attr.kind != FileKind::Directory {
                continue;
            }

            let way = Vec::from_iter(std::iter::successors(Some(index), |at| self.nodes[*at].parent));
            let mut successor = Some(source.node()).filter(|dir| dir.kind == FileKind::Directory);
            for at in way.into_iter().rev().skip(1) {
                let Some(dir) = successor else { break };
                successor = past
                    .lookup(dir, &self.nodes[at].name)
                    .await?
                    .filter(|dir| dir.kind == FileKind::Directory);
            }
            if successor.is_none() {
                let path = self.path_of(node);
                let text = format!("{path} goes, and this ends its {}", names.join(" and its "));
                losses.push(Loss::of_promise(path, text));
            }
        }
        Ok(losses)
    }

    fn path_of(&self, node: &Node) -> String {
        escaped(&self.bytes_of_path(node))
    }

    fn bytes_of_path(&self, node: &Node) -> Vec<u8> {
        let way = std::iter::successors(Some(node), |node| node.parent.map(|parent| &self.nodes[parent]));
        let mut names: Vec<&[u8]> = way
            .map(|node| {
                if node.parent.is_some() {
                    &node.name[..]
                } else {
                    self.path.as_os_str().as_bytes()
                }
            })
            .collect();
        names.reverse();
        names.join(&b'/')
    }
}

/// The tenants that may read a subvolume, but not the one from which its new files come.
fn strangers<'a>(access: &'a Access, root: &Attr, source: &Attr) -> Vec<&'a String> {
    let from = source.label();
    let is_stranger = |name: &&String| from.is_subvolume() && !access.tenants[*name].grant.may_read(from);
    tenants_of(access, root.label()).filter(is_stranger).collect()
}
