//! CRC-32C, which protects blobs, logs and other stored files.
//!
//! `crc-fast` offers many algorithms, with values of 64 bits. These functions fix the one whose values are stored, so
//! their results must never change.

use crc_fast::{CrcAlgorithm, Digest};

const CASTAGNOLI: CrcAlgorithm = CrcAlgorithm::Crc32Iscsi;

/// The checksum of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// The checksum of some bytes whose checksum is `before`, followed by `bytes`.
#[must_use]
pub fn crc32c_append(before: u32, bytes: &[u8]) -> u32 {
    // A checksum is the inverted state of its computation.
    let mut digest = Digest::new_with_init_state(CASTAGNOLI, u64::from(!before));
    digest.update(bytes);
    digest.finalize() as u32
}

/// The checksum of two sequences of bytes in a row, from the checksum of each and the length of the second. It takes
/// tens of microseconds.
#[must_use]
pub fn crc32c_combine(first: u32, second: u32, second_len: usize) -> u32 {
    crc_fast::checksum_combine(CASTAGNOLI, first.into(), second.into(), second_len as u64) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The definition of CRC-32C, one bit at a time.
    fn by_definition(bytes: &[u8]) -> u32 {
        const REFLECTED_POLYNOMIAL: u32 = 0x82f6_3b78;
        let mut state = u32::MAX;
        for byte in bytes {
            state ^= u32::from(*byte);
            for _ in 0..8 {
                state = (state >> 1) ^ ((state & 1) * REFLECTED_POLYNOMIAL);
            }
        }
        !state
    }

    #[test]
    fn checksum_has_its_standard_check_value() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(b""), 0);
    }

    #[test]
    fn empty_second_part_changes_nothing() {
        assert_eq!(crc32c_append(0xe306_9283, b""), 0xe306_9283);
        assert_eq!(crc32c_combine(0xe306_9283, 0, 0), 0xe306_9283);
    }

    proptest! {
        /// The library has other code for short inputs than for long ones.
        #[test]
        fn whole_and_split_inputs_match_the_definition(
            bytes in prop_oneof![prop::collection::vec(any::<u8>(), 0..300), prop::collection::vec(any::<u8>(), 0..9000)],
            split: prop::sample::Index,
        ) {
            let expected = by_definition(&bytes);
            let (first, second) = bytes.split_at(split.index(bytes.len() + 1));
            prop_assert_eq!(crc32c(&bytes), expected);
            prop_assert_eq!(crc32c_append(crc32c(first), second), expected);
            prop_assert_eq!(crc32c_combine(crc32c(first), crc32c(second), second.len()), expected);
        }
    }
}
