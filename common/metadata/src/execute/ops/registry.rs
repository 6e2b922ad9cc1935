//! Changes the [registry](crate::wire::registry), in the global group.

use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::registry::RegistryHead;
use crate::rows::{self, keys};
use crate::wire::contribution::Rank;
use crate::wire::outcome::{Done, Errno};
use crate::wire::registry::{ENTRY_BYTES_MAX, Entry, RegistryChange, Subject, TREES_MAX};

impl Namespace<'_> {
    /// Writes or deletes one record. Fails with `Exists` if the entry does not have the expected version.
    pub(crate) fn register(&mut self, change: &RegistryChange) -> OpResult<Done> {
        let refuse = |errno| Err(EarlyExit::errno(Rank::Limit, errno));

        let key = keys::registered(change.subject);
        let present = self.read(&key)?.map(|entry: Entry| entry.version);
        if change.expected.is_some_and(|expected| expected != present.unwrap_or(0)) {
            return refuse(Errno::Exists);
        }

        let mut head: RegistryHead = self.read(&keys::registry_head())?.unwrap_or_default();
        // The version is at least the current time, so none is reused after a failover has lost log entries.
        head.version = head.version.saturating_add(1).max(self.now.0.try_into().unwrap_or(0));
        if let Subject::Tree(_) = change.subject {
            head.trees = (head.trees + u64::from(change.next.is_some())).saturating_sub(present.is_some().into());
        }
        if head.trees > TREES_MAX {
            return refuse(Errno::NoSpace);
        }

        match change.next.clone().map(|record| {
            rows::encode(&Entry {
                version: head.version,
                changed: self.now,
                record,
            })
        }) {
            Some(row) if row.len() > ENTRY_BYTES_MAX => return refuse(Errno::TooBig),
            Some(row) => self.put(key, row)?,
            None if present.is_some() => self.remove(&key)?,
            None => return Ok(Done::Nothing),
        }
        self.put(keys::registry_head(), rows::encode(&head))?;
        Ok(Done::Nothing)
    }
}
