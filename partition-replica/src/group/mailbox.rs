//! The input queue of a replica's thread or task. It is drained as a whole, so one wake-up serves all queued inputs.
//!
//! Wake-ups and log flushes are expensive, so two kinds of input may wait:
//!
//! - An input that enables no progress, such as an acknowledgement of entries that a quorum has already, does not wake
//!   the consumer. The consumer names these inputs when it goes to sleep (`unhurried`).
//! - An update waits up to `BATCH_DELAY` for others if recent batches were larger, so that they share one flush.
//!
//! A request comes with a *ticket*, through which it is answered. A *copy* is a state transfer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::wire::protocol::Reply;
use multicast::command::Command;
use multicast::core::{DeferrableInputs, SessionChange};
use multicast::ids::{GroupId, Incarnation, LogIndex, ReplicaId};
use multicast::message::Message;
use multicast::{Level, MemberChange, Membership};
use parking_lot::{Condvar, Mutex};
use replica::upgrade::Readiness;
use tokio::sync::Notify;
use tokio::sync::oneshot::Sender;

use super::view::PendingRead;
use crate::backup::LogPosition;
use crate::copy::{CopyRefused, ReceivedCopy};
use crate::server::client::Ticket;
use crate::status::GroupStatus;

/// This many queued inputs are taken even if none is urgent.
pub const WAITING_MAX: usize = 64;
/// How long an update waits for others if recent batches were larger: clients that were answered together ask again at
/// about the same time. Waiting for the batch in flight instead makes larger batches, but leaves processors idle while
/// the disks flush.
pub const BATCH_DELAY: Duration = Duration::from_micros(400);

/// An input to a replica's thread.
pub enum Input {
    /// A message from a replica on this node or another.
    Message {
        /// The sender; its node is authenticated by the connection.
        from: (GroupId, ReplicaId),
        message: Message,
        /// The length charged to the queue's bound; an estimate for a local message.
        bytes: usize,
    },
    /// A client's update.
    Submit { command: Arc<Command>, ticket: Ticket },
    /// A client's session begins or ends.
    Session { change: SessionChange, ticket: Ticket },
    /// A read that must see everything that was executed before now.
    Linearize(PendingRead),
    /// A read was parked because the replica lacks entries.
    ReaderWaits,
    /// The log is durable up to this token.
    Persisted(u64),
    /// Time to expire sessions and trim the log.
    Housekeep {
        /// The node's log is full, and this group retains it for an absent voter.
        is_log_scarce: bool,
        /// The most entries that are kept for the backup.
        backup_entries: u64,
    },
    /// The backup asks where the state stands.
    Position(Sender<Option<LogPosition>>),
    /// A request for the replica's status.
    Report(Box<dyn FnOnce(GroupStatus) + Send>),
    /// Asks whether an incoming state copy could be installed.
    CopyOffered {
        /// The copy's applied index.
        index: LogIndex,
        reply: Sender<Result<(), CopyRefused>>,
    },
    /// Replaces the state with a completely received copy.
    InstallCopy {
        prepared: Box<ReceivedCopy>,
        reply: Sender<Result<(), CopyRefused>>,
    },
    /// An outgoing copy has finished.
    CopySent {
        /// The receiver.
        to: ReplicaId,
        /// The index at which the copy was installed; `None` if it failed.
        installed: Option<LogIndex>,
    },
    /// The node is about to stop, so another voter should become primary. The sender is dropped once that has happened
    /// or is impossible.
    HandOver(std::sync::mpsc::Sender<()>),
    /// An operator changes the group's members. With `from_version`, only if the membership still has that version.
    Change {
        change: MemberChange,
        from_version: Option<u64>,
        ticket: Ticket,
    },
    /// An operator makes this replica its group's only voter.
    Force {
        /// The replica that the operator named.
        named: (ReplicaId, Incarnation),
        /// The members that may stay and follow it.
        keep: Vec<ReplicaId>,
        ticket: Ticket,
    },
    /// An operator wants this replica's state to be replaced by a copy of its group's.
    Rebuild {
        /// The replica that the operator named.
        named: (ReplicaId, Incarnation),
        ticket: Ticket,
    },
    /// An operator raises the group's level.
    RaiseLevel { level: Level, ticket: Ticket },
    /// The group may be due to raise its level by itself.
    Readiness(Readiness),
    /// An operator has the group skip the entry at which this replica is halted.
    Skip { index: LogIndex, ticket: Ticket },
    /// The correction of the node's clock has changed.
    ClockCorrected,
    /// Another replica on this node has learned a group's membership.
    Members { group: GroupId, members: Membership },
    /// A bucket shows the group's force of this number.
    Forced(u64),
    /// An operator gives up the entries that a force has dropped.
    GiveUpOldState,
    /// Asks whether this replica may be deleted, which requires that it is not a member.
    Leave {
        /// The membership that the group's primary reported to the operator.
        members: Membership,
        /// Receives true if the replica may be deleted.
        reply: std::sync::mpsc::Sender<bool>,
    },
    /// Stops the thread.
    Stop,
}

