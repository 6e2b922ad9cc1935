//! The numbers by which the kernel knows directories.
//!
//! The kernel keeps one location for each directory. If another mount has moved a directory, a lookup finds it at a
//! second location, and the kernel moves it there under a lock. During a rename it holds that lock already, and fails
//! with ESTALE on every try. So a directory that turns up at a new location gets an *alias*: a new number, as if it
//! were another directory. The old number keeps working for processes that hold it open.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use fs_client::handover::{Counter, Handover, Record, Recorded, Series};
use metadata::wire::types::InodeId;
use parking_lot::Mutex;

/// Aliases use the inode numbers of group 65535, which no cluster reaches.
const ALIAS_FIRST: u64 = 0xffff << 48;
/// The parent's number of a directory that the kernel knows without its place. No inode has it.
const NOWHERE: u64 = 0;
/// Bound of the aliases that are remembered for NFS clients after the kernel has forgotten them. The oldest go first.
const PAST_MAX: usize = 1 << 16;

/// Maps between directories and the kernel's numbers. Grows with the directories that the kernel caches.
#[derive(Debug)]
pub struct DirectoryAliases {
    table: Mutex<AliasTable>,
    /// Numbers the aliases, counted from `ALIAS_FIRST`.
    issued: Counter,
}

#[derive(Debug, Default)]
struct AliasTable {
    /// Where the kernel has each directory, by inode.
    aliases: HashMap<u64, Location>,
    /// The inode at each location: the parent's number and the name.
    at: HashMap<(u64, Bytes), u64>,
    /// The numbers that the kernel holds.
    numbers: HashMap<u64, Number>,
    handover: Handover,
    /// The aliases that the kernel has forgotten, each with its inode.
    past: BTreeMap<u64, u64>,
}

#[derive(Debug)]
struct Location {
    number: u64,
    /// The parent's number.
    parent: u64,
    name: Bytes,
}

#[derive(Debug)]
struct Number {
    ino: u64,
    /// The kernel's references to the number: replies add to them, and FORGET subtracts.
    lookups: u64,
    /// Keeps the number in the records for a successor of this process.
    _recorded: Recorded,
}

impl DirectoryAliases {
    /// The numbers that the previous process has issued. Each directory keeps its latest, wherever it is found next.
    pub fn restore(handover: Handover) -> DirectoryAliases {
        let mut known = AliasTable {
            handover,
            ..AliasTable::default()
        };
        for record in handover.inherited() {
            let Record::Alias {
                number,
                ino: InodeId(ino),
                lookups,
            } = record
            else {
                continue;
            };
            known.set_lookups(number, ino, lookups);
            if known.aliases.get(&ino).is_none_or(|place| place.number < number) {
                known.settle(
                    ino,
                    Location {
                        number,
                        parent: NOWHERE,
                        name: Bytes::new(),
                    },
                );
            }
        }
        DirectoryAliases {
            table: Mutex::new(known),
            issued: Counter::new(handover, Series::Alias),
        }
    }

    /// The inode behind a number of the kernel's.
    pub fn inode(&self, number: u64) -> InodeId {
        if number < ALIAS_FIRST {
            return InodeId(number);
        }
        InodeId(self.table.lock().numbers.get(&number).map_or(number, |known| known.ino))
    }

    /// The kernel's number for a directory found under `name` in `parent` (a kernel number). Counts one lookup.
    pub fn show(&self, ino: InodeId, parent: u64, name: &Bytes) -> u64 {
        let mut known = self.table.lock();
        let number = match known.aliases.get(&ino.0) {
            Some(place) if place.parent == parent && place.name == *name => place.number,
            // The kernel has no location for it yet, and adopts this one.
            Some(place) if place.parent == NOWHERE => place.number,
            None if !known.numbers.contains_key(&ino.0) => ino.0,
            // The kernel has the directory at another location, or still holds its own number from an earlier one.
            Some(_) | None => ALIAS_FIRST + self.issued.issue(),
        };
        known.leave(ino.0);
        // Copied, so that the name does not keep a whole network frame alive.
        known.settle(
            ino.0,
            Location {
                number,
                parent,
                name: Bytes::copy_from_slice(name),
            },
        );
        known.count_lookup(number, ino.0);
        number
    }

    /// The inode behind the number in a file handle, which the kernel may have forgotten. `None` for an unknown alias.
    pub fn kept_inode(&self, number: u64) -> Option<InodeId> {
        if number < ALIAS_FIRST {
            return Some(InodeId(number));
        }
        let known = self.table.lock();
        let now = known.numbers.get(&number).map(|number| number.ino);
        now.or_else(|| known.past.get(&number).copied()).map(InodeId)
    }

