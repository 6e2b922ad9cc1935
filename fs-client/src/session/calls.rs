//! Drives a [`Call`] over the links until it is answered or its deadline has passed.
//!
//! A call is one update, read or registration, with all its attempts. `client-core` decides which node to ask and
//! whether to retry; this file waits, sends and keeps the deadline.
//!
//! A group executes updates only for a session that is *registered* in it, and closes a session that stays silent. To
//! *follow* a group is to subscribe to a replica's *stream* of invalidations, which allows caching its answers.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use client_core::call::{Call, CallError, Hints, NoReply, Step};
use client_core::pauses::CallPauses;
use client_core::pending::Update;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Outcome;
use metadata::wire::protocol::Reply;
use metadata::wire::read::{ReadOp, ReadResult};
use multicast::ids::{GroupId, ReplicaId, VectorClock};

use super::keep_alive::now_ms;
use super::link::Link;
use super::reach::Purpose;
use super::volume::BoxFuture;
use super::{Engine, random};
use crate::config::Consistency;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::waiting;

impl Engine {
    /// Sends an update to its *coordinator*, one of the groups that execute it, and returns the outcome.
    pub(super) async fn settle(&self, update: &Update) -> Result<Outcome> {
        if self.is_read_only.load(Ordering::Relaxed) && !matches!(*update.op, FsOp::ReleaseOrphans { .. }) {
            return Err(Errno::EROFS.into());
        }
        let group = self
            .core()
            .coordinator(&update.destinations)
            .ok_or(Error::Posix(Errno::EINVAL))?;
        let groups = update.groups();
        for &group in &groups {
            self.discover(group).await?;
        }
        // `check_reach` fails at once if a group has been silent for a whole deadline. `watched`, below, detects such
        // groups: it has them probed if the call takes long.
        self.check_reach(&groups, Purpose::Quorum)?;

        // An update of several groups takes its permit from a group other than the coordinator, so that such updates
        // cannot starve those of the coordinator alone.
        let counted = groups.iter().copied().find(|id| *id != group).unwrap_or(group);
        let _permit = self
            .permits(counted)?
            .updates
            .acquire()
            .await
            .map_err(|_| Error::Closing)?;
        let call = async {
            for &group in &groups {
                self.renew_session(group).await?;
            }

            // A write under a lock must not be sent once the lock has expired. The file may have left the lock's group
            // since the expiry, so the session is checked in that group too.
            if let Some(fence) = update.fence.as_ref().filter(|fence| !groups.contains(&fence.group)) {
                self.ensure_session(fence.group).await?;
                self.renew_session(fence.group).await?;
            }
            self.run(Call::update(group, update.clone()), self.config.patience())
                .await
        };

        // After a failure, `rest` keeps the update's id if an attempt may have been logged.
        match self
            .watched(&groups, Purpose::Quorum, call)
            .await
            .inspect_err(|_| update.rest())?
        {
            Reply::Updated { outcome, .. } => Ok(outcome),
            _ => unreachable!("only an outcome answers an update"),
        }
    }

    /// Reads with the mount's consistency, from a state that also includes all that the clock `behind` has seen.
    pub(crate) async fn read_behind(
        &self,
        group: GroupId,
        op: ReadOp,
        behind: Option<&VectorClock>,
    ) -> Result<ReadResult> {
        let purpose = match self.config.settings.consistency {
            Consistency::Causal | Consistency::CloseToOpen => Purpose::Read,
            Consistency::Linearizable => Purpose::Quorum,
        };
        self.read_for(purpose, group, op, behind).await
    }

    /// Reads from a state that includes the session's clock and `behind`. `Purpose::Quorum` makes the read
    /// linearizable.
    pub(super) async fn read_for(
        &self,
        purpose: Purpose,
        group: GroupId,
        op: ReadOp,
        behind: Option<&VectorClock>,
    ) -> Result<ReadResult> {
        self.discover(group).await?;
        self.check_reach(&[group], purpose)?;
        let _permit = self.permits(group)?.reads.acquire().await.map_err(|_| Error::Closing)?;
        let asking = self.ask(group, op, behind, purpose, self.config.patience());
        if behind.is_some() {
            // `behind` may be a clock that the group never reaches, so a long wait does not show that the group is
            // unreachable.
            return asking.await;
        }
        self.watched(&[group], purpose, asking).await
    }

