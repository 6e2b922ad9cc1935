//! Tells the sequential readers of an open file from scattered reads, and how far to fetch ahead of each.
//!
//! The kernel does not say which thread a read is for, and its own read-ahead requests overtake each other. So a
//! *stream* is any series of reads that each lie near the end of the previous ones.

use std::ops::Range;

/// Streams that are followed in one file. The least recently used one makes room.
const STREAMS_MAX: usize = 16;
/// A read within this distance of a stream's end continues the stream.
const NEAR_BYTES: u64 = 1 << 20;
/// A stream from the file's start is sequential after this many bytes. Programs that only want a header read less.
const FROM_START_BYTES: u64 = 128 << 10;
/// Any other stream is sequential after this many, which take about as long as one more request.
const RUN_BYTES: u64 = 2 << 20;
/// A sequential stream reads at least one in so many of the bytes that it passes.
const SPARSENESS_MAX: u64 = 4;

/// The streams of one open file.
#[derive(Debug, Default)]
pub struct Streams {
    /// The most recently used is the last.
    streams: Vec<Stream>,
}

#[derive(Debug, Default)]
struct Stream {
    start: u64,
    end: u64,
    bytes: u64,
    /// Everything between the reader and this offset has been prefetched.
    ahead_to: u64,
    is_expected_whole: bool,
    is_finished: bool,
}

/// What one read has shown.
#[derive(Debug, PartialEq, Eq)]
pub struct Step {
    /// The reader will probably need the rest of the blobs that it touches.
    pub is_sequential: bool,
    /// The range to prefetch; often empty. Report the progress with [`Streams::prefetched`].
    pub ahead: Range<u64>,
    /// With this read, the file has been read from its start to its end.
    pub finishes_file: bool,
}

impl Streams {
    /// Records a read in a file of `size` bytes. At most `window` bytes are fetched ahead of it. `is_expected_whole`:
    /// the reader has read other files to their ends.
    pub fn read(&mut self, read: Range<u64>, size: u64, window: u64, is_expected_whole: bool) -> Step {
        let continues = |stream: &Stream| {
            read.start <= stream.end.saturating_add(NEAR_BYTES) && stream.end <= read.end.saturating_add(NEAR_BYTES)
        };
        let mut stream = match self.streams.iter().rposition(continues) {
            Some(at) => self.streams.remove(at),
            None => Stream { start: read.start, ..Stream::default() },
        };
        (stream.start, stream.end) = (stream.start.min(read.start), stream.end.max(read.end));
        stream.bytes = stream.bytes.saturating_add(read.end - read.start);
        stream.is_expected_whole |= is_expected_whole || size <= RUN_BYTES;
        let is_dense = stream.bytes.saturating_mul(SPARSENESS_MAX) >= stream.end - stream.start;
        let window = match stream.start {
            0 if is_dense && (stream.is_expected_whole || stream.bytes >= FROM_START_BYTES) => Some(window),
            // The reader may stop anywhere, so the window grows with what it has read.
            _ if is_dense && stream.bytes >= RUN_BYTES => Some(window.min(stream.bytes.saturating_mul(2))),
            _ => None,
        };
        let until = read.end.saturating_add(window.unwrap_or(0)).min(size);
        let is_whole = stream.start == 0 && stream.end >= size && is_dense;
        let step = Step {
            is_sequential: window.is_some(),
            ahead: stream.ahead_to.max(read.end).min(until)..until,
            finishes_file: is_whole && !stream.is_finished,
        };
        stream.is_finished |= is_whole;
        if self.streams.len() == STREAMS_MAX {
            self.streams.remove(0);
        }
        self.streams.push(stream);
        step
    }

    /// Everything up to `offset` is being fetched for the stream of the latest read.
    pub fn prefetched(&mut self, offset: u64) {
        if let Some(stream) = self.streams.last_mut() {
            stream.ahead_to = stream.ahead_to.max(offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;

    fn read(streams: &mut Streams, offset: u64, len: u64) -> Step {
        let step = streams.read(offset..offset + len, 1024 * MIB, 12 * MIB, false);
        streams.prefetched(step.ahead.end);
        step
    }

    #[test]
    fn header_footer_column_and_strides_fetch_nothing_ahead() {
        let mut streams = Streams::default();
        let reads = [(0, 16 * KIB), (1024 * MIB - 64 * KIB, 64 * KIB), (5 * MIB, MIB)];
        let strides = (0..900).map(|at| (10 * MIB + at * MIB, 4 * KIB));
        for (offset, len) in reads.into_iter().chain(strides) {
            let step = read(&mut streams, offset, len);
            assert!(!step.is_sequential && step.ahead.is_empty() && !step.finishes_file, "at {offset}: {step:?}");
        }
    }

    #[test]
    fn each_of_eight_readers_gets_a_window() {
        let mut streams = Streams::default();
        for at in 0..10 {
            for start in (0..8).map(|reader| reader * 128 * MIB) {
                let (step, end) = (read(&mut streams, start + at * MIB, MIB), start + (at + 1) * MIB);
                assert_eq!(step.is_sequential, start == 0 || at > 0);
                if at > 6 {
                    assert_eq!(step.ahead, end + 11 * MIB..end + 12 * MIB);
                }
            }
        }
    }

    #[test]
    fn small_or_expected_file_is_sequential_at_once() {
        assert_eq!(Streams::default().read(0..KIB, MIB, 12 * MIB, false).ahead, KIB..MIB);
        assert_eq!(Streams::default().read(0..KIB, 99 * MIB, 12 * MIB, true).ahead, KIB..12 * MIB + KIB);
    }

    #[test]
    fn file_is_finished_once_in_any_order_of_requests() {
        let mut streams = Streams::default();
        let mut finishes = |at: u64| streams.read(at * KIB..(at + 1) * KIB, 3 * KIB, MIB, false).finishes_file;
        assert_eq!([1, 2, 0, 2].map(&mut finishes), [false, false, true, false]);
    }
}
