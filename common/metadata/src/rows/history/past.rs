//! The keys of past rows: the old key, then the moment at which the row was replaced.
//!
//! A *past row* is a row as it was before an update replaced it; history keeps it so that earlier states can be read. A
//! *moment* is a logical time that names one consistent state of all groups. A live row's *stamp* is the moment at
//! which it was written.
//!
//! Past keys must sort by the old key first and by the moment second, although old keys differ in length. The part
//! after the inode's number is therefore terminated by two zeros, and each zero within it is escaped by a following
//! 0xff.

use multicast::Moment;

use super::PastRow;
use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::types::{BlobRange, InodeId};
use crate::wire::values::{ExtentRow, Source};

/// The length of a key's kind and inode number.
const HEAD: usize = 9;

/// True for the rows that history keeps: those that make up what programs see of an inode, and the `LOGGED` row. That
/// row names the region whose bucket must get a file's content, while the content is still only in the metadata.
/// The records of imports are kept too: after a restore, a record that is newer than its directory would hide an object.
pub(crate) fn is_versioned(key: &[u8]) -> bool {
    matches!(
        key.first(),
        Some(&(keys::INODE..=keys::XATTR | keys::FORWARD | keys::LOGGED | keys::IMPORT_RECORD))
    )
}

/// The moment at which a live row was written; zero if history was off then.
pub(crate) fn since(key: &[u8], value: &[u8]) -> Moment {
    if key.first() == Some(&keys::XATTR) {
        Moment::ZERO
    } else {
        rows::stamp_of(value)
    }
}

/// A live row's value with its stamp. An xattr's value is stored as it is, and has no room for one.
pub(crate) fn stamped(key: &[u8], value: Vec<u8>, moment: Moment) -> Vec<u8> {
    if key.first() == Some(&keys::XATTR) {
        value
    } else {
        rows::stamped(value, moment)
    }
}

/// The common beginning of the past keys of all keys that begin with `prefix`.
pub(crate) fn prefix(prefix: &[u8]) -> Vec<u8> {
    let (head, rest) = prefix.split_at(HEAD.min(prefix.len()));
    // Room for escaping every byte, and for the kind (1 byte), the terminator (2) and the moment (8).
    let mut past = Vec::with_capacity(2 * prefix.len() + 11);
    past.push(keys::PAST);
    past.extend_from_slice(head);
    for &byte in rest {
        past.push(byte);
        past.extend((byte == 0).then_some(0xff));
    }
    past
}

/// The common beginning of the past keys of one key.
pub(crate) fn versions(key: &[u8]) -> Vec<u8> {
    let mut past = prefix(key);
    past.extend([0, 0]);
    past
}

/// The key of the version that was replaced at `until`.
pub(crate) fn key(key: &[u8], until: Moment) -> Vec<u8> {
    let mut past = versions(key);
    past.extend(until.0.to_be_bytes());
    past
}

/// The first version of a key that was replaced after a moment.
pub(crate) fn first_after(store: &dyn Store, of: &[u8], moment: Moment) -> Result<Option<Version>, Error> {
    let found = store.scan(&versions(of), &key(of, moment.next()), 1)?.pop();
    found.map(|(past, value)| Version::decode(&past, &value)).transpose()
}

/// A past row, decoded.
pub(crate) struct Version {
    /// The key that the row had.
    pub(crate) key: Vec<u8>,
    /// The moment at which it was replaced.
    pub(crate) until: Moment,
    pub(crate) row: PastRow,
}

impl Version {
    pub(crate) fn decode(past: &[u8], value: &[u8]) -> Result<Version, Error> {
        let split = || {
            let (body, until) = past.get(1..)?.split_last_chunk::<8>()?;
            let (head, rest) = body.strip_suffix(&[0, 0])?.split_at_checked(HEAD)?;
            let (mut key, mut bytes) = (head.to_vec(), rest.iter());
            while let Some(&byte) = bytes.next() {
                key.push(byte);
                if byte == 0 {
                    // Skip the 0xff that escapes the zero.
                    bytes.next()?;
                }
            }
            Some((key, Moment(u64::from_be_bytes(*until))))
        };
        let (key, until) = split().ok_or_else(|| Error::CorruptRow { key: past.to_vec() })?;
        Ok(Version {
            key,
            until,
            row: rows::decode(past, value)?,
        })
    }

    /// The row's value at `moment`, for which this must be the first version that was replaced later. `None` if the row
    /// did not exist then.
    pub(crate) fn value_at(&self, moment: Moment) -> Option<Vec<u8>> {
        self.row
            .value
            .as_deref()
            .filter(|_| self.row.since <= moment)
            .map(<[u8]>::to_vec)
    }

    /// The inode that the row belonged to.
    pub(crate) fn ino(&self) -> InodeId {
        InodeId(keys::number_at(&self.key, 1).unwrap_or_default())
    }

    /// If the row is a directory entry: the key of its name row.
    pub(crate) fn name_key(&self) -> Result<Option<Vec<u8>>, Error> {
        let entry = self.row.value.as_ref().filter(|_| self.key[0] == keys::DIRENT);
        entry
            .map(|value| super::index::name_key(&self.key, value, self.row.since))
            .transpose()
    }

    /// If the row is an extent in a blob: that blob, and the extent's length.
    pub(crate) fn blob(&self) -> Result<Option<(BlobRange, u64)>, Error> {
        let Some(value) = self.row.value.as_ref().filter(|_| self.key[0] == keys::EXTENT) else {
            return Ok(None);
        };
        Ok(match rows::decode(&self.key, value)? {
            ExtentRow {
                len,
                source: Source::Blob(range),
            } => Some((range, len)),
            ExtentRow {
                source: Source::Zero | Source::Inline(_),
                ..
            } => None,
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn past_keys_sort_like_the_old_ones_and_give_them_back(
            rests in prop::array::uniform2(prop::collection::vec(prop::sample::select(vec![0, 1, 0xff]), 0..4)),
            untils in prop::array::uniform2(prop::sample::select(vec![0, 1, u64::MAX])),
        ) {
            let old = [0, 1].map(|at| (keys::xattr(InodeId(7), &rests[at]), Moment(untils[at])));
            let past = old.clone().map(|(old, until)| key(&old, until));
            prop_assert_eq!(past[0].cmp(&past[1]), old[0].cmp(&old[1]));
            let version = Version::decode(&past[0], &rows::encode(&PastRow { since: Moment::ZERO, value: None })).unwrap();
            prop_assert_eq!(&(version.key, version.until), &old[0]);
        }
    }
}