impl Input {
    /// The bytes charged to the message bound; zero for other inputs.
    fn message_bytes(&self) -> usize {
        if let Input::Message { bytes, .. } = self {
            *bytes
        } else {
            0
        }
    }

    /// True for a client's or an operator's request, which counts against `requests_max`.
    fn is_request(&self) -> bool {
        matches!(
            self,
            Input::Submit { .. }
                | Input::Session { .. }
                | Input::Linearize(_)
                | Input::Change { .. }
                | Input::Force { .. }
                | Input::Rebuild { .. }
                | Input::RaiseLevel { .. }
                | Input::Skip { .. }
        )
    }

    /// True if the input enables no progress and need not wake the thread.
    fn can_wait(&self, unhurried: DeferrableInputs) -> bool {
        match self {
            Input::Persisted(_) => unhurried.persisted,
            Input::Message {
                message: Message::Appended { matched, .. },
                ..
            } => *matched <= unhurried.appended_through,
            Input::Submit { .. }
            | Input::Message { .. }
            | Input::Session { .. }
            | Input::Linearize(_)
            | Input::ReaderWaits
            | Input::Housekeep { .. }
            | Input::Position(_)
            | Input::Report(_)
            | Input::CopyOffered { .. }
            | Input::InstallCopy { .. }
            | Input::CopySent { .. }
            | Input::HandOver(_)
            | Input::Change { .. }
            | Input::Force { .. }
            | Input::Rebuild { .. }
            | Input::RaiseLevel { .. }
            | Input::Readiness(_)
            | Input::Skip { .. }
            | Input::ClockCorrected
            | Input::Members { .. }
            | Input::Forced(_)
            | Input::GiveUpOldState
            | Input::Leave { .. }
            | Input::Stop => false,
        }
    }

    fn refuse(self, group: GroupId) {
        let ticket = match self {
            Input::Submit { ticket, .. }
            | Input::Session { ticket, .. }
            | Input::Change { ticket, .. }
            | Input::Force { ticket, .. }
            | Input::Rebuild { ticket, .. }
            | Input::Skip { ticket, .. }
            | Input::RaiseLevel { ticket, .. } => ticket,
            Input::Linearize(read) => read.ticket,
            _ => return,
        };
        ticket.reply(Reply::Unavailable {
            group,
            why: "too many requests are in progress".into(),
        });
    }
}

/// The queue in front of one replica's thread.
pub struct Mailbox {
    group: GroupId,
    queue: Mutex<Queue>,
    work: Condvar,
    /// Like `work`, for a consumer that is an async task.
    task_work: Notify,
    requests_max: usize,
    message_bytes_max: usize,
}

struct Queue {
    /// All inputs except updates.
    inputs: Vec<Input>,
    updates: UpdateBatch,
    /// The number of queued requests, updates included.
    requests: usize,
    /// The bytes of the queued messages from other replicas.
    message_bytes: usize,
    /// `None` while the consumer is awake, or about to be woken.
    sleeping: Option<SleepState>,
    closed: bool,
}

/// The wake-up conditions of a sleeping consumer.
#[derive(Clone, Copy)]
struct SleepState {
    /// The inputs that do not justify a wake-up.
    unhurried: DeferrableInputs,
    /// When the consumer wakes by itself.
    until: Instant,
}

/// Updates that wait to be taken together.
#[derive(Default)]
struct UpdateBatch {
    inputs: Vec<Input>,
    /// Arrival time of the first update.
    since: Option<Instant>,
    /// Recent batch size, in quarters of an update: rises at once and decays slowly.
    expected: usize,
}

impl UpdateBatch {
    fn push(&mut self, input: Input) {
        self.since.get_or_insert_with(Instant::now);
        self.inputs.push(input);
    }

