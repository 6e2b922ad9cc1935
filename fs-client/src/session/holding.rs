//! Tells the voters which inodes are open here, so that their groups can delete other removed inodes without an update
//! from this session. `metadata::wire::holders` has the protocol.

use std::collections::BTreeSet;

use client_core::session::Expect;
use metadata::wire::protocol::{DIALECT_OF_HOLDINGS, HOLDING_INODES_MAX, Holding, Request};
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, LogIndex};

use super::Engine;

impl Engine {
    /// See [`super::volume::Volume::holding_positions`].
    pub(super) fn follow_registered_groups(&self) -> Vec<(GroupId, LogIndex)> {
        // Only reads start a stream, so an idle mount would have none after a node's restart.
        for (&id, group) in self.core().groups().iter() {
            if group.is_registered() && !group.is_deleted() && !group.has_stream() {
                let reader = group.route().reader(|node| self.may_be_up(node));
                if let Some(link) = reader.and_then(|node| self.links.get(node)) {
                    link.want();
                    self.follow(id, &link);
                }
            }
        }
        self.core().holding_positions()
    }

    /// See [`super::volume::Volume::report_holding`]. Sends nothing if `open` is too long for one report.
    pub(super) fn send_holding(&self, through: Vec<(GroupId, LogIndex)>, open: Vec<InodeId>) {
        if open.len() > HOLDING_INODES_MAX {
            return;
        }
        let groups = through.iter().filter_map(|(group, _)| self.core().groups().get(group));
        // Any voter may become primary.
        let voters: BTreeSet<_> = groups.flat_map(|group| group.route().voters()).collect();
        let holding = Holding { session: self.core().id(), through, open };
        for link in voters.into_iter().filter_map(|node| self.links.get(node)) {
            link.want();
            if link.dialect() >= Some(DIALECT_OF_HOLDINGS) {
                link.post(Request::Holding(holding.clone()), Expect::Other);
            }
        }
    }
}
