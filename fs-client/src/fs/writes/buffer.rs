//! A buffer of one file's uncommitted writes at offsets. Does no I/O.
//!
//! Bytes collect in memory, in *segments*: contiguous ranges of the file. A segment that fills a blob is *frozen*, that
//! is made immutable, as a numbered *chunk*. The chunk is uploaded while the writer goes on, and later writes may cut
//! its segment. What is left of it then becomes a reference to the blob.
//!
//! A flush takes everything ([`WriteBuffer::take`]); if it fails, [`WriteBuffer::restore`] puts the data back below
//! newer writes.

use std::collections::BTreeMap;

use bytes::Bytes;
use datastore::Buffer;
use metadata::wire::types::{BLOB_BYTES_MAX, BlobId, BlobRange};

const BLOB_LEN: usize = BLOB_BYTES_MAX as usize;
/// A segment that has grown to this length will probably fill a blob: room for one is taken at once.
const RESERVE_FROM: usize = 256 << 10;

/// Where written bytes are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Data {
    /// In memory, still growing.
    Memory(Buffer),
    /// In memory, on their way to a blob: the chunk's number, and this segment's part of it.
    Frozen {
        /// The chunk's number, or [`LOOSE`].
        chunk: u64,
        /// The byte offset in the chunk.
        start: u32,
        /// The bytes.
        bytes: Bytes,
    },
    /// In a blob that is uploaded or on its way.
    Blob(BlobRange),
}

/// A written range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The byte offset in the file.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
    /// The bytes.
    pub data: Data,
}

impl Segment {
    fn end(&self) -> u64 {
        self.offset + self.len
    }

    /// The part in `from..to`, which lies within it.
    fn slice(&self, from: u64, to: u64) -> Segment {
        // Segments are never longer than a blob, so their inner offsets fit.
        let (skip, end) = ((from - self.offset) as usize, (to - self.offset) as usize);
        let data = match &self.data {
            Data::Memory(bytes) => Data::Memory(bytes[skip..end].into()),
            Data::Frozen { chunk, start, bytes } => Data::Frozen {
                chunk: *chunk,
                start: start + skip as u32,
                bytes: bytes.slice(skip..end),
            },
            Data::Blob(range) => Data::Blob(BlobRange {
                start: range.start + skip as u32,
                ..range.clone()
            }),
        };
        Segment {
            offset: from,
            len: to - from,
            data,
        }
    }
}

/// A part of a read that written data answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Overlay {
    /// A file offset and the bytes there.
    Bytes(u64, Bytes),
    /// A file offset, a length, and the blob that has the bytes.
    Blob(u64, u64, BlobRange),
}

impl Overlay {
    /// Whether it has all bytes of a range of the file.
    #[must_use]
    pub fn covers(&self, range: std::ops::Range<u64>) -> bool {
        match self {
            Overlay::Bytes(offset, bytes) => *offset <= range.start && range.end <= offset + bytes.len() as u64,
            Overlay::Blob(offset, len, _) => *offset <= range.start && range.end <= offset + len,
        }
    }

    /// The part before file offset `end`.
    #[must_use]
    pub fn before(self, end: u64) -> Option<Overlay> {
        match self {
            Overlay::Bytes(offset, bytes) if offset < end => {
                let len = (end - offset).min(bytes.len() as u64);
                Some(Overlay::Bytes(offset, bytes.slice(..len as usize)))
            }
            Overlay::Blob(offset, len, range) if offset < end => {
                Some(Overlay::Blob(offset, len.min(end - offset), range))
            }
            Overlay::Bytes(..) | Overlay::Blob(..) => None,
        }
    }
}

/// Written ranges by offset. Segments never overlap and are never longer than a blob.
#[derive(Clone, Debug, Default)]
pub struct WriteBuffer {
    segments: BTreeMap<u64, Segment>,
    /// The total length of the segments in `Data::Memory`.
    memory_bytes: usize,
    next_chunk: u64,
    /// The offsets of segments that have grown to whole blobs; some may have been cut since.
    full: Vec<u64>,
    /// Blobs of which parts were overwritten.
    cut: Vec<BlobId>,
}

/// The chunk number of bytes that a flush has frozen and not yet submitted for upload.
pub const LOOSE: u64 = u64::MAX;

