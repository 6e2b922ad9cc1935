//! How a long procedure reports to its caller while it runs.
//!
//! Services print nothing. They send events to a callback, and the caller decides how to show them. A *count* is the
//! state of a progress bar: how many units of the work are done.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use crate::error::Result;

/// One report of a procedure. At most one count is running at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event<'a> {
    /// A count of this unit, such as "rows", begins at zero.
    Begin(&'a str),
    /// The count is now about this subject, such as "group eu".
    Subject(&'a str),
    /// The count will end at this number.
    Total(u64),
    /// The count is at this number.
    Done(u64),
    /// The count has grown by this number.
    Advance(u64),
    /// The count has ended.
    End,
    /// A remark that the user should see now.
    Notice(&'a str),
    /// A problem that does not stop the procedure.
    Warning(&'a str),
    /// A description of the current step. Like a count, it matters only to somebody who is watching.
    Step(&'a str),
    /// A line of the result that must reach the user even if the procedure fails later.
    Output(&'a str),
}

/// Something that a procedure is about to destroy.
#[derive(Clone, Debug)]
pub struct Loss {
    /// A sentence for the user.
    pub text: String,
    /// If it is a promise: its tree or group, as `doctor` names it.
    pub promise: Option<String>,
}

impl Loss {
    /// The end or the weakening of the promise for `subject`.
    pub fn of_promise(subject: String, text: String) -> Loss {
        Loss {
            text,
            promise: Some(subject),
        }
    }
}

impl From<String> for Loss {
    fn from(text: String) -> Loss {
        Loss { text, promise: None }
    }
}

type Callback = dyn Fn(Event<'_>) + Send + Sync;
/// Asks the user whether to go on, and fails if not.
type Question = dyn Fn() -> Result + Send + Sync;

/// A callback for [`Event`]s. The default one drops them.
#[derive(Clone, Default)]
pub struct Progress {
    callback: Option<Arc<Callback>>,
    question: Option<Arc<Question>>,
    ended_promises: Arc<Mutex<BTreeSet<String>>>,
}

impl Progress {
    /// Passes each event to `callback`.
    pub fn new(callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Progress {
        Progress {
            callback: Some(Arc::new(callback)),
            ..Progress::default()
        }
    }

    /// Lets `question`, which may block, decide whether a procedure goes on after it has announced losses.
    #[must_use]
    pub fn asking(self, question: impl Fn() -> Result + Send + Sync + 'static) -> Progress {
        Progress {
            question: Some(Arc::new(question)),
            ..self
        }
    }

    /// To be called before a procedure destroys something that the user may not expect to lose. Warns of each loss, and
    /// then asks the question of `asking`, if there is one. Fails if the user declines.
    pub async fn confirm(&self, losses: impl IntoIterator<Item = impl Into<Loss>>) -> Result {
        let losses: Vec<Loss> = losses.into_iter().map(Into::into).collect();
        losses.iter().for_each(|loss| self.announce(loss));
        let Some(question) = self.question.clone().filter(|_| !losses.is_empty()) else {
            return Ok(());
        };
        // The question blocks, so it runs on another thread: the runtime must keep the procedure's sessions alive
        // meanwhile.
        tokio::task::spawn_blocking(move || question()).await?
    }

    /// Warns of a loss without asking, and remembers its promise for the command's report.
    pub fn announce(&self, loss: &Loss) {
        self.warn(&loss.text);
        let mut ended = self.ended_promises.lock().unwrap_or_else(PoisonError::into_inner);
        ended.extend(loss.promise.clone());
    }

    /// The subjects of the promises whose loss was announced.
    pub fn ended_promises(&self) -> BTreeSet<String> {
        self.ended_promises
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Begins a count, which ends when the counter is dropped.
    pub fn count(&self, unit: &str) -> Counter {
        self.send(Event::Begin(unit));
        Counter(self.clone())
    }

    /// Sends an [`Event::Notice`].
    pub fn notice(&self, text: impl fmt::Display) {
        self.send(Event::Notice(&text.to_string()));
    }

    /// Sends an [`Event::Warning`].
    pub fn warn(&self, text: impl fmt::Display) {
        self.send(Event::Warning(&text.to_string()));
    }

    /// Sends an [`Event::Step`].
    pub fn step(&self, text: impl fmt::Display) {
        self.send(Event::Step(&text.to_string()));
    }

    /// Sends an [`Event::Output`].
    pub fn output(&self, text: impl fmt::Display) {
        self.send(Event::Output(&text.to_string()));
    }

    fn send(&self, event: Event<'_>) {
        if let Some(callback) = &self.callback {
            callback(event);
        }
    }
}

/// A running count. The default one reports to nobody.
#[derive(Default)]
pub struct Counter(Progress);

impl Counter {
    /// Sends an [`Event::Subject`].
    pub fn set_subject(&self, subject: impl fmt::Display) {
        self.0.send(Event::Subject(&subject.to_string()));
    }

    /// Sends an [`Event::Total`].
    pub fn set_total(&self, total: u64) {
        self.0.send(Event::Total(total));
    }

    /// Sends an [`Event::Done`].
    pub fn set_done(&self, done: u64) {
        self.0.send(Event::Done(done));
    }

    /// Sends an [`Event::Advance`].
    pub fn advance(&self, count: u64) {
        self.0.send(Event::Advance(count));
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.0.send(Event::End);
    }
}
