//! Recovers a node's log, state store and replicas from disk.
//!
//! A replica's stored rows reflect its log up to some applied index; the later entries are read from the log again. On
//! a group's first start the replica writes the initial rows and a *founding record*: the first voters and the volume's
//! settings, with which the configuration is compared at every later start.
//!
//! An *incarnation* distinguishes a replica from earlier ones on the same node. The replicas with which a group was
//! founded normally have `Incarnation::GENESIS`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metadata::Overlay;
use metadata::rows::genesis::genesis;
use metadata::rows::volume;
use multicast::core::{Core, Durable};
use multicast::ids::{GroupId, Incarnation, LogIndex, ReplicaId};
use multicast::{Entry, OrderState, Time};
use replica::StateHeader;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::backup::Import;
use crate::clock::Clock;
use crate::config::{GroupInfo, NodeConfig};
use crate::error::{Error, Result};
use crate::storage::disk::RealDisk;
use crate::storage::folder::{DataFolder, Stamp};
use crate::storage::state::{GroupState, StateDb};
use crate::storage::wal::{OnFailure, Wal, WalConfig};

/// A recovered replica that is not running yet.
pub struct Replica {
    /// The group's rows.
    pub state: GroupState,
    /// The ordering core.
    pub core: Core,
    /// The initial header for readers.
    pub header: StateHeader,
}

/// The stamp that identifies this node's data.
pub fn stamp(config: &NodeConfig) -> Stamp {
    let authority = config.identity.fingerprint().to_string();
    Stamp {
        cluster: config.cluster_id.clone(),
        authority,
        node: config.number,
    }
}

/// Opens the node's log.
pub fn open_log(folder: &DataFolder, config: &NodeConfig, on_failure: OnFailure) -> Result<Wal> {
    let path = folder.log();
    let disk = Arc::new(RealDisk::open(path.clone()).map_err(Error::file(path))?);
    Wal::open(disk, wal_config(folder, config), on_failure)
}

/// The settings of the node's log.
pub fn wal_config(folder: &DataFolder, config: &NodeConfig) -> WalConfig {
    let Stamp {
        cluster,
        authority,
        node,
    } = stamp(config);
    let mut owner = format!("{cluster}/{authority}/{}", node.0);
    if folder.incarnation() != Incarnation::GENESIS {
        owner.push_str(&format!("/{}", folder.incarnation()));
    }
    WalConfig {
        segment_bytes: config.limits.log_segment_bytes,
        cache_bytes: config.limits.wal_cache_bytes(),
        stamp: xxh3_64(owner.as_bytes()),
        prepare_ahead: true,
    }
}

/// Opens the states of the hosted groups, and deletes the leftovers of removed replicas.
pub fn open_state(
    folder: &DataFolder,
    config: &NodeConfig,
    hosted: &BTreeMap<GroupId, Incarnation>,
    gone: impl Iterator<Item = GroupId>,
    wal: &Wal,
) -> Result<StateDb> {
    let groups: Vec<GroupId> = hosted.keys().copied().collect();
    let state = StateDb::open(
        &folder.state(),
        &groups,
        config.groups.len(),
        config.limits.state_memory_bytes,
    )?;
    for group in gone {
        if wal.end_group(group) {
            state.remove(group)?;
        }
    }
    Ok(state)
}

/// Recovers one replica from its state and log. On the group's first start it writes the initial rows.
pub fn open_replica(
    config: &NodeConfig,
    info: &GroupInfo,
    incarnation: Incarnation,
    db: &StateDb,
    wal: &Wal,
    clock: Clock,
) -> Result<Replica> {
    let state = db.group(info.id)?;
    match state.founding_record()? {
        Some(founding_record) => check_founding_record(config, info, &state, &founding_record)?,
        None => found_group(config, info, incarnation, &state, wal)?,
    }
    let found = volume(&state).map_err(|error| state.damaged(error.to_string()))?;
    if found.group != info.id {
        return Err(state.damaged(format!("the rows belong to group {}", found.group)));
    }
    let core = open_core(core_config(config, info.id, incarnation), &state, wal, clock.now())?;
    let mut header = StateHeader::of(core.order());
    header.is_quarantined = !is_member(core.order(), info, config.number, incarnation);
    Ok(Replica { state, core, header })
}