impl WriteBuffer {
    /// Nothing was written.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Bytes in memory that no uploader accounts for yet.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// How many segments there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.segments.len()
    }

    /// The first byte behind all written ones; zero if there are none.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.segments.last_key_value().map_or(0, |(_, segment)| segment.end())
    }

    /// Buffers a write.
    pub fn write(&mut self, offset: u64, mut bytes: &[u8]) {
        let mut offset = offset;
        if self.overwrite(offset, bytes) {
            return;
        }
        self.remove(offset, offset + bytes.len() as u64);
        while !bytes.is_empty() {
            let taken = match self.growing(offset) {
                Some(growing) => {
                    let room = BLOB_LEN - growing.len();
                    let part = &bytes[..room.min(bytes.len())];
                    if growing.len() + part.len() >= RESERVE_FROM {
                        growing.reserve_blob();
                    }
                    growing.extend_from_slice(part);
                    part.len()
                }
                None => {
                    let part = &bytes[..BLOB_LEN.min(bytes.len())];
                    if part.len() == BLOB_LEN {
                        self.full.push(offset);
                    }
                    // A writer that has just filled one blob will probably fill the next.
                    let capacity = if self.has_full_before(offset) {
                        BLOB_LEN
                    } else {
                        part.len()
                    };
                    let mut memory = Buffer::with_capacity(capacity);
                    memory.extend_from_slice(part);
                    self.put(Segment {
                        offset,
                        len: part.len() as u64,
                        data: Data::Memory(memory),
                    });
                    offset += part.len() as u64;
                    bytes = &bytes[part.len()..];
                    continue;
                }
            };
            let (_, segment) = self
                .segments
                .range_mut(..offset)
                .next_back()
                .expect("the buffer has a growing segment");
            segment.len += taken as u64;
            if segment.len == BLOB_LEN as u64 {
                self.full.push(segment.offset);
            }
            self.memory_bytes += taken;
            offset += taken as u64;
            bytes = &bytes[taken..];
        }
    }

    /// Takes a chunk that has grown to a whole blob: it is to be uploaded and then named by
    /// [`WriteBuffer::become_blob`].
    pub fn freeze_full(&mut self) -> Option<(u64, Bytes)> {
        while let Some(offset) = self.full.pop() {
            let is_full = |segment: &Segment| matches!(&segment.data, Data::Memory(bytes) if bytes.len() == BLOB_LEN);
            if self.segments.get(&offset).is_some_and(is_full) {
                return self.freeze(offset);
            }
        }
        None
    }

    /// True if [`WriteBuffer::freeze_full`] would probably find something.
    #[must_use]
    pub fn has_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// A frozen chunk has been handed to the uploader under this name. False if all of it was overwritten meanwhile.
    #[must_use]
    pub fn become_blob(&mut self, chunk: u64, blob: BlobRange) -> bool {
        let mut found = false;
        for segment in self.segments.values_mut() {
            if let Data::Frozen {
                chunk: frozen, start, ..
            } = &segment.data
                && *frozen == chunk
            {
                segment.data = Data::Blob(BlobRange {
                    start: blob.start + start,
                    ..blob.clone()
                });
                found = true;
            }
        }
        found
    }

    /// The blobs that were overwritten since the last call, to the last byte: nothing here refers to them any more.
    pub fn take_overwritten(&mut self) -> Vec<BlobId> {
        if self.cut.is_empty() {
            return Vec::new();
        }
        let held = self.blobs();
        let mut gone = std::mem::take(&mut self.cut);
        gone.retain(|blob| held.binary_search(blob).is_err());
        gone.sort_unstable();
        gone.dedup();
        gone
    }

    /// A frozen chunk could not be handed over: it is ordinary memory again.
    pub fn thaw(&mut self, chunk: u64) {
        let mut thawed = 0;
        for segment in self.segments.values_mut() {
            if let Data::Frozen {
                chunk: frozen, bytes, ..
            } = &segment.data
                && *frozen == chunk
            {
                thawed += bytes.len();
                segment.data = Data::Memory(bytes[..].into());
            }
        }
        self.memory_bytes += thawed;
    }

    /// Takes everything. The bytes no longer change, so that readers and uploads can share them.
    #[must_use]
    pub fn take(&mut self) -> WriteBuffer {
        let cut = std::mem::take(&mut self.cut);
        let taken = WriteBuffer {
            next_chunk: self.next_chunk,
            cut,
            ..WriteBuffer::default()
        };
        let mut taken = std::mem::replace(self, taken);
        for segment in taken.segments.values_mut() {
            if let Data::Memory(bytes) = &mut segment.data {
                let bytes = std::mem::take(bytes).freeze();
                segment.data = Data::Frozen {
                    chunk: LOOSE,
                    start: 0,
                    bytes,
                };
            }
        }
        taken.memory_bytes = 0;
        taken.full.clear();
        taken
    }

    /// Puts back what a flush could not deliver; what was written since wins.
    pub fn restore(&mut self, mut older: WriteBuffer) {
        older.thaw(LOOSE);
        let newer = std::mem::replace(self, older);
        self.next_chunk = self.next_chunk.max(newer.next_chunk);
        self.full.clone_from(&newer.full);
        self.cut.extend(newer.cut);
        for segment in newer.segments.into_values() {
            self.remove(segment.offset, segment.end());
            self.put(segment);
        }
    }

    /// All segments, by offset.
    pub fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.values()
    }

    /// Builds a buffer from segments. Where they overlap, later ones win.
    pub fn from_segments(segments: impl IntoIterator<Item = Segment>) -> WriteBuffer {
        let mut buffer = WriteBuffer::default();
        for segment in segments {
            buffer.remove(segment.offset, segment.end());
            buffer.put(segment);
        }
        buffer
    }

    /// The blobs that it refers to, each once.
    #[must_use]
    pub fn blobs(&self) -> Vec<BlobId> {
        let mut blobs: Vec<BlobId> = self
            .segments
            .values()
            .filter_map(|segment| match &segment.data {
                Data::Blob(range) => Some(range.blob.id),
                Data::Memory(_) | Data::Frozen { .. } => None,
            })
            .collect();
        blobs.sort_unstable();
        blobs.dedup();
        blobs
    }

    /// The buffered parts of `from..to`, in order.
    #[must_use]
    pub fn overlay(&self, from: u64, to: u64) -> Vec<Overlay> {
        let mut parts = Vec::new();
        for segment in self.touching(from, to) {
            let (start, end) = (segment.offset.max(from), segment.end().min(to));
            let (skip, stop) = ((start - segment.offset) as usize, (end - segment.offset) as usize);
            parts.push(match &segment.data {
                Data::Memory(bytes) => Overlay::Bytes(start, Bytes::copy_from_slice(&bytes[skip..stop])),
                Data::Frozen { bytes, .. } => Overlay::Bytes(start, bytes.slice(skip..stop)),
                Data::Blob(range) => Overlay::Blob(
                    start,
                    end - start,
                    BlobRange {
                        start: range.start + skip as u32,
                        ..range.clone()
                    },
                ),
            });
        }
        parts
    }

    fn touching(&self, from: u64, to: u64) -> impl Iterator<Item = &Segment> {
        let first = self
            .segments
            .range(..=from)
            .next_back()
            .filter(|(_, segment)| segment.end() > from);
        let begin = first.map_or(from, |(offset, _)| *offset);
        self.segments
            .range(begin..)
            .map(|(_, segment)| segment)
            .take_while(move |segment| segment.offset < to)
    }

    /// Writes in place if the range lies within one mutable segment, which then needs no cutting. False otherwise.
    fn overwrite(&mut self, offset: u64, bytes: &[u8]) -> bool {
        let Some((_, segment)) = self.segments.range_mut(..=offset).next_back() else {
            return false;
        };
        if segment.end() < offset + bytes.len() as u64 {
            return false;
        }
        let skip = (offset - segment.offset) as usize;
        match &mut segment.data {
            Data::Memory(held) => {
                held[skip..skip + bytes.len()].copy_from_slice(bytes);
                true
            }
            Data::Frozen { .. } | Data::Blob(_) => false,
        }
    }

    /// Whether a segment of a blob's length ends at `offset`.
    fn has_full_before(&self, offset: u64) -> bool {
        let before = self.segments.range(..offset).next_back();
        before.is_some_and(|(_, segment)| segment.end() == offset && segment.len == BLOB_LEN as u64)
    }

    /// The segment in memory that ends at `offset` and has room.
    fn growing(&mut self, offset: u64) -> Option<&mut Buffer> {
        let (_, segment) = self.segments.range_mut(..offset).next_back()?;
        if segment.end() != offset {
            return None;
        }
        match &mut segment.data {
            Data::Memory(bytes) if bytes.len() < BLOB_LEN => Some(bytes),
            Data::Memory(_) | Data::Frozen { .. } | Data::Blob(_) => None,
        }
    }

    fn freeze(&mut self, offset: u64) -> Option<(u64, Bytes)> {
        let segment = self.segments.get_mut(&offset)?;
        let Data::Memory(bytes) = &mut segment.data else {
            return None;
        };
        let bytes = std::mem::take(bytes).freeze();
        let chunk = self.next_chunk;
        self.next_chunk += 1;
        self.memory_bytes -= bytes.len();
        segment.data = Data::Frozen {
            chunk,
            start: 0,
            bytes: bytes.clone(),
        };
        Some((chunk, bytes))
    }

    fn put(&mut self, segment: Segment) {
        if let Data::Memory(bytes) = &segment.data {
            self.memory_bytes += bytes.len();
        }
        self.segments.insert(segment.offset, segment);
    }

    /// Discards the range `from..to`. A segment that overlaps it keeps its parts outside the range.
    fn remove(&mut self, from: u64, to: u64) {
        if from >= to {
            return;
        }
        let offsets: Vec<u64> = self.touching(from, to).map(|segment| segment.offset).collect();
        for offset in offsets {
            let Some(mut segment) = self.segments.remove(&offset) else {
                continue;
            };
            match &segment.data {
                Data::Memory(bytes) => self.memory_bytes -= bytes.len(),
                Data::Blob(range) => self.cut.push(range.blob.id),
                Data::Frozen { .. } => {}
            }
            let end = segment.end();
            if end > to {
                self.put(segment.slice(to, end));
            }
            if offset < from {
                if let Data::Memory(bytes) = &mut segment.data {
                    bytes.truncate((from - offset) as usize);
                    segment.len = from - offset;
                    self.put(segment);
                } else {
                    self.put(segment.slice(offset, from));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