    /// When the batch should be taken; `None` if it is empty.
    fn due(&self) -> Option<Instant> {
        let since = self.since?;
        // The updates are few if they are less than three quarters of the recent batch size.
        let (count, is_few) = (self.inputs.len(), 16 * self.inputs.len() < 3 * self.expected);
        Some(if is_few && count < WAITING_MAX {
            since + BATCH_DELAY
        } else {
            since
        })
    }

    fn take(&mut self, inputs: &mut Vec<Input>) {
        // A moving average that gives this batch a weight of one quarter, but is never below this batch.
        let count = 4 * self.inputs.len();
        self.expected = count.max((3 * self.expected + count) / 4);
        self.since = None;
        inputs.append(&mut self.inputs);
    }
}

impl Queue {
    /// Takes the inputs if any is urgent or due; otherwise returns the time to sleep until.
    fn take(&mut self, inputs: &mut Vec<Input>, end: Instant, unhurried: DeferrableInputs) -> Option<Instant> {
        let (now, updates_due) = (Instant::now(), self.updates.due());
        let are_updates_due = updates_due.is_some_and(|due| due <= now);
        let is_hurried = self.inputs.len() >= WAITING_MAX || !self.inputs.iter().all(|input| input.can_wait(unhurried));
        if is_hurried || are_updates_due || now >= end {
            std::mem::swap(&mut self.inputs, inputs);
            if are_updates_due {
                self.updates.take(inputs);
            }
            // Updates that are not due stay queued, and still count.
            self.requests = self.updates.inputs.len();
            self.message_bytes = 0;
            self.sleeping = None;
            return None;
        }
        let until = updates_due.map_or(end, |due| due.min(end));
        self.sleeping = Some(SleepState { unhurried, until });
        Some(until)
    }
}

impl Mailbox {
    /// Creates an empty mailbox with these bounds.
    pub fn new(group: GroupId, requests_max: usize, message_bytes_max: usize) -> Mailbox {
        let queue = Queue {
            inputs: Vec::new(),
            updates: UpdateBatch::default(),
            requests: 0,
            message_bytes: 0,
            sleeping: None,
            closed: false,
        };
        Mailbox {
            group,
            queue: Mutex::new(queue),
            work: Condvar::new(),
            task_work: Notify::new(),
            requests_max,
            message_bytes_max,
        }
    }

    /// Queues an input. At the bound a request is answered `Unavailable` and a message is dropped (its sender retries).
    /// Other inputs are bounded by the operations that cause them.
    pub fn push(&self, input: Input) {
        if self.put(input) {
            self.wake();
        }
    }

    fn wake(&self) {
        self.work.notify_one();
        self.task_work.notify_one();
    }

    /// Queues without waking; true if the consumer must be woken.
    fn put(&self, input: Input) -> bool {
        let mut queue = self.queue.lock();
        if queue.closed {
            return false;
        }

        if input.is_request() {
            if queue.requests >= self.requests_max {
                drop(queue);
                input.refuse(self.group);
                return false;
            }
            queue.requests += 1;
        }

        let bytes = input.message_bytes();
        if bytes > 0 {
            // The first message is always accepted, even if it exceeds the bound by itself.
            if queue.message_bytes + bytes > self.message_bytes_max && queue.message_bytes > 0 {
                return false;
            }
            queue.message_bytes += bytes;
        }

        let sleeping = queue.sleeping;
        let wake = if matches!(input, Input::Submit { .. }) {
            queue.updates.push(input);
            // The thread may have to sleep for a shorter time.
            queue
                .updates
                .due()
                .zip(sleeping)
                .is_some_and(|(due, sleeping)| due < sleeping.until)
        } else {
            let can_wait = |unhurried| queue.inputs.len() < WAITING_MAX && input.can_wait(unhurried);
            let wake = sleeping.is_some_and(|sleeping| !can_wait(sleeping.unhurried));
            queue.inputs.push(input);
            wake
        };
        if wake {
            queue.sleeping = None;
        }
        wake
    }

    /// Waits up to `timeout` for an urgent input, then takes the queued inputs. There may be only one consumer at a
    /// time.
    pub fn take(&self, inputs: &mut Vec<Input>, timeout: Duration, unhurried: DeferrableInputs) {
        let end = Instant::now() + timeout;
        let mut queue = self.queue.lock();
        while let Some(until) = queue.take(inputs, end, unhurried) {
            self.work.wait_until(&mut queue, until);
        }
    }

