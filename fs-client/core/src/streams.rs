//! Tells the sequential readers of an open file from scattered reads, and how far to fetch ahead of each.
//!
//! The kernel does not say which thread a read is for, and its own read-ahead requests overtake each other. So a
//! *stream* is any series of reads that each lie near the end of the previous ones.
//!
//! A stream in the middle of a file may stop anywhere. It is expected to be as long as the file's earlier streams,
//! such as one tensor or one sample, and is prefetched up to that length. Without such a prediction, or beyond it, less
//! is fetched ahead than the stream has read so far.
//!
//! A stream from the file's start is *guessed* to want the whole file. So is a program that reads in no order, once its
//! waits have [paid](blobs_paid_by) for that.

use std::ops::Range;

use blob::{CONTENT_BYTES_MAX, blobs_paid_by};

/// Streams that are followed in one file. The least recently used one makes room.
const STREAMS_MAX: usize = 16;
/// A read within this distance of a stream's end continues the stream.
const NEAR_BYTES: u64 = 1 << 20;
/// A stream from the file's start is sequential after this many bytes. Programs that only want a header read less.
const FROM_START_BYTES: u64 = 128 << 10;
/// A file up to this size is fetched whole, which takes about as long as one more request.
const SMALL_FILE_BYTES: u64 = 2 << 20;
/// A stream without a prediction gets blocks fetched ahead once it has read more than this.
const RUN_BYTES: u64 = 1 << 20;
/// A stream that has read more than this, or is predicted to go on for longer, gets whole blobs fetched ahead.
const LONG_RUN_BYTES: u64 = 12 << 20;
/// A stream may pass its predicted end by this much, because the kernel's read-ahead adds up to this much.
const SLACK_BYTES: u64 = 512 << 10;
/// A stream up to this length takes one or two reads, and needs no prediction.
const SHORT_BYTES: u64 = 64 << 10;
/// This many earlier streams are needed to predict the length of the next.
const EXAMPLES_MIN: usize = 3;
/// A sequential stream reads at least one in this many of the bytes that it passes.
const SPARSENESS_MAX: u64 = 4;
/// After this many files that were wrongly guessed to be read whole, [`WholeFileGuesses`] stops the guessing.
const WRONG_GUESSES_MAX: u8 = 4;

/// The streams of one open file.
#[derive(Debug, Default)]
pub struct Streams {
    /// The most recently used is the last.
    streams: Vec<Stream>,
    /// The number of reads so far, which is also the number of the next read.
    reads: u64,
    /// The scattered reads that have had to start a request, since the whole file was last fetched for them.
    waits: u64,
    /// A reader from the start is not guessed to want the whole file; see [`WholeFileGuesses`].
    is_cautious: bool,
    /// The bytes that all streams have read.
    read_bytes: u64,
    /// The bytes that the guess prefetches for a reader from the start, or would prefetch without `is_cautious`.
    guessed_bytes: u64,
}

/// A reader at a file's start is taken to want all of it, which is wrong for a program that looks at each file's header.
/// After a few such files, a client fetches no further ahead than was read, until the guess would have been right again.
#[derive(Debug, Default)]
pub struct WholeFileGuesses {
    wrong_guesses: u8,
}

impl WholeFileGuesses {
    /// Call it before a read at a file's start.
    pub fn prepare(&self, streams: &mut Streams) {
        streams.is_cautious = self.wrong_guesses >= WRONG_GUESSES_MAX;
    }

    /// Learns from a file that has been closed.
    pub fn learn(&mut self, streams: &Streams) {
        if streams.guessed_bytes <= FROM_START_BYTES {
            return;
        }

        self.wrong_guesses = match streams.read_bytes.saturating_mul(SPARSENESS_MAX) >= streams.guessed_bytes {
            true => self.wrong_guesses.saturating_sub(2),
            false => WRONG_GUESSES_MAX.min(self.wrong_guesses + 1),
        };
    }
}

#[derive(Debug, Default)]
struct Stream {
    /// `start..end` spans all reads of the stream, with the gaps between them.
    start: u64,
    end: u64,
    /// The sum of the lengths of its reads.
    bytes: u64,
    /// Everything between the reader and this offset has been prefetched.
    ahead_to: u64,
    is_expected_whole: bool,
    /// The stream has covered the whole file, and a step has reported that.
    is_finished: bool,
    /// The numbers of its first and last read among those of the file.
    first_read: u64,
    last_read: u64,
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
        // Add the read to the most recent stream near it, or begin a new stream.
        let continues = |stream: &Stream| {
            read.start <= stream.end.saturating_add(NEAR_BYTES) && stream.end <= read.end.saturating_add(NEAR_BYTES)
        };
        let mut stream = match self.streams.iter().rposition(continues) {
            Some(at) => self.streams.remove(at),
            None => Stream {
                start: read.start,
                first_read: self.reads,
                ..Stream::default()
            },
        };
        (stream.start, stream.end) = (stream.start.min(read.start), stream.end.max(read.end));
        stream.bytes = stream.bytes.saturating_add(read.end - read.start);
        stream.is_expected_whole |= is_expected_whole;
        self.read_bytes = self.read_bytes.saturating_add(read.end - read.start);
        stream.last_read = self.reads;
        self.reads += 1;

        let is_dense = stream.bytes.saturating_mul(SPARSENESS_MAX) >= stream.end - stream.start;
        let is_guess = stream.start == 0 && (size <= SMALL_FILE_BYTES || stream.bytes >= FROM_START_BYTES);
        if is_guess {
            self.guessed_bytes = size.min(window);
        }