/// Recovers a replica's ordering core from its stored rows and its durable log.
pub fn open_core(config: multicast::Config, state: &GroupState, wal: &Wal, now: Time) -> Result<Core> {
    let (group, applied) = (config.group, state.applied_index()?);
    let rows = state.order_rows()?;
    let order = if rows.is_empty() {
        Ok(OrderState::new(group))
    } else {
        OrderState::load(group, rows)
    };
    let order = order.map_err(|error| state.damaged(error.to_string()))?;
    if order.applied() != applied {
        return Err(state.damaged(format!(
            "the order state is at index {}, but the rows are at {applied}",
            order.applied()
        )));
    }
    let durable = durable(group, applied, wal)?;
    let mut core = Core::new(now, config, durable, order).map_err(|error| state.damaged(error.to_string()))?;
    core.restore_committed(wal.state(group).committed);
    Ok(core)
}

/// True if the replica is a member of its group as of `order`. A non-member's state may be empty and is not served.
pub fn is_member(order: &OrderState, info: &GroupInfo, me: ReplicaId, incarnation: Incarnation) -> bool {
    match order.membership() {
        Some(members) => members.has(me, incarnation),
        None => incarnation == Incarnation::GENESIS && info.voters.contains(&me),
    }
}

/// Writes a group's initial rows and its permanent founding record.
fn found_group(
    config: &NodeConfig,
    info: &GroupInfo,
    incarnation: Incarnation,
    state: &GroupState,
    wal: &Wal,
) -> Result<()> {
    if state.applied_index()? > LogIndex::ZERO || wal.state(info.id).last.0 > LogIndex::ZERO {
        return Err(state.damaged("the group has a log, but its initial rows are missing"));
    }
    // A `seed` holds the rows of a restore. Only founding replicas load it; later members get a state transfer.
    if let Some(seed) = &config.seed
        && incarnation == Incarnation::GENESIS
        && seed.groups.contains(&info.id)
    {
        let mut import = Import::begin(info.id, state)?;
        (seed.load)(info.id, &mut import)
            .map_err(|why| Error::Config(format!("cannot load the restored group {}: {why}", info.name)))?;
        return import
            .finish(state, &FoundingRecord::new(config, info).encode())
            .map(drop);
    }
    let damaged = |error: metadata::Error| state.damaged(error.to_string());
    let mut overlay = Overlay::new(state).map_err(damaged)?;
    genesis(&mut overlay, info.id, &config.genesis).map_err(damaged)?;
    state.found(overlay.into_writes(), &FoundingRecord::new(config, info).encode())
}

/// Compares the configuration with the stored founding record, which wins. Different voters are an error: they would
/// form different quorums.
fn check_founding_record(config: &NodeConfig, info: &GroupInfo, state: &GroupState, found: &[u8]) -> Result<()> {
    let found: FoundingRecord = serde_json::from_slice(found)
        .map_err(|error| state.damaged(format!("cannot read the group's founding settings: {error}")))?;
    let expected = FoundingRecord::new(config, info);
    let members = |founding_record: &FoundingRecord| founding_record.voters.iter().copied().collect::<BTreeSet<u32>>();
    if members(&found) != members(&expected) {
        let (has, wanted) = (&found.voters, &expected.voters);
        return Err(Error::Config(format!(
            "group {} has the voters {has:?} (node numbers), but the configuration says {wanted:?}; a group's voters \
             cannot be changed by editing the configuration: restore the previous voters",
            info.name
        )));
    }
    if found.genesis() != expected.genesis() {
        tracing::warn!(
            group = %info.id, ?found, configured = ?expected,
            "ignoring volume settings that changed since its creation; restore them in the configuration"
        );
    }
    Ok(())
}

