//! The encoding of a row's value: one version byte, then postcard. With [history](crate::rows::history) on, the rows of
//! inodes have a *stamp* in between: the moment (a logical time) at which they were written.
//!
//! Encoded values travel too: a session's owner, an inode's policy and the rows of a leased inode.

use multicast::Moment;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// Version of the encoding of rows, the first byte of each value.
pub const ROW_VERSION: u8 = 1;
/// The version of a stamped row.
const STAMPED_VERSION: u8 = 2;
/// The bytes of a stamp.
const STAMP_BYTES: usize = 8;
/// Initial buffer size in bytes. Most rows fit, and repeated growth costs more than a few spare bytes.
const ROOM: usize = 128;

/// Encodes a row's value.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut room = Vec::with_capacity(ROOM);
    room.push(ROW_VERSION);
    append(room, value)
}

/// Encodes a further item at the end of a row's value.
pub(crate) fn append<T: Serialize>(row: Vec<u8>, item: &T) -> Vec<u8> {
    postcard::serialize_with_flavor(item, row).expect("encoding a row in memory cannot fail")
}

/// Adds a stamp to an encoded value that has none.
pub(crate) fn stamped(mut value: Vec<u8>, moment: Moment) -> Vec<u8> {
    value.splice(
        ..value.len().min(1),
        [STAMPED_VERSION].into_iter().chain(moment.0.to_be_bytes()),
    );
    value
}

/// Removes an encoded value's stamp, if it has one.
pub(crate) fn unstamped(mut value: Vec<u8>) -> Vec<u8> {
    if value.first() == Some(&STAMPED_VERSION) && value.len() > STAMP_BYTES {
        value.splice(..=STAMP_BYTES, [ROW_VERSION]);
    }
    value
}

/// An encoded value's stamp; zero if it has none.
pub(crate) fn stamp_of(value: &[u8]) -> Moment {
    let stamp = value
        .strip_prefix(&[STAMPED_VERSION])
        .and_then(<[u8]>::first_chunk::<STAMP_BYTES>);
    Moment(stamp.map_or(0, |stamp| u64::from_be_bytes(*stamp)))
}

/// Decodes a row's value.
pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], bytes: &[u8]) -> Result<T, Error> {
    let decoded = match bytes.split_first() {
        Some((&ROW_VERSION, body)) => postcard::take_from_bytes(body).ok(),
        Some((&STAMPED_VERSION, rest)) => rest
            .get(STAMP_BYTES..)
            .and_then(|body| postcard::take_from_bytes(body).ok()),
        _ => None,
    };
    match decoded {
        Some((value, [])) => Ok(value),
        _ => Err(Error::CorruptRow { key: key.to_vec() }),
    }
}
