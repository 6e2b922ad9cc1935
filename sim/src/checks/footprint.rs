//! Translates updates, as their clients see them, into conditions and effects on registers for the linearizability
//! search in `linear.rs`. These are not the footprints of keys by which the protocol orders commands.
//!
//! An inode is *known* if some client has received its number in the reply to its creation. The registers of a known
//! inode hold nothing until that creation takes effect. The search cannot tell when any other inode was created, so its
//! registers start with a value that matches any condition. `told` names the attributes in a reply.

use std::collections::BTreeSet;

use bytes::Bytes;
use metadata::wire::moves::NamedInode;
use metadata::wire::op::{Change, FsOp, RenameMode, WriteAt};
use metadata::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use metadata::wire::publish::Publish;
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};

use super::ledger::batch_entry;

/// A part of the namespace that holds a single value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Register {
    /// The inode that a name stands for.
    Name(InodeId, Bytes),
    /// How many names a directory has; nothing once it is gone.
    Entries(InodeId),
    /// How many names a file has.
    Links(InodeId),
    /// One while a file that was created without a name has not had any.
    Nameless(InodeId),
    /// A file's length.
    Size(InodeId),
    /// A directory's parent.
    Parent(InodeId),
    /// Where a directory's new files live.
    Placement(InodeId),
}

/// A register's value, as far as it is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// Unknown: matches any condition.
    Any,
    /// There is nothing.
    Nothing,
    /// An inode whose number no client has received.
    Something,
    /// A known number.
    Is(u64),
}

/// A test of one register.
#[derive(Clone, Debug)]
pub struct Condition {
    /// The register tested.
    pub register: Register,
    test: Test,
}

#[derive(Clone, Copy, Debug)]
enum Test {
    Is(Value),
    AtLeast(u64),
}

/// A change of one register.
#[derive(Clone, Copy, Debug)]
pub enum Effect {
    /// Assigns the value.
    Set(Value),
    /// Adds to a count.
    Add(i64),
    /// Adds to a size.
    Grow(u64),
    /// Raises a size to at least this.
    Reach(u64),
}

/// One update, from call to return.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The position of the call in the history.
    pub begun: usize,
    /// The position of the return, if there was one.
    pub ended: Option<usize>,
    /// The inode that it made.
    pub creates: Option<u64>,
    /// Preconditions: at least one of each inner list holds.
    pub before: Vec<Vec<Condition>>,
    /// The changes, in order.
    pub effects: Vec<(Register, Effect)>,
    /// Postconditions.
    pub after: Vec<Condition>,
    /// A description for failure messages.
    pub words: String,
}

impl Operation {
    /// All registers that the operation tests or changes.
    pub fn registers(&self) -> impl Iterator<Item = &Register> {
        let before = self
            .before
            .iter()
            .flatten()
            .chain(&self.after)
            .map(|atom| &atom.register);
        before.chain(self.effects.iter().map(|(register, _)| register))
    }

    fn needs(&mut self, register: Register, test: Test) {
        self.before.push(vec![Condition { register, test }]);
    }

    fn does(&mut self, register: Register, effect: Effect) {
        self.effects.push((register, effect));
    }

    fn leaves(&mut self, register: Register, number: u64) {
        self.after.push(Condition {
            register,
            test: Test::Is(Value::Is(number)),
        });
    }
}

impl Condition {
    /// True if the condition can hold; binds an unknown value accordingly. `known` has the inodes whose creation a
    /// client saw. [`Value::Something`] stems from an unanswered creation, so it never matches one of those.
    pub fn bind(&self, value: &mut Value, known: &BTreeSet<u64>) -> bool {
        match (*value, self.test) {
            (Value::Any, Test::Is(wanted)) => {
                *value = wanted;
                true
            }
            (Value::Something, Test::Is(Value::Is(wanted))) if !known.contains(&wanted) => {
                *value = Value::Is(wanted);
                true
            }
            (value, Test::Is(wanted)) => value == wanted,
            (Value::Any, Test::AtLeast(_)) => true,
            (Value::Is(number), Test::AtLeast(least)) => number >= least,
            (Value::Nothing | Value::Something, Test::AtLeast(_)) => false,
        }
    }
}

