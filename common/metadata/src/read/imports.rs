//! Answers the reads about imports that concern a whole group: its [records](crate::wire::imports), and the slices
//! of some objects. A *slice* is a blob that stands for a range of an imported object.

use bytes::Bytes;

use crate::error::Error;
use crate::rows::history::past::{self, Version};
use crate::rows::history::references;
use crate::rows::sources::{self, Standing};
use crate::rows::store::{Store, key_after};
use crate::rows::{self, keys};
use crate::wire::imports::{ITEMS_MAX, RecordKey, hash_of_key};
use crate::wire::read::ReadAnswer;
use crate::wire::types::BlobRef;
use crate::wire::values::{ExtentRow, Source};

/// The extents that one step of a search looks at.
const SEARCHED_ROWS: usize = 8192;

pub(super) fn records(store: &dyn Store, after: &RecordKey, stays_in_directory: bool) -> Result<ReadAnswer, Error> {
    let prefix = if stays_in_directory {
        keys::of_inode(keys::IMPORT_RECORD, after.dir)
    } else {
        vec![keys::IMPORT_RECORD]
    };
    let mut records = Vec::new();
    for (key, value) in store.scan(&prefix, &key_after(&keys::import_record(after)), ITEMS_MAX)? {
        records.push((keys::fields_of_import_record(&key)?, rows::decode(&key, &value)?));
    }
    Ok(ReadAnswer::ImportRecords(records))
}

pub(super) fn unreadable(store: &dyn Store) -> Result<ReadAnswer, Error> {
    let mut slices = Vec::new();
    for (key, value) in store.scan(&keys::UNREADABLE, &[], ITEMS_MAX)? {
        let slice: BlobRef = rows::decode(&key, &value)?;
        // A file that has moved to another group leaves only past versions here.
        if references::live(store, slice.id)? > 0 {
            slices.push(slice);
        }
    }
    Ok(ReadAnswer::Unreadable(slices))
}

/// Searches the live extents, and then the past ones. An extent that is replaced meanwhile is thus not missed.
pub(super) fn slices(store: &dyn Store, wanted_keys: &[u64], position: &[u8]) -> Result<ReadAnswer, Error> {
    let past_extents = past::prefix(&[keys::EXTENT]);
    let is_past = position.starts_with(&past_extents);
    let prefix = if is_past { &past_extents[..] } else { &[keys::EXTENT] };
    let page = store.scan(prefix, position, SEARCHED_ROWS)?;

    let mut slices = Vec::new();
    for (key, value) in &page {
        let blob = if is_past {
            Version::decode(key, value)?.blob()?.map(|(range, _)| range.blob)
        } else {
            match rows::decode::<ExtentRow>(key, value)?.source {
                Source::Blob(range) => Some(range.blob),
                Source::Zero | Source::Inline(_) => None,
            }
        };
        if let Some(blob) = blob
            && is_needed_of(store, &blob, wanted_keys)?
        {
            slices.push(blob);
        }
        if slices.len() == ITEMS_MAX {
            let next = Some(key_after(key).into());
            return Ok(ReadAnswer::Slices { slices, next });
        }
    }

    let next = match page.last() {
        Some((last, _)) if page.len() == SEARCHED_ROWS => Some(Bytes::from(key_after(last))),
        _ if is_past => None,
        _ => Some(Bytes::from(past_extents)),
    };
    Ok(ReadAnswer::Slices { slices, next })
}

/// True for a slice of one of these objects, unless it was given up. A recorded copy may be lost, so it changes nothing.
fn is_needed_of(store: &dyn Store, blob: &BlobRef, wanted_keys: &[u64]) -> Result<bool, Error> {
    let Some(slice) = blob.slice() else { return Ok(false) };
    if wanted_keys.binary_search(&hash_of_key(&slice.object.key)).is_err() {
        return Ok(false);
    }
    Ok(sources::unadopted(store, blob.id)?.is_none_or(|row| row.standing != Standing::Gone))
}
