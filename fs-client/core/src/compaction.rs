//! Decides when a file is [compacted](metadata::wire::compaction), which of its pieces go into which new blob, and
//! where that is stored.
//!
//! A *piece* is a range of a file that is stored in one place. Each piece costs its reader a request, and a blob stays
//! whole while one byte of it is used. So compaction moves three kinds of pieces into new blobs:
//!
//! - *tails*: small writes that are kept inline in the metadata;
//! - *fragments*: short pieces, if many lie in one *zone* (an aligned range as long as the largest blob);
//! - *remnants*: the pieces of a blob that is mostly unused.
//!
//! A blob's *origin* is the region whose bucket it was written to.
//!
//! A *data policy* names the regions that keep copies of a file's blobs. Regions are given by their numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::rows::compaction::Listed;
use metadata::wire::compaction::{
    Found, Layout, LoggedFile, MovedRange, RANGES_MAX, Rewrite, SHORT_BYTES, StoredPiece, TAIL_ROWS_MAX, Wear,
};
use metadata::wire::types::{BLOB_BYTES_MAX, BlobId, BlobRef, NodeRef, TimeNs};
use metadata::wire::values::Source;

/// Most pieces that are planned together. A blob whose pieces lie further apart is judged by the known ones.
pub const PIECES_MAX: usize = 32_768;
/// Fragmentation is judged in aligned zones of this length.
const ZONE_BYTES: u64 = BLOB_BYTES_MAX as u64;
/// A zone's short pieces are joined only if that saves at least this many pieces or blobs.
const SAVED_MIN: u64 = 7;
/// Joining may rewrite at most this many bytes for each piece or blob that it saves.
const BYTES_PER_SAVED_MAX: u64 = 160 << 10;
/// Moving a blob's pieces can make other blobs worth emptying. The search is repeated this many times.
const ROUNDS_MAX: usize = 4;

/// A file is compacted when it has not changed for this long. Each rewritten byte is paid for, and may change again.
const QUIET: Duration = Duration::from_secs(10);
/// The longest wait, which applies to the tails of a file with blobs, and to files that keep changing.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// A file is due without waiting once it has got this many short pieces.
const SHORT_PIECES_MAX: u64 = 16_384;
/// A file is due without waiting once its wasted bytes reach both its own size and this number.
const WASTED_BYTES_MIN: u64 = 1 << 20;
/// Examining a file reads all its pieces, so two examinations are at least this long apart per piece.
const PAUSE_PER_PIECE: Duration = Duration::from_micros(100);

fn age(time: TimeNs, now: TimeNs) -> Duration {
    Duration::from_nanos(u64::try_from(now.0.saturating_sub(time.0)).unwrap_or(0))
}

/// True if a compactor should upload a new file whose content was committed inline, because its mount has not.
#[must_use]
pub fn is_abandoned(file: LoggedFile, now: TimeNs) -> bool {
    // A time in the future comes from a wrong clock, and must not hold the file back.
    age(file.since, now).max(age(now, file.since)) >= QUIET
}

/// True if a compactor should look at the file now.
#[must_use]
pub fn is_due(file: &Listed, now: TimeNs) -> bool {
    let (candidate, waited) = (&file.candidate, age(file.candidate.since, now));
    let is_urgent = candidate.wear.wasted_bytes >= file.bytes.max(WASTED_BYTES_MIN)
        || candidate.wear.short_pieces >= SHORT_PIECES_MAX
        || candidate.tails >= TAIL_ROWS_MAX * 3 / 4;
    // `wear` counts the short pieces and the wasted bytes that the file has gained since a compactor's last look.
    let is_quiet = candidate.wear != Wear::default() && age(candidate.changed, now) >= QUIET;
    (is_urgent || is_quiet || waited >= WAIT_MAX)
        && waited >= PAUSE_PER_PIECE.saturating_mul(u32::try_from(file.pieces).unwrap_or(u32::MAX))
}

/// Which pieces may be moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Only tails, which need no download. The mount that wrote them uses this scope.
    Tails,
    /// Also short pieces, and those of blobs that are mostly unused.
    All,
}

/// The pieces for one new blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// Sorted by offset. Preallocated zeros are never among them.
    pub pieces: Vec<StoredPiece>,
    /// The new blob's origin.
    pub origin: u16,
    /// The regions that must have it before the rewrite, ascending. The origin is one of them.
    pub places: Vec<u16>,
}

