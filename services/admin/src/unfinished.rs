//! Records a command of several steps in the registry of `global`, so that an interruption does not go unnoticed.
//!
//! The record holds the command line. It is written before the first change and deleted after the last, so `status` can
//! print the line to repeat. The command rewrites the record as a heartbeat, which distinguishes a running command from
//! an interrupted one. If `global` has no quorum, the command goes on without a record.

use std::cell::RefCell;
use std::time::Duration;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::client_failure;
use maintenance::registry::HEARTBEAT_INTERVAL;
use metadata::wire::footprint::key_dirent;
use metadata::wire::registry::{CommandKind, CommandRecord, Record, Subject};
use metadata::wire::types::InodeId;
use tokio::time::{sleep, timeout};

/// The longest wait for one read or write of the registry.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(4);
/// The most characters of an error message that a record keeps.
const FAILURE_CHARS_MAX: usize = 300;

/// One run of a command of several steps.
pub(crate) struct Unfinished<'a> {
    client: &'a Client,
    progress: &'a Progress,
    kind: CommandKind,
    /// The record to write. The caller may edit it before and during the run.
    pub record: RefCell<CommandRecord>,
    /// The record that an earlier command on the same target has left, if any.
    earlier: Option<CommandRecord>,
}

impl<'a> Unfinished<'a> {
    /// `target` names the thing that is changed, and `words` are the arguments that repeat the command.
    pub async fn new(
        client: &'a Client,
        progress: &'a Progress,
        kind: CommandKind,
        target: &str,
        words: &[&str],
    ) -> Unfinished<'a> {
        // The id is a hash of the target, so a later command on the same target replaces the record.
        let id = key_dirent(InodeId::ROOT, target.as_bytes()).0 as u32;
        let registry = timeout(REGISTRY_TIMEOUT, client.registry())
            .await
            .ok()
            .and_then(|read| read.ok())
            .unwrap_or_default();
        let earlier = registry
            .commands()
            .map(|command| command.record)
            .find(|record| record.id == id)
            .cloned();

        let words = words.iter().map(|word| (*word).to_owned()).collect();
        let voters = earlier
            .as_ref()
            .map(|earlier| earlier.voters.clone())
            .unwrap_or_default();
        Unfinished {
            client,
            progress,
            kind,
            record: RefCell::new(CommandRecord {
                id,
                words,
                voters,
                ..CommandRecord::default()
            }),
            earlier,
        }
    }

    /// Adds arguments to the line if `is_given`.
    pub fn option(self, is_given: bool, words: &[&str]) -> Self {
        self.record
            .borrow_mut()
            .words
            .extend(words.iter().filter(|_| is_given).map(|word| (*word).to_owned()));
        self
    }

    /// Whether an earlier run has left its record.
    pub fn is_resumed(&self) -> bool {
        self.earlier.is_some()
    }

    /// Writes the record, and runs `work` with heartbeats. Deletes the record if `work` succeeds.
    pub async fn run<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let current = || Some(self.record.borrow().clone());
        let is_recorded = self.write(current()).await;
        if !is_recorded {
            self.progress.step(
                "this command could not be recorded in group global, so `status` will not show it if it is interrupted",
            );
        }

        // A heartbeat in flight is awaited and never cancelled, because it might otherwise arrive after the deletion of
        // the record.
        let ended = tokio::sync::Notify::new();
        let working = async {
            let done = Box::pin(work).await;
            ended.notify_one();
            done
        };
        let beating = async {
            loop {
                tokio::select! {
                    biased;
                    () = ended.notified() => break,
                    () = sleep(HEARTBEAT_INTERVAL), if is_recorded => { self.write(current()).await; }
                }
            }
        };
        let (done, ()) = tokio::join!(working, beating);

        let left = done
            .as_ref()
            .err()
            .and_then(|failure| leftover(self.record.borrow().clone(), self.earlier.clone(), failure));
        self.write(left).await;
        done
    }

    /// Writes the record, or deletes it if `None`. Returns whether that succeeded in time.
    async fn write(&self, record: Option<CommandRecord>) -> bool {
        let trees = self.client.fs().trees();
        let subject = Subject::Command(self.record.borrow().id);
        let writing = async {
            match record {
                Some(record) => trees.record(Record::TypedCommand(self.kind, record), None).await,
                None => trees.erase(subject, None).await,
            }
        };
        matches!(timeout(REGISTRY_TIMEOUT, writing).await, Ok(Ok(_)))
    }
}

/// Returns the record that a failed run leaves. A refused command has changed nothing, so it restores the `earlier`
/// record.
fn leftover(own: CommandRecord, earlier: Option<CommandRecord>, failure: &Failure) -> Option<CommandRecord> {
    match failure.kind {
        ErrorKind::InvalidInput | ErrorKind::Conflict | ErrorKind::NotPermitted | ErrorKind::Interrupted => earlier,
        _ => Some(CommandRecord {
            failure: Some(failure.message().chars().take(FAILURE_CHARS_MAX).collect()),
            ..own
        }),
    }
}

/// Deletes the record of the command whose hexadecimal id is `what`, or the intents of removed trees that had the path
/// `what`.
pub async fn forget(client: &Client, what: &str) -> Result {
    let trees = client.fs().trees();
    let registry = client.registry().await.map_err(client_failure)?;
    let command = registry
        .commands()
        .find(|command| u32::from_str_radix(what, 16) == Ok(command.record.id));
    let mut subjects = Vec::from_iter(command.map(|command| Subject::Command(command.record.id)));
    for intent in registry.all_intents().filter(|intent| intent.path == what) {
        if trees
            .find(intent.top, &intent.path)
            .await
            .map_err(client_failure)?
            .is_none()
        {
            subjects.push(Subject::Tree(intent.top.ino));
        }
    }

    if subjects.is_empty() {
        let problem =
            format!("{what:?} is neither an unfinished command nor a removed tree: `globalfs doctor` lists them");
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    for subject in subjects {
        trees.erase(subject, None).await.map_err(client_failure)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_leaves_what_was_there_and_an_outage_leaves_the_line() {
        let record = |word: &str| CommandRecord {
            words: vec![word.into()],
            ..CommandRecord::default()
        };
        let left = |earlier, kind| leftover(record("new"), earlier, &Failure::new(kind, "why"));

        assert_eq!(left(None, ErrorKind::Conflict), None);
        assert_eq!(left(Some(record("old")), ErrorKind::Conflict), Some(record("old")));
        assert_eq!(
            left(None, ErrorKind::Unavailable),
            Some(CommandRecord {
                failure: Some("why".into()),
                ..record("new")
            })
        );
    }
}
