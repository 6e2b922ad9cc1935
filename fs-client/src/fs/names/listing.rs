//! Learning all names of a small directory, so that names that are not there need not be asked for one by one.

use std::time::Duration;

use client_core::listings::ASKED_MAX;
use metadata::wire::read::ReadOp;
use metadata::wire::types::NodeRef;

use super::Names;

/// A listing that takes longer is of no use.
const PATIENCE: Duration = Duration::from_secs(5);

impl Names<'_> {
    /// Called after a lookup has missed: may fetch the listing, so that the cache can answer the next miss.
    pub(super) fn learn_names(self, dir: NodeRef) {
        if self.fs.volume.cache().miss(dir.home, dir.ino) {
            let fs = self.fs.clone();
            tokio::spawn(async move { tokio::time::timeout(PATIENCE, fs.names().ask_names(dir)).await });
        }
    }

    async fn ask_names(self, dir: NodeRef) {
        // The attributes say which version of the directory the names will be of.
        let Ok(attr) = self.fs.attrs().attr(dir).await else { return };
        if attr.size <= ASKED_MAX {
            // One more than is kept: a page that is full does not say whether it is the last.
            let limit = u32::try_from(ASKED_MAX).unwrap_or(u32::MAX).saturating_add(1);
            // The cache takes it from the stream.
            let _ = self.fs.volume.read(dir.home, ReadOp::ReadDir { dir: dir.ino, after: 0, limit, plus: false }).await;
        }
    }
}
