//! Fetches room for a group that has used up its share of a [quota](metadata::wire::subvolume). The refused client does
//! this itself, so `EDQUOT` reaches a program only when the whole subvolume is full.
//!
//! A subvolume spans groups, so its quota is divided into *shares*, which each group uses without asking. A group's
//! *account* has its usage and share; the *ledger*, in the global group, has the quota and all shares. In a *round*,
//! the client reads these rows and moves unused room to the refusing group. It then sends its update again.
//!
//! A `Label` is a subvolume's number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{self, OpError, Outcome};
use metadata::wire::protocol::{Reply, Request};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::subvolume::{Account, Amount, Label, Ledger, LedgerChange, Rebalance, Room, SubvolumeStatus};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::volume::{Update, Volume};
use super::{Engine, random};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::waiting;

/// A group that takes longer than this, plus four round trips, to answer is left out of a round.
const PATIENCE: Duration = Duration::from_secs(2);
/// How long a refused update waits for the room of removed files, which all mounts must report as closed.
const FREEING: Duration = Duration::from_secs(12);
/// The longest pause between rounds. It is random, so that clients stop taking the last room from each other.
const PAUSE_MS_MAX: u64 = 200;

/// A subvolume's rows in all groups that answer.
#[derive(Debug, Default)]
pub struct Shares {
    /// The ledger.
    pub ledger: Ledger,
    /// The accounts.
    pub accounts: BTreeMap<GroupId, Account>,
    /// The groups that did not answer.
    pub silent: Vec<GroupId>,
    /// Some group has removed inodes that may be about to make room.
    is_freeing: bool,
}

impl Shares {
    /// A group that did not answer, and has been given a share.
    #[must_use]
    pub fn silent_holder(&self) -> Option<GroupId> {
        self.silent
            .iter()
            .copied()
            .find(|group| self.ledger.groups.contains_key(group))
    }
}

/// What a round has found.
struct Round {
    began: Instant,
    room: Room,
}

type LatestRound = tokio::sync::Mutex<Option<Round>>;

/// The latest round for each subvolume and group that updates are waiting for. Updates that were refused together share
/// one round.
#[derive(Default)]
pub(super) struct Rounds(Mutex<BTreeMap<(Label, GroupId), Weak<LatestRound>>>);

impl Rounds {
    fn join(&self, label: Label, group: GroupId) -> Arc<LatestRound> {
        let mut all = self.0.lock();
        all.retain(|_, latest| latest.strong_count() > 0);
        let latest = all.get(&(label, group)).and_then(Weak::upgrade).unwrap_or_default();
        all.insert((label, group), Arc::downgrade(&latest));
        latest
    }
}

fn lacks_room(outcome: &Outcome) -> bool {
    matches!(outcome, Err(OpError::Errno(outcome::Errno::QuotaExceeded)))
}

impl Engine {
    /// As [`Engine::settle`], and repeats an update for which other groups have room.
    pub(super) async fn settle_within_quota(&self, update: &Update) -> Result<Outcome> {
        let outcome = self.settle(update).await?;
        // Boxed, so that other updates do not pay for its size.
        if lacks_room(&outcome) {
            Box::pin(self.repeat_with_room(update)).await
        } else {
            Ok(outcome)
        }
    }

    /// Alternates rounds and new attempts, until the update fits, the subvolume is full, or the deadline has passed.
    async fn repeat_with_room(&self, update: &Update) -> Result<Outcome> {
        // The refusal is the outcome of the old id, so each further attempt must be a new command.
        update.forget_id();
        let (since, (node, growth)) = (waiting::since(), update.op.growth().ok_or(Errno::EDQUOT)?);
        let label = match self.read(node.home, ReadOp::GetAttr { ino: node.ino }).await? {
            Ok(ReadAnswer::Attr(attr)) => attr.label(),
            Ok(_) => return Err(Errno::EIO.into()),
            Err(error) => return Ok(Err(error)),
        };

        let latest = self.rounds.join(label, node.home);
        loop {
            let refused_at = Instant::now();
            let mut turn = latest.lock().await;

            // Another update's round is good enough if it began after this update's refusal.
            let round = match turn.take().filter(|round| round.began >= refused_at) {
                Some(round) => round,
                None => waiting::awaited(since, self.round(label, (node.home, growth))).await?,
            };

            // The subvolume is certainly full only if no silent group has a share and no removed file will free room.
            let Room {
                quota,
                free,
                silent,
                is_freeing,
            } = round.room;
            let is_freeing = is_freeing && since.elapsed() < FREEING.min(self.config.patience() / 2);
            let is_full = !free.covers(quota.limited(growth)) && silent.is_none() && !is_freeing;
            *turn = Some(round);
            drop(turn);

            // The update is sent even if the subvolume is full: a write that replaces bytes needs less than its length.
            let outcome = self.settle(update).await?;
            if is_full || !lacks_room(&outcome) {
                return Ok(outcome);
            }

            update.forget_id();
            if since.elapsed() >= self.config.patience() {
                let elapsed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
                let why = format!("the rest of the quota of subvolume {label} is out of reach");
                return Err(Error::Timeout {
                    group: silent.unwrap_or(node.home),
                    elapsed_ms,
                    why,
                });
            }
            tokio::time::sleep(Duration::from_millis(random() % PAUSE_MS_MAX)).await;
        }
    }