        let is_from_start = (stream.start == 0 && stream.is_expected_whole) || (is_guess && !self.is_cautious);
        let usual_bytes = self.usual_bytes(&stream);
        let expected_end = usual_bytes
            .filter(|bytes| *bytes > SHORT_BYTES)
            .map(|bytes| stream.start + bytes)
            .filter(|end| stream.end <= end + SLACK_BYTES);

        // Decide how far to fetch ahead. The first rule that applies wins, so a predicted end overrides the guess.
        let run_ahead = stream.bytes / 4 * 3;
        let (is_sequential, ahead_bytes) = match expected_end {
            _ if !is_dense => (false, 0),
            Some(end) => (
                end.saturating_sub(read.end) > LONG_RUN_BYTES,
                end.saturating_sub(read.end),
            ),
            None if is_from_start => (true, window),
            None if stream.bytes > LONG_RUN_BYTES => (true, run_ahead),
            // Refill only when half is used up, to make a few long requests rather than one for each read.
            None if stream.bytes > RUN_BYTES && stream.ahead_to <= read.end + run_ahead / 2 => (false, run_ahead),
            None => (false, 0),
        };

        let until = read.end.saturating_add(ahead_bytes.min(window)).min(size);
        let is_whole = stream.start == 0 && stream.end >= size && is_dense;
        let step = Step {
            is_sequential,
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

    /// Records that a scattered read has had to start a request. If the waits now pay for the whole file, which has
    /// `size` bytes, returns the most blobs that may be fetched.
    pub fn waited(&mut self, size: u64) -> Option<u64> {
        self.waits += 1;
        let paid = blobs_paid_by(self.waits);
        if paid < size.div_ceil(CONTENT_BYTES_MAX.into()) {
            return None;
        }
        self.waits = 0;
        Some(paid)
    }

    /// Predicts a stream's length from the streams that ended before it began: three quarters of them were at least
    /// this long. `None` if there are too few of them.
    fn usual_bytes(&self, stream: &Stream) -> Option<u64> {
        let ended = self.streams.iter().filter(|other| other.last_read < stream.first_read);
        let mut lengths = Vec::from_iter(ended.map(|other| other.bytes.min(other.end - other.start)));
        lengths.sort_unstable();
        (lengths.len() >= EXAMPLES_MIN).then(|| lengths[lengths.len() / 4])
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
            assert!(
                !step.is_sequential && step.ahead.is_empty() && !step.finishes_file,
                "at {offset}: {step:?}"
            );
        }
    }

    #[test]
    fn each_of_eight_readers_gets_a_window() {
        let mut streams = Streams::default();
        for at in 0..20 {
            for start in (0..8).map(|reader| reader * 128 * MIB) {
                let (step, end) = (read(&mut streams, start + at * MIB, MIB), start + (at + 1) * MIB);
                assert_eq!(step.is_sequential, start == 0 || at >= 12);
                if at > 16 {
                    assert_eq!(step.ahead, end + 11 * MIB..end + 12 * MIB);
                }
            }
        }
    }

    #[test]
    fn sample_gets_less_ahead_than_it_has_read_until_earlier_ones_tell_its_length() {
        let mut streams = Streams::default();
        for sample in 1..20 {
            let start = sample * 40 * MIB;
            let steps = Vec::from_iter((0..12).map(|at| read(&mut streams, start + at * 256 * KIB, 256 * KIB)));
            let fetched = steps.iter().map(|step| step.ahead.end - start).max();
            assert!(steps.iter().all(|step| !step.is_sequential) && fetched < Some(6 * MIB));
            if sample > 3 {
                assert_eq!((steps[0].ahead.end - start, fetched), (3 * MIB, Some(3 * MIB)));
            }
        }
    }

    #[test]
    fn whole_file_is_wanted_whenever_the_waits_have_paid_for_it() {
        for (size, expected) in [(MIB, [4, 8]), (256 * MIB, [4, 8]), (1024 * MIB + 1, [17, 34])] {
            let mut streams = Streams::default();
            let paying = (1..100).filter(|_wait| streams.waited(size).is_some());
            assert_eq!(Vec::from_iter(paying.take(2)), expected);
        }
    }

    #[test]
    fn small_or_expected_file_is_sequential_at_once() {
        assert_eq!(Streams::default().read(0..KIB, MIB, 12 * MIB, false).ahead, KIB..MIB);
        assert_eq!(
            Streams::default().read(0..KIB, 99 * MIB, 12 * MIB, true).ahead,
            KIB..12 * MIB + KIB
        );
    }

    #[test]
    fn file_is_finished_once_in_any_order_of_requests() {
        let mut streams = Streams::default();
        let mut finishes = |at: u64| {
            streams
                .read(at * KIB..(at + 1) * KIB, 3 * KIB, MIB, false)
                .finishes_file
        };
        assert_eq!([1, 2, 0, 2].map(&mut finishes), [false, false, true, false]);
    }

    #[test]
    fn reader_of_headers_gets_nothing_ahead_until_it_reads_a_file_whole() {
        for (size, header) in [(MIB, 4 * KIB), (99 * MIB, 256 * KIB)] {
            let mut guesses = WholeFileGuesses::default();
            let gets_ahead = [header, header, header, header, header, size, header].map(|len| {
                let mut streams = Streams::default();
                guesses.prepare(&mut streams);
                let first = streams.read(0..header, size, 12 * MIB, false);
                streams.read(header..len, size, 12 * MIB, false);
                guesses.learn(&streams);
                first.is_sequential || !first.ahead.is_empty()
            });
            assert_eq!(gets_ahead, [true, true, true, true, false, false, true]);
        }
    }
}
