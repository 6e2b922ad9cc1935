//! Applies committed entries in two steps, so that reads wait only for the short one.
//!
//! [`ReplicaCore::execute`] runs a batch on an overlay while reads continue. [`ReplicaCore::publish`] then runs with
//! readers locked out, and queues the batch's invalidations and replies.
//!
//! The *overlay* buffers the batch's writes over the stored rows. The *header* is the summary of the replica's state by
//! which readers decide whether they may answer. A session's *stream* carries *events* to it in log order: the
//! replica's progress, and the invalidations of the keys to which the session is subscribed because it may have cached
//! them.
//!
//! An entry that no replica could execute can be *skipped* by its group. A replica is *quarantined*, and executes
//! nothing more, if it has executed such an entry, or if its *digest* (a hash of all rows) differs from a quorum's.

use std::sync::Arc;

use metadata::execute::changed_keys::keys_with_same_content;
use metadata::{Error, Namespace, Overlay, Store};
use multicast::command::{Command, Key};
use multicast::ids::CommandId;
use multicast::{Applied, Change, Time};

use super::{Output, ReplicaCore, halt, needs_ticks};
use crate::apply::{AppliedBatch, Apply, Batch, changes_locks, contributes};
use crate::cacheable;
use crate::client::Ticket;
use crate::reads::StateHeader;
use crate::replies::BatchEnd;
use crate::subscriptions::{PROGRESS_PAUSE_MS, Subscriptions};

impl<T: Ticket> ReplicaCore<T> {
    /// Executes a batch of committed entries, if there are any.
    ///
    /// # Errors
    /// If the state is unreadable or corrupt. After that, or a panic, the driver must stop the replica or, if there is
    /// a [`ReplicaCore::failed_entry`], call [`ReplicaCore::halt`].
    pub fn execute(
        &mut self,
        now: Time,
        store: &dyn Store,
        apply: &mut impl Apply,
    ) -> Result<Option<AppliedBatch>, Error> {
        if self.quarantine.is_some() || self.has_missed_skip(now) || !self.ordering.can_apply() {
            return Ok(None);
        }

        let mut overlay = Overlay::new(store)?;
        let mut namespace = Namespace::open(self.config.group, &mut overlay)?;
        let mut batch = Batch::default();
        while batch.entries.len() < self.config.batch_entries_max {
            let applied = if self.ordering.is_next_skipped() {
                self.ordering.apply_next(now, &mut halt::Refusing)
            } else {
                // Set first, so that `failed_entry` names the entry even after a panic.
                self.executing = Some(self.ordering.order().applied().next());
                apply.apply_next(&mut self.ordering, now, &mut namespace)
            };
            if let Some(error) = namespace.failure() {
                // Pass the error on unchanged: corrupt rows and a full disk need different handling.
                return Err(error.clone());
            }
            self.executing = None;
            let Some(applied) = applied else { break };

            if applied.index.0.is_multiple_of(self.config.digest_interval) {
                self.broadcast_digest(applied.index, namespace.store().digest());
            }
            batch.push(applied, namespace.take_changes());
        }

        if batch.entries.is_empty() {
            return Ok(None);
        }
        // The batch may have added a digest that a quorum contradicts. It is then neither stored nor published.
        if self.is_diverged(now) {
            return Ok(None);
        }

        // A *tick* is a log entry that advances stepwise background work, such as deferred deletes.
        if needs_ticks(namespace.store(), self.ordering.order())? {
            self.tick_soon(now);
        }
        namespace.set_level(self.ordering.order().level());
        // A *beat* is a log entry at each second. Beats correct file times after a wrong clock, mark the moments of
        // history, and drop the *calendar* (the list of earlier beats) once history is off.
        self.needs_beats = namespace.corrects_time()
            || metadata::rows::history::needs_beats(namespace.store())?
            || namespace.has_old_calendar()?;

        let order_rows = self.ordering.order_mut().drain_changes();
        let (writes, applied) = (overlay.into_writes(), self.ordering.order().applied());
        self.progress_at.get_or_insert(now.after_ms(PROGRESS_PAUSE_MS));
        self.watch_stalls(now);
        Ok(Some(AppliedBatch {
            writes,
            order_rows,
            applied,
            batch,
        }))
    }

