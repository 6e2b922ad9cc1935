//! The cluster's topology: one document, stored in the global group.
//!
//! The *topology* is the cluster's own list of its regions, buckets, nodes and groups. This crate does not interpret
//! it.

use bytes::Bytes;

use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::{self, keys};
use crate::wire::contribution::Rank;
use crate::wire::outcome::{Done, Errno};
use crate::wire::values::Topology;

impl Namespace<'_> {
    /// Stores `document` if the present version is `after`, which is 0 if there is no document yet. Of two concurrent
    /// changes one is thus refused, and its client reads again.
    pub(crate) fn set_topology(&mut self, after: u64, document: &Bytes) -> OpResult<Done> {
        let present: Option<Topology> = self.read(&keys::topology())?;
        let next = after
            .checked_add(1)
            .filter(|_| present.map_or(0, |present| present.version) == after);
        let Some(version) = next else {
            return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists));
        };
        self.put(
            keys::topology(),
            rows::encode(&Topology {
                version,
                document: document.clone(),
            }),
        )?;
        Ok(Done::Nothing)
    }
}