impl Batch {
    /// The length of the new blob.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.len).sum()
    }

    /// The update to send once `blob` is in all of [`Batch::places`].
    #[must_use]
    pub fn rewrite(&self, node: NodeRef, blob: BlobRef) -> Rewrite {
        // A piece with storage is no longer than a blob.
        let range = |piece: &StoredPiece| {
            Some(MovedRange {
                offset: piece.offset,
                len: piece.len as u32,
                from: Found::of(&piece.source)?,
            })
        };
        Rewrite {
            node,
            blob,
            places: self.places.clone(),
            ranges: self.pieces.iter().filter_map(range).collect(),
        }
    }
}

/// The regions as the compactor sees them.
#[derive(Clone, Copy)]
pub struct Regions<'a> {
    /// The compactor's own region.
    pub local: u16,
    /// The region in which the file's tails were written, if that is known.
    pub writer: Option<u16>,
    /// False for a region that was removed or given up.
    pub is_in_use: &'a dyn Fn(u16) -> bool,
    /// The `sync` of the file's policy: the number of regions whose loss the file must survive.
    pub sync: u8,
}

/// The rewrites that a part of a file needs, by offset. Once they are done, the same part needs none.
#[must_use]
pub fn plan(layout: &Layout, scope: Scope, regions: Regions<'_>) -> Vec<Batch> {
    let pieces: Vec<&StoredPiece> = layout
        .pieces
        .iter()
        .filter(|piece| piece.source != Source::Zero)
        .collect();
    let mut chosen: Vec<bool> = pieces
        .iter()
        .map(|piece| layout.has_tails && blob_of(piece).is_none())
        .collect();
    if scope == Scope::All {
        choose_fragments(&pieces, &mut chosen);
        for _ in 0..ROUNDS_MAX {
            choose_remnants(&pieces, &mut chosen);
        }
    }

    // Pack the chosen pieces into blobs.
    let mut batches: Vec<Vec<StoredPiece>> = Vec::new();
    let mut bytes = 0;
    for (piece, _) in pieces.into_iter().zip(chosen).filter(|(_, is_chosen)| *is_chosen) {
        // A blob that is no longer short ends with its zone, so that the next zone's rewrites do not cut it.
        let fits = |batch: &Vec<StoredPiece>| {
            batch.len() < RANGES_MAX
                && bytes + piece.len <= u64::from(BLOB_BYTES_MAX)
                && (bytes < SHORT_BYTES || batch.last().is_some_and(|last| zone(last) == zone(piece)))
        };
        match batches.last_mut().filter(|batch| fits(batch)) {
            Some(batch) => batch.push(piece.clone()),
            None => {
                batches.push(vec![piece.clone()]);
                bytes = 0;
            }
        }
        bytes += piece.len;
    }

    batches
        .into_iter()
        .map(|pieces| place(pieces, &layout.regions, regions))
        .collect()
}

fn zone(piece: &StoredPiece) -> u64 {
    piece.offset / ZONE_BYTES
}

fn blob_of(piece: &StoredPiece) -> Option<BlobRef> {
    if let Source::Blob(range) = &piece.source {
        Some(range.blob.clone())
    } else {
        None
    }
}

/// Chooses the short pieces of each zone where joining them is worth their bytes.
fn choose_fragments(pieces: &[&StoredPiece], chosen: &mut [bool]) {
    let short: Vec<usize> = (0..pieces.len()).filter(|&at| pieces[at].len < SHORT_BYTES).collect();
    for in_zone in short.chunk_by(|&one, &next| zone(pieces[one]) == zone(pieces[next])) {
        let touches = |pair: &&[usize]| pieces[pair[0]].offset + pieces[pair[0]].len == pieces[pair[1]].offset;
        let blobs: BTreeSet<_> = in_zone.iter().filter_map(|&at| blob_of(pieces[at])).collect();
        // An update takes at most `RANGES_MAX` ranges, and each update makes one blob.
        let blobs_after = in_zone.len().div_ceil(RANGES_MAX);
        // Each pair of adjacent pieces becomes one piece. The saving is that in pieces or that in blobs, if greater.
        let saved = in_zone
            .windows(2)
            .filter(touches)
            .count()
            .max(blobs.len().saturating_sub(blobs_after)) as u64;
        let bytes: u64 = in_zone.iter().map(|&at| pieces[at].len).sum();
        if saved >= SAVED_MIN && bytes <= saved * BYTES_PER_SAVED_MAX {
            for &at in in_zone {
                chosen[at] = true;
            }
        }
    }
}

