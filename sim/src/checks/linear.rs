//! A black-box linearizability check: is there an order of the clients' updates, each between its call and its return,
//! in which a single tree gives every answer? An unanswered update may take effect at any time after its call, or
//! never.
//!
//! The search is Wing and Gong's, with Lowe's memoisation of (placed operations, state). It is bounded. A history that
//! is too large is checked in pieces: its projections on one register, or on those of one operation, must be
//! linearizable too.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use xxhash_rust::xxh3::xxh3_128;

use super::footprint::{Condition, Effect, Operation, Register, Value, initial_value, operation};
use super::ledger::{Ledger, Observation};

/// A search gives up after visiting this many states.
const TRIES_MAX: usize = 20_000;
/// At most this many pieces of one history are searched.
const PIECES_MAX: usize = 80;

/// The coverage of the search on one history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchStats {
    /// Histories that were decided as a whole.
    pub whole: u64,
    /// Pieces of others that were decided.
    pub pieces: u64,
    /// Pieces on which the search gave up.
    pub too_big: u64,
}

/// Searches a run's history.
///
/// # Errors
/// If no order explains it.
pub fn check(ledger: &Ledger) -> Result<SearchStats, String> {
    let operations = operations(ledger);
    let everything: BTreeSet<&Register> = operations.iter().flat_map(Operation::registers).collect();
    let mut searched = SearchStats::default();
    match search(&operations, &everything)? {
        true => searched.whole = 1,
        false => {
            for registers in pieces(&operations) {
                match search(&operations, &registers)? {
                    true => searched.pieces += 1,
                    false => searched.too_big += 1,
                }
            }
        }
    }
    Ok(searched)
}

/// The clients' updates, ordered by call.
fn operations(ledger: &Ledger) -> Vec<Operation> {
    let mut begun = BTreeMap::new();
    let mut by_id = BTreeMap::new();
    let mut ended = BTreeMap::new();
    for (moment, seen) in ledger.seen.iter().enumerate() {
        match seen {
            Observation::Submitted { client, update, id, op } => {
                begun.entry((*client, *update)).or_insert((moment, op));
                by_id.insert(*id, (*client, *update));
            }
            Observation::Replied { id, outcome, .. } => {
                if let Some(&update) = by_id.get(id) {
                    ended.entry(update).or_insert((moment, outcome));
                }
            }
            Observation::Asked { .. } | Observation::Read { .. } | Observation::Listing { .. } => {}
        }
    }
    let mut operations: Vec<Operation> = Vec::new();
    for (update, (moment, op)) in begun {
        let end = ended.get(&update);
        let outcome = end.map(|(_, outcome)| *outcome);
        operations.extend(operation(op, outcome, moment, end.map(|(moment, _)| *moment)));
    }
    operations.sort_by_key(|operation| operation.begun);
    operations
}

/// Small sets of registers: each alone, and those of each operation.
fn pieces(operations: &[Operation]) -> Vec<BTreeSet<&Register>> {
    let mut pieces: BTreeSet<BTreeSet<&Register>> = BTreeSet::new();
    for operation in operations {
        let registers: BTreeSet<&Register> = operation.registers().collect();
        pieces.extend(registers.iter().map(|register| BTreeSet::from([*register])));
        pieces.insert(registers);
    }
    pieces
        .into_iter()
        .filter(|registers| !registers.is_empty())
        .take(PIECES_MAX)
        .collect()
}

/// True if the projection on these registers is linearizable; false if the search gave up.
fn search(operations: &[Operation], registers: &BTreeSet<&Register>) -> Result<bool, String> {
    let numbers: BTreeMap<&Register, usize> = registers
        .iter()
        .enumerate()
        .map(|(number, register)| (*register, number))
        .collect();
    let known: BTreeSet<u64> = operations.iter().filter_map(|operation| operation.creates).collect();
    let steps: Vec<Projection<'_>> = operations
        .iter()
        .filter_map(|operation| Projection::new(operation, &numbers))
        .collect();
    let values = registers
        .iter()
        .map(|register| initial_value(register, &known))
        .collect();
    let mut search = Search {
        known,
        placed: vec![false; steps.len()],
        values,
        tried: HashSet::new(),
        left: TRIES_MAX,
        deepest: (0, String::new()),
        steps,
    };
    match search.go_on(0) {
        Some(true) => Ok(true),
        None => Ok(false),
        Some(false) => {
            let (placed, blocked) = search.deepest;
            let all = search.steps.len();
            Err(format!(
                "no order explains the clients' results: of {all} updates {placed} can be ordered, but not {blocked}"
            ))
        }
    }
}

