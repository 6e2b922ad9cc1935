//! Retrying an operation whose update was refused as stale.
//!
//! An update states what the mount expects: the inode behind each name, each inode's *home* (the group that holds it),
//! and so on. If an expectation is wrong, the group changes nothing and answers with corrections. The operation
//! collects them in `Facts`, prefers them to the cache, and builds a new update, until its deadline.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use metadata::wire::outcome::{Fact, OpError};
use metadata::wire::types::{BlobId, Dirent, InodeId, NodeRef};
use multicast::ids::GroupId;

use crate::errno::Errno;
use crate::fs::FsResult;
use crate::fs::table::Table;

/// Retries without a pause; later ones back off.
const EAGER_TRIES: u32 = 3;

/// The corrections that refusals have given one operation, from which it builds its next try.
#[derive(Debug)]
pub struct Facts {
    /// Entries by directory and name; `None` if the name does not exist.
    names: BTreeMap<(InodeId, Bytes), Option<Dirent>>,
    parents: BTreeMap<InodeId, InodeId>,
    placements: BTreeMap<InodeId, GroupId>,
    homes: BTreeMap<InodeId, GroupId>,
    /// An inode's attributes caused a refusal. For a write: the data do not fit inline.
    pub attr_refused: bool,
    /// A blob may not be referred to any more, nor may earlier ones of its writer: upload or copy the bytes.
    pub blob_gone: Option<BlobId>,
    tries: u32,
    deadline: Instant,
}

impl Facts {
    /// Starts without corrections. The operation's deadline is `patience` from now.
    pub fn new(patience: Duration) -> Facts {
        Facts {
            names: BTreeMap::new(),
            parents: BTreeMap::new(),
            placements: BTreeMap::new(),
            homes: BTreeMap::new(),
            attr_refused: false,
            blob_gone: None,
            tries: 0,
            deadline: Instant::now() + patience,
        }
    }

    /// True until the first refusal.
    pub fn is_first_try(&self) -> bool {
        self.tries == 0
    }

    /// The number of refusals so far.
    pub fn tries(&self) -> u32 {
        self.tries
    }

    /// True when there is no more time.
    pub fn is_late(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Records a refusal's corrections and backs off. Fails if the refusal is final or the deadline has passed.
    pub async fn learn(&mut self, table: &Table, error: OpError) -> FsResult<()> {
        match error {
            OpError::Stale(facts) => {
                for fact in facts {
                    self.note(fact);
                }
            }
            OpError::Moved { ino, home } => {
                table.moved(ino, home);
                self.homes.insert(ino, home);
            }
            OpError::Errno(_) | OpError::Exists(_) | OpError::LockHeld { .. } => return Err(Errno::from(&error)),
        }
        self.tries += 1;
        if Instant::now() >= self.deadline {
            return Err(Errno::ETIMEDOUT);
        }
        if self.tries > EAGER_TRIES {
            let pause = Duration::from_millis(1 << self.tries.min(8));
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    fn note(&mut self, fact: Fact) {
        match fact {
            Fact::Name { parent, name, dirent } => {
                self.names.insert((parent, Bytes::copy_from_slice(&name)), dirent);
            }
            Fact::Parent { dir, parent } => {
                self.parents.insert(dir, parent);
            }
            Fact::Placement { dir, placement } => {
                self.placements.insert(dir, placement);
            }
            Fact::BlobGone(blob) => self.blob_gone = Some(blob),
            Fact::Attr(attr) => {
                self.homes.insert(attr.ino, attr.home);
                self.attr_refused = true;
            }
        }
    }

    /// The reference with the latest known home.
    pub fn at_home(&self, node: NodeRef) -> NodeRef {
        NodeRef {
            home: self.homes.get(&node.ino).copied().unwrap_or(node.home),
            ..node
        }
    }

    /// A name's entry, if a refusal has reported it.
    pub fn name(&self, parent: InodeId, name: &Bytes) -> Option<Option<Dirent>> {
        self.names.get(&(parent, name.clone())).copied()
    }

    /// A directory's parent, if a refusal has reported it.
    pub fn parent(&self, dir: InodeId) -> Option<InodeId> {
        self.parents.get(&dir).copied()
    }

    /// A directory's placement, if a refusal has reported it.
    pub fn placement(&self, dir: InodeId) -> Option<GroupId> {
        self.placements.get(&dir).copied()
    }
}
