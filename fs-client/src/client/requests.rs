//! Requests to single nodes and groups, for tools that administer a cluster.

use bytes::Bytes;
use metadata::wire::access::Access;
use metadata::wire::copies::{CopyStatus, Places};
use metadata::wire::history::HistoryStatus;
use metadata::wire::op::FsOp;
use metadata::wire::operate::{Directory, Operation};
use metadata::wire::outcome::Outcome;
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use metadata::wire::sources::SourceUse;
use metadata::wire::subvolume::{Amount, Label, Room};
use metadata::wire::types::{BlobId, BlobRef, NodeRef};
use metadata::wire::validate::BATCH_MAX;
use metadata::wire::values::Topology;
use metadata::wire::writers::Writers;
use multicast::Moment;
use multicast::ids::{GroupId, Level, ReplicaId};
use multicast::levels::IMPORT_RECORDS_LEVEL;
use std::collections::BTreeMap;

use super::Client;
use crate::errno::Errno;
use crate::error::Result;
use crate::fs::{Compacted, Compaction, Folded, Origin};
use crate::session::quota::Shares;
use crate::session::volume::Volume;

impl Client {
    /// A node's status document (JSON).
    #[doc(hidden)]
    pub async fn node_status(&self, node: ReplicaId) -> Result<Bytes> {
        self.engine.node_status(node).await
    }

    /// Sends an operator's request to a node and returns its reply unchecked.
    #[doc(hidden)]
    pub async fn operate(&self, node: ReplicaId, operation: Operation) -> Result<Reply> {
        self.engine
            .operate(node, operation)
            .await
            .inspect(|_| tracing::debug!(target: crate::STEP_TARGET, "operated"))
    }

    /// The groups' members, as far as a node knows them.
    #[doc(hidden)]
    pub async fn node_directory(&self, node: ReplicaId) -> Result<Directory> {
        self.engine.node_directory(node).await
    }

    /// The updates that clients have reported to a node in the last `seconds`.
    #[doc(hidden)]
    pub async fn node_writers(&self, node: ReplicaId, seconds: u64) -> Result<Writers> {
        self.engine.writers_at(node, seconds).await
    }

    /// Executes a raw update, for maintenance such as the collection of blobs.
    #[doc(hidden)]
    pub async fn update(&self, op: FsOp) -> Result<Outcome> {
        Volume::update(&*self.engine, op).await
    }

    /// Makes a raw read in one group; causal like every read.
    #[doc(hidden)]
    pub async fn query(&self, group: GroupId, op: ReadOp) -> Result<ReadResult> {
        Volume::read(&*self.engine, group, op).await
    }

    /// The group's level, as its nodes have reported it.
    #[doc(hidden)]
    pub async fn level(&self, group: GroupId) -> Result<Level> {
        self.engine.open_session(group).await?;
        if self.engine.level(group) < Level::NEWEST {
            // The reports may date from before the group's founding. The primary sends a new one ahead of this answer.
            self.engine.ask_levels();
            let _ = self.engine.read_newest(group, ReadOp::Usage).await?;
        }
        Ok(self.engine.level(group))
    }

