//! In-order delivery over links whose delay varies.

use std::collections::BTreeMap;

/// Directed links between endpoints of type `E`, on which no message overtakes another.
#[derive(Debug)]
pub struct FifoLinks<E> {
    last_arrival: BTreeMap<(E, E), u64>,
}

impl<E> Default for FifoLinks<E> {
    fn default() -> Self {
        FifoLinks {
            last_arrival: BTreeMap::new(),
        }
    }
}

impl<E: Ord> FifoLinks<E> {
    /// Records a message and returns its arrival time: `earliest`, or its predecessor's if that is later.
    pub fn arrival(&mut self, from: E, to: E, earliest: u64) -> u64 {
        let last = self.last_arrival.entry((from, to)).or_default();
        *last = earliest.max(*last);
        *last
    }
}