    /// Runs a round. A tenant's client asks a node to run it.
    async fn round(&self, label: Label, (group, growth): (GroupId, Amount)) -> Result<Round> {
        let began = Instant::now();
        if self.config.tenancy.is_none() {
            return Ok(Round {
                began,
                room: self.make_room(label, (group, growth)).await?,
            });
        }
        match self.ask_any(Request::MakeRoom { label, group, growth }).await? {
            Reply::Room(room) => Ok(Round { began, room }),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// Moves room to a group. `wanting` is that group and the amount that its update adds.
    pub(crate) async fn make_room(&self, label: Label, wanting: (GroupId, Amount)) -> Result<Room> {
        let shares = self.shares(label).await?;
        let free = self.rebalance(label, &shares, Some(wanting)).await?.free();
        Ok(Room {
            quota: shares.ledger.quota,
            free,
            silent: shares.silent_holder(),
            is_freeing: shares.is_freeing,
        })
    }

    /// Reads a subvolume's rows. Only the global group must answer.
    pub(crate) async fn shares(&self, label: Label) -> Result<Shares> {
        let groups = BTreeSet::from_iter(self.groups());
        let others = groups.iter().filter(|group| **group != GroupId::GLOBAL);
        let others = join_all(
            others
                .map(|group| self.status_if_quick(*group, label))
                .collect::<Vec<_>>(),
        );
        let (global, mut answers) = tokio::join!(self.subvolume_status(GroupId::GLOBAL, label), others);
        let mut global = global?;
        let ledger = global.ledger.take();
        answers.push((GroupId::GLOBAL, Some(global)));

        // The ledger may name groups that were founded since this client last learned the list of groups.
        let mut founded: Vec<GroupId> = ledger.iter().flat_map(|ledger| ledger.groups.keys()).copied().collect();
        founded.retain(|group| {
            !groups.contains(group) && !self.core().groups().get(group).is_some_and(|known| known.is_deleted())
        });
        for group in founded {
            answers.push(self.status_if_quick(group, label).await);
        }

        let mut shares = Shares::default();
        for (group, answer) in answers {
            shares.silent.extend(answer.is_none().then_some(group));
            let SubvolumeStatus {
                account, is_freeing, ..
            } = answer.unwrap_or_default();
            shares.accounts.extend(account.map(|account| (group, account)));
            shares.is_freeing |= is_freeing;
        }
        shares.ledger = match ledger {
            Some(ledger) => ledger,
            None => self.reopen_ledger(label, &shares).await?,
        };
        Ok(shares)
    }

    /// Opens the ledger again after a failover has lost it. The accounts have all that the ledger had.
    async fn reopen_ledger(&self, label: Label, shares: &Shares) -> Result<Ledger> {
        let (_, quota) = Account::total(shares.accounts.values());

        // The outcome is ignored: another client may have opened the ledger first.
        let _ = self
            .settle(&Update::new(FsOp::Ledger {
                label,
                change: LedgerChange::Open(quota),
            }))
            .await?;
        Ok(Ledger {
            quota,
            ..Ledger::default()
        })
    }

    async fn subvolume_status(&self, group: GroupId, label: Label) -> Result<SubvolumeStatus> {
        match self.read_newest(group, ReadOp::Subvolume(label)).await? {
            Ok(ReadAnswer::Subvolume(status)) => Ok(*status),
            _ => Err(Errno::EIO.into()),
        }
    }

    async fn status_if_quick(&self, group: GroupId, label: Label) -> (GroupId, Option<SubvolumeStatus>) {
        let patience = PATIENCE.min(self.config.patience() / 4) + 4 * self.distance();
        (
            group,
            tokio::time::timeout(patience, self.subvolume_status(group, label))
                .await
                .ok()
                .and_then(Result::ok),
        )
    }

    /// Sends the updates that a [`Rebalance`] plans, step by step, and returns it with their outcomes. `wanting` is as
    /// in `make_room`.
    pub(crate) async fn rebalance(
        &self,
        label: Label,
        shares: &Shares,
        wanting: Option<(GroupId, Amount)>,
    ) -> Result<Rebalance> {
        let mut plan = Rebalance::new(label, shares.ledger.clone(), shares.accounts.clone(), wanting);
        while let Some(step) = plan.next_step() {
            let send = |op| async move { self.settle(&Update::new(op)).await };
            for outcome in try_join_all(step.into_iter().map(send)).await? {
                plan.note(outcome.map_err(|error| Errno::from(&error))?);
            }
        }
        Ok(plan)
    }
}