impl Effect {
    /// The value after the effect.
    #[must_use]
    pub fn on(self, value: Value) -> Value {
        match (self, value) {
            (Effect::Set(value), _) => value,
            (Effect::Add(by), Value::Is(number)) => Value::Is(number.saturating_add_signed(by)),
            (Effect::Grow(by), Value::Is(number)) => Value::Is(number + by),
            (Effect::Reach(least), Value::Is(number)) => Value::Is(number.max(least)),
            (Effect::Add(_) | Effect::Grow(_) | Effect::Reach(_), value) => value,
        }
    }
}

/// A register's initial value; [`Value::Any`] for inodes whose creation no client saw.
#[must_use]
pub fn initial_value(register: &Register, known: &BTreeSet<u64>) -> Value {
    let (Register::Name(ino, _)
    | Register::Entries(ino)
    | Register::Links(ino)
    | Register::Nameless(ino)
    | Register::Size(ino)
    | Register::Parent(ino)
    | Register::Placement(ino)) = register;
    match register {
        Register::Name(..) if *ino == InodeId::ROOT => Value::Nothing,
        Register::Entries(_) | Register::Placement(_) if *ino == InodeId::ROOT => Value::Is(0),
        _ if known.contains(&ino.0) => Value::Nothing,
        _ => Value::Any,
    }
}

/// Translates an update; `None` if it touches no register. `outcome` is `None` if there was no reply.
#[must_use]
pub fn operation(op: &FsOp, outcome: Option<&Outcome>, begun: usize, ended: Option<usize>) -> Option<Operation> {
    let mut operation = Operation {
        begun,
        ended,
        creates: None,
        before: Vec::new(),
        effects: Vec::new(),
        after: Vec::new(),
        words: format!("{op:?} with outcome {outcome:?}"),
    };
    let entry = batch_entry(op, outcome);
    let op = entry.as_ref().unwrap_or(op);
    match outcome {
        Some(Err(error)) => operation.refused(op, error),
        Some(Ok(done)) => operation.done(op, Some(done)),
        None => operation.done(op, None),
    }
    let shows = !operation.before.is_empty() || !operation.after.is_empty();
    (shows || !operation.effects.is_empty()).then_some(operation)
}

fn is(ino: InodeId) -> Test {
    Test::Is(Value::Is(ino.0))
}

fn is_dir(node: &NodeRef) -> bool {
    node.kind == FileKind::Directory
}