/// A group's founding settings, stored as JSON in its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundingRecord {
    /// Numbers of the voters, the preferred primary first.
    voters: Vec<u32>,
    inline_bytes_max: u32,
    uid: u32,
    gid: u32,
    mode: u16,
    created_ns: i64,
}

impl FoundingRecord {
    fn new(config: &NodeConfig, info: &GroupInfo) -> FoundingRecord {
        let start = &config.genesis;
        FoundingRecord {
            voters: info.voters.iter().map(|voter| voter.0).collect(),
            inline_bytes_max: start.inline_bytes_max,
            uid: start.uid,
            gid: start.gid,
            mode: start.mode,
            created_ns: start.time.0,
        }
    }

    fn genesis(&self) -> (u32, u32, u32, u16, i64) {
        (self.inline_bytes_max, self.uid, self.gid, self.mode, self.created_ns)
    }

    /// The founding record's bytes on disk.
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("encoding numbers cannot fail")
    }
}

/// Reads what the ordering core needs of the log: the promised ballot, and the entries from `applied` on.
fn durable(group: GroupId, applied: LogIndex, wal: &Wal) -> Result<Durable> {
    let log = wal.state(group);
    let first = log.trimmed.0.next();
    let entries = wal.read(group, applied.max(first), log.last.0, usize::MAX)?;
    let entries = entries.into_iter().map(|entry| Entry {
        index: entry.index,
        ballot: entry.ballot,
        record: entry.bytes,
    });
    Ok(Durable {
        promised: log.promised,
        first,
        entries: entries.collect(),
    })
}

/// How long the spare voters (those beyond the quorum) of a single-region group may lag. Clients in that region read
/// from the primary, so the others do not need new entries at once.
pub const SPARE_NEAR_MS: u64 = 20;

/// True if all voters with which the group was founded are in one region.
fn has_one_region(config: &NodeConfig, group: GroupId) -> bool {
    let voters = config
        .groups
        .iter()
        .filter(|info| info.id == group)
        .flat_map(|info| &info.voters);
    let region = |voter: &ReplicaId| {
        config
            .nodes
            .iter()
            .find(|node| node.number == *voter)
            .map(|node| &node.region)
    };
    // A removed node's region is unknown, as is that of its replacement.
    let regions: Option<BTreeSet<_>> = voters.map(region).collect();
    regions.is_some_and(|regions| regions.len() == 1)
}

pub(crate) fn core_config(config: &NodeConfig, group: GroupId, incarnation: Incarnation) -> multicast::Config {
    let groups = config
        .groups
        .iter()
        .map(|group| (group.id, group.voters.clone()))
        .collect();
    let mut core = multicast::Config::new(group, config.number, groups);
    core.incarnation = incarnation;
    core.regions = config
        .nodes
        .iter()
        .map(|node| (node.number, node.region.clone()))
        .collect();
    let founded = config
        .groups
        .iter()
        .find(|info| info.id == group)
        .and_then(|info| info.founded);
    core.founding_level = founded.map_or(config.founding_level, |founded| founded.level);
    let ms = |duration: std::time::Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    core.timing.heartbeat_ms = ms(config.timeouts.heartbeat);
    core.timing.election_timeout_ms = ms(config.timeouts.election);
    core.timing.resend_ms = ms(config.timeouts.resend);
    core.timing.resend_ms_max = core.timing.resend_ms_max.max(core.timing.resend_ms);
    core.timing.silence_ms = ms(config.timeouts.group_silence);
    if has_one_region(config, group) {
        core.timing.spare_ms = SPARE_NEAR_MS;
    }
    core.limits.log_bytes_max = config.limits.group_log_bytes_max.max(config.limits.log_bytes_max);
    core.limits.log_entries_max = config.limits.group_log_entries_max;
    core.limits.log_tail_bytes = config.limits.log_cache_bytes;
    core
}
