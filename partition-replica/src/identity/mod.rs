//! Drives [`replica::identity`], which tells a restarted node from a *clone*, a copy of its disk.
//!
//! This file keeps two things on disk: the node's *starts*, the processes that have run on its disk, and its *witness*,
//! the last mark (process and log progress) that it has heard from each other node. `admission.rs` asks and answers
//! when a node starts, and `server/peers/marks.rs` checks the marks on the links.

pub(crate) mod admission;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use multicast::ids::{Incarnation, ReplicaId};
use parking_lot::Mutex;
use replica::identity::{Answer, Mark, Question, Refusal, Starts, Witness};
use serde::{Deserialize, Serialize};

use crate::config::{NodeConfig, NodeInfo};
use crate::error::{Error, Result};
use crate::status::RefusedClone;
use crate::storage::sealed;
use crate::storage::wal::Wal;

const STARTS_FILE: &str = "starts";
const WITNESS_FILE: &str = "witness";
/// How often the witness's marks are saved. After a crash, each running node's next message makes up for the lost ones.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The contents of `STARTS_FILE`.
#[derive(Clone, Serialize, Deserialize)]
struct StartsFile {
    starts: Starts,
    /// The node's address, if the last process found itself there.
    address: Option<String>,
    /// See [`NodeStatus::formatted_at_ms`](crate::NodeStatus::formatted_at_ms).
    formatted_at_ms: Option<u64>,
}

/// This process's identity, and what it knows of the other nodes' processes.
pub(crate) struct Identities {
    me: NodeInfo,
    /// The node's data directory.
    folder: PathBuf,
    own: StartsFile,
    /// Nothing had been written to the log when this process began.
    has_empty_log: bool,
    /// The log's running count of durable batches.
    batches: Arc<AtomicU64>,
    witness: Mutex<Witness>,
    /// The witness as it is on disk, and when it was last compared with `witness`. Locked during a save.
    saved: Mutex<(Witness, Instant)>,
    /// By node name, the last clone that this node has refused, and when.
    refused: Mutex<BTreeMap<String, (Instant, RefusedClone)>>,
    stop: Box<dyn Fn(Error) + Send + Sync>,
}

impl Identities {
    /// Must precede any write to the log, because it takes the mark at which the previous process ended. `stop` ends
    /// the node if it is refused while it runs.
    pub fn open(
        config: &NodeConfig,
        disk: Incarnation,
        wal: &Wal,
        stop: impl Fn(Error) + Send + Sync + 'static,
    ) -> Result<Identities> {
        let folder = config.data_dir.clone();
        let batches = wal.durable_batches();
        let begin = Mark {
            process: crate::random_u64(),
            batches: batches.load(Ordering::Acquire),
        };
        // A log is created with one batch.
        let has_empty_log = begin.batches <= 1;

        let own = match sealed::read::<StartsFile>(&folder.join(STARTS_FILE))? {
            Some(before) => StartsFile {
                starts: Starts::after(Some(before.starts), disk, begin),
                ..before
            },
            None => StartsFile {
                starts: Starts::after(None, disk, begin),
                address: None,
                formatted_at_ms: has_empty_log.then(|| UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64),
            },
        };

        let witness = sealed::read::<Witness>(&folder.join(WITNESS_FILE)).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot recognise clones of nodes until these have been heard; check the disk");
            None
        });
        let witness = witness.unwrap_or_default();

        Ok(Identities {
            me: config.node()?.clone(),
            folder,
            own,
            has_empty_log,
            batches,
            saved: Mutex::new((witness.clone(), Instant::now())),
            witness: Mutex::new(witness),
            refused: Mutex::default(),
            stop: Box::new(stop),
        })
    }

    pub fn starts(&self) -> &Starts {
        &self.own.starts
    }

    pub fn formatted_at_ms(&self) -> Option<u64> {
        self.own.formatted_at_ms
    }

    /// The mark for a message that is sent now.
    pub fn mark(&self) -> Mark {
        Mark {
            process: self.starts().process(),
            batches: self.batches.load(Ordering::Acquire),
        }
    }

    /// Records the mark of a message from `node`. False if the sender is not that node's registered process, so that
    /// the message must not be delivered.
    pub fn hear(&self, node: ReplicaId, mark: Mark) -> bool {
        self.witness.lock().hear(node, mark)
    }

    /// Judges a process of the node with this number and name. A registration is saved before the answer returns; a
    /// failure to save is only logged.
    pub async fn answer(
        self: &Arc<Self>,
        question: Question,
        (node, name): (ReplicaId, &str),
        address: Option<String>,
        starts: &Starts,
    ) -> Answer {
        let answer = match node == self.me.number {
            true => self.starts().answer_namesake(starts),
            false => self.witness.lock().answer(question, node, starts),
        };

        if let Err(refusal) = answer {
            tracing::warn!(node = name, address, %refusal, "refused a clone of a node; switch it off");
            let clone = RefusedClone {
                node: name.into(),
                address,
                elapsed_ms: 0,
            };
            self.refused.lock().insert(name.into(), (Instant::now(), clone));
        } else if question == Question::Register {
            let this = self.clone();
            let _ = tokio::task::spawn_blocking(move || this.save_witness()).await;
        }
        answer
    }

    /// Stops this node, because the node named `witness` has refused it.
    pub fn give_up(&self, witness: &str, refusal: Refusal) {
        (self.stop)(self.refused_by(witness, refusal));
    }

    pub fn refused_clones(&self) -> Vec<RefusedClone> {
        let aged = |(at, clone): &(Instant, RefusedClone)| RefusedClone {
            elapsed_ms: at.elapsed().as_millis() as u64,
            ..clone.clone()
        };
        self.refused.lock().values().map(aged).collect()
    }

    pub fn save_witness_if_due(&self) {
        let is_due = self.saved.lock().1.elapsed() >= SAVE_INTERVAL;
        if is_due {
            self.save_witness();
        }
    }

    /// Writes the witness to disk, if it has changed.
    pub fn save_witness(&self) {
        let mut guard = self.saved.lock();
        let (saved, compared) = &mut *guard;
        *compared = Instant::now();

        let witness = self.witness.lock().clone();
        if witness != *saved {
            match sealed::write(&self.folder.join(WITNESS_FILE), &witness) {
                Ok(()) => *saved = witness,
                Err(error) => tracing::warn!(%error, "cannot save what was heard from other nodes; check the disk"),
            }
        }
    }

    /// Makes this start durable. `is_at_address` says that the process has reached itself at the node's address.
    fn save_start(&self, is_at_address: bool) -> Result<()> {
        let address = is_at_address.then(|| self.me.address.clone());
        sealed::write(
            &self.folder.join(STARTS_FILE),
            &StartsFile {
                address,
                ..self.own.clone()
            },
        )
    }

    fn refused_by(&self, witness: &str, refusal: Refusal) -> Error {
        Error::Cloned {
            path: self.folder.clone(),
            node: self.me.name.clone(),
            witness: witness.into(),
            refusal,
        }
    }
}
