//! The part of a namespace that lasts for one command.

use std::collections::BTreeMap;

use crate::wire::access::Scope;
use crate::wire::contribution::Protection;
use crate::wire::history::Touched;

/// The original value of each key that an update has written.
pub(crate) type Undo = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// The state of the executing command. None of it is stored.
pub(crate) struct CommandState {
    /// The sender's rights, present while a tenant's command executes.
    pub(crate) scope: Option<Scope>,
    /// The command's time is not its timestamp, because a destination is correcting a wrong clock (see `file_time`).
    pub(crate) is_time_corrected: bool,
    /// The executing update is a journal's entry.
    pub(crate) is_in_journal: bool,
    /// The number of updates in the command. They share one budget of rows, `step_rows`, for their deletions.
    pub(crate) updates: usize,
    /// The undo log, present while an update may still be refused after it has written.
    pub(crate) undo: Option<Undo>,
    /// What the command has changed, while history is on.
    pub(crate) touched: Vec<Touched>,
    /// For a command of several groups: the data policies and pending copies of the inodes that it moves or links,
    /// merged from all contributions.
    pub(crate) protection: Protection,
}

impl Default for CommandState {
    fn default() -> Self {
        let (scope, undo, touched) = Default::default();
        CommandState {
            scope,
            is_time_corrected: false,
            is_in_journal: false,
            updates: 1,
            undo,
            touched,
            protection: Protection::default(),
        }
    }
}