/// Chooses all pieces of the blobs that would be less than two thirds used.
fn choose_remnants(pieces: &[&StoredPiece], chosen: &mut [bool]) {
    #[derive(Default)]
    struct Use {
        pieces: u64,
        bytes: u64,
        /// The bytes of the blob's pieces that are not chosen yet.
        staying_bytes: u64,
    }
    let mut uses: BTreeMap<BlobId, Use> = BTreeMap::new();
    for (piece, is_chosen) in pieces.iter().zip(&*chosen) {
        if let Some(used) = blob_of(piece).map(|blob| uses.entry(blob.id).or_default()) {
            (used.pieces, used.bytes) = (used.pieces + 1, used.bytes + piece.len);
            used.staying_bytes += if *is_chosen { 0 } else { piece.len };
        }
    }

    for (piece, is_chosen) in pieces.iter().zip(chosen) {
        if let Some((blob, used)) = blob_of(piece).and_then(|blob| Some((blob.clone(), uses.get(&blob.id)?))) {
            // Pieces of other files, or of other parts of this one, are taken to be as long as these.
            let elsewhere = piece
                .references
                .saturating_sub(used.pieces)
                .saturating_mul(used.bytes / used.pieces);
            *is_chosen |= used.staying_bytes.saturating_add(elsewhere) < u64::from(blob.content_len()) * 2 / 3;
        }
    }
}