    /// Advances the header past a batch and queues messages to clients: events first, then replies. Readers must be
    /// locked out until the batch is written and the messages are sent. Returns the changed keys.
    pub fn publish(
        &mut self,
        step: AppliedBatch,
        header: &mut StateHeader,
        subscriptions: &mut Subscriptions<T::Client>,
    ) -> Vec<Key> {
        let Batch {
            entries,
            changed,
            same_content,
            orphans,
            undecided,
            revoked,
            unannounced,
            ..
        } = step.batch;
        // A primary tracks the removed inodes of which it must still decide whether a mount has them open.
        if let Some(waiting) = &mut self.undecided {
            waiting.extend(undecided);
        }

        let order = self.ordering.order();
        header.applied = step.applied;
        header.dependencies.clone_from(order.depends_on());
        header.settled = order.executed_through();
        header.level = order.level();
        header.generation = order.generation();
        header.primary = self.ordering.primary();
        self.published_primary = header.primary;
        if changes_locks(&entries) {
            header.locks.keys = order.lock_modes().collect();
        }
        if changes_locks(&entries) || contributes(&entries) {
            header.locks.contributed = Arc::new(order.contributed().collect());
        }

        let waiting = &mut self.waiting;
        for session in revoked {
            // The session has lost its journal's *leases*, its sole right to change some inodes. Its whole cache is
            // invalidated first, so that its stream never moves past a change to such an inode while that is cached.
            subscriptions.invalidate_all(session, header.applied, &mut |client, event| {
                waiting.tell(client, event)
            });
        }

        // Make sure that the sessions whose commands have advanced get this batch's event.
        let mut announced = Vec::new();
        for (at, (applied, end)) in entries.iter().enumerate() {
            match &applied.change {
                Change::Locked(command) => subscriptions.expect(command.id.session),
                Change::Executed(command) => subscriptions.tell_next(command.id.session),
                // Another group may send the client the outcome long before the command executes here. So the session
                // is subscribed now to the keys that it may cache from that outcome.
                Change::Committed(id)
                    if subscriptions.has_stream(id.session) && !unannounced.contains(&applied.index) =>
                {
                    // The command is no longer unfinished if a later entry of this batch has executed it.
                    let finished = || entries[at..].iter().find_map(|(later, _)| executed(later, *id));
                    if let Some(command) = order.unfinished(*id).or_else(finished) {
                        let keys = cacheable::announced(self.config.group, command).into_iter();
                        // Later changes in this batch must invalidate these keys; earlier ones must not. So `told` is
                        // subscribed before the batch's invalidations are sent, and `kept` after them.
                        let (told, kept): (Vec<Key>, Vec<Key>) =
                            keys.partition(|&key| changed.is_changed_after(*end, key));
                        let tell = &mut |client: &_, event| waiting.tell(client, event);
                        subscriptions.announce(id.session, &told, header.applied, tell);
                        announced.push((id.session, kept));
                    }
                }
                _ => {}
            }
        }

        // Send the events. They include the outcomes of multi-group commands that another replica answers.
        let learned = waiting.cacheable_outcomes(&entries, &changed, header, subscriptions);
        let tell = &mut |client: &_, event| waiting.tell(client, event);
        let same_content = keys_with_same_content(changed.all(), &same_content);
        subscriptions.publish(header, changed.all(), &same_content, &orphans, learned, tell);
        for (session, keys) in announced {
            subscriptions.announce(session, &keys, header.applied, tell);
        }

        // The replies follow the events, on which they depend.
        for (applied, end) in entries {
            let is_changed = |key| changed.is_changed_after(end, key);
            self.settle(
                applied,
                BatchEnd {
                    header,
                    subscriptions,
                    is_changed: &is_changed,
                },
            );
        }

        // Each linearizable read waits for its *barrier*, a log entry that was appended after the read arrived.
        while self.barriers.front().is_some_and(|&(index, _)| index <= step.applied) {
            let Some((index, read)) = self.barriers.pop_front() else {
                break;
            };
            self.outputs.push_back(Output::Serve(read.not_before(index)));
        }
        changed.into_all()
    }

    /// Sends idle subscribers the applied index, and tells readers which commands have *stalled*, that is, wait for a
    /// silent group. Readers must be locked out, as for [`ReplicaCore::publish`], and the reads that are waiting
    /// (*parked*) must be tried afterwards.
    pub fn tell_progress(&mut self, header: &mut StateHeader, subscriptions: &mut Subscriptions<T::Client>) {
        header.locks.stalled_through = self.stalls.stalled_through;
        let waiting = &mut self.waiting;
        if subscriptions.tell_progress(header, &mut |client, event| waiting.tell(client, event)) {
            self.progress_at.get_or_insert(self.progress_next);
        }
    }

    /// Answers the requests that have waited for this entry.
    fn settle(&mut self, applied: Applied, mut end: BatchEnd<'_, T>) {
        let dependencies = &end.header.dependencies;
        match &applied.change {
            Change::Executed(_) => self.executed += 1,
            Change::SessionOpened(session) => self.waiting.settle_session(*session, applied.index, dependencies),
            Change::SessionsClosed(sessions) => {
                for &session in sessions {
                    self.waiting.settle_session(session, applied.index, dependencies);
                }
            }
            Change::Nothing
            | Change::Locked(_)
            | Change::Committed(_)
            | Change::Aborted(_)
            | Change::Refused(_)
            | Change::Skipped(_)
            | Change::Members(_)
            | Change::Level(_) => {}
        }
        match (applied.reply, &applied.change) {
            (Some(reply), Change::Executed(command)) => self.waiting.settle_executed(reply, command, &mut end),
            (Some(reply), _) => self.waiting.settle_update(reply, dependencies),
            (None, _) => {}
        }
    }
}

/// The command `id`, if this entry executed it.
fn executed(applied: &Applied, id: CommandId) -> Option<&Arc<Command>> {
    match &applied.change {
        Change::Executed(command) if command.id == id => Some(command),
        _ => None,
    }
}
