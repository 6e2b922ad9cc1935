//! A client's async tasks queue their requests here, and the world answers them in virtual time.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use metadata::wire::op::FsOp;
use metadata::wire::outcome::Outcome;
use metadata::wire::read::{ListEntry, ReadOp, ReadResult};
use metadata::wire::types::{BlobId, InodeId};
use multicast::Moment;
use multicast::ids::GroupId;

use crate::rng::Rnd;

/// A task's request to the world.
#[derive(Clone, Debug)]
pub enum Ask {
    /// A read.
    Read {
        /// The group.
        group: GroupId,
        /// The question.
        op: ReadOp,
        /// Linearizable rather than causal.
        linearizable: bool,
    },
    /// An update.
    Update(FsOp),
    /// A new blob in the bucket.
    Upload,
    /// Deletes these blobs from the bucket.
    Delete(Vec<BlobId>),
    /// Records a paged listing for the checkers.
    Listing(Listing),
    /// Records for the checkers that a file is open (true) or closed.
    SetOpen(InodeId, bool),
    /// The moment of the client's clock.
    Moment,
}

/// A complete paged listing of a directory, read from one group.
#[derive(Clone, Debug)]
pub struct Listing {
    /// The group.
    pub group: GroupId,
    /// The directory.
    pub dir: InodeId,
    /// The pages, each with the id of its read.
    pub pieces: Vec<(AskId, Vec<ListEntry>)>,
}

/// The answer to an [`Ask`].
#[derive(Clone, Debug)]
pub enum Answer {
    /// To a read.
    Read(ReadResult),
    /// To an update; `None` if the session was lost and the outcome is unknown.
    Outcome(Option<Outcome>),
    /// To an upload.
    Uploaded(BlobId),
    /// To [`Ask::Moment`].
    Moment(Moment),
    /// To a deletion, and to the requests that only record something for the checkers.
    Deleted,
}

/// A request's number, unique per client.
pub type AskId = u64;

/// One client's pending requests and answers.
#[derive(Debug, Default)]
pub struct TaskQueue {
    next: AskId,
    asked: VecDeque<(AskId, Ask)>,
    answered: BTreeMap<AskId, Answer>,
}

impl TaskQueue {
    /// Takes the oldest new request.
    pub fn take(&mut self) -> Option<(AskId, Ask)> {
        self.asked.pop_front()
    }

    /// Stores an answer for the task's next poll.
    pub fn answer(&mut self, id: AskId, answer: Answer) {
        self.answered.insert(id, answer);
    }
}

/// A task's handle to its client.
#[derive(Clone, Debug)]
pub struct TaskContext {
    /// The client's request queue.
    pub task_queue: Rc<RefCell<TaskQueue>>,
    /// The client's random stream.
    pub rnd: Rc<RefCell<Rnd>>,
}

impl TaskContext {
    fn ask(&self, ask: Ask) -> AnswerFuture {
        let mut task_queue = self.task_queue.borrow_mut();
        let id = task_queue.next;
        task_queue.next += 1;
        task_queue.asked.push_back((id, ask));
        AnswerFuture {
            task_queue: Rc::clone(&self.task_queue),
            id,
        }
    }

    /// Reads from a group.
    pub async fn read(&self, group: GroupId, op: ReadOp, linearizable: bool) -> ReadResult {
        match self
            .ask(Ask::Read {
                group,
                op,
                linearizable,
            })
            .await
        {
            Answer::Read(result) => result,
            other => unreachable!("expected a read result, got {other:?}"),
        }
    }

    /// Like [`TaskContext::read`], but also returns the request's id.
    pub async fn read_numbered(&self, group: GroupId, op: ReadOp, linearizable: bool) -> (AskId, ReadResult) {
        let asking = self.ask(Ask::Read {
            group,
            op,
            linearizable,
        });
        let id = asking.id;
        match asking.await {
            Answer::Read(result) => (id, result),
            other => unreachable!("expected a read result, got {other:?}"),
        }
    }

    /// Records a paged listing for the checkers.
    pub async fn listed(&self, listed: Listing) {
        self.ask(Ask::Listing(listed)).await;
    }

    /// Records for the checkers that a file is open or closed.
    pub async fn set_open(&self, ino: InodeId, is_open: bool) {
        self.ask(Ask::SetOpen(ino, is_open)).await;
    }

    /// Submits an update; `None` if its outcome is unknown.
    pub async fn update(&self, op: FsOp) -> Option<Outcome> {
        match self.ask(Ask::Update(op)).await {
            Answer::Outcome(outcome) => outcome,
            other => unreachable!("expected an update's outcome, got {other:?}"),
        }
    }

    /// Puts a new blob into the bucket.
    pub async fn upload(&self) -> BlobId {
        match self.ask(Ask::Upload).await {
            Answer::Uploaded(blob) => blob,
            other => unreachable!("expected an upload's blob name, got {other:?}"),
        }
    }

    /// The latest moment that the client has seen.
    pub async fn moment(&self) -> Moment {
        match self.ask(Ask::Moment).await {
            Answer::Moment(moment) => moment,
            other => unreachable!("expected a moment, got {other:?}"),
        }
    }

    /// Deletes blobs from the bucket.
    pub async fn delete(&self, blobs: Vec<BlobId>) {
        self.ask(Ask::Delete(blobs)).await;
    }

    /// Draws from the client's random stream.
    pub fn draw<T>(&self, draw: impl FnOnce(&mut Rnd) -> T) -> T {
        draw(&mut self.rnd.borrow_mut())
    }
}

struct AnswerFuture {
    task_queue: Rc<RefCell<TaskQueue>>,
    id: AskId,
}

impl Future for AnswerFuture {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<Answer> {
        match self.task_queue.borrow_mut().answered.remove(&self.id) {
            Some(answer) => Poll::Ready(answer),
            None => Poll::Pending,
        }
    }
}
