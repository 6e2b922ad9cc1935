//! Offline inspection of a stopped node's data directory.
//!
//! A replica's state has two parts, which must be at the same log index: the rows of the namespace, and the *order
//! state*, which has the sessions, locks and unfinished commands of the ordering protocol. An *incarnation* is a number
//! that distinguishes a disk or replica from earlier ones on the same node.

use std::collections::BTreeMap;
use std::path::PathBuf;

use metadata::check::{ScanFact, check_group};
use multicast::OrderState;

use multicast::ids::{CommandId, GroupId, Incarnation};

use super::StatePosition;
use super::serve::is_damage;
use crate::config::{GroupInfo, NodeConfig};
use crate::error::{Error, Result};
use crate::recovery::{self, is_member};
use crate::storage::disk::RealDisk;
use crate::storage::folder::DataFolder;
use crate::storage::hosting::Hosting;
use crate::storage::state::{GroupState, StateDb};
use crate::storage::wal;

/// A stopped node's data directory, opened for reading. The node cannot start while this value lives.
pub struct StoppedNode {
    folder: DataFolder,
    config: NodeConfig,
    state: Option<StateDb>,
}

/// A replica of a stopped node.
pub struct StoppedReplica {
    /// The replica's group.
    pub group: GroupId,
    /// The state's log position.
    pub standing: StatePosition,
    /// Multi-group commands that are unfinished in it.
    pub unfinished: Vec<CommandId>,
    /// If the replica is *quarantined* (out of service because its state differs from its group's), the reason.
    pub quarantine: Option<String>,
    state: GroupState,
}

impl StoppedNode {
    /// Locks the directory.
    ///
    /// # Errors
    /// If a node runs on it, or it has no data or another node's.
    pub fn open(config: NodeConfig) -> Result<StoppedNode> {
        // The file `stamp` says whose data these are. `DataFolder::open` would create it if the configuration declares
        // a first start, and an inspection must not initialise a directory.
        if !config.data_dir.join("stamp").exists() {
            return Err(Error::NotInitialised { path: config.data_dir });
        }
        let folder = DataFolder::open(&config.data_dir, &recovery::stamp(&config), config.first_start)?;
        Ok(StoppedNode {
            folder,
            config,
            state: None,
        })
    }

    /// Reads the whole log.
    ///
    /// # Errors
    /// If the log is damaged. A last write that a crash has left incomplete is not damage.
    pub fn check_log(&self) -> Result<()> {
        let path = self.folder.log();
        if !path.exists() {
            return Ok(());
        }
        wal::verify(
            &RealDisk::read_only(path),
            &recovery::wal_config(&self.folder, &self.config),
        )
    }

    /// Opens the replicas that the node hosts and has initialised.
    ///
    /// # Errors
    /// If a state is unreadable or inconsistent.
    pub fn replicas(&mut self) -> Result<Vec<StoppedReplica>> {
        let path: PathBuf = self.folder.state();
        if !path.exists() {
            return Ok(Vec::new());
        }
        let state = StateDb::open_read_only(&path, self.config.limits.state_memory_bytes)?;
        let mut replicas = Vec::new();
        let disk = self.folder.incarnation();
        let hosted = Hosting::open(self.folder.hosting(), disk)?.groups(&self.config, disk);
        for info in &self.config.groups {
            let Some(&incarnation) = hosted.get(&info.id).filter(|_| state.has(info.id)) else {
                continue;
            };
            let group = state.group(info.id)?;
            if group.founding_record()?.is_some() {
                replicas.extend(replica(&self.config, info, incarnation, group)?);
            }
        }
        self.state = Some(state);
        Ok(replicas)
    }
}

/// Loads a replica; `None` if it is not a member of its group.
fn replica(
    config: &NodeConfig,
    info: &GroupInfo,
    incarnation: Incarnation,
    state: GroupState,
) -> Result<Option<StoppedReplica>> {
    let group = info.id;
    let damaged = |error: &dyn std::fmt::Display| state.damaged(error.to_string());
    let rows = state.order_rows()?;
    let order = if rows.is_empty() {
        Ok(OrderState::new(group))
    } else {
        OrderState::load(group, rows)
    };
    let order = order.map_err(|error| damaged(&error))?;
    let applied = state.applied_index()?;
    if order.applied() != applied {
        return Err(state.damaged(format!(
            "the order state is at index {}, but the rows are at {applied}",
            order.applied()
        )));
    }
    if !is_member(&order, info, config.number, incarnation) {
        return Ok(None);
    }
    let standing = StatePosition {
        index: applied,
        settled: order.executed_through(),
        dependencies: order.depends_on().clone(),
        digest: metadata::rows::store::stored_digest(&state).map_err(|error| damaged(&error))?,
        rows: state.rows_estimate(),
    };
    // A command may lock many keys. The map lists it once, by the log index at which it took its locks.
    let mut unfinished = BTreeMap::new();
    unfinished.extend(order.changing_locks().map(|(_, index, id)| (index, id)));
    let unfinished = unfinished.into_values().collect();
    Ok(Some(StoppedReplica {
        group,
        standing,
        unfinished,
        quarantine: state.quarantined()?,
        state,
    }))
}

impl StoppedReplica {
    /// Checks all rows and passes the findings to `see`.
    ///
    /// # Errors
    /// If they cannot be read, or `see` refuses.
    pub fn inspect(
        &self,
        see: &mut dyn FnMut(ScanFact) -> Result<(), metadata::Error>,
    ) -> std::result::Result<(), super::Failed> {
        let checked = check_group(self.group, &self.state, see);
        checked.map_err(|error| super::Failed {
            why: error.to_string(),
            is_damage: is_damage(&error),
        })
    }
}
