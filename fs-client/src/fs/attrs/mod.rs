//! The part of `Fs` that handles attributes, symlinks, extended attributes and totals (the inodes and bytes in use).

mod accessed;
mod acls;
mod changed_files;
pub(super) mod inode;
mod single_flight;
pub(super) mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::subvolume::{Account, Label};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Fs;
use crate::config::ClientConfig;

/// Attributes, symlinks, extended attributes and totals.
#[derive(Clone, Copy)]
pub struct Attrs<'a> {
    fs: &'a Arc<Fs>,
    state: &'a State,
}

/// The state of [`Attrs`], which no other part can reach.
pub(super) struct State {
    /// Lets concurrent reads of one inode's attributes share a request.
    attr_flights: single_flight::SingleFlight,
    /// Open files that other clients have changed, and may have moved to another group.
    changed_files: Arc<changed_files::ChangedFiles>,
    keeps_access_times: bool,
    accessed: Arc<accessed::AccessTimes>,
    /// The last known inodes and bytes of each group.
    usage: Mutex<BTreeMap<GroupId, (u64, u64)>>,
    /// The last known *accounts*: a subvolume's usage and share of its quota in one group. A `Label` is a subvolume's
    /// number.
    accounts: Mutex<BTreeMap<(Label, GroupId), Account>>,
}

impl State {
    pub(super) fn new(config: &ClientConfig) -> State {
        State {
            attr_flights: single_flight::SingleFlight::default(),
            changed_files: Arc::default(),
            keeps_access_times: config.settings.access_times,
            accessed: Arc::default(),
            usage: Mutex::default(),
            accounts: Mutex::default(),
        }
    }
}

/// Starts the background tasks, which run until `ended` closes.
pub(super) fn spawn(fs: &Arc<Fs>, ended: watch::Receiver<()>) {
    accessed::spawn_reporter(fs, ended.clone());
    changed_files::spawn_refresher(fs, ended);
}

impl Fs {
    /// Attributes, symlinks, extended attributes and totals.
    pub fn attrs(self: &Arc<Self>) -> Attrs<'_> {
        Attrs {
            fs: self,
            state: &self.attrs,
        }
    }
}
