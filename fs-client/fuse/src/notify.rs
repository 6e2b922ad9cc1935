//! Passes other clients' changes of open files on to the kernel.
//!
//! A group's stream of invalidations reports most changes at once, and `pages` handles them. When a stream ends,
//! changes may be missed. All open files of its group are then invalidated, after a pause, and no reply waits for that.
//!
//! The pause is needed because an invalidation makes the kernel ignore attributes that are on their way. By the end of
//! the pause, a reader that reacts to the lost stream has made its request, even on a busy machine. Reads are correct
//! meanwhile if size or mtime show the change, as the kernel fetches the attributes before each read.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use client_core::cache::Invalidation;
use crossbeam_channel::{Receiver, TrySendError, bounded};
use fs_client::fs::Fs;
use multicast::ids::GroupId;

use crate::pages::Pages;

/// The delay between the end of a stream and the invalidation.
const PAUSE: Duration = Duration::from_millis(100);
/// Bound of the queue of groups. If it overflows, all open files are invalidated.
const WAITING_MAX: usize = 256;

/// Starts invalidating open files that other clients change. The thread ends with the file system.
///
/// # Errors
/// The thread cannot be spawned.
pub fn notify_of_changes(fs: &Arc<Fs>, pages: Arc<Pages>) -> std::io::Result<()> {
    let (sender, receiver) = bounded(WAITING_MAX);
    let (weak, overflown) = (Arc::downgrade(fs), Arc::new(AtomicBool::new(false)));
    let (was_full, of_groups) = (overflown.clone(), pages.clone());
    let run = move || invalidate_groups(&receiver, &was_full, &weak, &of_groups);
    std::thread::Builder::new().name("fuse-notify".into()).spawn(run)?;

    // The attributes of a changed file have been fetched again: tell the kernel if the file has grown.
    let (weak, grown) = (Arc::downgrade(fs), pages.clone());
    fs.attrs().changed_files().on_refresh(Box::new(move |attr| {
        if let Some(fs) = weak.upgrade() {
            grown.file_grown(&fs, attr);
        }
    }));

    // The mount's cache has dropped an inode, only its attributes, or all entries of a group.
    let (open, changed_files) = (fs.table().open_keys().clone(), fs.attrs().changed_files().clone());
    fs.cache().on_drop(Box::new(move |dropped| match dropped {
        Invalidation::Key(key) => {
            let Some(file) = open.lock().get(&key).cloned() else {
                return;
            };
            changed_files.note(file.ino);
            pages.file_changed(file);
        }
        Invalidation::Attributes(key) => {
            // A postponed extension of the kernel's size needs the cached attributes.
            let Some(file) = open.lock().get(&key).cloned() else {
                return;
            };
            changed_files.note(file.ino);
        }
        Invalidation::Group(group) => {
            let now = Instant::now();
            if matches!(sender.try_send((now, group)), Err(TrySendError::Full(_))) {
                overflown.store(true, Ordering::Release);
                // If the queue was drained meanwhile, this message makes the thread see the flag.
                let _ = sender.try_send((now, group));
            }
        }
    }));
    Ok(())
}

/// The thread's loop. Each message names a group whose cached entries were all dropped, and the time of that.
fn invalidate_groups(
    receiver: &Receiver<(Instant, GroupId)>,
    overflown: &AtomicBool,
    fs: &Weak<Fs>,
    pages: &Arc<Pages>,
) {
    for (at, group) in receiver {
        if at.elapsed() < PAUSE {
            // A full pause makes all queued messages due: one wake-up for many changes.
            std::thread::sleep(PAUSE);
        }
        let Some(fs) = fs.upgrade() else { return };
        // A message always follows an overflow, so the flag is not missed.
        let files = match overflown.swap(false, Ordering::Acquire) {
            true => fs.table().files(),
            false => fs.table().files_at(group),
        };
        for file in files {
            fs.attrs().changed_files().note(file.ino);
            // This mount's own writes are in the pages already.
            if !file.is_dirty() {
                pages.outdated(&file, 0).invalidate_now();
            }
        }
    }
}
