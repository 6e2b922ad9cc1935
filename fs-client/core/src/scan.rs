//! Detects a *scan*: a program that reads the files of a directory whole, one after the other.
//!
//! Without prefetching, such a program waits for the bucket once per file. If it follows the order of the listing or of
//! the names, the next files are prefetched. If it follows neither, the scan is *shuffled*: once its waits have
//! [paid](blobs_paid_by) for that, all unread files are prefetched, provided that the directory fits into half the cache.
//!
//! Each file that is read to its end earns *credit*, in bytes, and each prefetch in order spends credit. So a scan gets
//! further ahead while its guesses are right, and bytes that nobody reads stay in proportion to those that were read.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use blob::{CONTENT_BYTES_MAX, blobs_paid_by};
use metadata::wire::read::ListEntry;
use metadata::wire::types::{FileKind, InodeId, NodeRef};

/// Directories that are followed at once. The least recently used one makes room.
const SCANS_MAX: usize = 16;
/// The most listed entries that are kept, of one directory and of all together. Each costs about 100 bytes.
pub const ENTRIES_MAX: u64 = 32_768;
/// A scan is forgotten after this long without a read. Its listing may be requested again after this long.
const AGE_MAX: Duration = Duration::from_secs(60);
/// Prefetching stops after this long without a read.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Bytes that may be prefetched for each byte of a file that was read whole.
const CREDIT_PER_BYTE: u64 = 4;
const CREDIT_MAX: u64 = 1 << 30;
/// Files that must have been read whole before the directory is listed, and the entries that each of them justifies.
const FILES_BEFORE_LISTING: u64 = 2;
const ENTRIES_PER_FILE: u64 = 1024;
/// A read counts as in order if its file comes at most this many places after the previous one: a program's threads
/// overtake each other.
const GAP_MAX: usize = 8;
/// Files that are fetched ahead of a scan in order.
const FILES_AHEAD_MAX: usize = 128;

/// A file that a scan may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The file.
    pub node: NodeRef,
    /// Its size when it was listed.
    pub size: u64,
}

/// The room for prefetched data, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct Room {
    /// What may be fetched ahead of a reader, and the most that is fetched of one file.
    pub window: u64,
    /// The size of the cache.
    pub cache: u64,
}

/// What to do when a program starts to read a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The program will probably read this file whole.
    pub is_expected_whole: bool,
    /// The files to prefetch, the most urgent first.
    pub siblings: Vec<Sibling>,
}

/// The recent scans of one client. Times count from any fixed moment.
#[derive(Debug, Default)]
pub struct ScanDetector {
    /// The most recently used is the last.
    scans: VecDeque<Scan>,
}

#[derive(Debug)]
struct Scan {
    dir: InodeId,
    used_at: Duration,
    /// The bytes that may still be prefetched.
    credit: u64,
    /// The files that were read whole.
    files: u64,
    /// The file that the program began to read last.
    previous: Option<InodeId>,
    /// The order that the scan has followed most recently.
    order: Order,
    /// When the driver was last told to list the directory.
    requested_at: Option<Duration>,
    listing: Listing,
}

#[derive(Debug, Default)]
struct Listing {
    /// In the order of the listing, which is that of their creation.
    files: Vec<(Sibling, FileState)>,
    /// Indexes into `files`, in the order of the names.
    by_name: Vec<usize>,
    places: BTreeMap<InodeId, Place>,
    bytes: u64,
    /// The rest of the directory has been planned for a shuffled scan, which happens once per listing.
    is_all_planned: bool,
}

#[derive(Clone, Copy, Debug)]
enum Order {
    Listing,
    Names,
}

/// A file's indexes in a [`Listing`].
#[derive(Clone, Copy, Debug)]
struct Place {
    listed: usize,
    by_name: usize,
}

