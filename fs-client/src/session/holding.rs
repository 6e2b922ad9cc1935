//! Tells the voters which inodes are open here, so that their groups can delete other removed inodes without an update
//! from this session.
//!
//! Opening a file asks no group, so a group does not know who still needs a removed inode. About once a second the
//! session therefore takes its *positions* (for each group, the log index up to which it has seen removals), then lists
//! its open inodes, and sends both as a *holding*. `metadata::wire::holders` has the whole protocol.

use std::collections::BTreeSet;

use client_core::session::Expect;
use metadata::wire::protocol::{HOLDING_INODES_MAX, Holding, Request};
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, LogIndex};

use super::Engine;

impl Engine {
    /// Returns the positions for the next holding, in the groups in which the session is registered. A position
    /// advances with the group's *stream*, the changes that a node sends here, so this first starts missing streams.
    pub(super) fn follow_registered_groups(&self) -> Vec<(GroupId, LogIndex)> {
        // Only reads start a stream, so an idle mount would have none after a node's restart.
        for (&id, group) in self.core().groups().iter() {
            if group.is_registered() && !group.is_deleted() && !group.has_stream() {
                let reader = group.route().reader(|node| self.may_be_up(node));
                if let Some(link) = reader.and_then(|node| self.links.get(node)) {
                    // Starts to connect, unless the link is connected.
                    link.want();
                    self.follow(id, &link);
                }
            }
        }
        self.core().holding_positions()
    }

    /// Promises the voters that, of the inodes removed up to the positions `through`, the session needs only those in
    /// `open`. The report may be lost.
    ///
    /// Sends nothing if `open` is too long for one report. That is safe: a group assumes that a silent session needs
    /// every removed inode, and keeps each until the session releases it with an update.
    pub(super) fn send_holding(&self, through: Vec<(GroupId, LogIndex)>, open: Vec<InodeId>) {
        if open.len() > HOLDING_INODES_MAX {
            return;
        }
        let groups = through.iter().filter_map(|(group, _)| self.core().groups().get(group));
        // Any voter may become primary.
        let voters: BTreeSet<_> = groups.flat_map(|group| group.route().voters()).collect();
        let holding = Holding {
            session: self.core().id(),
            through,
            open,
        };
        for link in voters.into_iter().filter_map(|node| self.links.get(node)) {
            // Starts to connect if need be. A voter that is not connected yet gets a later report.
            link.want();
            link.post(Request::Holding(holding.clone()), Expect::Other);
        }
    }
}
