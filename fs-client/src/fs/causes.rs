//! What may follow from new files that nobody else knows of yet.
//!
//! No effect may be seen before its cause. So a draft is brought into the metadata, as yet without content, before anything that may follow
//! from it: whatever the thread that has opened it changes next, whatever is changed by who has looked at it, and what either writes into other
//! files. What threads tell each other past this file system nobody can see here; drafts do not last long for that reason.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use metadata::types::InodeId;
use tokio::task::JoinHandle;

use super::Fs;
use super::attrs::FLUSH_PATIENCE;
use super::drafts::{Draft, Drafts, DraftsByName};
use super::file::OpenFile;
use crate::waiting::awaited;

/// A thread of this machine, by its number.
pub type Thread = u32;

/// Whoever the kernel does not name, as it works for itself or for threads that have no number here. It may be anybody, and everybody knows
/// what it does.
const ANYBODY: Thread = 0;

tokio::task_local! {
    /// Who has asked for what a task does. Nobody: what led to it was seen to before.
    static ASKER: Thread;
}

/// Does what a thread has asked for just now.
pub fn asked_by<T>(thread: Thread, work: impl Future<Output = T>) -> impl Future<Output = T> {
    ASKER.scope(thread, awaited(Instant::now(), work))
}

/// Who that is, if anybody.
pub(super) fn asker() -> Thread {
    ASKER.try_with(|thread| *thread).unwrap_or(ANYBODY)
}

/// Lets something go on that must not be cancelled half-way, for who has asked for this and waits since `since`.
pub(super) fn spawn_for_asker<T: Send + 'static>(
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

    /// What led to it is known with it, so that no one ever knows of a draft and not of what it may follow from.
    fn mark_known_to_everybody(&self, open: &DraftsByName) {
        for (_, draft) in open.values().filter(|(_, draft)| draft.led_to(self)) {
            draft.known_to.store(ANYBODY, Ordering::Relaxed);
        }
        self.known_to.store(ANYBODY, Ordering::Relaxed);
    }

    /// An earlier one of the same thread, as far as that is known.
    fn led_to(&self, later: &Draft) -> bool {
        let author = later.known_to.load(Ordering::Relaxed);
        author != ANYBODY && self.known_to.load(Ordering::Relaxed) == author && self.number < later.number
    }
}

impl Drafts {
    /// A thread looks at an inode or, if it `writes`, lets whoever reads that learn of all that it knows.
    fn note(&self, ino: InodeId, thread: Thread, writes: bool) {
        if !self.are_enabled() {
            return;
        }
        let open = self.open.lock();
        for (file, draft) in open.values().filter(|(_, draft)| !draft.is_known_to_everybody()) {
            let is_author = thread != ANYBODY && draft.is_known_to(thread);
            if (file.ino == ino && !is_author) || (file.ino != ino && writes && draft.is_known_to(thread)) {
                draft.mark_known_to_everybody(&open);
            }
        }
    }
}

impl Fs {
    /// A thread looks at an inode, by its name or by a handle: what it changes next may follow from that.
    pub fn note_look(&self, ino: InodeId, thread: Thread) {
        self.drafts.note(ino, thread, false);
    }

    /// A thread writes to a file.
    pub fn note_write(&self, ino: InodeId, thread: Thread) {
        self.drafts.note(ino, thread, true);
    }

    /// Before a change: what its asker knows of is there, but for what the change itself sees to.
    pub(super) async fn publish_known(&self, is_touched: impl Fn(&Draft) -> bool) {
        if let Ok(asker) = ASKER.try_with(|thread| *thread) {
            self.publish_those(|draft| draft.is_known_to(asker) && !is_touched(draft)).await;
        }
    }

    /// Before a file and what was written to it are brought home: what either may follow from is there.
    pub(super) async fn publish_causes(&self, file: &OpenFile) {
        if self.drafts.is_empty() {
            return;
        }
        let own = file.draft();
        let is_other = |draft: &Draft| own.as_ref().is_none_or(|own| own.number != draft.number);
        let led_to_it = |draft: &Draft| own.as_ref().is_some_and(|own| draft.led_to(own));
        self.publish_those(|draft| is_other(draft) && (draft.is_known_to_everybody() || led_to_it(draft))).await;
    }

    /// In the order in which they were opened: each may follow from those before it. Nobody waits for as long as a region is cut off.
    async fn publish_those(&self, is_selected: impl Fn(&Draft) -> bool) {
        let files = self.drafts.matching(is_selected);
        if let Some(fs) = self.this.upgrade().filter(|_| !files.is_empty()) {
            let _ = tokio::time::timeout(FLUSH_PATIENCE, fs.spawn_publish(files)).await;
        }
    }

    /// One that was cancelled half-way would not know what became of it.
    fn spawn_publish(self: &Arc<Self>, files: Vec<Arc<OpenFile>>) -> JoinHandle<()> {
        let fs = self.clone();
        tokio::spawn(async move {
            for file in files {
                fs.publish(&file).await;
            }
        })
    }
}
