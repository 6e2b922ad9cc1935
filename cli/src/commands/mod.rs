//! One module per subcommand, with its arguments and its output, and a few modules that subcommands share.
//!
//! Conventions:
//! - `file` is the cluster as the configuration file describes it. A `cluster` beside it adds the topology.
//! - `ClientOptions::tool` uses the admin certificate, and `ClientOptions::read_only` any that this machine has.
//! - `emulated: false` exempts a client from the delays and cuts of `globalfs wan`, so that it reaches all nodes.
//! - `"schema": 1` in JSON output is the version of its format.

pub mod backup;
pub mod bench;
pub mod bench_geo;
pub mod bench_multicast;
pub mod cache;
pub mod clock;
pub mod clone;
pub mod compact;
pub mod completion;
pub mod copy;
pub mod csi;
pub mod data;
pub mod debug;
pub mod doctor;
pub mod explain;
pub mod fsck;
pub mod gateway;
pub mod group;
pub mod history;
pub mod identity;
pub mod import;
pub mod info;
pub mod init;
pub mod join;
pub mod key;
pub mod man;
pub mod mount;
pub mod mount_options;
pub mod node;
pub mod node_admin;
pub mod place;
pub mod profile;
pub mod purge;
pub mod quota;
pub mod region;
pub mod reload;
pub mod remount;
pub mod replicate;
pub mod service;
pub mod setup;
mod site;
pub mod snapshot;
pub mod source;
pub mod status;
pub mod subvolume;
pub mod sync;
pub mod tenant;
pub mod token;
pub mod top;
pub mod trash;
pub mod umount;
pub mod up;
pub mod upgrade;
pub mod version;
pub mod wan;
pub mod warmup;
pub mod watch;
