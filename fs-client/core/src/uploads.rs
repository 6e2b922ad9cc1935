//! Decides which of its own blobs a mount may delete: those that no update has named, or only updates that are known to
//! have had no effect. A blob leaves this ledger *before* an update names it, so an unknown outcome keeps the blob.
//!
//! Blobs are uploaded before the update that refers to them is sent. The ledger has the *unclaimed* blobs, to which the
//! metadata certainly do not refer. An update *claims* the blobs that it names, which takes them out of the ledger.
//! They return only if the update is known to have had no effect.

use std::collections::BTreeMap;

use metadata::wire::types::BlobId;

/// The blobs that were uploaded for one open file, and that the metadata certainly do not refer to.
#[derive(Debug, Default)]
pub struct Uploads {
    unclaimed: BTreeMap<Key, BlobId>,
}

/// A blob without its origin, which changes if the blob is diverted to another region's bucket.
type Key = (u64, u64);

fn key(blob: BlobId) -> Key {
    (blob.writer, blob.sequence)
}

/// The blobs that an update is the first to name. If the claim is dropped and not released, the blobs stay stored.
#[derive(Clone, Debug, Default)]
pub struct Claim(Vec<BlobId>);

impl Uploads {
    /// The upload of a new blob has begun.
    pub fn add(&mut self, blob: BlobId) {
        self.unclaimed.insert(key(blob), blob);
    }

    /// Takes these blobs out of the ledger, because an update that names them is about to be sent.
    pub fn claim(&mut self, named: impl IntoIterator<Item = BlobId>) -> Claim {
        Claim(
            named
                .into_iter()
                .filter_map(|blob| self.unclaimed.remove(&key(blob)))
                .collect(),
        )
    }

    /// Puts blobs back into the ledger, because the claim's update has had no effect, and never will.
    pub fn release(&mut self, claim: Claim) {
        for blob in claim.0 {
            self.add(blob);
        }
    }

    /// Takes the blobs to delete: the unclaimed ones that are not among those `needed` by uncommitted data.
    #[must_use]
    pub fn take_unused(&mut self, needed: impl IntoIterator<Item = BlobId>) -> Vec<BlobId> {
        if self.unclaimed.is_empty() {
            return Vec::new();
        }
        // Set the needed blobs aside while the ledger is emptied.
        let needed = self.claim(needed);
        let unused = std::mem::take(&mut self.unclaimed).into_values().collect();
        self.release(needed);
        unused
    }
}

impl Claim {
    /// The blobs that only the claim's update will ever name: all but those `needed` by later updates.
    #[must_use]
    pub fn exclusive(&self, needed: impl IntoIterator<Item = BlobId>) -> Vec<BlobId> {
        let mut uploads = Uploads::default();
        uploads.release(self.clone());
        uploads.take_unused(needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(sequence: u64) -> BlobId {
        BlobId {
            origin: 0,
            writer: 7,
            sequence,
        }
    }

    #[test]
    fn a_refusal_frees_no_blob_that_an_earlier_update_may_have_committed() {
        let mut uploads = Uploads::default();
        [1, 2, 3].map(blob).into_iter().for_each(|blob| uploads.add(blob));
        let _unanswered = uploads.claim([blob(1)]);
        let refused = uploads.claim([blob(1), blob(2), blob(3)]);
        assert_eq!(refused.exclusive([blob(3)]), [blob(2)]);
        assert_eq!(uploads.take_unused([]), []);
        uploads.release(refused);
        assert_eq!(uploads.take_unused([blob(3)]), [blob(2)]);
        assert_eq!(uploads.take_unused([]), [blob(3)]);
    }

    #[test]
    fn a_diverted_blob_is_recognised_under_its_new_name() {
        let mut uploads = Uploads::default();
        [1, 2].map(blob).into_iter().for_each(|blob| uploads.add(blob));
        let diverted = |sequence| BlobId {
            origin: 5,
            ..blob(sequence)
        };
        let _committed = uploads.claim([diverted(1)]);
        assert_eq!(uploads.take_unused([diverted(2)]), []);
    }
}
