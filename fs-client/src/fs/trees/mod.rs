//! Operations on whole directory trees, and the settings that are attached to a directory.
//!
//! * `walk` visits all inodes of a tree.
//! * `registry` reads and writes the *intents*, which record the protection that was asked for trees.
//! * `arrival` gives a tree's data policy to an inode before a rename or a link brings it in.
//! * `only` guards the borders of directories that leave the volume's regions out.
//! * `uncovered` repairs the inodes that have entered without that policy.

mod arrival;
mod only;
mod registry;
mod uncovered;
mod walk;

use std::sync::Arc;

use metadata::wire::types::Attr;

use super::{Fs, FsResult};

pub use registry::Located;
pub use walk::{Visit, Walk};

/// The part of the file system that deals with trees.
#[derive(Clone, Copy)]
pub struct Trees<'a> {
    fs: &'a Arc<Fs>,
}

impl Fs {
    /// Walks, intents and settings.
    pub fn trees(self: &Arc<Self>) -> Trees<'_> {
        Trees { fs: self }
    }
}

/// A setting that is attached to a directory's inode, and that a new directory of the same name would lack. Code that
/// removes or replaces a directory which the user has not named must spare each of these, pass it on, or report it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Setting {
    /// The directory is a subvolume's root, with the quota, the encryption and the tenants' rights.
    Subvolume,
    /// The directory's entries live in another group than its parent's.
    Placement,
    /// The directory's data policy is not its parent's.
    #[strum(serialize = "data policy")]
    Policy,
    /// The directory has a rule of `place auto`.
    #[strum(serialize = "rule of `place auto`")]
    Rule,
    /// The registry has an intent for the directory.
    #[strum(serialize = "promise")]
    Intent,
}

impl Setting {
    /// The setting's name in messages.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Trees<'_> {
    /// The settings that `dir` has. A tenant sees no rules and no intents.
    pub async fn settings(self, dir: &Attr, parent: &Attr) -> FsResult<Vec<Setting>> {
        let writes = self.fs.writes();
        let policy = writes.inode_policy(dir.node()).await?;
        let has_intent = !policy.is_empty()
            && self
                .registry()
                .await
                .map_err(|error| super::log_errno(&error))?
                .intent(dir.ino)
                .is_some();

        let all = [
            (Setting::Subvolume, dir.is_subvolume_root()),
            (Setting::Placement, dir.placement != parent.placement),
            (Setting::Policy, policy != writes.inode_policy(parent.node()).await?),
            (Setting::Rule, self.fs.names().has_unit_rule(dir.ino)),
            (Setting::Intent, has_intent),
        ];
        Ok(all
            .into_iter()
            .filter_map(|(setting, is_set)| is_set.then_some(setting))
            .collect())
    }
}
