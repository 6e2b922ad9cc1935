//! Reads which [slices](crate::wire::sources) are not adopted, and the totals of each source.
//!
//! A *source* is an outside bucket whose objects were imported as files. A *slice* is a blob that stands for a range of
//! such an object. It is *adopted* once it has been copied into the bucket of its *origin*, the region in its id.

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::sources::{SOURCES_MAX, SourceUse};
use crate::wire::types::BlobId;

/// A slice that its origin's bucket is not known to have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unadopted {
    /// The name of its source.
    pub source: String,
    /// The length of its content, in bytes.
    pub content_len: u32,
    /// How it counts.
    pub standing: Standing,
}

/// What an unadopted slice is to its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// A file or a past version needs it, and data policies apply to it.
    Needed,
    /// This group no longer refers to it, but another may. It counts in [`SourceUse::departed`].
    Departed,
    /// As `Needed`, but it was imported with `--no-copies`, and nothing has ended that exemption from data policies.
    Exempt,
    /// Only past versions refer to it, and its object is gone. Nothing can be got from the source, so it does not
    /// count, and no copy is requested.
    Gone,
}

pub(crate) fn unadopted(store: &dyn Store, blob: BlobId) -> Result<Option<Unadopted>, Error> {
    rows::read(store, &keys::unadopted(blob))
}

pub(crate) fn source_use(store: &dyn Store, source: &str) -> Result<SourceUse, Error> {
    Ok(rows::read(store, &keys::source(source))?.unwrap_or_default())
}

/// The sources that the group knows of, by name.
pub fn all(store: &dyn Store) -> Result<Vec<(String, SourceUse)>, Error> {
    let decode = |(key, value): (Vec<u8>, Vec<u8>)| {
        let name = String::from_utf8_lossy(&key[keys::SOURCE.len()..]).into_owned();
        Ok((name, rows::decode(&key, &value)?))
    };
    store
        .scan(&keys::SOURCE, &[], SOURCES_MAX)?
        .into_iter()
        .map(decode)
        .collect()
}
