//! Switches history on, takes and deletes snapshots, reads past moments, and reports the progress of a backup.
//!
//! A *moment* is a logical time that names one consistent state of all groups. A group has *closed* a moment once
//! nothing can execute at it. While history is on, a log record, the *beat*, begins a new moment each second.
//!
//! The *catalog* in `global` holds the settings of history and the snapshots, and is *complete* once all groups keep
//! history. The *retention* says which moments are kept, and clients pass it from `global` to the other groups. The
//! argument of `chance` is in thousandths.

use metadata::wire::backup::Quiet;
use metadata::wire::history::{CatalogChange, HistoryStatus};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::OpError;
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::Moment;
use multicast::ids::GroupId;
use multicast::levels::HISTORY_LEVEL;

use super::{Application, TRIES_MAX};

impl Application {
    pub(super) async fn use_history(&self) {
        if self.level < HISTORY_LEVEL {
            return;
        }
        let Some(HistoryStatus { catalog, retention, .. }) = self.history().await else {
            return;
        };
        if !catalog.is_complete {
            let seconds = self.context.draw(|rnd| *rnd.pick(&[0, 2, 1000]));
            if self.change(CatalogChange::SetWindow { seconds }).await && self.distribute().await {
                self.change(CatalogChange::Complete).await;
            }
            return;
        }
        let name = self.below(4).to_string();
        match self.below(10) {
            0..=2 => {
                let (moment, lifetime_s) = (retention.horizon.next(), self.chance(200).then_some(3));
                self.change(CatalogChange::Snapshot {
                    name,
                    moment,
                    time: None,
                    lifetime_s,
                })
                .await;
            }
            3 => _ = self.change(CatalogChange::DropSnapshot { name }).await,
            4 | 5 => self.back_up().await,
            _ => self.read_past().await,
        }
    }

    async fn history(&self) -> Option<HistoryStatus> {
        match self.context.read(GroupId::GLOBAL, ReadOp::History, false).await {
            Ok(ReadAnswer::History(status)) => Some(*status),
            _ => None,
        }
    }

    async fn change(&self, change: CatalogChange) -> bool {
        matches!(self.submit(FsOp::Catalog(change)).await, Some(Ok(_)))
    }

    /// True if all groups have got the retention, and with it this client's moment.
    async fn distribute(&self) -> bool {
        let Some(HistoryStatus { retention, .. }) = self.history().await else {
            return false;
        };
        for home in (1..self.groups).map(GroupId) {
            if !matches!(
                self.submit(FsOp::Retain {
                    home,
                    retention: retention.clone()
                })
                .await,
                Some(Ok(_))
            ) {
                return false;
            }
        }
        true
    }

    /// Reports that some of the groups are backed up to a moment, and that they were *quiet*, without changes, for a
    /// span before it. A successful `Names` read at that moment first shows that the group has closed it.
    async fn back_up(&self) {
        // The updates below carry this moment to all groups. After a wrong clock, no beat would get there.
        let (moment, groups) = (
            self.context.moment().await.previous(),
            Vec::from_iter((0..self.groups).map(GroupId)),
        );
        if !self.change(CatalogChange::SetBackup(true)).await || !self.distribute().await {
            return;
        }
        for &group in groups.iter().filter(|_| self.chance(850)) {
            if self
                .context
                .read(
                    group,
                    ReadOp::Names {
                        ino: self.some_dir().ino,
                        moment,
                    },
                    false,
                )
                .await
                .is_ok()
            {
                self.change(CatalogChange::BackedUp {
                    group,
                    moment,
                    groups: groups.clone(),
                })
                .await;
                let span = Quiet {
                    since: if self.chance(500) { moment } else { Moment::ZERO },
                    until: moment,
                };
                self.change(CatalogChange::Quiet {
                    group,
                    span,
                    groups: groups.clone(),
                })
                .await;
            }
        }
    }

    /// Lists a directory at the newest moment that is certain to be over: commands may still be finishing there.
    async fn read_past(&self) {
        let Some(HistoryStatus { catalog, .. }) = self.history().await else {
            return;
        };
        let newest = self.context.read(GroupId::GLOBAL, ReadOp::Snapshots, false).await;
        let moment = match newest {
            Ok(ReadAnswer::Snapshots(all)) if self.chance(300) => all.last().map(|snapshot| snapshot.moment),
            _ => Some(self.context.moment().await.previous()),
        };
        let Some(moment) = moment.filter(|_| catalog.is_complete) else {
            return;
        };
        if !self.distribute().await {
            return;
        }
        for _ in 0..3 {
            let dir = self.at_home(self.some_dir());
            let (mut home, op) = (
                dir.home,
                ReadOp::ReadDir {
                    dir: dir.ino,
                    after: 0,
                    limit: 100,
                    plus: false,
                },
            );
            for _ in 0..TRIES_MAX {
                let Err(OpError::Moved { home: then, .. }) = self.context.read(home, op.at(moment), false).await else {
                    break;
                };
                home = then;
            }
        }
    }
}
