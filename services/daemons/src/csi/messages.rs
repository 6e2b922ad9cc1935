//! The messages of the Container Storage Interface, version 1, with only the fields that the driver uses. They are
//! declared here because generated ones would need `protoc` in every build.
//!
//! The tags are the field numbers in the specification's `csi.proto`. A *volume* here is a Kubernetes volume, which is
//! a directory of the file system.

use std::collections::BTreeMap;

use prost::Message;

pub type Map = BTreeMap<String, String>;

/// Also stands for messages whose fields do not matter.
#[derive(Clone, PartialEq, Message)]
pub struct Empty {}

#[derive(Clone, PartialEq, Message)]
pub struct PluginInfo {
    #[prost(string, tag = 1)]
    pub name: String,
    #[prost(string, tag = 2)]
    pub vendor_version: String,
}

/// The capabilities of the plugin, the controller and the node have the same shape.
#[derive(Clone, PartialEq, Message)]
pub struct Capabilities {
    #[prost(message, repeated, tag = 1)]
    pub capabilities: Vec<Capability>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Capability {
    #[prost(message, optional, tag = 1)]
    pub service: Option<Enumerated>,
    /// Set only in the plugin's capabilities, not in the controller's or the node's.
    #[prost(message, optional, tag = 2)]
    pub volume_expansion: Option<Enumerated>,
}

/// A message that wraps one value of an enumeration.
#[derive(Clone, PartialEq, Message)]
pub struct Enumerated {
    #[prost(int32, tag = 1)]
    pub value: i32,
}

#[derive(Clone, PartialEq, Message)]
pub struct NodeInfo {
    #[prost(string, tag = 1)]
    pub node_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct VolumeCapability {
    /// Absent for a block device.
    #[prost(message, optional, tag = 2)]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = 3)]
    pub access_mode: Option<Enumerated>,
}

impl VolumeCapability {
    /// True for the access modes `SINGLE_NODE_READER_ONLY` (2) and `MULTI_NODE_READER_ONLY` (3).
    pub fn only_reads(&self) -> bool {
        self.access_mode
            .as_ref()
            .is_some_and(|mode| matches!(mode.value, 2 | 3))
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct MountVolume {
    #[prost(string, tag = 1)]
    pub fs_type: String,
    #[prost(string, repeated, tag = 2)]
    pub mount_flags: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub struct CreateVolume {
    #[prost(string, tag = 1)]
    pub name: String,
    #[prost(message, optional, tag = 2)]
    pub capacity_range: Option<CapacityRange>,
    #[prost(message, repeated, tag = 3)]
    pub volume_capabilities: Vec<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = 4)]
    pub parameters: Map,
    #[prost(message, optional, tag = 6)]
    pub volume_content_source: Option<ContentSource>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct CapacityRange {
    #[prost(int64, tag = 1)]
    pub required_bytes: i64,
    /// Zero means that there is no upper limit.
    #[prost(int64, tag = 2)]
    pub limit_bytes: i64,
}

impl CapacityRange {
    pub fn contains(self, bytes: i64) -> bool {
        bytes >= self.required_bytes && (self.limit_bytes == 0 || bytes <= self.limit_bytes)
    }
}

#[derive(Clone, PartialEq, Message)]
pub struct Created {
    #[prost(message, optional, tag = 1)]
    pub volume: Option<Volume>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Volume {
    #[prost(int64, tag = 1)]
    pub capacity_bytes: i64,
    #[prost(string, tag = 2)]
    pub volume_id: String,
    #[prost(message, optional, tag = 4)]
    pub content_source: Option<ContentSource>,
}

/// A message that names one volume or snapshot.
#[derive(Clone, PartialEq, Message)]
pub struct Id {
    #[prost(string, tag = 1)]
    pub id: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Validate {
    #[prost(string, tag = 1)]
    pub volume_id: String,
    #[prost(message, repeated, tag = 3)]
    pub volume_capabilities: Vec<VolumeCapability>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Validated {
    #[prost(message, optional, tag = 1)]
    pub confirmed: Option<Confirmed>,
    #[prost(string, tag = 2)]
    pub message: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Confirmed {
    #[prost(message, repeated, tag = 2)]
    pub volume_capabilities: Vec<VolumeCapability>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Publish {
    #[prost(string, tag = 1)]
    pub volume_id: String,
    #[prost(string, tag = 4)]
    pub target_path: String,
    #[prost(message, optional, tag = 5)]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = 6)]
    pub readonly: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Unpublish {
    #[prost(string, tag = 1)]
    pub volume_id: String,
    #[prost(string, tag = 2)]
    pub target_path: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct ContentSource {
    #[prost(message, optional, tag = 1)]
    pub snapshot: Option<Id>,
    #[prost(message, optional, tag = 2)]
    pub volume: Option<Id>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Expand {
    #[prost(string, tag = 1)]
    pub volume_id: String,
    #[prost(message, optional, tag = 2)]
    pub capacity_range: Option<CapacityRange>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Expanded {
    #[prost(int64, tag = 1)]
    pub capacity_bytes: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct CreateSnapshot {
    #[prost(string, tag = 1)]
    pub source_volume_id: String,
    #[prost(string, tag = 2)]
    pub name: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct SnapshotCreated {
    #[prost(message, optional, tag = 1)]
    pub snapshot: Option<Snapshot>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Snapshot {
    #[prost(int64, tag = 1)]
    pub size_bytes: i64,
    #[prost(string, tag = 2)]
    pub snapshot_id: String,
    #[prost(string, tag = 3)]
    pub source_volume_id: String,
    #[prost(message, optional, tag = 4)]
    pub creation_time: Option<Timestamp>,
    #[prost(bool, tag = 5)]
    pub ready_to_use: bool,
}

#[derive(Clone, PartialEq, Message)]
pub struct Timestamp {
    #[prost(int64, tag = 1)]
    pub seconds: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct GetStats {
    #[prost(string, tag = 1)]
    pub volume_id: String,
    #[prost(string, tag = 2)]
    pub volume_path: String,
}

#[derive(Clone, PartialEq, Message)]
pub struct Stats {
    #[prost(message, repeated, tag = 1)]
    pub usage: Vec<Usage>,
}

#[derive(Clone, PartialEq, Message)]
pub struct Usage {
    #[prost(int64, tag = 1)]
    pub available: i64,
    #[prost(int64, tag = 2)]
    pub total: i64,
    #[prost(int64, tag = 3)]
    pub used: i64,
    /// `Usage::BYTES` or `Usage::INODES`.
    #[prost(int32, tag = 4)]
    pub unit: i32,
}

impl Usage {
    pub const BYTES: i32 = 1;
    pub const INODES: i32 = 2;
}
