//! Tests the bytes of an imported object against a checksum that its store has.
//!
//! Stores offer different ones: a CRC or SHA in a header, an MD5 as the ETag or in Azure's `Content-MD5`, or for an
//! object that came in parts the MD5 of their MD5s. None is certain to be what it looks like, because an ETag may be any
//! text. So a passed test proves the bytes right, and a failed one only calls for another look at them.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use blob::{SourceObject, Tag};
use crc_fast::CrcAlgorithm;
use md5::{Digest as _, Md5};
use object_store::GetResult;
use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};

use super::amendment::header_of;

const MD5_BYTES: usize = 16;

/// Takes an object's bytes in their order, and then says whether they have the store's checksum.
pub struct ChecksumTest {
    /// Big-endian.
    expected: Vec<u8>,
    state: State,
}

enum State {
    Md5(Md5),
    Crc(crc_fast::Digest),
    Sha(Context),
    Parts(Parts),
}

/// The MD5 of the MD5s of equal parts.
struct Parts {
    part_bytes: u64,
    bytes_in_part: u64,
    of_part: Md5,
    of_all: Md5,
}

impl ChecksumTest {
    /// By the MD5 that a tag seems to have.
    pub(super) fn of_tag(tag: &Tag) -> Option<ChecksumTest> {
        let of_azure = tag.content_id().and_then(|id| BASE64_STANDARD.decode(id).ok());
        let expected = of_azure
            .filter(|md5| md5.len() == MD5_BYTES)
            .or_else(|| md5_in_hex(tag.etag()))?;
        Some(ChecksumTest {
            expected,
            state: State::Md5(Md5::new()),
        })
    }

    /// As `of_tag`, unless the response says that the ETag is that of encrypted bytes.
    pub(super) fn of_md5(tag: &Tag, response: &GetResult) -> Option<ChecksumTest> {
        if has_opaque_etag(response) {
            None
        } else {
            ChecksumTest::of_tag(tag)
        }
    }

    /// By a checksum of the whole object in the response to a `HEAD`, or else by its MD5.
    pub(super) fn of_response(tag: &Tag, head: &GetResult) -> Option<ChecksumTest> {
        let googles = header_of(head, "x-goog-hash")
            .into_iter()
            .flat_map(|hashes| hashes.split(','));
        let google_crc = googles.map(str::trim).find_map(|hash| hash.strip_prefix("crc32c="));
        let offered = [
            (google_crc, crc(CrcAlgorithm::Crc32Iscsi)),
            (
                header_of(head, "x-amz-checksum-crc64nvme"),
                crc(CrcAlgorithm::Crc64Nvme),
            ),
            (header_of(head, "x-amz-checksum-crc32c"), crc(CrcAlgorithm::Crc32Iscsi)),
            (header_of(head, "x-amz-checksum-crc32"), crc(CrcAlgorithm::Crc32IsoHdlc)),
            (
                header_of(head, "x-amz-checksum-sha256"),
                State::Sha(Context::new(&SHA256)),
            ),
            (
                header_of(head, "x-amz-checksum-sha1"),
                State::Sha(Context::new(&SHA1_FOR_LEGACY_USE_ONLY)),
            ),
        ];
        for (value, state) in offered {
            // The checksum of an object's parts ends in a hyphen and their number, and so is no Base64.
            if let Some(Ok(expected)) = value.map(|value| BASE64_STANDARD.decode(value)) {
                return Some(ChecksumTest { expected, state });
            }
        }
        ChecksumTest::of_md5(tag, head)
    }

    /// Whether the ETag may be the MD5 of the MD5s of an upload's parts.
    pub(super) fn may_be_of_parts(tag: &Tag, head: &GetResult) -> bool {
        tag.etag().contains('-') && !has_opaque_etag(head)
    }

    /// By such an ETag, if parts of this size give its number of parts.
    pub(super) fn of_parts(object: &SourceObject, part_bytes: u64) -> Option<ChecksumTest> {
        let (md5, count) = object.tag.etag().split_once('-')?;
        if part_bytes == 0 || count.parse() != Ok(object.size.div_ceil(part_bytes)) {
            return None;
        }
        let parts = Parts {
            part_bytes,
            bytes_in_part: 0,
            of_part: Md5::new(),
            of_all: Md5::new(),
        };
        Some(ChecksumTest {
            expected: md5_in_hex(md5)?,
            state: State::Parts(parts),
        })
    }

