//! Telling the kernel that others have changed open files.
//!
//! Of most changes a stream tells at once (`pages`). When one has ended nobody knows what has changed: then all open files of its group count as
//! changed, a little later, and nobody waits for it. A notification makes the kernel ignore attributes that it has asked for and not yet got;
//! who reads because the stream is gone has asked by then, also on a busy machine. Reads are right nevertheless if size or time of the change
//! tell: the kernel asks for the attributes before each of them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use client_core::cache::Dropped;
use crossbeam_channel::{Receiver, TrySendError, bounded};
use fuser::{INodeNo, Notifier};
use multicast::ids::GroupId;

use super::pages::Pages;
use crate::fs::Fs;

/// So much later than a change the kernel is told.
const PAUSE: Duration = Duration::from_millis(100);
/// Groups that wait to be told of; with further ones all open files count as changed.
const WAITING_MAX: usize = 256;

/// From now on the kernel is told what others change in open files. The thread that does so ends with the file system.
///
/// # Errors
/// There is no thread to be had.
pub fn notify_of_changes(fs: &Arc<Fs>, notifier: Notifier, pages: Arc<Pages>) -> std::io::Result<()> {
    pages.start(notifier.clone());
    let (sender, receiver) = bounded(WAITING_MAX);
    let (weak, overflown) = (Arc::downgrade(fs), Arc::new(AtomicBool::new(false)));
    let was_full = overflown.clone();
    let run = move || tell(&receiver, &was_full, &weak, &notifier);
    std::thread::Builder::new().name("fuse-notify".into()).spawn(run)?;
    let (weak, grown) = (Arc::downgrade(fs), pages.clone());
    fs.changed_files().on_refresh(Box::new(move |attr| {
        if let Some(fs) = weak.upgrade() {
            grown.file_grown(&fs, attr);
        }
    }));
    let (open, changed_files) = (fs.table.open_keys().clone(), fs.changed_files().clone());
    fs.volume.cache().on_drop(Box::new(move |dropped| match dropped {
        Dropped::Key(key) => {
            let Some(file) = open.lock().get(&key).cloned() else { return };
            changed_files.note(file.ino);
            pages.file_changed(&file);
        }
        Dropped::Group(group) => {
            let now = Instant::now();
            if matches!(sender.try_send((now, group)), Err(TrySendError::Full(_))) {
                overflown.store(true, Ordering::Release);
                // If all was received in between, there must be something behind which that is seen.
                let _ = sender.try_send((now, group));
            }
        }
    }));
    Ok(())
}

fn tell(receiver: &Receiver<(Instant, GroupId)>, overflown: &AtomicBool, fs: &Weak<Fs>, notifier: &Notifier) {
    for (at, group) in receiver {
        if at.elapsed() < PAUSE {
            // Not until this one is due, but until all are that are here by now: one wake-up for many changes.
            std::thread::sleep(PAUSE);
        }
        let Some(fs) = fs.upgrade() else { return };
        // Whatever was not sent came before something that is still to be received.
        let files = match overflown.swap(false, Ordering::Acquire) {
            true => fs.table.files(),
            false => fs.table.files_at(group),
        };
        for file in files {
            fs.changed_files().note(file.ino);
            // What this mount itself is writing is in the kernel's pages already. From the beginning to the end; that the kernel
            // does not know the inode is no failure.
            if !file.is_dirty()
                && let Err(error) = notifier.inval_inode(INodeNo(file.ino.0), 0, 0)
            {
                tracing::debug!(ino = %file.ino, %error, "the kernel was not told of a change");
            }
        }
    }
}
