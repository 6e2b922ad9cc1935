//! Encrypted blobs. The rest of this crate treats them like any other bytes, so caches, copies and scrubs need no keys.
//!
//! Such a blob is a sequence of frames, so that a range can be read alone. A frame has its key's version (16 bytes), a
//! random nonce (12), up to 16 KiB under AES-256-GCM, and the tag (16). The *version* is the id of a master key and the
//! *generation*, which numbers the keys that one subvolume derives from master keys.
//!
//! HKDF-SHA256 derives the blob's key from the subvolume's key and from the writer and sequence in the blob's id. The
//! id's origin region is left out, because it changes if the upload is diverted to another region's bucket. The version
//! and the frame's index are authenticated, so frames cannot be reordered. Truncation is detected because the metadata
//! have the blob's length.

use std::ops::Range;

use blob::FRAME_BYTES;
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Prk};

use crate::{BlobId, BlobRef, Buffer, Error, KeyId, Result};

const VERSION_BYTES: usize = 16;
const TAG_BYTES: usize = 16;
/// The content of a full frame. `FRAME_BYTES` is the pair of that length and of the overhead per frame.
const CONTENT_BYTES: u32 = FRAME_BYTES.0;
const STORED_BYTES: u32 = CONTENT_BYTES + (VERSION_BYTES + NONCE_LEN + TAG_BYTES) as u32;
const _: () = assert!(STORED_BYTES == CONTENT_BYTES + FRAME_BYTES.1);

/// One version of a subvolume's key.
pub struct ContentKey {
    version: [u8; VERSION_BYTES],
    secret: Prk,
}

/// The frames that hold a range of a blob's content.
#[derive(Clone, Debug)]
pub struct Frames {
    blob: BlobRef,
    content: Range<u32>,
}

impl Frames {
    /// `content` must not be empty.
    #[must_use]
    pub fn of(blob: BlobRef, content: Range<u32>) -> Frames {
        Frames { blob, content }
    }

    /// The byte range of these frames in the stored blob.
    #[must_use]
    pub fn stored(&self) -> Range<u32> {
        let offset = |frame: u32| frame.saturating_mul(STORED_BYTES).min(self.blob.len_bytes);
        offset(self.content.start / CONTENT_BYTES)..offset(self.content.end.div_ceil(CONTENT_BYTES))
    }

    /// The master key and the generation that the bytes at [`Frames::stored`] claim.
    pub fn version(&self, stored: &[u8]) -> Result<(KeyId, u64)> {
        let version = u128::from_be_bytes(*stored.first_chunk().ok_or(Error::Altered { id: self.blob.id })?);
        Ok((KeyId((version >> 64) as u64), version as u64))
    }
}

impl ContentKey {
    /// `secret` is from [`Keyring::subvolume_key`](crate::Keyring::subvolume_key).
    #[must_use]
    pub fn new(master: KeyId, generation: u64, secret: &[u8; 32]) -> ContentKey {
        let version = (u128::from(master.0) << 64 | u128::from(generation)).to_be_bytes();
        ContentKey {
            version,
            secret: Prk::new_less_safe(HKDF_SHA256, secret),
        }
    }

    fn of_blob(&self, id: BlobId) -> LessSafeKey {
        let info = [
            &b"globalfs blob"[..],
            &id.writer.to_be_bytes(),
            &id.sequence.to_be_bytes(),
        ];
        LessSafeKey::new(
            self.secret
                .expand(&info, &AES_256_GCM)
                .expect("one key is within HKDF's limit")
                .into(),
        )
    }

    /// The bytes to store under this name.
    #[must_use]
    pub fn encrypt(&self, id: BlobId, content: &[u8]) -> Bytes {
        let (key, parts) = (self.of_blob(id), content.chunks(CONTENT_BYTES as usize));
        let mut stored = Buffer::with_capacity(content.len() + parts.len() * FRAME_BYTES.1 as usize);
        for (index, part) in (0..).zip(parts) {
            // A counter would repeat itself if a virtual machine were cloned with its mount.
            let nonce: [u8; NONCE_LEN] = rand::random();
            for piece in [&self.version, &nonce[..], part] {
                stored.extend_from_slice(piece);
            }
            let (start, nonce) = (stored.len() - part.len(), Nonce::assume_unique_for_key(nonce));
            let tag = key.seal_in_place_separate_tag(nonce, associated(&self.version, index), &mut stored[start..]);
            stored.extend_from_slice(tag.expect("a frame is within GCM's limit").as_ref());
        }
        stored.freeze()
    }