    /// The kernel's number for a directory that was not reached by name. `kept` is the number in the file handle.
    /// Counts one lookup.
    pub fn find(&self, ino: InodeId, kept: Option<u64>) -> u64 {
        let mut known = self.table.lock();
        let place = known.aliases.get(&ino.0).map(|place| place.number);
        let number = kept.or(place).unwrap_or(ino.0);
        if place.is_none() {
            known.settle(
                ino.0,
                Location {
                    number,
                    parent: NOWHERE,
                    name: Bytes::new(),
                },
            );
        }
        known.count_lookup(number, ino.0);
        number
    }

    /// The directory that the kernel has under `name` in `parent`, and its number. Counts one lookup.
    pub fn again(&self, parent: u64, name: &Bytes) -> Option<(InodeId, u64)> {
        let mut known = self.table.lock();
        let ino = known.at.get(&(parent, name.clone())).copied()?;
        let number = known.aliases.get(&ino)?.number;
        known.count_lookup(number, ino);
        Some((InodeId(ino), number))
    }

    /// The kernel drops `count` lookups of a number. Returns the number's inode.
    pub fn forget(&self, number: u64, count: u64) -> InodeId {
        let mut known = self.table.lock();
        let Some(handed) = known.numbers.get(&number) else {
            return InodeId(number);
        };
        let (ino, lookups) = (handed.ino, handed.lookups.saturating_sub(count));
        if lookups > 0 {
            known.set_lookups(number, ino, lookups);
        } else {
            known.numbers.remove(&number);
            if number >= ALIAS_FIRST {
                known.past.insert(number, ino);
                if known.past.len() > PAST_MAX {
                    known.past.pop_first();
                }
            }
            if known.aliases.get(&ino).is_some_and(|place| place.number == number) {
                known.leave(ino);
            }
        }
        InodeId(ino)
    }

    /// Records a rename through this mount, after which the kernel knows the new location.
    pub fn renamed(&self, from: (u64, &Bytes), to: (u64, &Bytes), exchanged: bool) {
        let mut known = self.table.lock();
        let [moved, replaced] = [from, to].map(|(parent, name)| {
            let ino = known.at.get(&(parent, name.clone())).copied()?;
            known.leave(ino).map(|place| (ino, place.number))
        });
        // In an exchange the directory at `to` moves to `from`. Otherwise it is gone.
        let back = replaced.filter(|_| exchanged).map(|known| (known, from));
        for ((ino, number), (parent, name)) in moved.map(|known| (known, to)).into_iter().chain(back) {
            known.settle(
                ino,
                Location {
                    number,
                    parent,
                    name: Bytes::copy_from_slice(name),
                },
            );
        }
    }
}

impl AliasTable {
    fn count_lookup(&mut self, number: u64, ino: u64) {
        self.set_lookups(
            number,
            ino,
            self.numbers.get(&number).map_or(0, |known| known.lookups) + 1,
        );
    }

    fn set_lookups(&mut self, number: u64, ino: u64, lookups: u64) {
        let _recorded = self.handover.record(Record::Alias {
            number,
            ino: InodeId(ino),
            lookups,
        });
        self.numbers.insert(
            number,
            Number {
                ino,
                lookups,
                _recorded,
            },
        );
    }

    /// Removes a directory's location, and returns it.
    fn leave(&mut self, ino: u64) -> Option<Location> {
        let place = self.aliases.remove(&ino)?;
        let at = (place.parent, place.name.clone());
        if self.at.get(&at) == Some(&ino) {
            self.at.remove(&at);
        }
        Some(place)
    }