/// An operation restricted to the searched registers.
struct Projection<'a> {
    operation: &'a Operation,
    before: Vec<Vec<(usize, &'a Condition)>>,
    effects: Vec<(usize, Effect)>,
    after: Vec<(usize, &'a Condition)>,
}

impl<'a> Projection<'a> {
    /// `None` if the operation touches none of the registers.
    fn new(operation: &'a Operation, numbers: &BTreeMap<&Register, usize>) -> Option<Projection<'a>> {
        let number = |register: &Register| numbers.get(register).copied();
        // Drop a disjunction unless all its registers are searched: another one might satisfy it.
        let clause = |atoms: &'a Vec<Condition>| {
            let seen: Vec<_> = atoms
                .iter()
                .filter_map(|atom| Some((number(&atom.register)?, atom)))
                .collect();
            (seen.len() == atoms.len()).then_some(seen)
        };
        let before: Vec<Vec<(usize, &Condition)>> = operation.before.iter().filter_map(clause).collect();
        let effects: Vec<(usize, Effect)> = operation
            .effects
            .iter()
            .filter_map(|(register, effect)| Some((number(register)?, *effect)))
            .collect();
        let after: Vec<(usize, &Condition)> = operation
            .after
            .iter()
            .filter_map(|atom| Some((number(&atom.register)?, atom)))
            .collect();
        let shows = !before.is_empty() || !effects.is_empty() || !after.is_empty();
        shows.then_some(Projection {
            operation,
            before,
            effects,
            after,
        })
    }
}

struct Search<'a> {
    steps: Vec<Projection<'a>>,
    /// Inodes that are known to have been created.
    known: BTreeSet<u64>,
    placed: Vec<bool>,
    values: Vec<Value>,
    /// The fingerprints of the states that were visited already.
    tried: HashSet<u128>,
    /// How many more states may be visited.
    left: usize,
    /// For the failure message: the most steps that were placed, and the candidates for the next one.
    deepest: (usize, String),
}

impl Search<'_> {
    /// Tries to order the remaining steps after the `count` that are placed. Returns whether that is possible, or
    /// `None` if the search has given up.
    fn go_on(&mut self, count: usize) -> Option<bool> {
        let open = || self.steps.iter().zip(&self.placed).filter(|(_, placed)| !**placed);
        // Only an operation that was called before the earliest outstanding return can come next. If no return is
        // outstanding, the remaining operations are unanswered and need not take effect.
        let Some(deadline) = open().filter_map(|(step, _)| step.operation.ended).min() else {
            return Some(true);
        };
        if !self.tried.insert(self.fingerprint()) {
            return Some(false);
        }
        self.left = self.left.checked_sub(1)?;
        let is_next = |at: &usize| !self.placed[*at] && self.steps[*at].operation.begun < deadline;
        let mut next: Vec<usize> = (0..self.steps.len()).filter(is_next).collect();
        // Try the earliest return first, and unanswered operations last.
        next.sort_by_key(|&at| self.steps[at].operation.ended.unwrap_or(usize::MAX));
        if self.deepest.0 <= count {
            let blocked: Vec<&str> = next
                .iter()
                .take(3)
                .map(|&at| self.steps[at].operation.words.as_str())
                .collect();
            self.deepest = (count, blocked.join(" nor "));
        }
        for at in next {
            let before = self.values.clone();
            if self.take(at) {
                self.placed[at] = true;
                match self.go_on(count + 1) {
                    Some(false) => self.placed[at] = false,
                    end => return end,
                }
            }
            self.values = before;
        }
        Some(false)
    }

    /// Applies a step; false if it cannot be here.
    fn take(&mut self, at: usize) -> bool {
        let Search {
            steps, known, values, ..
        } = self;
        let step = &steps[at];
        let holds = step.before.iter().all(|clause| match clause.as_slice() {
            [(register, atom)] => atom.bind(&mut values[*register], known),
            atoms => atoms
                .iter()
                .any(|(register, atom)| atom.bind(&mut values[*register].clone(), known)),
        });
        if !holds {
            return false;
        }
        for (register, effect) in &step.effects {
            values[*register] = effect.on(values[*register]);
        }
        step.after
            .iter()
            .all(|(register, atom)| atom.bind(&mut values[*register], known))
    }

    fn fingerprint(&self) -> u128 {
        let mut bytes = Vec::with_capacity(self.placed.len() + self.values.len() * 9);
        bytes.extend(self.placed.iter().map(|&placed| u8::from(placed)));
        for value in &self.values {
            let (kind, number) = match value {
                Value::Any => (0, 0),
                Value::Nothing => (1, 0),
                Value::Something => (2, 0),
                Value::Is(number) => (3, *number),
            };
            bytes.push(kind);
            bytes.extend(number.to_le_bytes());
        }
        xxh3_128(&bytes)
    }
}

#[cfg(test)]
mod tests;
