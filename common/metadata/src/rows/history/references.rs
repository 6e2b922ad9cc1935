//! Tells the references that past rows have to a blob from those of files.
//!
//! A [`BlobRow`] counts both, because both keep the blob. Whatever asks who else *uses* it needs only the files'.
//!
//! The past rows' references are therefore counted a second time, in a row of their own, and subtracted. Past rows from
//! before an upgrade lack that count; the *census* is the pass that adds it.

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, BlobRow, keys};
use crate::wire::types::BlobId;

/// How far a group is with counting its past references. Absent until it has history at
/// [`PAST_REFERENCES_LEVEL`](multicast::levels::PAST_REFERENCES_LEVEL).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Census {
    /// The past rows below this key are counted.
    Counting(Vec<u8>),
    /// All are counted. The live extents from this key on may still have room that past rows had seemed to use.
    Reviewing(Vec<u8>),
    /// Nothing is left from lower levels.
    Done,
}

impl Census {
    /// True if the reference of the past row with this key is counted.
    pub(crate) fn counts(&self, key: &[u8]) -> bool {
        !matches!(self, Census::Counting(position) if key >= position.as_slice())
    }
}

pub(crate) fn census(store: &dyn Store) -> Result<Option<Census>, Error> {
    rows::read(store, &keys::census())
}

/// The counted past extents that refer to a blob.
pub(crate) fn past(store: &dyn Store, blob: BlobId) -> Result<u64, Error> {
    Ok(rows::read(store, &keys::past_references(blob))?.unwrap_or(0))
}

/// The extents of files that refer to a blob. Too many until the [`Census`] has counted, and never too few.
pub(crate) fn live(store: &dyn Store, blob: BlobId) -> Result<u64, Error> {
    let all = rows::read(store, &keys::blob(blob))?.map_or(0, |row: BlobRow| row.references);
    Ok(all.saturating_sub(past(store, blob)?))
}
