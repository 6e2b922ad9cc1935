//! The queue of future events.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

/// Events ordered by virtual time. Ties keep the order of insertion, which makes runs deterministic.
pub struct EventQueue<E> {
    heap: BinaryHeap<Scheduled<E>>,
    pushed: u64,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        EventQueue {
            heap: BinaryHeap::new(),
            pushed: 0,
        }
    }
}

impl<E> EventQueue<E> {
    /// Schedules an event for the time `at`.
    pub fn push(&mut self, at: u64, event: E) {
        self.pushed += 1;
        self.heap.push(Scheduled {
            at,
            number: self.pushed,
            event,
        });
    }

    /// Removes the earliest event and returns it with its time.
    pub fn pop(&mut self) -> Option<(u64, E)> {
        self.heap.pop().map(|next| (next.at, next.event))
    }

    /// Like [`EventQueue::pop`], but leaves events that are due after `deadline`.
    pub fn pop_until(&mut self, deadline: u64) -> Option<(u64, E)> {
        if self.heap.peek()?.at <= deadline {
            self.pop()
        } else {
            None
        }
    }

    /// The number of events ever scheduled.
    #[must_use]
    pub fn pushed(&self) -> u64 {
        self.pushed
    }
}

struct Scheduled<E> {
    at: u64,
    number: u64,
    event: E,
}

impl<E> PartialEq for Scheduled<E> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl<E> Eq for Scheduled<E> {}

impl<E> PartialOrd for Scheduled<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Scheduled<E> {
    /// Reversed, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_ties_in_the_order_of_insertion() {
        let mut queue = EventQueue::default();
        for (at, event) in [(3, 'd'), (2, 'b'), (1, 'a'), (2, 'c')] {
            queue.push(at, event);
        }
        let due: Vec<_> = std::iter::from_fn(|| queue.pop_until(2)).collect();
        assert_eq!(due, [(1, 'a'), (2, 'b'), (2, 'c')]);
        assert_eq!((queue.pop(), queue.pop(), queue.pushed()), (Some((3, 'd')), None, 4));
    }
}
