//! Keeps an intent (the stored form of a promise) attached to its tree when the recorded path leads elsewhere.
//!
//! An intent is keyed by the inode at its top, and its path is only a hint. A renamed file has to be searched for, to
//! learn its new path. A tree that a copy has replaced has a new top inode, to which the intent must be passed on.

use std::cell::OnceCell;
use std::sync::Arc;

use cluster::error::Result;
use fs_client::connect::client_failure;
use fs_client::fs::{Located, Visit, Walk};
use health::promises::successor_of;
use metadata::wire::registry::{Intent, IntentState, Record};

use super::{Enforcer, relocated};

impl Enforcer<'_> {
    /// Searches for a file that no longer has its recorded path: below its old directory first, then below each
    /// ancestor in turn. Returns `file` unchanged if it was not renamed, or is not found.
    pub(super) async fn search(&self, file: Located) -> fs_client::Result<Located> {
        let trees = self.client.fs().trees();
        let found = &OnceCell::new();
        let wanted = file.attr.ino;

        // The directory of the previous iteration, whose subtree need not be walked again.
        let mut searched = None;
        for (end, _) in file.path.rmatch_indices('/').filter(|_| file.is_misplaced()) {
            let Ok(dir) = trees.resolve(&file.path.as_bytes()[..=end]).await else {
                continue;
            };
            let look = |visit: Visit<Arc<str>>| async move {
                let path = visit.path_in(&visit.above);
                if visit.node.ino == wanted {
                    let _ = found.set(path.clone());
                }
                Ok((found.get().is_none() && Some(visit.node.ino) != searched).then(|| path.into()))
            };
            trees
                .walk(Walk::CONTENTS, (dir.attr.node(), dir.path.into()), look, |_, _| {})
                .await?;

            if let Some(path) = found.get() {
                return Ok(trees.find(file.attr.node(), path).await?.unwrap_or(file));
            }
            searched = Some(dir.attr.ino);
        }
        Ok(file)
    }

    /// Passes the intent of a removed tree on to its [successor](successor_of), if it has one.
    pub(crate) async fn pass_on_intent(&self, intent: &Intent) -> Result {
        let registry = self.client.registry().await.map_err(client_failure)?;
        let successor = successor_of(self.client, self.cluster, &registry, intent)
            .await
            .map_err(client_failure)?;
        let Some(successor) = successor else { return Ok(()) };

        // Several intents may have had this path, and the successor follows the last of them. So take the successor's
        // own policy, not this intent's.
        let policy = self.client.policy(&successor.path).await.map_err(client_failure)?;
        let next = Intent {
            policy,
            state: IntentState::Applying,
            ..relocated(intent, &successor)
        };
        // `Some(0)` writes only if the successor has no intent yet. `settle` then makes its tree follow the intent.
        self.client
            .fs()
            .trees()
            .record(Record::Tree(next), Some(0))
            .await
            .map_err(client_failure)?;
        self.settle(successor.attr.ino, None).await.map(drop)
    }
}