    /// Records a directory's location.
    fn settle(&mut self, ino: u64, place: Location) {
        if place.parent != NOWHERE {
            self.at.insert((place.parent, place.name.clone()), ino);
        }
        self.aliases.insert(ino, place);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIR: InodeId = InodeId(77);
    const OTHER: InodeId = InodeId(78);

    fn name(text: &'static str) -> Bytes {
        Bytes::from_static(text.as_bytes())
    }

    #[test]
    fn directory_keeps_its_own_number_while_the_kernel_finds_it_where_it_was() {
        let aliases = DirectoryAliases::restore(Handover::default());
        for _ in 0..3 {
            assert_eq!(aliases.show(DIR, 1, &name("a")), DIR.0);
        }
        assert_eq!(aliases.forget(DIR.0, 3), DIR);
        assert_eq!(aliases.show(DIR, 1, &name("b")), DIR.0, "the kernel had forgotten it");
        assert_eq!(aliases.inode(DIR.0), DIR);
    }

    #[test]
    fn directory_moved_by_others_gets_a_further_number_and_the_old_one_goes_on() {
        let aliases = DirectoryAliases::restore(Handover::default());
        assert_eq!(aliases.show(DIR, 1, &name("a")), DIR.0);
        let aliases_issued = aliases.show(DIR, 2, &name("b"));
        assert_ne!(aliases_issued, DIR.0);
        assert_eq!((aliases.inode(aliases_issued), aliases.inode(DIR.0)), (DIR, DIR));
        assert_eq!(aliases.show(DIR, 2, &name("b")), aliases_issued);
        assert_eq!(aliases.forget(DIR.0, 1), DIR);
        assert_eq!(aliases.show(DIR, 2, &name("b")), aliases_issued);
        assert_eq!(aliases.forget(aliases_issued, 3), DIR);
        assert_eq!(
            aliases.show(DIR, 3, &name("c")),
            DIR.0,
            "nothing of it is known any more"
        );
    }

    #[test]
    fn directory_whose_newer_number_is_forgotten_first_does_not_get_the_old_one_elsewhere() {
        let aliases = DirectoryAliases::restore(Handover::default());
        aliases.show(DIR, 1, &name("a"));
        let aliases_issued = aliases.show(DIR, 2, &name("b"));
        aliases.forget(aliases_issued, 1);
        let third = aliases.show(DIR, 3, &name("c"));
        assert!(third != DIR.0 && third != aliases_issued);
    }

    #[test]
    fn directory_that_is_found_by_its_number_keeps_it_where_it_turns_up() {
        let aliases = DirectoryAliases::restore(Handover::default());
        assert_eq!(aliases.find(DIR, Some(DIR.0)), DIR.0);
        assert_eq!(aliases.find(OTHER, None), OTHER.0, "the one above it");
        assert_eq!(aliases.show(DIR, OTHER.0, &name("a")), DIR.0);
        let aliases_issued = aliases.show(DIR, 2, &name("b"));
        assert_ne!(aliases_issued, DIR.0);
        assert_eq!(aliases.find(DIR, None), aliases_issued);
        aliases.forget(aliases_issued, 2);
        assert_eq!(
            aliases.kept_inode(aliases_issued),
            Some(DIR),
            "an NFS client may know it still"
        );
        assert_eq!(aliases.find(DIR, Some(aliases_issued)), aliases_issued);
        assert_eq!(
            (aliases.inode(aliases_issued), aliases.kept_inode(aliases_issued + 1)),
            (DIR, None)
        );
    }

    #[test]
    fn directory_is_shown_again_by_the_number_that_the_kernel_has_for_its_place() {
        let aliases = DirectoryAliases::restore(Handover::default());
        assert_eq!(aliases.again(1, &name("a")), None);
        aliases.show(DIR, 1, &name("a"));
        let aliases_issued = aliases.show(DIR, 2, &name("b"));
        assert_eq!(aliases.again(2, &name("b")), Some((DIR, aliases_issued)));
        assert_eq!(aliases.again(1, &name("a")), None, "it was moved away");
        assert_eq!(aliases.forget(aliases_issued, 1), DIR);
        assert_eq!(aliases.again(2, &name("b")), Some((DIR, aliases_issued)), "one is left");
        assert_eq!(aliases.forget(aliases_issued, 2), DIR);
        assert_eq!(aliases.again(2, &name("b")), None);
    }

    #[test]
    fn own_renames_and_exchanges_keep_numbers() {
        let aliases = DirectoryAliases::restore(Handover::default());
        aliases.show(DIR, 1, &name("a"));
        aliases.show(OTHER, 2, &name("b"));
        aliases.renamed((1, &name("a")), (3, &name("c")), false);
        assert_eq!(aliases.show(DIR, 3, &name("c")), DIR.0);
        aliases.renamed((3, &name("c")), (2, &name("b")), true);
        assert_eq!(aliases.show(DIR, 2, &name("b")), DIR.0);
        assert_eq!(aliases.show(OTHER, 3, &name("c")), OTHER.0);
        // Over an empty directory, which is gone.
        aliases.renamed((2, &name("b")), (3, &name("c")), false);
        assert_eq!(aliases.show(DIR, 3, &name("c")), DIR.0);
        assert_ne!(aliases.show(OTHER, 4, &name("d")), OTHER.0);
    }
}