impl Place {
    fn index(self, order: Order) -> usize {
        match order {
            Order::Listing => self.listed,
            Order::Names => self.by_name,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileState {
    Untouched,
    Planned,
    Read,
}

impl ScanDetector {
    /// A program has read a file of `dir` from its start to its end.
    pub fn finished(&mut self, dir: InodeId, size: u64, now: Duration) {
        if self.touch(dir, now).is_none() {
            self.scans.push_back(Scan {
                dir,
                used_at: now,
                credit: 0,
                files: 0,
                previous: None,
                order: Order::Listing,
                requested_at: None,
                listing: Listing::default(),
            });
            self.trim();
        }
        if let Some(scan) = self.scans.back_mut() {
            scan.credit = scan
                .credit
                .saturating_add(size.saturating_mul(CREDIT_PER_BYTE))
                .min(CREDIT_MAX);
            scan.files += 1;
        }
    }

    /// A program starts to read a file of `dir`.
    pub fn began(&mut self, dir: InodeId, file: Sibling, room: Room, now: Duration) -> Plan {
        let Some(scan) = self.touch(dir, now) else {
            return Plan::default();
        };
        let place = scan.listing.places.get(&file.node.ino).copied();
        let before = scan
            .previous
            .replace(file.node.ino)
            .and_then(|ino| scan.listing.places.get(&ino).copied());
        let state = place.map(|place| std::mem::replace(&mut scan.listing.files[place.listed].1, FileState::Read));

        // The file itself is fetched whole if it was paid for as a prefetch, or if the credit covers it now.
        let is_expected_whole = state == Some(FileState::Planned) || scan.spend(file.size.min(room.window));
        let Some((place, before)) = place.zip(before) else {
            return Plan {
                is_expected_whole,
                siblings: Vec::new(),
            };
        };

        // A step backwards wraps to a huge gap, and so counts as out of order.
        let gap = |order: Order| place.index(order).wrapping_sub(before.index(order));
        // Where the orders agree, the one that has been right so far is kept.
        let orders = [scan.order, Order::Listing, Order::Names].into_iter();
        let siblings = match orders
            .filter(|&order| (1..=GAP_MAX).contains(&gap(order)))
            .min_by_key(|&order| gap(order))
        {
            Some(order) => {
                scan.order = order;
                scan.plan_next(place, room)
            }
            None => scan.plan_rest(room),
        };
        Plan {
            is_expected_whole,
            siblings,
        }
    }

    /// A program has to wait for the start of a file in `dir`, which has `entries` entries. True if the driver should
    /// list the directory and call [`ScanDetector::listed`].
    pub fn wants_listing(&mut self, dir: InodeId, entries: u64, now: Duration) -> bool {
        let Some(scan) = self.touch(dir, now) else { return false };
        let is_wanted = scan.files >= FILES_BEFORE_LISTING
            && entries <= ENTRIES_MAX.min(scan.files.saturating_mul(ENTRIES_PER_FILE))
            && scan.requested_at.is_none_or(|at| now.saturating_sub(at) > AGE_MAX);
        if is_wanted {
            scan.requested_at = Some(now);
        }
        is_wanted
    }

    /// Takes a directory's entries with their attributes. Files up to `inline_bytes_max` have no blobs, and are left out.
    pub fn listed(&mut self, dir: InodeId, entries: &[ListEntry], inline_bytes_max: u64, now: Duration) {
        let Some(scan) = self.touch(dir, now) else { return };
        let size = |entry: &ListEntry| entry.attr.as_ref().map_or(0, |attr| attr.size);
        let is_wanted = |entry: &&ListEntry| entry.dirent.kind == FileKind::File && size(entry) > inline_bytes_max;
        let entries: Vec<_> = entries.iter().filter(is_wanted).collect();
        let mut by_name: Vec<usize> = (0..entries.len()).collect();
        by_name.sort_unstable_by_key(|&at| &entries[at].name);
        let untouched = |entry: &&ListEntry| {
            (
                Sibling {
                    node: entry.dirent,
                    size: size(entry),
                },
                FileState::Untouched,
            )
        };
        scan.listing = Listing {
            files: entries.iter().map(untouched).collect(),
            places: by_name
                .iter()
                .enumerate()
                .map(|(rank, &at)| {
                    (
                        entries[at].dirent.ino,
                        Place {
                            listed: at,
                            by_name: rank,
                        },
                    )
                })
                .collect(),
            by_name,
            bytes: entries.iter().fold(0, |bytes, entry| size(entry).saturating_add(bytes)),
            is_all_planned: false,
        };
        self.trim();
    }

    /// False once the program has stopped reading in `dir`: the rest of a plan is then of no use.
    #[must_use]
    pub fn is_running(&self, dir: InodeId, now: Duration) -> bool {
        self.scans
            .iter()
            .any(|scan| scan.dir == dir && now.saturating_sub(scan.used_at) <= PAUSE_MAX)
    }

    /// Makes a directory's scan the most recent one.
    fn touch(&mut self, dir: InodeId, now: Duration) -> Option<&mut Scan> {
        self.scans.retain(|scan| now.saturating_sub(scan.used_at) <= AGE_MAX);
        let scan = self
            .scans
            .remove(self.scans.iter().rposition(|scan| scan.dir == dir)?)?;
        self.scans.push_back(Scan { used_at: now, ..scan });
        self.scans.back_mut()
    }

    fn trim(&mut self) {
        let entries = |scans: &VecDeque<Scan>| scans.iter().map(|scan| scan.listing.files.len() as u64).sum::<u64>();
        while self.scans.len() > SCANS_MAX || entries(&self.scans) > ENTRIES_MAX {
            self.scans.pop_front();
        }
    }
}

impl Scan {
    /// Takes `bytes` from the credit. Returns false, and takes nothing, if the credit is too low.
    fn spend(&mut self, bytes: u64) -> bool {
        self.credit.checked_sub(bytes).map(|left| self.credit = left).is_some()
    }

    /// Plans the files within a window after `place`, as far as the credit lasts. Returns the newly planned ones.
    fn plan_next(&mut self, place: Place, room: Room) -> Vec<Sibling> {
        let (mut planned, mut bytes) = (Vec::new(), 0_u64);
        for index in (place.index(self.order) + 1..self.listing.files.len()).take(FILES_AHEAD_MAX) {
            let at = match self.order {
                Order::Listing => index,
                Order::Names => self.listing.by_name[index],
            };
            let (sibling, state) = self.listing.files[at];
            let cost = sibling.size.min(room.window);
            if bytes >= room.window || bytes + cost > room.cache / 2 {
                break;
            }
            bytes += cost;
            if state != FileState::Planned {
                if !self.spend(cost) {
                    break;
                }
                self.listing.files[at].1 = FileState::Planned;
                planned.push(sibling);
            }
        }
        planned
    }

    /// All files that have not been read, if the scan has paid for them and they fit into the cache. Each file that it
    /// has read was one wait.
    fn plan_rest(&mut self, room: Room) -> Vec<Sibling> {
        let listing = &mut self.listing;
        let paid = blobs_paid_by(self.files);
        if listing.is_all_planned || paid < listing.files.len() as u64 || listing.bytes > room.cache / 2 {
            return Vec::new();
        }
        let fetched_bytes = listing.files.iter().map(|(sibling, _)| sibling.size.min(room.window));
        let blobs: u64 = fetched_bytes
            .map(|bytes| bytes.div_ceil(CONTENT_BYTES_MAX.into()))
            .sum();
        if paid < blobs {
            return Vec::new();
        }

        listing.is_all_planned = true;
        let mut planned = Vec::new();
        for (sibling, state) in listing
            .files
            .iter_mut()
            .filter(|(_, state)| *state == FileState::Untouched)
        {
            *state = FileState::Planned;
            planned.push(*sibling);
        }
        planned
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::Attr;
    use multicast::ids::GroupId;

    use super::*;

    const DIR: InodeId = InodeId::ROOT;
    const FILES: u64 = 200;
    const SIZE: u64 = 100_000;
    const ROOM: Room = Room {
        window: 20 * SIZE,
        cache: 1000 * SIZE,
    };

    fn file(number: u64) -> Sibling {
        Sibling {
            node: NodeRef {
                ino: InodeId(100 + number),
                kind: FileKind::File,
                home: GroupId::GLOBAL,
            },
            size: SIZE,
        }
    }

    /// Reads files that are named by their numbers. Returns how many were not prefetched, and how many were in vain.
    fn scan(order: impl IntoIterator<Item = u64>, room: Room, is_whole: bool) -> (usize, usize) {
        let entry = |number: u64| {
            let attr = Some(Box::new(Attr {
                size: SIZE,
                ..Attr::blank(file(number).node)
            }));
            ListEntry {
                cookie: 3 + number,
                name: number.to_string().into(),
                dirent: file(number).node,
                attr,
            }
        };
        let (mut detector, mut fetched, mut waits) = (ScanDetector::default(), Vec::new(), 0);
        for file in order.into_iter().map(file) {
            let is_fetched = fetched.extract_if(.., |other| *other == file).count() > 0;
            fetched.extend(detector.began(DIR, file, room, Duration::ZERO).siblings);
            waits += usize::from(!is_fetched);
            if !is_fetched && detector.wants_listing(DIR, FILES, Duration::ZERO) {
                detector.listed(DIR, &(0..FILES).map(entry).collect::<Vec<_>>(), 0, Duration::ZERO);
            }
            if is_whole {
                detector.finished(DIR, SIZE, Duration::ZERO);
            }
        }
        (waits, fetched.len())
    }

    #[test]
    fn scan_in_either_order_waits_for_four_files() {
        let mut by_name: Vec<u64> = (0..FILES).collect();
        by_name.sort_by_key(u64::to_string);
        assert_eq!(scan(0..FILES, ROOM, true), (4, 0));
        assert_eq!(scan(by_name, ROOM, true), (4, 0));
    }

    #[test]
    fn shuffled_scan_gets_the_rest_only_if_it_fits() {
        let shuffled = || (0..FILES).map(|at| at * 77 % FILES);
        assert!(scan(shuffled(), ROOM, true).0 <= 15);
        assert!(
            scan(
                shuffled(),
                Room {
                    cache: FILES * SIZE,
                    ..ROOM
                },
                true
            )
            .0 > 150
        );
    }

    #[test]
    fn waste_is_bounded_by_what_was_read_whole() {
        assert_eq!(scan(0..FILES, ROOM, false), (FILES as usize, 0));
        assert!(scan(0..4, ROOM, true).1 <= 3 * CREDIT_PER_BYTE as usize);
        assert_eq!(scan(0..100, ROOM, true).1, 20, "one window");
    }

    #[test]
    fn paused_scan_stops_and_an_old_one_is_forgotten() {
        let mut detector = ScanDetector::default();
        detector.finished(DIR, SIZE, Duration::ZERO);
        assert!(detector.is_running(DIR, PAUSE_MAX) && !detector.is_running(DIR, 2 * PAUSE_MAX));
        assert!(detector.began(DIR, file(1), ROOM, AGE_MAX).is_expected_whole);
        assert!(!detector.began(DIR, file(2), ROOM, 3 * AGE_MAX).is_expected_whole);
    }
}