    /// Takes the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.state {
            State::Md5(md5) => md5.update(bytes),
            State::Crc(crc) => crc_fast::Digest::update(crc, bytes),
            State::Sha(sha) => sha.update(bytes),
            State::Parts(parts) => parts.update(bytes),
        }
    }

    /// Whether the bytes so far are the whole object.
    #[must_use]
    pub fn passes(self) -> bool {
        match self.state {
            State::Md5(md5) => md5.finalize()[..] == self.expected,
            State::Crc(crc) => {
                let expected = self
                    .expected
                    .iter()
                    .fold(0, |number, byte| number << 8 | u64::from(*byte));
                crc_fast::Digest::finalize(&crc) == expected
            }
            State::Sha(sha) => sha.finish().as_ref() == self.expected,
            State::Parts(mut parts) => {
                parts.end_part();
                parts.of_all.finalize()[..] == self.expected
            }
        }
    }
}

impl Parts {
    fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.bytes_in_part == self.part_bytes {
                self.end_part();
            }
            let room = usize::try_from(self.part_bytes - self.bytes_in_part).unwrap_or(usize::MAX);
            let len = room.min(bytes.len());
            self.of_part.update(&bytes[..len]);
            self.bytes_in_part += len as u64;
            bytes = &bytes[len..];
        }
    }

    fn end_part(&mut self) {
        self.of_all.update(std::mem::take(&mut self.of_part).finalize());
        self.bytes_in_part = 0;
    }
}

fn crc(algorithm: CrcAlgorithm) -> State {
    State::Crc(crc_fast::Digest::new(algorithm))
}

/// With the keys of KMS or of a customer, S3 gives an ETag that only looks like an MD5.
fn has_opaque_etag(response: &GetResult) -> bool {
    header_of(response, "x-amz-server-side-encryption").is_some_and(|kind| kind.starts_with("aws:kms"))
        || header_of(response, "x-amz-server-side-encryption-customer-algorithm").is_some()
}

fn md5_in_hex(text: &str) -> Option<Vec<u8>> {
    if text.len() != 2 * MD5_BYTES {
        return None;
    }
    Some(u128::from_str_radix(text, 16).ok()?.to_be_bytes().to_vec())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn passes(mut test: ChecksumTest, bytes: &[u8]) -> bool {
        bytes.chunks(3).for_each(|chunk| test.update(chunk));
        test.passes()
    }

    #[test]
    fn md5_is_found_in_an_etag_and_in_a_content_id() {
        let tags = [
            Tag::new("900150983cd24fb0d6963f7d28e17f72", None),
            Tag::new("0x8D1", Some("kAFQmDzST7DWlj99KOF/cg==")),
        ];
        for tag in tags.map(Option::unwrap) {
            assert!(passes(ChecksumTest::of_tag(&tag).unwrap(), b"abc"));
            assert!(!passes(ChecksumTest::of_tag(&tag).unwrap(), b"abd"));
        }
        assert!(ChecksumTest::of_tag(&Tag::new("0x8D1", Some("1700000000000000")).unwrap()).is_none());
    }

    #[test]
    fn parts_end_where_their_size_says() {
        let bytes = b"0123456789";
        let of_parts = Vec::from_iter(bytes.chunks(5).flat_map(Md5::digest));
        let etag = format!("{:032x}-2", u128::from_be_bytes(Md5::digest(of_parts).into()));
        let object = SourceObject {
            source: "lake".into(),
            key: "key".into(),
            tag: Tag::new(&etag, None).unwrap(),
            size: 10,
        };
        assert!(passes(ChecksumTest::of_parts(&object, 5).unwrap(), bytes));
        assert!(!passes(ChecksumTest::of_parts(&object, 6).unwrap(), bytes));
        assert!(ChecksumTest::of_parts(&object, 4).is_none());
    }
}
