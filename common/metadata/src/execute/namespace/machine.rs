//! How the log drives a [`Namespace`]: each call first takes the level and the time from its log entry, so that all
//! replicas execute it alike.
//!
//! The *level* is the group's feature version, and a *moment* is a logical time that names one consistent state of all
//! groups. For a command of several groups, each group first computes its *contribution*: its reasons to refuse, and
//! the data that the others need. Then all groups execute the command with all contributions, and so reach the same
//! result.
//!
//! A *beat* is a log record with the time of the primary's clock. The log's timestamps never go back, so they stay
//! wrong after a clock was far ahead. During such a *correction*, file times come from the last beat instead.
//!
//! The methods named `*_beside` are told about the unfinished commands beside this one: `locked` has the keys that they
//! will change, and `is_contended` says that one of them changes something that this command changes too.

use bytes::Bytes;
use multicast::command::Command;
use multicast::ids::SessionId;
use multicast::levels::LOST_NUMBERS_LEVEL;
use multicast::{Context, Contributions, Machine};

use super::{Namespace, Surroundings, admit};
use crate::wire::codec;
use crate::wire::contribution::{Contribution, Rank, Refusal};
use crate::wire::op::FsOp;
use crate::wire::outcome::OpError;
use crate::wire::types::TimeNs;

impl Namespace<'_> {
    /// Takes the level, index, moments and time of the log entry that is being applied.
    fn enter(&mut self, context: &Context) {
        self.level = context.level;
        self.index = context.index;
        (self.moment, self.group_moment) = (context.moment, context.group_moment);
        self.now = self
            .correction
            .map_or(logged_time(context), |beat| beat.time_at(context.index));
        self.command.is_time_corrected = self.correction.is_some();
    }
}

fn logged_time(context: &Context) -> TimeNs {
    TimeNs(i64::try_from(context.time_ns).unwrap_or(i64::MAX))
}

impl Machine for Namespace<'_> {
    fn contribute(&mut self, context: &Context, command: &Command) -> Bytes {
        self.enter(context);
        self.contribute_beside(context.is_contended, command)
    }

    /// The contribution while none of the group's members in other regions answers. If this region were then lost, so
    /// would be the group's part of the command. The group must therefore take over nothing that a repair could not
    /// bring back. Only a rename qualifies, and only if it moves just the name, because the inode then survives in its
    /// own group.
    fn contribute_alone(&mut self, context: &Context, command: &Command) -> Bytes {
        if !matches!(admit(command), Ok(FsOp::Rename { .. })) {
            return self.veto(context, command);
        }

        let usual = Machine::contribute(self, context, command);
        let Ok(mut part) = codec::decode_contribution(&usual) else {
            return usual;
        };
        // An inode follows its name only into a directory that is placed on its own home. Reporting another placement
        // therefore keeps the inode where it is.
        let elsewhere = command
            .groups()
            .find(|group| *group != self.group)
            .unwrap_or(self.group);
        part.facts
            .parents
            .iter_mut()
            .for_each(|parent| parent.placement = elsewhere);
        codec::encode_contribution(&part)
    }

    /// A contribution that makes every group refuse the command as `Stale`, so that its client tries again. It is used
    /// for a command that would otherwise wait for a silent group or region.
    fn veto(&mut self, context: &Context, command: &Command) -> Bytes {
        self.enter(context);
        self.changes.refuses_tenant |= codec::is_from_tenant(&command.payload);

        // `Malformed` is the rank with the highest precedence, so this refusal wins over those of the other groups.
        // Their reasons do not count for a command that has left its place in the order.
        let refusals = vec![Refusal {
            rank: Rank::Malformed,
            error: OpError::Stale(Vec::new()),
        }];
        codec::encode_contribution(&Contribution {
            level: self.level,
            refusals,
            ..Contribution::default()
        })
    }

    fn execute(&mut self, context: &Context, command: &Command, contributions: &Contributions) -> Bytes {
        self.enter(context);
        if command.is_multi_group() {
            // All destinations must use the same time, even if only some of them are in a correction. Those put their
            // corrected time into their contributions, and the latest one wins.
            let corrected = contributions
                .iter()
                .filter_map(|(_, part)| Some(codec::split_time(part)?.0))
                .max();
            (self.now, self.command.is_time_corrected) =
                (corrected.unwrap_or(logged_time(context)), corrected.is_some());
        }
        let Context {
            is_contended, locked, ..
        } = *context;
        self.execute_beside(self.now, Surroundings { is_contended, locked }, command, contributions)
    }

    fn session_opened(&mut self, context: &Context, session: SessionId) {
        self.enter(context);
        self.open_beside(context.locked, session);
    }

    fn session_owned(&mut self, session: SessionId, owner: &Bytes) {
        let done = self.set_owner(session, owner);
        self.record_failure(done);
    }

    fn session_closed(&mut self, context: &Context, session: SessionId) {
        self.enter(context);
        self.close_beside(context.locked, session);
    }

    fn tick(&mut self, context: &Context) {
        self.enter(context);
        self.tick_beside(context.locked);
    }

    fn beat(&mut self, context: &Context) {
        self.enter(context);
        let corrected = self.correct_time(context, logged_time(context));
        self.record_failure(corrected);
        self.beat_at(logged_time(context));
    }

    /// The group's membership was replaced without consensus, so its last log entries may be lost. The inode numbers
    /// that those entries may have given out must not be used again.
    fn forced(&mut self, context: &Context) {
        if context.level >= LOST_NUMBERS_LEVEL {
            self.enter(context);
            let done = self.skip_lost_numbers();
            self.record_failure(done);
        }
    }

    /// Applies the primary's decision on which sessions still have removed inodes open.
    fn instruct(&mut self, context: &Context, instruction: &Bytes) {
        self.enter(context);
        if let Ok(decision) = codec::decode_decision(instruction) {
            let done = self.apply_decision(context.locked, &decision);
            self.record_failure(done);
        }
    }
}