impl Operation {
    /// Adds the conditions and effects of a successful update. Without `done` the update was unanswered, and these
    /// apply if the search lets it take effect.
    fn done(&mut self, op: &FsOp, done: Option<&Done>) {
        let told = match done {
            Some(Done::Node { attr, .. } | Done::Removed { attr, .. } | Done::Renamed { attr, .. }) => Some(&**attr),
            _ => None,
        };
        match op {
            FsOp::Create {
                parent,
                name,
                node,
                home,
                ..
            } => {
                if node.placement().is_none() {
                    self.needs(Register::Placement(parent.ino), Test::Is(Value::Is(u64::from(home.0))));
                }
                self.name_appears(
                    *parent,
                    name,
                    told.map_or(Value::Something, |attr| Value::Is(attr.ino.0)),
                );
                if let Some(attr) = told {
                    self.create(*parent, attr, u64::from(home.0));
                }
            }
            FsOp::CreateWritten { parent, name, ino, .. } => {
                let home = u64::from(parent.home.0);
                self.needs(Register::Placement(parent.ino), Test::Is(Value::Is(home)));
                self.name_appears(*parent, name, Value::Is(ino.0));
                if let Some(attr) = told {
                    self.create(*parent, attr, home);
                }
            }
            FsOp::CreateNameless { parent, .. } => {
                self.needs(Register::Entries(parent.ino), Test::AtLeast(0));
                if let Some(attr) = told {
                    self.create(*parent, attr, u64::from(parent.home.0));
                    self.does(Register::Links(attr.ino), Effect::Set(Value::Is(0)));
                    self.does(Register::Nameless(attr.ino), Effect::Set(Value::Is(1)));
                }
            }
            FsOp::Link { node, parent, name } => {
                self.name_appears(*parent, name, Value::Is(node.ino.0));
                self.gains_name(node.ino);
                if let Some(attr) = told {
                    self.leaves(Register::Links(node.ino), u64::from(attr.nlink));
                }
            }
            FsOp::Unlink {
                parent, name, target, ..
            }
            | FsOp::Rmdir {
                parent, name, target, ..
            } => {
                self.needs(Register::Name(parent.ino, name.clone()), is(target.ino));
                self.does(Register::Name(parent.ino, name.clone()), Effect::Set(Value::Nothing));
                self.does(Register::Entries(parent.ino), Effect::Add(-1));
                self.loses_name(target);
                let told = told.filter(|_| !is_dir(target));
                if let Some(attr) = told {
                    self.leaves(Register::Links(target.ino), u64::from(attr.nlink));
                }
            }
            FsOp::Rename { .. } => self.rename(op),
            FsOp::Publish(publish) => self.publish(publish, told),
            FsOp::Write {
                node,
                at,
                changes,
                size_min,
                ..
            } => {
                let appended_at = match done {
                    Some(Done::Node { appended_at, .. }) => *appended_at,
                    _ => None,
                };
                self.write(*node, *at, changes, *size_min, appended_at, told);
            }
            FsOp::WriteAndSet { node, at, changes, .. } => self.write(*node, *at, changes, 0, None, told),
            FsOp::SetAttr { node, set } if node.kind == FileKind::File => {
                if let Some(size) = set.size {
                    self.does(Register::Size(node.ino), Effect::Set(Value::Is(size)));
                }
                if let Some(attr) = told {
                    self.leaves(Register::Size(node.ino), attr.size);
                }
            }
            FsOp::SetPlacement { dir, placement } => {
                self.needs(Register::Entries(dir.ino), Test::AtLeast(0));
                self.does(
                    Register::Placement(dir.ino),
                    Effect::Set(Value::Is(u64::from(placement.0))),
                );
            }
            FsOp::MoveInodes { inodes, to } => {
                for NamedInode { node, names } in inodes {
                    names
                        .iter()
                        .for_each(|(dir, name)| self.needs(Register::Name(dir.ino, name.clone()), is(node.ino)));
                    if is_dir(node)
                        && done.is_none_or(|done| matches!(done, Done::Moved(moved) if moved.contains(&node.ino)))
                    {
                        self.does(Register::Placement(node.ino), Effect::Set(Value::Is(u64::from(to.0))));
                    }
                }
            }
            FsOp::MoveInode { parent, name, node, .. } => {
                self.needs(Register::Name(parent.ino, name.clone()), is(node.ino));
            }
            _ => {}
        }
    }

    fn publish(&mut self, publish @ Publish { parent, name, .. }: &Publish, told: Option<&Attr>) {
        let value = match (&publish.file, publish.nameless(), told) {
            // A removal. If nothing is replaced either, `name_appears` below adds the entry back to the count.
            (None, ..) => {
                self.does(Register::Entries(parent.ino), Effect::Add(-1));
                Value::Nothing
            }
            // An existing nameless file gets the name.
            (_, Some(node), _) => {
                self.gains_name(node.ino);
                Value::Is(node.ino.0)
            }
            // A new file, whose number the reply gives.
            (_, None, Some(attr)) => {
                self.create(*parent, attr, u64::from(parent.home.0));
                Value::Is(attr.ino.0)
            }
            // A new file, whose number no client has received.
            (_, None, None) => Value::Something,
        };
        let Some(replaced) = publish.replaced else {
            return self.name_appears(*parent, name, value);
        };
        self.needs(Register::Name(parent.ino, name.clone()), is(replaced.node.ino));
        self.does(Register::Name(parent.ino, name.clone()), Effect::Set(value));
        self.loses_name(&replaced.node);
    }