    /// Like [`Mailbox::take`], for an async task. Always yields once.
    pub async fn take_in_task(&self, inputs: &mut Vec<Input>, timeout: Duration, unhurried: DeferrableInputs) {
        let end = Instant::now() + timeout;
        tokio::task::yield_now().await;
        loop {
            let Some(until) = self.queue.lock().take(inputs, end, unhurried) else {
                return;
            };
            // Check the queue again after a notification and a timeout alike.
            let _ = tokio::time::timeout_at(until.into(), self.task_work.notified()).await;
        }
    }

    /// Drops all queued and future inputs.
    pub fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.inputs.clear();
        queue.updates = UpdateBatch::default();
    }
}

/// Defers wake-ups for inputs that arrive together, so that each thread is woken once, at the latest on drop.
#[derive(Default)]
pub struct Burst(Vec<Arc<Mailbox>>);

impl Burst {
    /// Like [`Mailbox::push`], but defers the wake-up.
    pub fn push(&mut self, mailbox: &Arc<Mailbox>, input: Input) {
        if mailbox.put(input) {
            self.0.push(mailbox.clone());
        }
    }

    /// Delivers the deferred wake-ups. Must be called before waiting for anything.
    pub fn wake(&mut self) {
        for mailbox in self.0.drain(..) {
            mailbox.wake();
        }
    }
}

impl Drop for Burst {
    fn drop(&mut self) {
        self.wake();
    }
}

#[cfg(test)]
mod tests {
    use multicast::ids::{Ballot, CommandId, Incarnation, LogIndex, SessionId, VectorClock};
    use test_tier::HANG;

    use super::*;
    use crate::server::client::Client;

    const UNHURRIED: DeferrableInputs = DeferrableInputs {
        persisted: true,
        appended_through: LogIndex(5),
    };

    fn submission() -> Input {
        let command = Command {
            id: CommandId {
                session: SessionId(1),
                sequence: 1,
            },
            acknowledged_below: 0,
            clock: VectorClock::new(),
            destinations: Vec::new(),
            payload: bytes::Bytes::new(),
        };
        Input::Submit {
            command: Arc::new(command),
            ticket: Client::test(1).ticket(1),
        }
    }

    fn appended(matched: u64) -> Input {
        let message = Message::Appended {
            ballot: Ballot::default(),
            matched: LogIndex(matched),
            incarnation: Incarnation::default(),
        };
        Input::Message {
            from: (GroupId(1), ReplicaId(2)),
            message,
            bytes: 10,
        }
    }

    /// How many inputs a thread or a task gets that begins to wait before `push`, and whether it has waited to the end.
    fn taken_by(
        is_task: bool,
        patience: Duration,
        unhurried: DeferrableInputs,
        push: impl FnOnce(&Arc<Mailbox>),
    ) -> (usize, bool) {
        let mailbox = Arc::new(Mailbox::new(GroupId(1), 10, 1 << 20));
        let waiting = {
            let mailbox = mailbox.clone();
            std::thread::spawn(move || {
                let (mut inputs, begun) = (Vec::new(), Instant::now());
                if is_task {
                    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
                    let runtime = runtime.expect("a runtime without a network");
                    runtime.block_on(mailbox.take_in_task(&mut inputs, patience, unhurried));
                } else {
                    mailbox.take(&mut inputs, patience, unhurried);
                }
                (inputs.len(), begun.elapsed() >= patience)
            })
        };
        while mailbox.queue.lock().sleeping.is_none() && !waiting.is_finished() {
            std::thread::yield_now();
        }
        push(&mailbox);
        waiting.join().expect("the waiting thread does not panic")
    }

