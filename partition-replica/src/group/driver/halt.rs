//! Confines a failure to execute an entry to its replica, and describes that entry for operators.
//!
//! Instead of stopping the node with all its groups, the replica *halts* before the entry: it serves no clients, but
//! still votes and follows the log. Its core has applied part of a batch that was never stored, so the driver recovers
//! a new core from the stored state and the log.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

use metadata::wire::codec;
use multicast::command::Command;
use multicast::ids::LogIndex;
use multicast::{Core, Record};
use replica::{AppliedBatch, Plain};

use super::{Driver, DriverParts, damaged};
use crate::error::{Error, Result};
use crate::recovery;
use crate::status::HaltStatus;

/// The result of executing committed entries.
#[expect(clippy::large_enum_variant, reason = "it is returned, never stored")]
pub(super) enum Execution {
    /// No entry was ready to be executed.
    Idle,
    Batch(AppliedBatch),
    /// The namespace has returned an error, or has panicked, on this entry.
    Failed(LogIndex, String),
}

impl Driver {
    /// Executes the next batch. Fails only if the fault is not one entry's, such as an unreadable disk.
    pub(super) fn execute(&mut self) -> Result<Execution> {
        let DriverParts { core, state, clock, .. } = &mut self.parts;
        // `Plain` executes the entries as they are, without a hook.
        let executed = catch_unwind(AssertUnwindSafe(|| core.execute(clock.now(), state, &mut Plain)));
        // The outer `Result` says whether it panicked. `failed_entry` is `Some` if it failed within one entry.
        match (executed, core.failed_entry()) {
            // Success.
            (Ok(Ok(batch)), _) => Ok(batch.map_or(Execution::Idle, Execution::Batch)),
            // The store has failed, in whichever entry, or the error belongs to no entry: halting cannot confine it.
            (Ok(Err(error @ (metadata::Error::StoreFailed(_) | metadata::Error::StoreCorrupt(_)))), _)
            | (Ok(Err(error)), None) => Err(damaged(error)),
            // One entry has returned an error.
            (Ok(Err(error)), Some(index)) => Ok(Execution::Failed(index, error.to_string())),
            // One entry has panicked.
            (Err(panic), Some(index)) => Ok(Execution::Failed(index, format!("panic: {}", message(&*panic)))),
            // A panic outside any entry is passed on.
            (Err(panic), None) => std::panic::resume_unwind(panic),
        }
    }

    /// Restarts the replica from its stored state and log, halted before the entry that has failed.
    pub(super) fn halt(&mut self, index: LogIndex, problem: String) -> Result<()> {
        let DriverParts {
            group,
            core,
            state,
            view,
            wal,
            router,
            clock,
            ..
        } = &mut self.parts;
        view.close();
        // Recovery reads what is durable, and must find every record that was submitted. An empty write completes after
        // all earlier ones.
        let (done, is_durable) = mpsc::channel();
        wal.submit(Vec::new(), Box::new(move || _ = done.send(())));
        is_durable.recv().map_err(|_| Error::Stopping)?;

        let recovered = recovery::open_core(core.ordering().config().clone(), state, wal, clock.now())?;
        core.halt(clock.now(), recovered, index);
        core.correct_clock(clock.now(), router.clock_correction_ns());
        self.tokens.restart();

        let group = *group;
        self.halt = Some(HaltStatus {
            index: index.0,
            problem,
            ..HaltStatus::default()
        });
        // Execute the entries before the failed one again. They were in the same batch, so one batch is enough.
        self.apply()?;
        // If one of those has failed this time, `apply` has halted at that earlier index, and has reported it already.
        if let Some(halt) = self.halt.as_mut().filter(|halt| halt.index == index.0) {
            // The fault may lie in decoding the operation.
            let _ = catch_unwind(AssertUnwindSafe(|| describe(self.parts.core.ordering(), halt)));
            tracing::error!(
                %group, index = index.0, operation = halt.operation, subjects = ?halt.subjects, problem = halt.problem,
                "this replica cannot execute an entry and has halted; `globalfs status` says what to do"
            );
        }
        Ok(())
    }

    /// Serves clients again once a halt has ended.
    pub(super) fn resume_if_due(&mut self) {
        let DriverParts { group, core, view, .. } = &self.parts;
        let Some(halt) = self.halt.take_if(|_| core.halted().is_none()) else {
            return;
        };
        tracing::warn!(%group, index = halt.index, "this replica has continued past the entry at which it was halted");
        // The header's `is_quarantined` refuses reads for either of two reasons: the replica is an *outsider*, which
        // its group has not added yet or has removed, or it is in *quarantine*, because its state has diverged.
        let refuses_reads = self.is_outsider || core.quarantine().is_some();
        view.advance(|header, _| header.is_quarantined = refuses_reads);
    }
}

/// Numbers a replica's writes to the log across restarts of its core, each of which counts its tokens from one.
#[derive(Default)]
pub(super) struct Tokens {
    /// The last number of the earlier cores.
    base: u64,
    /// The last number that was given out.
    last: u64,
}

impl Tokens {
    /// The number under which the current core's write `token` is submitted.
    pub(super) fn number(&mut self, token: u64) -> u64 {
        self.last = self.base + token;
        self.last
    }

    /// The current core's token for a write's number; `None` for a write of an earlier core.
    pub(super) fn token(&self, number: u64) -> Option<u64> {
        (number > self.base).then(|| number - self.base)
    }

    fn restart(&mut self) {
        self.base = self.last;
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted
        .or_else(|| panic.downcast_ref::<&str>().copied())
        .unwrap_or("no message")
}

/// Adds to `halt` what the core's next entry, the failed one, does.
fn describe(core: &Core, halt: &mut HaltStatus) {
    let Some(record) = core.next_record() else { return };
    halt.operation = variant_name(record);
    // `Finish` means that the command's groups have decided on it: the others execute their parts regardless.
    halt.is_decided = matches!(record, Record::Finish { .. });
    let command = match record {
        Record::Single { command, .. } => Some(command),
        Record::Commit { id, .. }
        | Record::Yield { id, .. }
        | Record::CommitAlone { id, .. }
        | Record::Finish { id, .. } => core.order().unfinished(*id),
        _ => None,
    };
    if let Some(command) = command {
        describe_command(command, halt);
    }
}

fn describe_command(command: &Command, halt: &mut HaltStatus) {
    halt.command = Some(command.id.to_string());
    halt.destinations = command.groups().map(|group| group.0).collect();
    let Ok(op) = codec::decode_op(&command.payload) else {
        return;
    };
    halt.operation = variant_name(&op);
    let outline = op.outline();
    let names = outline.names.iter().map(|entry| {
        format!(
            "{:?} in directory {}",
            String::from_utf8_lossy(entry.name),
            entry.parent.ino.0
        )
    });
    halt.subjects = names
        .chain(outline.nodes.iter().map(|node| format!("inode {}", node.ino.0)))
        .collect();
}

/// The name without the fields, which may hold a file's contents.
fn variant_name(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
        .collect()
}