    /// A file can be linked if it has a name, or was created nameless and has never had one.
    fn gains_name(&mut self, ino: InodeId) {
        let either = [Register::Links(ino), Register::Nameless(ino)];
        self.before.push(
            either
                .map(|register| Condition {
                    register,
                    test: Test::AtLeast(1),
                })
                .into(),
        );
        self.does(Register::Nameless(ino), Effect::Set(Value::Nothing));
        self.does(Register::Links(ino), Effect::Add(1));
    }

    fn name_appears(&mut self, parent: NodeRef, name: &Bytes, value: Value) {
        self.needs(Register::Name(parent.ino, name.clone()), Test::Is(Value::Nothing));
        self.needs(Register::Entries(parent.ino), Test::AtLeast(0));
        self.does(Register::Name(parent.ino, name.clone()), Effect::Set(value));
        self.does(Register::Entries(parent.ino), Effect::Add(1));
    }

    /// A file has one name less, a directory is gone: it must have been empty.
    fn loses_name(&mut self, node: &NodeRef) {
        if is_dir(node) {
            self.needs(Register::Entries(node.ino), Test::Is(Value::Is(0)));
            self.does(Register::Entries(node.ino), Effect::Set(Value::Nothing));
        } else {
            self.does(Register::Links(node.ino), Effect::Add(-1));
        }
    }

    fn create(&mut self, parent: NodeRef, attr: &Attr, home: u64) {
        let ino = attr.ino;
        self.creates = Some(ino.0);
        if attr.kind == FileKind::Directory {
            self.does(Register::Entries(ino), Effect::Set(Value::Is(0)));
            self.does(Register::Parent(ino), Effect::Set(Value::Is(parent.ino.0)));
            self.does(Register::Placement(ino), Effect::Set(Value::Is(home)));
        } else {
            self.does(Register::Links(ino), Effect::Set(Value::Is(1)));
            self.does(Register::Size(ino), Effect::Set(Value::Is(attr.size)));
        }
    }

    fn rename(&mut self, op: &FsOp) {
        let FsOp::Rename {
            from_parent,
            from_name,
            source,
            to_parent,
            to_name,
            target,
            mode,
            ancestors,
            ..
        } = op
        else {
            return;
        };
        let from = Register::Name(from_parent.ino, from_name.clone());
        let to = Register::Name(to_parent.ino, to_name.clone());
        let wanted = target.filter(|_| *mode != RenameMode::NoReplace);
        self.needs(from.clone(), is(source.ino));
        self.needs(
            to.clone(),
            wanted.map_or(Test::Is(Value::Nothing), |target| is(target.ino)),
        );
        if wanted.is_some_and(|target| target.ino == source.ino) {
            return;
        }
        self.needs(Register::Entries(to_parent.ino), Test::AtLeast(0));
        for ancestor in ancestors {
            self.needs(Register::Parent(ancestor.dir.ino), is(ancestor.parent));
        }
        let exchanged = wanted.filter(|_| *mode == RenameMode::Exchange);
        let left = exchanged.map_or(Value::Nothing, |target| Value::Is(target.ino.0));
        self.does(from, Effect::Set(left));
        self.does(to, Effect::Set(Value::Is(source.ino.0)));
        let mut settles = |node: &NodeRef, parent: InodeId| {
            if is_dir(node) {
                self.does(Register::Parent(node.ino), Effect::Set(Value::Is(parent.0)));
            }
        };
        settles(source, to_parent.ino);
        if let Some(target) = exchanged {
            return settles(&target, from_parent.ino);
        }
        self.does(Register::Entries(from_parent.ino), Effect::Add(-1));
        match wanted {
            Some(target) => self.loses_name(&target),
            None => self.does(Register::Entries(to_parent.ino), Effect::Add(1)),
        }
    }

