//! Fetches the whole listing of a small directory in which lookups find nothing. The cache can then answer lookups of
//! other missing names, each of which would otherwise take a request.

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
        // `miss` records the failed lookup, and returns true if the listing should be fetched now.
        if self.fs.volume.cache().miss(dir.home, dir.ino) {
            let fs = self.fs.clone();
            tokio::spawn(async move { tokio::time::timeout(PATIENCE, fs.names().ask_names(dir)).await });
        }
    }

    async fn ask_names(self, dir: NodeRef) {
        // The attributes identify the version of the directory to which the names will belong.
        let Ok(attr) = self.fs.attrs().attr(dir).await else {
            return;
        };
        if attr.size <= ASKED_MAX {
            // Ask for one name more than the limit, because a full page does not say whether it is the last.
            let limit = u32::try_from(ASKED_MAX).unwrap_or(u32::MAX).saturating_add(1);
            // The result is not needed here: the session puts the reply into the cache. `after: 0` starts at the first
            // name, and `plus: false` leaves out the entries' attributes.
            let _ = self
                .fs
                .volume
                .read(
                    dir.home,
                    ReadOp::ReadDir {
                        dir: dir.ino,
                        after: 0,
                        limit,
                        plus: false,
                    },
                )
                .await;
        }
    }
}