    #[test]
    fn deferrable_input_is_delivered_with_the_next_urgent_one() {
        for is_task in [false, true] {
            let quiet = |mailbox: &Arc<Mailbox>| {
                mailbox.push(Input::Persisted(1));
                mailbox.push(appended(5));
            };
            let is_woken =
                |unhurried, push: &dyn Fn(&Mailbox)| !taken_by(is_task, HANG, unhurried, |mailbox| push(mailbox)).1;

            // On a busy machine the wait may end before both inputs are there.
            let begun = Instant::now();
            loop {
                let (count, has_waited) = taken_by(is_task, Duration::from_millis(200), UNHURRIED, quiet);
                assert!(has_waited && begun.elapsed() < HANG, "{count} inputs");
                if count == 2 {
                    break;
                }
            }

            let many = |mailbox: &Mailbox| (0..WAITING_MAX + 1).for_each(|_| mailbox.push(appended(5)));
            assert!(is_woken(UNHURRIED, &many));
            assert!(is_woken(UNHURRIED, &|mailbox| mailbox.push(appended(6))));
            assert!(is_woken(UNHURRIED, &|mailbox| mailbox.push(Input::Housekeep {
                is_log_scarce: false,
                backup_entries: 0
            })));
            assert!(is_woken(DeferrableInputs::default(), &|mailbox| mailbox
                .push(Input::Persisted(1))));
            assert!(is_woken(DeferrableInputs::default(), &|mailbox| mailbox.push(appended(1))));
        }
    }

    #[test]
    fn late_thread_sleeps_despite_deferrable_input() {
        let mailbox = Mailbox::new(GroupId(1), 10, 1 << 20);
        mailbox.push(Input::Persisted(1));
        let (mut inputs, begun, patience) = (Vec::new(), Instant::now(), Duration::from_millis(20));
        mailbox.take(&mut inputs, patience, UNHURRIED);
        assert!(inputs.len() == 1 && begun.elapsed() >= patience);
        mailbox.push(Input::Persisted(2));
        inputs.clear();
        // A thread that slept here would outlast the test.
        mailbox.take(&mut inputs, Duration::from_secs(86_400), DeferrableInputs::default());
        assert_eq!(inputs.len(), 1);
    }

    #[test]
    fn update_waits_a_moment_for_as_many_as_came_together_lately() {
        let mailbox = Mailbox::new(GroupId(1), 100, 1 << 20);
        let taken = |count: usize| {
            let (mut inputs, begun) = (Vec::new(), Instant::now());
            (0..count).for_each(|_| mailbox.push(submission()));
            mailbox.take(&mut inputs, Duration::from_secs(60), UNHURRIED);
            (inputs.len(), begun.elapsed() >= BATCH_DELAY)
        };
        assert_eq!(taken(8).0, 8);
        assert_eq!(taken(1), (1, true));
        assert_eq!(taken(8).0, 8);
        assert_eq!(mailbox.queue.lock().updates.expected, 32);
        // An update does not wait if most of the expected ones are there, or once recent batches have been small.
        (0..6).for_each(|_| mailbox.push(submission()));
        assert!(
            mailbox
                .queue
                .lock()
                .updates
                .due()
                .is_some_and(|due| due <= Instant::now())
        );
        mailbox.take(&mut Vec::new(), Duration::ZERO, UNHURRIED);
        (0..12).for_each(|_| _ = taken(1));
        mailbox.push(submission());
        assert!(
            mailbox
                .queue
                .lock()
                .updates
                .due()
                .is_some_and(|due| due <= Instant::now())
        );
    }

    #[test]
    fn update_that_is_not_due_stays_while_something_else_is_taken() {
        let mailbox = Mailbox::new(GroupId(1), 2, 1 << 20);
        mailbox.queue.lock().updates.expected = 40;
        mailbox.push(submission());
        // Date the update in the future, so that it does not become due if this test is suspended.
        mailbox.queue.lock().updates.since = Some(Instant::now() + HANG);
        mailbox.push(Input::Housekeep {
            is_log_scarce: false,
            backup_entries: 0,
        });
        let mut inputs = Vec::new();
        mailbox.take(&mut inputs, Duration::from_secs(60), UNHURRIED);
        assert!(matches!(inputs[..], [Input::Housekeep { .. }]));
        // The waiting update still counts against the bound of two, so the second of these is refused.
        (0..2).for_each(|_| mailbox.push(submission()));
        mailbox.queue.lock().updates.since = Some(Instant::now());
        inputs.clear();
        mailbox.take(&mut inputs, Duration::from_secs(60), UNHURRIED);
        assert_eq!(inputs.len(), 2);
    }

    #[test]
    fn burst_wakes_a_thread_once_and_when_dropped_at_the_latest() {
        let (count, is_late) = taken_by(false, HANG, DeferrableInputs::default(), |mailbox| {
            let mut burst = Burst::default();
            (0..3).for_each(|token| burst.push(mailbox, Input::Persisted(token)));
            assert_eq!(burst.0.len(), 1);
        });
        assert_eq!((count, is_late), (3, false));
    }
}