    /// The cluster's topology, if its version is later than `known`. Only operators may change it.
    #[doc(hidden)]
    pub async fn topology(&self, known: u64) -> Result<Option<Topology>> {
        match self.query(GroupId::GLOBAL, ReadOp::Topology { known }).await? {
            Ok(ReadAnswer::Topology(found)) => Ok(found),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// The topology in one node's replica of `global`, however far behind that is. Fails with [`crate::Error::Net`] if the
    /// node cannot be reached, and with [`crate::Error::Refused`] if it cannot tell.
    #[doc(hidden)]
    pub async fn topology_at(&self, node: ReplicaId) -> Result<Option<Topology>> {
        match self
            .engine
            .read_at(node, GroupId::GLOBAL, ReadOp::Topology { known: 0 })
            .await?
        {
            Ok(ReadAnswer::Topology(found)) => Ok(found),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// A group's data policy and backlogs.
    #[doc(hidden)]
    pub async fn copies(&self, group: GroupId) -> Result<CopyStatus> {
        match self.query(group, ReadOp::Copies).await? {
            Ok(ReadAnswer::Copies(status)) => Ok(status),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// What a group knows of the *sources*, the buckets from which files were imported, by name.
    #[doc(hidden)]
    pub async fn sources(&self, group: GroupId) -> Result<BTreeMap<String, SourceUse>> {
        match self.query(group, ReadOp::Sources).await? {
            Ok(ReadAnswer::Sources(sources)) => Ok(sources.into_iter().collect()),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// The first slices of a group's files whose objects are known to be gone. Groups below level 9 know of none.
    #[doc(hidden)]
    pub async fn unreadable_slices(&self, group: GroupId) -> Result<Vec<BlobRef>> {
        // The query makes the nodes report their levels, without the session that `level` would open.
        if self.engine.level(group) < IMPORT_RECORDS_LEVEL {
            self.sources(group).await?;
        }
        self.fs().reads().unreadable_slices(group).await
    }

    /// The regions of blobs, in their order; `None` for one that the group does not refer to.
    #[doc(hidden)]
    pub async fn places(&self, group: GroupId, blobs: &[BlobId]) -> Result<Vec<Option<Places>>> {
        let mut all = Vec::new();
        for part in blobs.chunks(BATCH_MAX) {
            all.append(&mut self.fs.writes().places(group, part.to_vec()).await?);
        }
        Ok(all)
    }

    /// Compacts a file. Fails with `ESTALE` if it is deleted.
    #[doc(hidden)]
    pub async fn compact(&self, file: NodeRef, how: &Compaction<'_>) -> Result<Compacted> {
        self.fs.writes().compact(file, how).await
    }

    /// Moves into blobs the contents of small files that were first committed inline, in the group's log.
    #[doc(hidden)]
    pub async fn fold_files(
        &self,
        files: Vec<NodeRef>,
        origin: Origin,
        is_in_use: &(dyn Fn(u16) -> bool + Sync),
    ) -> Folded {
        self.fs.writes().fold_files(files, origin, is_in_use).await
    }

    /// A group's history, with all that it has acknowledged.
    #[doc(hidden)]
    pub async fn history(&self, group: GroupId) -> Result<HistoryStatus> {
        match self.engine.read_newest(group, ReadOp::History).await? {
            Ok(ReadAnswer::History(status)) => Ok(*status),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// The *ledger* of the subvolume with the number `label` (its quota, and each group's share of that) and its
    /// *accounts* (its usage in each group), with all that their groups have acknowledged.
    #[doc(hidden)]
    pub async fn shares(&self, label: Label) -> Result<Shares> {
        self.engine.shares(label).await
    }

    /// Divides the free part of a quota among the groups that have inodes of the subvolume, and a `newcomer`.
    #[doc(hidden)]
    pub async fn rebalance(&self, label: Label, shares: &Shares, newcomer: Option<GroupId>) -> Result<()> {
        self.engine
            .rebalance(label, shares, newcomer.map(|group| (group, Amount::ZERO)))
            .await
            .map(drop)
    }

    /// Moves room of a quota to a group, on behalf of a tenant.
    #[doc(hidden)]
    pub async fn make_room(&self, label: Label, wanting: (GroupId, Amount)) -> Result<Room> {
        self.engine.make_room(label, wanting).await
    }

    /// The *access document*, which has the tenants' rights, unless it has the version `known`.
    #[doc(hidden)]
    pub async fn access(&self, known: u64) -> Result<Option<Access>> {
        match self.query(GroupId::GLOBAL, ReadOp::Access { known }).await? {
            Ok(ReadAnswer::Access(found)) => Ok(found.map(|found| *found)),
            other => Err(other.err().as_ref().map_or(Errno::EIO, Errno::from).into()),
        }
    }

    /// Makes this client's later updates execute at `moment` or after it.
    #[doc(hidden)]
    pub fn advance_moment(&self, moment: Moment) {
        self.engine.advance_moment(moment);
    }
}