    /// The wanted content, from the bytes at [`Frames::stored`].
    pub fn decrypt(&self, Frames { blob, content: wanted }: &Frames, stored: &[u8]) -> Result<Bytes> {
        let (key, altered) = (self.of_blob(blob.id), || Error::Altered { id: blob.id });
        let mut content = Vec::with_capacity(stored.len());
        for (index, frame) in (wanted.start / CONTENT_BYTES..).zip(stored.chunks(STORED_BYTES as usize)) {
            let (version, rest) = frame.split_first_chunk().ok_or_else(altered)?;
            let (nonce, body) = rest.split_first_chunk().ok_or_else(altered)?;
            let (start, nonce) = (content.len(), Nonce::assume_unique_for_key(*nonce));
            content.extend_from_slice(body);
            key.open_in_place(nonce, associated(version, index), &mut content[start..])
                .map_err(|_| altered())?;
            content.truncate(content.len() - TAG_BYTES);
        }
        let start = (wanted.start % CONTENT_BYTES) as usize;
        let end = Some(start + wanted.len())
            .filter(|end| *end <= content.len())
            .ok_or_else(altered)?;
        Ok(Bytes::from(content).slice(start..end))
    }
}

/// The data that a frame authenticates without encrypting them.
fn associated(version: &[u8; VERSION_BYTES], index: u32) -> Aad<[u8; VERSION_BYTES + 4]> {
    let mut data = [0; VERSION_BYTES + 4];
    data[..VERSION_BYTES].copy_from_slice(version);
    data[VERSION_BYTES..].copy_from_slice(&index.to_be_bytes());
    Aad::from(data)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;
    use crate::Keyring;

    const ID: BlobId = BlobId {
        origin: 1,
        writer: 2,
        sequence: 3,
    };

    fn key(label: u32, generation: u64) -> ContentKey {
        let keys = Keyring::parse(&format!("1 {}", "5a".repeat(32))).unwrap();
        ContentKey::new(
            keys.newest(),
            generation,
            &keys.subvolume_key(keys.newest(), label, generation).unwrap(),
        )
    }

    fn read(key: &ContentKey, id: BlobId, stored: &[u8], range: Range<u32>) -> Result<Bytes> {
        let frames = Frames::of(BlobRef::of(id, stored).unwrap(), range);
        key.decrypt(
            &frames,
            &stored[frames.stored().start as usize..frames.stored().end as usize],
        )
    }

    /// These bytes were made with Node's `crypto` module.
    #[test]
    fn stored_format_stays_readable() {
        let hex = "2567e9056a5043e7000000000000000900000000000000000000004d7eabc2701625d97037c5ac66145f8fcc6885d3c65c";
        let stored: Vec<u8> = (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect();
        assert_eq!(read(&key(7, 9), ID, &stored, 0..5).unwrap(), "hello");
    }

    #[test]
    fn frames_open_only_in_their_place() {
        let (own, all) = (key(7, 0), 0..2 * CONTENT_BYTES);
        let stored = own.encrypt(ID, &vec![1; all.len()]);
        read(&own, BlobId { origin: 5, ..ID }, &stored, all.clone()).unwrap();
        for (key, id) in [
            (&key(8, 0), ID),
            (&key(7, 1), ID),
            (&own, BlobId { sequence: 4, ..ID }),
            (&own, BlobId { writer: 4, ..ID }),
        ] {
            read(key, id, &stored, all.clone()).unwrap_err();
        }
        let (first, second) = stored.split_at(STORED_BYTES as usize);
        read(&own, ID, &[second, first].concat(), all.clone()).unwrap_err();
        read(&own, ID, first, all).unwrap_err();
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_range_reads_back_and_any_change_is_noticed(
            len in 1..70_000_u32, a: u32, b: u32, at: usize, flip in 1..=255_u8,
        ) {
            let (key, content) = (key(7, 0), Vec::from_iter((0..len).map(|at| (at % 251) as u8)));
            let (start, end) = ((a % len).min(b % len), (a % len).max(b % len) + 1);
            let mut stored = key.encrypt(ID, &content).to_vec();
            prop_assert_eq!(read(&key, ID, &stored, start..end).unwrap(), &content[start as usize..end as usize]);
            let at = at % stored.len();
            stored[at] ^= flip;
            prop_assert!(read(&key, ID, &stored, 0..len).is_err());
        }

        #[test]
        fn arbitrary_bytes_are_refused(stored: Vec<u8>, start in 0..u32::MAX, shift in 0..32_u32) {
            prop_assert!(read(&key(7, 0), ID, &stored, start >> shift..(start >> shift) + 1).is_err());
        }
    }
}