    /// A read that waits for no permit, and is sent even to a group that counts as unreachable.
    pub(super) async fn ask(
        &self,
        group: GroupId,
        op: ReadOp,
        behind: Option<&VectorClock>,
        purpose: Purpose,
        patience: Duration,
    ) -> Result<ReadResult> {
        let reply = self
            .run(
                Call::read(group, op, purpose == Purpose::Quorum, behind.cloned()),
                patience,
            )
            .await?;
        self.reach.answered(group, purpose);
        match reply {
            Reply::Read { result, .. } => Ok(result),
            _ => unreachable!("only a result answers a read"),
        }
    }

    /// Registers the session in a group unless it is registered there. Concurrent callers share one request.
    pub(super) async fn ensure_session(&self, id: GroupId) -> Result<()> {
        let group = self.group(id)?;
        if group.is_registered() {
            return Ok(());
        }
        let _registering = self.permits(id)?.registering.lock().await;
        if !group.is_registered() {
            self.register(id).await?;
            self.choose_stream(id);
        }
        Ok(())
    }

    /// Registers the session again if the group may have closed it. This must precede an update, which would otherwise
    /// often fail: once an attempt has no answer, its outcome in an expired session cannot be learned.
    async fn renew_session(&self, group: GroupId) -> Result<()> {
        let is_in_doubt = || self.needs_renewal(group, now_ms());
        if is_in_doubt() {
            let _registering = self.permits(group)?.registering.lock().await;
            if is_in_doubt() {
                self.register(group).await?;
            }
        }
        Ok(())
    }

    /// True if the group may have closed the session, or may know fewer of a tenant's rights than this client.
    pub(super) fn needs_renewal(&self, group: GroupId, now_ms: u64) -> bool {
        let is_outdated = self
            .permits(group)
            .is_ok_and(|permits| permits.revision.load(Ordering::Relaxed) < self.revision());
        (is_outdated && self.group(group).is_ok_and(|group| group.is_registered()))
            || self.core().may_have_expired(group, now_ms)
    }

    /// The revision of a tenant's rights; always zero for other clients.
    fn revision(&self) -> u64 {
        self.config.tenancy.as_ref().map_or(0, |tenancy| tenancy.revision())
    }

    /// Fails if this is a tenant's client whose access has ended.
    pub(super) fn check_admitted(&self) -> Result<()> {
        self.config.tenancy.iter().try_for_each(|tenancy| tenancy.check())
    }

    /// Registers or renews the session in a group. Boxed, because [`Engine::run`] calls it in turn.
    pub(super) fn register(&self, group: GroupId) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let revision = self.revision();

            // Only a full registration gives the session a tenant's new rights in the group.
            let has_news = self.permits(group)?.revision.load(Ordering::Relaxed) < revision;
            let begin = if has_news || !self.group(group)?.is_registered() {
                Call::register
            } else {
                Call::renew
            };
            let call = begin(self.core(), group, self.config.label.clone(), now_ms());

