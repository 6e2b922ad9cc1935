//! Checks that each command executes exactly once, in all of its groups or in none, and that one serial order explains
//! all groups. That order is a topological sort of a graph of commands. Its edges come from conflicting accesses to a
//! key within a group, and from real time as clients saw it. A cycle is a violation.
//!
//! The *ledger* is the run's record of what replicas executed and clients saw. A *footprint* is the keys that a command
//! touches in one group, each with a mode: read, write, or *add*, as a create adds to its directory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap};

use metadata::wire::footprint::key_inode;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Outcome};
use multicast::command::{Footprint, Key, Mode};
use multicast::ids::{CommandId, GroupId};

use super::ledger::{Execution, Ledger, Observation};

/// Every executed command, with where it was executed.
#[derive(Debug)]
pub struct History<'a> {
    /// Command ids, indexed by command number.
    pub ids: Vec<CommandId>,
    /// The inverse of `ids`.
    pub numbers: HashMap<CommandId, usize>,
    /// By number: each group's execution.
    pub executions: Vec<BTreeMap<GroupId, &'a Execution>>,
}

impl<'a> History<'a> {
    /// Collects the executions in the ledger.
    ///
    /// # Errors
    /// If a group has executed something twice.
    pub fn new(ledger: &'a Ledger) -> Result<History<'a>, String> {
        let mut history = History {
            ids: Vec::new(),
            numbers: HashMap::new(),
            executions: Vec::new(),
        };
        for (&group, executed) in &ledger.executed {
            for execution in executed {
                let id = execution.command.id;
                let number = *history.numbers.entry(id).or_insert_with(|| {
                    history.ids.push(id);
                    history.executions.push(BTreeMap::new());
                    history.ids.len() - 1
                });
                if history.executions[number].insert(group, execution).is_some() {
                    return Err(format!("{id} was executed twice in {group}"));
                }
            }
        }
        Ok(history)
    }

    /// An execution of the command, in its first group.
    #[must_use]
    pub fn first(&self, number: usize) -> Option<&'a Execution> {
        self.executions[number].values().next().copied()
    }

    /// Where the group executed the command.
    #[must_use]
    pub fn index(&self, number: usize, group: GroupId) -> Option<u64> {
        self.executions[number].get(&group).map(|execution| execution.index.0)
    }

    /// Checks that each command ran exactly once in each of its groups, with the outcome that its client received.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_once(&self, ledger: &Ledger) -> Result<(), String> {
        for (number, executions) in self.executions.iter().enumerate() {
            let id = self.ids[number];
            let Some(first) = self.first(number) else { continue };
            for group in first.command.groups() {
                let Some(other) = executions.get(&group) else {
                    return Err(format!("{id} was executed, but not in {group}"));
                };
                if !alike(&first.outcome, &other.outcome) {
                    return Err(format!(
                        "{id} had the outcome {:?}, but in {group} the outcome {:?}",
                        first.outcome, other.outcome
                    ));
                }
            }
        }
        let mut updates: BTreeMap<(usize, u64), CommandId> = BTreeMap::new();
        for seen in &ledger.seen {
            match seen {
                Observation::Submitted { client, update, id, .. } if self.numbers.contains_key(id) => {
                    if let Some(other) = updates.insert((*client, *update), *id)
                        && other != *id
                    {
                        return Err(format!(
                            "one update of client {client} was executed as {other} and as {id}"
                        ));
                    }
                }
                Observation::Replied {
                    id,
                    group,
                    outcome,
                    client,
                    ..
                } => {
                    let number = self.numbers.get(id);
                    let Some(executed) = number.and_then(|&number| self.executions[number].get(group)) else {
                        return Err(format!(
                            "{id} was acknowledged to client {client} by {group} and is lost"
                        ));
                    };
                    if !is_told(&executed.outcome, outcome) {
                        return Err(format!(
                            "{id} had the outcome {:?}, but client {client} received {outcome:?}",
                            executed.outcome
                        ));
                    }
                }
                Observation::Submitted { .. }
                | Observation::Asked { .. }
                | Observation::Read { .. }
                | Observation::Listing { .. } => {}
            }
        }
        Ok(())
    }

    /// One order of all commands that agrees with every group's order of conflicting ones and with real time.
    ///
    /// # Errors
    /// If there is none.
    pub fn order(&self, ledger: &Ledger) -> Result<Vec<usize>, String> {
        let mut graph = Graph::new(self.ids.len());
        for &group in ledger.executed.keys() {
            self.add_conflicts(&mut graph, &ledger.decided(group));
        }
        self.add_time(&mut graph, ledger);
        graph.sort(self.ids.len()).map_err(|left| {
            let some: Vec<String> = left
                .iter()
                .take(6)
                .map(|&number| self.ids[number].to_string())
                .collect();
            format!(
                "no order of {} commands is consistent with all groups and with real time; examples: {some:?}",
                left.len()
            )
        })
    }

    /// Adds an edge to each of a group's commands from the earlier ones that conflict with it on a key. Reads commute
    /// with reads, and adds with adds.
    fn add_conflicts(&self, graph: &mut Graph, executed: &[&Execution]) {
        let mut touched: BTreeMap<Key, KeyAccesses> = BTreeMap::new();
        for execution in executed {
            let number = self.numbers[&execution.command.id];
            for (key, mode) in footprint(execution) {
                let before = touched.entry(key).or_default();
                for &other in before.written.iter().chain(&before.born) {
                    graph.add(other, number);
                }
                // A lock on a directory, and a nameless file in it, commute with changes of its entries.
                if mode == Mode::Read && matches!(*execution.op, FsOp::Lock { .. } | FsOp::CreateNameless { .. }) {
                    before.relied_on.push(number);
                    continue;
                }
                if mode == Mode::Write {
                    before.relied_on.iter().for_each(|&other| graph.add(other, number));
                }
                if mode != Mode::Read {
                    for &other in &before.read {
                        graph.add(other, number);
                    }
                }
                if mode != Mode::Add {
                    for &other in &before.added {
                        graph.add(other, number);
                    }
                }
                match mode {
                    Mode::Read => before.read.push(number),
                    Mode::Add => before.added.push(number),
                    Mode::Write => {
                        *before = KeyAccesses {
                            written: Some(number),
                            ..KeyAccesses::default()
                        }
                    }
                }
            }
            if let Some(key) = born(execution) {
                touched.entry(key).or_default().born = Some(number);
            }
        }
    }

    /// Adds real-time order: a reply precedes all later submissions. A chain of extra vertices keeps the edges few.
    fn add_time(&self, graph: &mut Graph, ledger: &Ledger) {
        let mut moment = None;
        let mut begun = BTreeSet::new();
        for seen in &ledger.seen {
            match seen {
                Observation::Submitted { id, .. } => {
                    if let (Some(&number), Some(moment)) = (self.numbers.get(id), moment)
                        && begun.insert(number)
                    {
                        graph.add(moment, number);
                    }
                }
                Observation::Replied { id, .. } => {
                    let Some(&number) = self.numbers.get(id) else { continue };
                    let next = graph.vertex();
                    graph.add(number, next);
                    if let Some(moment) = moment {
                        graph.add(moment, next);
                    }
                    moment = Some(next);
                }
                Observation::Asked { .. } | Observation::Read { .. } | Observation::Listing { .. } => {}
            }
        }
    }
}