/// Chooses the origin and the regions of the new blob for `pieces`. `policy` has the regions of the data policies.
///
/// A blob is kept in its origin and in the regions of the policies. So if an old blob's origin is outside the policies,
/// the new blob needs such an origin too, or the bytes would be in fewer regions than before. Likewise, tails get the
/// origin that a direct upload would have given them.
fn place(pieces: Vec<StoredPiece>, policy: &[u16], regions: Regions<'_>) -> Batch {
    let mut bytes_by_origin: BTreeMap<u16, u64> = BTreeMap::new();
    for piece in &pieces {
        if let Some(blob) = blob_of(piece).filter(|blob| (regions.is_in_use)(blob.id.origin)) {
            *bytes_by_origin.entry(blob.id.origin).or_default() += piece.len;
        }
    }

    // In order of preference: an old origin (one outside the policies first, then the one with most bytes), the
    // writer's region, the compactor's region if the policies name it or are empty, and the policies' first region.
    let old = bytes_by_origin
        .into_iter()
        .max_by_key(|(origin, bytes)| (!policy.contains(origin), *bytes));
    let writer = regions.writer.filter(|writer| (regions.is_in_use)(*writer));
    let named = policy.first().copied().filter(|_| !policy.contains(&regions.local));
    let mut origin = old
        .map(|(origin, _)| origin)
        .or(writer)
        .or(named)
        .unwrap_or(regions.local);

    // A policy with no more regions than its `sync` does not survive that many losses by itself. Tails were in the
    // replicas of more regions, so the compactor's region keeps them too.
    let has_tails = pieces.iter().any(|piece| blob_of(piece).is_none());
    if has_tails && policy.len() <= regions.sync.into() && policy.contains(&origin) {
        origin = regions.local;
    }
    let places: BTreeSet<u16> = policy.iter().copied().chain([origin]).collect();
    Batch {
        pieces,
        origin,
        places: places.into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use metadata::rows::compaction::Candidate;
    use metadata::wire::types::{BlobRange, InodeId};

    use super::*;

    const KIB: u64 = 1 << 10;
    const MIB: u64 = 1 << 20;
    const ALL: Regions<'_> = Regions {
        local: 9,
        writer: None,
        is_in_use: &|region| region != 5,
        sync: 0,
    };

    /// A piece that is the only one of its blob.
    fn piece(offset: u64, len: u64, blob_len: u64, origin: u16) -> StoredPiece {
        let blob = BlobId {
            origin,
            writer: 1,
            sequence: offset,
        };
        let source = Source::Blob(BlobRange::from(BlobRef::new(blob, blob_len as u32, 0)));
        StoredPiece {
            offset,
            len,
            source,
            references: 1,
        }
    }

    fn layout(pieces: impl IntoIterator<Item = StoredPiece>) -> Layout {
        Layout {
            pieces: pieces.into_iter().collect(),
            more: false,
            regions: Vec::new(),
            has_tails: false,
            is_busy: false,
        }
    }

    fn sizes(layout: &Layout, scope: Scope) -> Vec<u64> {
        plan(layout, scope, ALL).iter().map(Batch::bytes).collect()
    }

    #[test]
    fn short_pieces_are_joined_by_zone_where_that_pays() {
        let file = |count, len| layout((0..count).map(|at| piece(at * len, len, len, 0)));
        assert_eq!(
            sizes(&file(300, 32 * KIB), Scope::All),
            [4 * MIB, 4 * MIB, 44 * 32 * KIB]
        );
        assert_eq!(sizes(&file(2048, 300), Scope::All), [1024 * 300; 2]);
        for tidy in [file(7, KIB), file(16, 512 * KIB), file(100, 4 * MIB)] {
            assert_eq!(sizes(&tidy, Scope::All), [0; 0]);
        }
    }

    #[test]
    fn mostly_unused_blob_is_emptied_unless_others_use_it() {
        let remnant = piece(0, MIB, 4 * MIB, 0);
        assert_eq!(
            sizes(&layout([remnant.clone(), piece(MIB, 3 * MIB, 4 * MIB, 0)]), Scope::All),
            [MIB]
        );
        assert_eq!(
            sizes(
                &layout([StoredPiece {
                    references: 3,
                    ..remnant
                }]),
                Scope::All
            ),
            [0; 0]
        );
    }

    #[test]
    fn only_tails_are_folded_by_a_writer() {
        let tail = StoredPiece {
            offset: MIB,
            len: 3,
            source: Source::Inline("abc".into()),
            references: 0,
        };
        let file = layout([piece(0, MIB, 4 * MIB, 0), tail]);
        assert_eq!(sizes(&file, Scope::Tails), [0; 0], "ordinary inline bytes stay");
        assert_eq!(
            sizes(
                &Layout {
                    has_tails: true,
                    ..file
                },
                Scope::Tails
            ),
            [3]
        );
    }

    #[test]
    fn tails_of_a_file_with_sync_are_not_folded_into_too_few_regions() {
        let tail = StoredPiece {
            offset: 0,
            len: 3,
            source: Source::Inline("abc".into()),
            references: 0,
        };
        let places = |policy: &[u16], sync| place(vec![tail.clone()], policy, Regions { sync, ..ALL }).places;
        assert_eq!(
            [places(&[1], 0), places(&[1], 1), places(&[1, 2], 1)],
            [vec![1], vec![1, 9], vec![1, 2]]
        );
    }

    #[test]
    fn tails_are_kept_where_they_were_written() {
        let tail = StoredPiece {
            offset: 0,
            len: 3,
            source: Source::Inline("abc".into()),
            references: 0,
        };
        let places = |writer| place(vec![tail.clone()], &[1], Regions { writer, ..ALL }).places;
        assert_eq!([places(Some(9)), places(Some(3))], [[1, 9], [1, 3]]);
        assert_eq!(
            [places(None), places(Some(5))],
            [[1], [1]],
            "the writer's region is unknown, or lost"
        );
    }

    #[test]
    fn new_blob_is_in_as_many_regions_as_the_old_ones() {
        let places = |origins: &[u16], policy: &[u16]| {
            let batch = place(
                origins.iter().map(|&origin| piece(0, 1, 1, origin)).collect(),
                policy,
                ALL,
            );
            (batch.origin, batch.places)
        };
        assert_eq!(places(&[1, 2, 1], &[]), (1, vec![1]));
        assert_eq!(places(&[1, 2, 1], &[1, 3]), (2, vec![1, 2, 3]));
        assert_eq!(
            places(&[5], &[1, 3]),
            (1, vec![1, 3]),
            "the origin is lost, and the compactor is elsewhere"
        );
        assert_eq!(places(&[], &[1, 9]), (9, vec![1, 9]));
        assert_eq!(places(&[], &[]), (9, vec![9]));
    }

    #[test]
    fn file_is_due_when_quiet_or_very_wasteful() {
        let second = |count: i64| TimeNs(count * 1_000_000_000);
        let due = |wasted_bytes, tails, changed, now| {
            let wear = Wear {
                short_pieces: 0,
                wasted_bytes,
            };
            let candidate = Candidate {
                since: second(0),
                changed: second(changed),
                wear,
                tails,
            };
            is_due(
                &Listed {
                    ino: InodeId(7),
                    candidate,
                    pieces: 20_000,
                    bytes: 8 * MIB,
                },
                second(now),
            )
        };
        assert!(!due(MIB, 0, 50, 59) && due(MIB, 0, 50, 60) && due(MIB, 0, 600, 600));
        assert!(
            due(8 * MIB, 0, 2, 2) && !due(8 * MIB, 0, 1, 1),
            "a long map is not read again at once"
        );
        assert!(!due(0, 1, 0, 599) && due(0, 1, 0, 600) && due(0, TAIL_ROWS_MAX, 5, 5));
    }

    #[test]
    fn file_in_the_log_is_left_to_its_mount_for_a_while() {
        let file = LoggedFile {
            origin: 0,
            since: TimeNs(0),
        };
        let abandoned = [-10, -9, 9, 10].map(|second| is_abandoned(file, TimeNs(second * 1_000_000_000)));
        assert_eq!(abandoned, [true, false, false, true]);
    }
}
