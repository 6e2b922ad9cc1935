//! Keeps removed files readable while they are open on a read-only mirror, a region that only follows the cluster.
//!
//! A group keeps a removed file (an *orphan*) until every session has released it, so a mirror's hundreds of mounts
//! would each have to answer every removal in the writing region. They therefore have no sessions. They tell their
//! region's nodes which files they have open, and a node's [`OrphanHolder`] holds removed files for all of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metadata::wire::op::FsOp;
use metadata::wire::types::InodeId;
use metadata::wire::validate::BATCH_MAX;
use multicast::ids::GroupId;
use tokio::time::{Instant, timeout};

use super::Engine;
use super::volume::Volume;
use crate::config::ClientConfig;
use crate::error::Result;
use crate::fs::Fs;

/// A removed file is held for at least this many report intervals: by then each mount that has it open has reported so.
const INTERVALS_HELD: u32 = 2;

/// Starts the task that reports a mount's open files at every keep-alive.
pub(crate) fn spawn_reporter(fs: &Arc<Fs>, engine: &Arc<Engine>, interval: Duration) {
    let (fs, engine) = (Arc::downgrade(fs), Arc::downgrade(engine));
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(interval);
        loop {
            ticks.tick().await;
            let (Some(fs), Some(engine)) = (fs.upgrade(), engine.upgrade()) else {
                return;
            };
            let open: Vec<InodeId> = fs.table.files().iter().map(|file| file.ino).collect();
            let _next_time = timeout(interval, engine.report_open(&open)).await;
        }
    });
}

/// One session that stands for all mounts of a mirror.
#[derive(Debug)]
pub struct OrphanHolder {
    engine: Arc<Engine>,
    /// The time between two reports of a mount.
    interval: Duration,
    /// Each removed file with the time at which it became known here.
    held: BTreeMap<GroupId, BTreeMap<InodeId, Instant>>,
}

impl OrphanHolder {
    /// A holder without any session yet. Must be called inside a tokio runtime.
    pub fn new(config: ClientConfig, endpoint: &net::Endpoint) -> Result<OrphanHolder> {
        let interval = config.timeouts.keep_alive;
        Ok(OrphanHolder {
            engine: Engine::start(config, endpoint)?,
            interval,
            held: BTreeMap::new(),
        })
    }

    /// Registers in `groups`, and releases the removed files that no mount has open. Call it about once a second.
    pub async fn step(&mut self, groups: &[GroupId], is_open: impl Fn(InodeId) -> bool) {
        for (group, inodes) in self.engine.orphans().take_now() {
            let held = self.held.entry(group).or_default();
            for ino in inodes {
                held.entry(ino).or_insert_with(Instant::now);
            }
        }

        let (engine, interval) = (&*self.engine, self.interval);
        let opening = groups.iter().filter(|group| !engine.is_session_open(**group));
        // What fails is tried again in the next step.
        join_all(opening.map(|group| timeout(interval, engine.open_session(*group)))).await;

        let releases = self.held.iter_mut().map(|(&home, held)| {
            let due = held
                .iter()
                .filter(|(ino, since)| since.elapsed() >= interval * INTERVALS_HELD && !is_open(**ino));
            let due: Vec<InodeId> = due.map(|(ino, _)| *ino).collect();
            async move {
                for inodes in due.chunks(BATCH_MAX) {
                    let release = Volume::update(
                        engine,
                        FsOp::ReleaseOrphans {
                            home,
                            inodes: inodes.to_vec(),
                        },
                    );
                    let Ok(Ok(_)) = timeout(interval, release).await else {
                        return;
                    };
                    for ino in inodes.iter() {
                        held.remove(ino);
                    }
                }
            }
        });
        join_all(releases.collect::<Vec<_>>()).await;
    }

    /// Ends its sessions, which releases everything.
    pub async fn close(self) {
        Volume::close(&*self.engine).await;
    }
}
