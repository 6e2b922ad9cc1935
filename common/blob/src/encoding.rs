//! The form of a [`BlobRef`] in rows and messages.
//!
//! Earlier releases store a descriptor as id, length and checksum, with no field for its kind, and that encoding must
//! not change. A *slice* (a blob that stands for a range of an imported object) needs more fields. It therefore has two
//! marker numbers, `ESCAPE` and `SLICE`, in the place of length and checksum, and its real fields follow them. `SLICE`
//! exceeds the 32 bits of a checksum, so an earlier release fails to decode a slice and cannot mistake it for anything
//! else.

use std::fmt;
use std::sync::Arc;

use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{BlobKind, BlobRef, Slice};

/// In the place of the length: the next number has 64 bits, and may name a kind.
const ESCAPE: u32 = u32::MAX;
/// The number of the kind [`BlobKind::Slice`].
const SLICE: u64 = 1 << 32;
/// In the place of `SLICE`, for a slice that [is exempt](Slice::is_exempt) from data policies.
const EXEMPT_SLICE: u64 = SLICE + 1;
/// The number of fields in the longest form.
const FIELDS_MAX: usize = 6;

impl Serialize for BlobRef {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let BlobRef {
            id,
            len_bytes,
            crc32c,
            kind,
        } = self;
        match kind {
            BlobKind::Plain | BlobKind::Encrypted => (id, len_bytes, crc32c).serialize(serializer),
            BlobKind::Slice(slice) => {
                let marker = if slice.is_exempt { EXEMPT_SLICE } else { SLICE };
                (id, ESCAPE, marker, len_bytes, crc32c, &**slice).serialize(serializer)
            }
        }
    }
}

impl<'de> Deserialize<'de> for BlobRef {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<BlobRef, D::Error> {
        deserializer.deserialize_tuple(FIELDS_MAX, Fields)
    }
}

struct Fields;

impl<'de> Visitor<'de> for Fields {
    type Value = BlobRef;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the descriptor of a blob")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<BlobRef, A::Error> {
        let id = next(&mut fields)?;
        let len_bytes = next(&mut fields)?;
        if len_bytes != ESCAPE {
            return Ok(BlobRef::new(id, len_bytes, next(&mut fields)?));
        }

        match next(&mut fields)? {
            marker @ (SLICE | EXEMPT_SLICE) => Ok(BlobRef {
                id,
                len_bytes: next(&mut fields)?,
                crc32c: next(&mut fields)?,
                kind: BlobKind::Slice(Arc::new(Slice {
                    is_exempt: marker == EXEMPT_SLICE,
                    ..next(&mut fields)?
                })),
            }),
            // The length merely equals `ESCAPE`, and this number is an ordinary checksum. Postcard encodes integers
            // with variable length, so a `u32` can be read as a `u64`.
            crc32c => Ok(BlobRef::new(
                id,
                len_bytes,
                u32::try_from(crc32c).map_err(de::Error::custom)?,
            )),
        }
    }
}

fn next<'de, A: SeqAccess<'de>, T: Deserialize<'de>>(fields: &mut A) -> Result<T, A::Error> {
    fields
        .next_element()?
        .ok_or_else(|| de::Error::custom("the descriptor of a blob ends too early"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;
    use crate::{BlobId, SourceObject, Tag};

    type Released = (BlobId, u32, u32);

    const ID: BlobId = BlobId {
        origin: 1,
        writer: 2,
        sequence: 3,
    };

    proptest! {
        #[test]
        fn written_blob_keeps_its_released_form(len in prop_oneof![Just(ESCAPE), any::<u32>()], crc32c: u32) {
            let blob = BlobRef::new(ID, len, crc32c);
            let released = postcard::to_vec(&(ID, len, crc32c)).unwrap();
            prop_assert_eq!(&postcard::to_vec(&blob).unwrap(), &released);
            prop_assert_eq!(postcard::from_bytes::<BlobRef>(&released).unwrap(), blob);
        }
    }

    #[test]
    fn slice_decodes_only_as_a_slice() {
        let object = SourceObject {
            source: "lake".into(),
            key: "a/b".into(),
            tag: Tag::new("e", None).unwrap(),
            size: 9,
        };
        for is_exempt in [false, true] {
            let slice = Slice {
                object: object.clone(),
                offset: 0,
                is_exempt,
            };
            let blob = BlobRef::of_slice(ID, slice);
            let encoded = postcard::to_vec(&blob).unwrap();
            assert_eq!(postcard::take_from_bytes::<BlobRef>(&encoded).unwrap(), (blob, &[][..]));
            postcard::from_bytes::<Released>(&encoded).unwrap_err();
        }
    }
}
