//! Holds the records that a scan such as a scrub collects, which may not fit into memory. The newest records of each
//! part stay in memory, and the others go to a temporary file.
//!
//! A *part* is a numbered list of records that is read back as a whole.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use metadata::Error;
use metadata::check::{SeeBytes, SpillStore};

/// A part's records are written when they reach this length.
const CHUNK_BYTES: usize = 120 << 10;

/// A [`SpillStore`] that needs a file only for many records.
#[derive(Default)]
pub struct Spill {
    parts: BTreeMap<usize, Part>,
    /// Gone as soon as it is closed.
    file: Option<File>,
    file_bytes: u64,
}

#[derive(Default)]
struct Part {
    /// Offsets and lengths in the file.
    chunks: Vec<(u64, usize)>,
    recent: Vec<u8>,
}

impl Spill {
    /// Adds a value to a part.
    pub fn push(&mut self, part: usize, value: &impl serde::Serialize) -> Result<(), Error> {
        self.put(
            part,
            &postcard::to_vec(value).map_err(|error| Error::StoreFailed(error.to_string()))?,
        )
    }

    /// All values of a part.
    pub fn records<T: serde::de::DeserializeOwned>(&self, part: usize) -> Result<Vec<T>, Error> {
        let mut all = Vec::new();
        self.decode(part, |value| {
            all.push(value);
            Ok(())
        })?;
        Ok(all)
    }
}

impl SpillStore for Spill {
    fn put(&mut self, part: usize, record: &[u8]) -> Result<(), Error> {
        let Part { chunks, recent } = self.parts.entry(part).or_default();
        recent.extend_from_slice(record);
        if recent.len() >= CHUNK_BYTES {
            let file = match &mut self.file {
                Some(file) => file,
                none => none.insert(tempfile::tempfile().map_err(spill_error)?),
            };
            file.write_all_at(recent, self.file_bytes).map_err(spill_error)?;
            chunks.push((self.file_bytes, recent.len()));
            self.file_bytes += recent.len() as u64;
            recent.clear();
        }
        Ok(())
    }

    fn read(&self, part: usize, see: SeeBytes<'_>) -> Result<(), Error> {
        let Some(Part { chunks, recent }) = self.parts.get(&part) else {
            return Ok(());
        };
        let mut bytes = Vec::new();
        for (file, &(offset, len)) in self.file.iter().cycle().zip(chunks) {
            bytes.resize(len, 0);
            file.read_exact_at(&mut bytes, offset).map_err(spill_error)?;
            see(&bytes)?;
        }
        see(recent)
    }
}

fn spill_error(error: io::Error) -> Error {
    Error::StoreFailed(format!(
        "cannot use a temporary file in {}: {error}",
        std::env::temp_dir().display()
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn parts_come_back_as_they_were_put_from_memory_and_the_file() {
        let (mut spill, mut expected) = (Spill::default(), vec![Vec::new(); 6]);
        for number in 0..3000_usize {
            let (part, record) = (number * 7 % 5, [number as u8; 999]);
            spill.put(part, &record).unwrap();
            expected[part].extend_from_slice(&record);
        }
        assert!(spill.file_bytes > 2 << 20);
        for (part, expected) in expected.iter().enumerate() {
            let mut found = Vec::new();
            let mut see = |bytes: &[u8]| {
                assert!(bytes.len().is_multiple_of(999) && bytes.len() < CHUNK_BYTES + 999);
                found.extend_from_slice(bytes);
                Ok(())
            };
            spill.read(part, &mut see).unwrap();
            assert!(found == *expected, "part {part}");
        }
    }
}