    fn write(
        &mut self,
        node: NodeRef,
        at: WriteAt,
        changes: &[Change],
        size_min: u64,
        appended_at: Option<u64>,
        told: Option<&Attr>,
    ) {
        let size = Register::Size(node.ino);
        let ends = changes.iter().filter_map(|change| {
            let (offset, len) = change.range();
            matches!(
                change,
                Change::Inline { .. } | Change::Tail { .. } | Change::LogFirst { .. } | Change::Blob { .. }
            )
            .then_some(offset + len)
        });
        let end = ends.max().unwrap_or(0).max(size_min);
        if at == WriteAt::End {
            if let Some(base) = appended_at {
                self.needs(size.clone(), Test::Is(Value::Is(base)));
            }
            self.does(size.clone(), Effect::Grow(end));
        } else {
            self.does(size.clone(), Effect::Reach(end));
        }
        if let Some(attr) = told {
            self.leaves(size.clone(), attr.size);
        }
    }

    /// A refusal changes nothing, but reveals a part of the state. Adds that part as preconditions.
    fn refused(&mut self, op: &FsOp, error: &OpError) {
        match error {
            OpError::Exists(dirent) => {
                let free = match op {
                    FsOp::Create { parent, name, .. }
                    | FsOp::CreateWritten { parent, name, .. }
                    | FsOp::Link { parent, name, .. } => Some((parent.ino, name)),
                    FsOp::Rename { to_parent, to_name, .. } => Some((to_parent.ino, to_name)),
                    _ => None,
                };
                if let Some((parent, name)) = free {
                    self.needs(Register::Name(parent, name.clone()), is(dirent.ino));
                }
            }
            // A publication with too many inline bytes is refused with the attributes of the file that it would have
            // created. The next new file gets that number, so these attributes must not constrain any register.
            OpError::Stale(facts) if matches!((op, &facts[..]), (FsOp::Publish(_), [Fact::Attr(_)])) => {}
            OpError::Stale(facts) => {
                for fact in facts.iter() {
                    self.fact(fact);
                }
            }
            OpError::Errno(Errno::NotEmpty) => {
                let dirs: Vec<NodeRef> = match op {
                    FsOp::Rmdir { target, .. } => vec![*target],
                    FsOp::Rename { target, .. } => target.iter().copied().filter(is_dir).collect(),
                    _ => Vec::new(),
                };
                for dir in dirs {
                    self.needs(Register::Entries(dir.ino), Test::AtLeast(1));
                }
            }
            OpError::Errno(_) | OpError::Moved { .. } | OpError::LockHeld { .. } => {}
        }
    }

    fn fact(&mut self, fact: &Fact) {
        match fact {
            Fact::Name { parent, name, dirent } => {
                let test = dirent.map_or(Test::Is(Value::Nothing), |dirent| is(dirent.ino));
                self.needs(Register::Name(*parent, name.clone()), test);
            }
            Fact::Parent { dir, parent } => self.needs(Register::Parent(*dir), is(*parent)),
            Fact::Placement { dir, placement } => {
                self.needs(Register::Placement(*dir), Test::Is(Value::Is(u64::from(placement.0))));
            }
            Fact::Attr(attr) if attr.kind == FileKind::File => {
                self.needs(Register::Size(attr.ino), Test::Is(Value::Is(attr.size)));
            }
            Fact::Attr(_) | Fact::BlobGone(_) => {}
        }
    }
}
