//! Causal dependencies on drafts.
//!
//! A *draft* is a new, open file that only this mount knows so far. Other clients must not see an effect before its
//! cause, such as a later change by a program that has created or seen the draft. So a draft is *published*, that is
//! created in the metadata without content, before anything that may depend on it: the next change by its author or by
//! a thread that has seen it, and their writes to other files. Those wait only for a while: the draft's region may be
//! cut off.
//!
//! A draft is known either to its author alone or to everybody. Communication outside the file system is invisible
//! here, which is why drafts are short-lived.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use metadata::wire::types::InodeId;
use tokio::task::JoinHandle;

use super::Writes;
use super::drafts::{Draft, Drafts, DraftsByName};
use crate::fs::attrs::inode::FLUSH_PATIENCE;
use crate::fs::file::OpenFile;
use crate::waiting::awaited;

/// A thread of this machine, by its number.
pub type Thread = u32;

/// The thread id of requests from the kernel itself or from invisible threads. It is assumed to know every draft, and
/// its drafts to be known to all.
const ANYBODY: Thread = 0;

tokio::task_local! {
    /// The thread that a task works for. Unset in tasks whose dependencies were published before.
    static ASKER: Thread;
}

/// Runs `work` on behalf of `thread`. Its deadline starts now.
pub fn asked_by<T>(thread: Thread, work: impl Future<Output = T>) -> impl Future<Output = T> {
    ASKER.scope(thread, awaited(Instant::now(), work))
}

/// The thread that this task works for, or [`ANYBODY`].
pub(in crate::fs) fn asker() -> Thread {
    known_asker().unwrap_or(ANYBODY)
}

/// The thread that this task works for; `None` in the mount's background work.
pub fn known_asker() -> Option<Thread> {
    ASKER.try_with(|thread| *thread).ok()
}

/// Spawns work that must not be cancelled half-way, on behalf of the same thread. Its deadline starts at `since`.
pub(in crate::fs) fn spawn_for_asker<T: Send + 'static>(
    since: Instant,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let work = awaited(since, work);
    match ASKER.try_with(|thread| *thread) {
        Ok(thread) => tokio::spawn(ASKER.scope(thread, work)),
        Err(_) => tokio::spawn(work),
    }
}

impl Draft {
    fn is_known_to_everybody(&self) -> bool {
        self.known_to.load(Ordering::Relaxed) == ANYBODY
    }

    fn is_known_to(&self, thread: Thread) -> bool {
        thread == ANYBODY || self.is_known_to_everybody() || self.known_to.load(Ordering::Relaxed) == thread
    }

    /// Also marks the author's earlier drafts, so that no thread knows of a draft without its dependencies.
    fn mark_known_to_everybody(&self, open: &DraftsByName) {
        for (_, draft) in open.values().filter(|(_, draft)| draft.led_to(self)) {
            draft.known_to.store(ANYBODY, Ordering::Relaxed);
        }
        self.known_to.store(ANYBODY, Ordering::Relaxed);
    }

    /// True if this draft is older than `later`, and both are known only to the same thread.
    fn led_to(&self, later: &Draft) -> bool {
        let author = later.known_to.load(Ordering::Relaxed);
        author != ANYBODY && self.known_to.load(Ordering::Relaxed) == author && self.number < later.number
    }
}

impl Drafts {
    /// Records a thread's access to an inode. A write may pass all that the thread knows to the inode's readers.
    fn note(&self, ino: InodeId, thread: Thread, writes: bool) {
        if !self.are_enabled() {
            return;
        }
        let open = self.open.lock();
        for (file, draft) in open.values().filter(|(_, draft)| !draft.is_known_to_everybody()) {
            // Only its author knows the draft. A request from `ANYBODY` may be the author's, or another thread's.
            let may_be_author = draft.is_known_to(thread);
            let may_be_other = thread == ANYBODY || !may_be_author;

            let is_seen_by_other = file.ino == ino && may_be_other;
            let is_passed_on = file.ino != ino && writes && may_be_author;
            if is_seen_by_other || is_passed_on {
                draft.mark_known_to_everybody(&open);
            }
        }
    }
}

impl Writes<'_> {
    /// A thread has seen an inode, by name or by handle: its next changes may depend on it.
    pub fn note_look(self, ino: InodeId, thread: Thread) {
        self.state.drafts.note(ino, thread, false);
    }

    /// A thread writes to a file.
    pub fn note_write(self, ino: InodeId, thread: Thread) {
        self.state.drafts.note(ino, thread, true);
    }

    /// Before a change: publishes the drafts that the calling thread knows. Those that the change touches are left
    /// to the caller, which settles them.
    pub(super) async fn publish_known(self, is_touched: impl Fn(&Draft) -> bool) {
        if let Ok(asker) = ASKER.try_with(|thread| *thread) {
            self.publish_those(|draft| draft.is_known_to(asker) && !is_touched(draft))
                .await;
        }
    }

    /// Before a flush: publishes the drafts on which the file or its data may depend. Each write has marked its
    /// thread's drafts as known to everybody, so those include all causes of the data.
    pub(super) async fn publish_causes(self, file: &OpenFile) {
        if self.state.drafts.is_empty() {
            return;
        }
        let own = file.draft();
        let is_other = |draft: &Draft| own.as_ref().is_none_or(|own| own.number != draft.number);
        let led_to_it = |draft: &Draft| own.as_ref().is_some_and(|own| draft.led_to(own));
        self.publish_those(|draft| is_other(draft) && (draft.is_known_to_everybody() || led_to_it(draft)))
            .await;
    }

    /// Publishes drafts oldest first, as each may depend on earlier ones. The wait is bounded: a region may be cut off.
    async fn publish_those(self, is_selected: impl Fn(&Draft) -> bool) {
        let files = self.state.drafts.matching(is_selected);
        if !files.is_empty() {
            let fs = self.fs.clone();
            let _ = tokio::time::timeout(FLUSH_PATIENCE, fs.writes().spawn_publish(files)).await;
        }
    }

    /// Publishes in a task of its own: cancellation would lose track of an update that was sent.
    fn spawn_publish(self, files: Vec<Arc<OpenFile>>) -> JoinHandle<()> {
        let fs = self.fs.clone();
        tokio::spawn(async move {
            for file in files {
                fs.writes().publish(&file).await;
            }
        })
    }
}