            // Recorded before the request, so that the mount's next process knows every group that may have the
            // session.
            self.dispatcher.records.note_group(group);
            self.run(call.map_err(|error| self.error(group, error))?, self.config.patience())
                .await?;
            self.permits(group)?.revision.store(revision, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Makes attempts until the call is answered. The deadline is `patience` after the application has begun to wait.
    fn run(&self, mut call: Call, patience: Duration) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            let (session, group, started) = (self.core(), call.group(), waiting::since());
            let deadline = started + patience;
            let fatal = |error| self.error(group, error);
            let mut pauses = CallPauses::default();
            let mut why = None;
            while Instant::now() < deadline {
                self.check_admitted()?;
                let (node, follow) = match call.poll(session, |id| self.may_be_up(id)).map_err(fatal)? {
                    Step::Register(group) => {
                        self.ensure_session(group).await?;
                        continue;
                    }
                    Step::Send(node) => (node, false),
                    Step::FollowAndSend(node) => (node, true),
                };

                let (link, sent_at) = (self.link(node)?, Instant::now());
                let until = deadline.min(sent_at + self.config.timeouts.attempt);
                let retry = match self.attempt(&call, &link, follow, until).await {
                    Ok(reply) => match call
                        .handle_reply(session, node, &reply, sent_at.elapsed())
                        .map_err(fatal)?
                    {
                        Some(retry) => retry,
                        None => {
                            self.act_on(call.take_hints());
                            return Ok(reply);
                        }
                    },
                    Err(failure) => call.handle_failure(session, node, &failure),
                };
                self.act_on(call.take_hints());

                why = Some(retry.why);
                let pause = pauses.pause(retry.at_once, random() as u16);
                if Instant::now() + pauses.longest() >= deadline {
                    // No time is left for another attempt, but the call must not fail early: only a whole deadline of
                    // silence lets later calls fail at once.
                    tokio::time::sleep_until(deadline.into()).await;
                } else if !pause.is_zero() {
                    tokio::time::sleep(pause).await;
                }
            }

            let why = why.unwrap_or_else(|| "earlier requests of the same system call used up the deadline".into());
            let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            tracing::warn!(%group, why, elapsed_ms, "a request timed out; see `globalfs status`");
            Err(Error::Timeout { group, elapsed_ms, why })
        })
    }

    /// Sends the call once. With `follow`, it first subscribes to the group's stream at that node.
    async fn attempt(
        &self,
        call: &Call,
        link: &Link,
        follow: bool,
        until: Instant,
    ) -> std::result::Result<Reply, NoReply> {
        if link.connection().is_none() {
            link.connected(until).await?;
        }
        if call.is_fenced_off() {
            return Err(NoReply::NotSent("the file's lock has expired".into()));
        }
        if follow {
            // The subscription goes first, so that the first answer may be cached.
            self.follow(call.group(), link);
        }
        let (request, expect) = call.request(self.core());
        link.call(request, expect, until).await
    }

    /// Applies what an attempt has revealed about primaries, nodes and the session.
    fn act_on(&self, hints: Hints) {
        if let Some(group) = hints.new_primary_of {
            self.choose_stream(group);
        }
        if let Some(link) = hints.alive.and_then(|node| self.links.get(node)) {
            // Another node says that this one works, so a link that is down tries to connect at once.
            link.vouch();
        }
        if let Some(handler) = self.on_expiry.get().filter(|_| hints.has_expired) {
            handler();
        }
        if hints.refresh_members {
            self.dispatcher.refresh_members.notify_one();
        }
    }

    /// Subscribes to the replica that the group's reads go to, unless the stream comes from there already.
    pub(super) fn choose_stream(&self, id: GroupId) {
        let reader = self
            .core()
            .groups()
            .get(&id)
            .and_then(|group| group.route().reader(|id| self.may_be_up(id)));
        if let Some(link) = reader.and_then(|reader| self.links.get(reader)) {
            link.want();
            self.follow(id, &link);
        }
    }

    /// Takes the group's stream from this link from now on. Does nothing while the link has no connection.
    pub(super) fn follow(&self, group: GroupId, link: &Link) {
        if let Some(connection) = link.connection()
            && self.core().follow(group, connection)
        {
            self.dispatcher.subscribe(group, link, connection);
        }
    }

    pub(super) fn error(&self, group: GroupId, error: CallError) -> Error {
        let name = |node: ReplicaId| {
            self.links
                .get(node)
                .map_or_else(|| node.to_string(), |link| link.node.name.clone())
        };
        match error {
            CallError::UnknownGroup(group) => Error::Config(format!("group {group} is unknown")),
            CallError::DeletedGroup => Error::Posix(Errno::ESTALE),
            CallError::SessionLost => Error::SessionLost { group },
            CallError::FencedOff => Error::Posix(Errno::EIO),
            CallError::Overtaken => Error::Overtaken { group },
            CallError::Refused(node, why) => Error::Refused { node: name(node), why },
        }
    }
}