/// The last command that wrote a key, and the commands that have accessed the key since.
#[derive(Default)]
struct KeyAccesses {
    /// The command that created the inode. Earlier commands that named it had to retry, so they imply no order.
    born: Option<usize>,
    written: Option<usize>,
    read: Vec<usize>,
    /// Readers that conflict only with writes.
    relied_on: Vec<usize>,
    added: Vec<usize>,
}

/// The footprint that the command should have had in the group where it was executed.
#[must_use]
pub fn footprint(execution: &Execution) -> Footprint {
    let destinations = execution.op.destinations();
    let own = destinations
        .into_iter()
        .find(|destination| destination.group == execution.group);
    own.map(|destination| destination.footprint).unwrap_or_default()
}

/// The key of the inode that the command created here. It is not in the footprint, because its number was unknown, but
/// every command that finds the inode comes later.
fn born(execution: &Execution) -> Option<Key> {
    match (&*execution.op, &execution.outcome) {
        (FsOp::Create { .. } | FsOp::CreateNameless { .. }, Ok(Done::Node { attr, .. }))
            if attr.home == execution.group =>
        {
            Some(key_inode(attr.ino))
        }
        (FsOp::Publish(publish), Ok(Done::Renamed { attr, .. })) => publish.new_content().map(|_| key_inode(attr.ino)),
        _ => None,
    }
}

/// True if a reply matches the executed outcome. It may omit the directories, which may have changed since.
fn is_told(executed: &Outcome, told: &Outcome) -> bool {
    let (Ok(executed), Ok(told)) = (executed, told) else {
        return executed == told;
    };
    let mut executed = executed.clone();
    if told.directories().is_empty() {
        match &mut executed {
            Done::Node { directories, .. } | Done::Removed { directories, .. } | Done::Renamed { directories, .. } => {
                directories.clear();
            }
            Done::Nothing
            | Done::Staged { .. }
            | Done::Reserved { .. }
            | Done::Claimed(_)
            | Done::NextBlob(_)
            | Done::Account(..)
            | Done::Ledger(_)
            | Done::Moved(_)
            | Done::Rewritten { .. }
            | Done::Batch(_) => {}
        }
    }
    executed == *told
}

/// The same verdict. Attributes of inodes that live elsewhere may differ.
fn alike(a: &Outcome, b: &Outcome) -> bool {
    match (a, b) {
        (Ok(_), Ok(_)) => true,
        (Err(a), Err(b)) => a == b,
        (Ok(_), Err(_)) | (Err(_), Ok(_)) => false,
    }
}

struct Graph {
    out: Vec<Vec<usize>>,
    incoming: Vec<usize>,
}

impl Graph {
    fn new(count: usize) -> Graph {
        Graph {
            out: vec![Vec::new(); count],
            incoming: vec![0; count],
        }
    }

    fn vertex(&mut self) -> usize {
        self.out.push(Vec::new());
        self.incoming.push(0);
        self.out.len() - 1
    }

    fn add(&mut self, from: usize, to: usize) {
        if from != to {
            self.out[from].push(to);
            self.incoming[to] += 1;
        }
    }

    /// Vertices below `count` in order, or those that are left in cycles.
    fn sort(mut self, count: usize) -> Result<Vec<usize>, Vec<usize>> {
        let free = self.incoming.iter().enumerate().filter(|(_, incoming)| **incoming == 0);
        let mut free: BinaryHeap<Reverse<usize>> = free.map(|(vertex, _)| Reverse(vertex)).collect();
        let mut order = Vec::with_capacity(count);
        while let Some(Reverse(vertex)) = free.pop() {
            if vertex < count {
                order.push(vertex);
            }
            for next in std::mem::take(&mut self.out[vertex]) {
                self.incoming[next] -= 1;
                if self.incoming[next] == 0 {
                    free.push(Reverse(next));
                }
            }
        }
        if order.len() == count {
            Ok(order)
        } else {
            Err((0..count).filter(|at| self.incoming[*at] > 0).collect())
        }
    }
}
