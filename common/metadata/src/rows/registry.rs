//! Reads the [registry](crate::wire::registry).

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::registry::{RegistryPage, Subject};

/// The most entries in a page.
const PAGE_ENTRIES: usize = 1024;
/// A page ends with the entry that brings its values to this many bytes.
const PAGE_BYTES: usize = 256 << 10;

/// The registry's totals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryHead {
    /// Grows with each change.
    pub version: u64,
    /// The number of trees with an intent.
    pub trees: u64,
}

/// One page of the entries that follow the subject `after`. It is empty if the registry still has the version `known`.
pub(crate) fn page(store: &dyn Store, known: u64, after: Option<Subject>) -> Result<RegistryPage, Error> {
    let head: RegistryHead = rows::read(store, &keys::registry_head())?.unwrap_or_default();
    let mut page = RegistryPage {
        version: head.version,
        ..RegistryPage::default()
    };
    if head.version == known {
        return Ok(page);
    }

    // Appending a zero byte gives the smallest key after that of the subject.
    let start = after
        .map(|subject| [keys::registered(subject), vec![0]].concat())
        .unwrap_or_default();
    let mut bytes = 0;
    for (key, value) in store.scan(&[keys::REGISTERED], &start, PAGE_ENTRIES)? {
        bytes += value.len();
        page.entries.push(rows::decode(&key, &value)?);
        page.has_more = bytes >= PAGE_BYTES || page.entries.len() == PAGE_ENTRIES;
        if page.has_more {
            break;
        }
    }
    Ok(page)
}
