//! Receives, verifies and installs a state copy.
//!
//! The rows are *staged*: written beside the replica's state, which stays in use meanwhile. Only a complete and durable
//! copy goes to the replica's thread, which switches to it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use metadata::rows::volume;
use multicast::ids::{GroupId, LogIndex, ReplicaId};
use multicast::{OrderState, TransferHeader};
use net::{Connection, FrameReceiver, Incoming, codec};
use tokio::sync::oneshot;

use super::{CHUNK_TIMEOUT, CopyGuard, CopyRefused, FRAME_BYTES_MAX, ToReceiver, ToSender, VERSION, within};
use crate::group::mailbox::{Input, Mailbox};
use crate::node::NodeContext;
use crate::recovery::FoundingRecord;
use crate::replicas::ReplicaHandle;
use crate::storage::state::{GroupState, StagedState};

const NO_ROOM: &str =
    "the transferred state would take the space that this node's other replicas need: free space on the node's disk";
/// Delay before refusing a copy for lack of disk space; shorter than the sender's timeout.
const NO_ROOM_PAUSE: Duration = Duration::from_secs(60);

/// Longest wait for compaction before a chunk is written: the sender is waiting too.
const CATCH_UP_MAX: Duration = Duration::from_secs(5);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(10);

/// A copy that is complete and on disk, beside the state that it is to replace.
pub struct ReceivedCopy {
    /// The rows.
    pub staged: StagedState,
    /// The ordering state, loaded from those rows.
    pub order: OrderState,
}

/// Receives a copy from another node, on a new thread.
pub fn accept(incoming: Incoming, from: ReplicaId, shared: &Arc<NodeContext>) {
    let (node, runtime) = (shared.clone(), tokio::runtime::Handle::current());
    let spawned = shared.copies.spawn(format!("copy-from-{from}"), move || {
        let Incoming {
            sender,
            mut receiver,
            connection,
            ..
        } = incoming;
        receiver.limit_frames(FRAME_BYTES_MAX);
        let run = async {
            tokio::select! {
                done = receive(&connection, &mut receiver, from, &node) => done,
                () = node.copies.cancelled() => Err("the node is stopping".into()),
            }
        };
        let answer = match runtime.block_on(run) {
            Ok(index) => ToSender::Installed { index },
            Err(why) => {
                tracing::warn!(peer = %from, why, "receiving a state transfer failed; the primary will retry");
                ToSender::Refused { why }
            }
        };
        if let Ok(frame) = codec::encode(VERSION, &answer) {
            // The sender closes the connection once it has read the reply.
            let _ = sender.try_send(frame);
            let goodbye = async {
                tokio::select! {
                    _ = connection.closed() => {}
                    () = node.copies.cancelled() => {}
                }
            };
            runtime.block_on(goodbye);
        }
    });
    if let Err(error) = spawned {
        tracing::warn!(peer = %from, %error, "receiving a state transfer failed; the primary will retry");
    }
}

async fn receive(
    connection: &Connection,
    receiver: &mut FrameReceiver,
    from: ReplicaId,
    shared: &Arc<NodeContext>,
) -> Result<LogIndex, String> {
    let ToReceiver::Begin {
        group,
        incarnation,
        transfer,
        founding_record,
        rows,
    } = next(connection, receiver).await?
    else {
        return Err("the state transfer does not begin with a header".into());
    };
    let replica = shared
        .replicas
        .get(group)
        .ok_or("this node has no replica of that group")?;
    if incarnation != replica.incarnation {
        return Err("the state transfer is addressed to another replica".into());
    }
    let transfer = TransferHeader::decode(&transfer).map_err(text)?;
    serde_json::from_slice::<FoundingRecord>(&founding_record).map_err(text)?;

    let guard = shared
        .copies
        .begin(group, from, false)
        .ok_or("another state transfer is in progress")?;
    guard.progress.rows_expected.store(rows, Ordering::Relaxed);
    let index = transfer.entry.index;

    // Ask the replica first, so that a copy which it would refuse is not received in vain.
    let (reply, answer) = oneshot::channel();
    ask(&replica.mailbox, Input::CopyOffered { index, reply }, answer).await?;
    tracing::info!(%group, peer = %from, index = index.0, "receiving a state transfer");

    let staged = replica.state.stage().map_err(text)?;
    let received = match receive_rows(connection, receiver, &staged, &guard).await {
        Ok(()) => complete(group, &replica.state, &staged, transfer, &founding_record),
        Err(why) => Err(why),
    };
    let order = match received {
        Ok(order) => order,
        Err(why) => {
            if let Err(error) = staged.discard() {
                tracing::warn!(%group, %error, "cannot delete a partial state transfer; the next start will delete it");
            }
            if why == NO_ROOM {
                // The primary would offer another copy at once, which would fail the same way.
                tokio::time::sleep(NO_ROOM_PAUSE).await;
            }
            return Err(why);
        }
    };

    install(&replica, ReceivedCopy { staged, order }).await?;
    Ok(index)
}

/// Has the replica switch to a complete copy.
pub(super) async fn install(replica: &ReplicaHandle, copy: ReceivedCopy) -> Result<(), String> {
    let (reply, answer) = oneshot::channel();
    let prepared = Box::new(copy);
    ask(&replica.mailbox, Input::InstallCopy { prepared, reply }, answer).await?;
    // The next start cleans up after a failure here.
    if let Err(error) = replica.state.drop_replaced() {
        tracing::warn!(group = %replica.id, %error, "cannot delete the replaced state; the next start will delete it");
    }
    Ok(())
}

async fn receive_rows(
    connection: &Connection,
    receiver: &mut FrameReceiver,
    staged: &StagedState,
    guard: &CopyGuard,
) -> Result<(), String> {
    // The number of rows so far, and the checksum over all chunks so far.
    let (mut count, mut all) = (0, 0);
    loop {
        match next(connection, receiver).await? {
            ToReceiver::Begin { .. } => return Err("the state transfer has a second header".into()),
            ToReceiver::Rows { crc, rows } => {
                if checksum::crc32c(&rows) != crc {
                    return Err("a chunk of the state transfer has a wrong checksum".into());
                }
                all = checksum::crc32c_append(all, &rows);
                let len = rows.len();
                let rows = unpack(rows).ok_or("a chunk of the state transfer is malformed")?;

                if !staged.has_room().map_err(text)? {
                    return Err(NO_ROOM.into());
                }
                // Let the store flush and compact first: a large backlog would stall the writes of all groups.
                let begun = Instant::now();
                while staged.is_behind().map_err(text)? && begun.elapsed() < CATCH_UP_MAX {
                    tokio::time::sleep(CATCH_UP_PAUSE).await;
                }
                staged.put(&rows).map_err(text)?;
                count += rows.len() as u64;
                guard.progress.add(rows.len() as u64, len);
            }
            ToReceiver::End { rows, crc } if rows == count && crc == all => return Ok(()),
            ToReceiver::End { .. } => return Err("the state transfer is incomplete".into()),
        }
        // Let cancellation be noticed between chunks.
        tokio::task::yield_now().await;
    }
}

/// Checks that the received rows are a state of `group`, and adds this replica's local rows. Durable on return.
pub(super) fn complete(
    group: GroupId,
    own: &GroupState,
    staged: &StagedState,
    transfer: TransferHeader,
    founding_record: &[u8],
) -> Result<OrderState, String> {
    let found = volume(staged.state()).map_err(text)?;
    if found.group != group {
        return Err(format!("the transferred rows belong to group {}", found.group));
    }
    let index = transfer.entry.index;
    let mut order = OrderState::load(group, staged.state().order_rows().map_err(text)?).map_err(text)?;
    order.begin_at(transfer).map_err(text)?;
    staged
        .finish(&order.drain_changes(), founding_record, index)
        .map_err(text)?;
    tracing::debug!(%group, index = index.0, own = ?own.flushed_index(), "state transfer received");
    Ok(order)
}

/// Sends an input to the replica's thread, and awaits its answer.
async fn ask(
    mailbox: &Mailbox,
    input: Input,
    answer: oneshot::Receiver<Result<(), CopyRefused>>,
) -> Result<(), String> {
    mailbox.push(input);
    answer
        .await
        .map_err(|_| "the replica has stopped".to_owned())?
        .map_err(text)
}

async fn next(connection: &Connection, receiver: &mut FrameReceiver) -> Result<ToReceiver, String> {
    let frame = within(connection, CHUNK_TIMEOUT, async { receiver.recv().await.map_err(text) })
        .await?
        .ok_or("the state transfer ended early")?;
    codec::decode(VERSION, &frame, FRAME_BYTES_MAX).map_err(text)
}

/// Decodes a chunk; `None` if it is malformed or holds a replica-local key.
fn unpack(mut bytes: Bytes) -> Option<Vec<(Bytes, Bytes)>> {
    let mut rows = Vec::new();
    while !bytes.is_empty() {
        let key = bytes.try_get_u32_le().ok()? as usize;
        let value = bytes.try_get_u32_le().ok()? as usize;
        if bytes.len() < key.checked_add(value)? || key == 0 {
            return None;
        }
        let key = bytes.split_to(key);
        if GroupState::is_own_key(&key) {
            return None;
        }
        rows.push((key, bytes.split_to(value)));
    }
    Some(rows)
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rows_of_random_bytes_never_panic(bytes in proptest::collection::vec(0u8..8, 0..100)) {
            unpack(bytes.into());
        }
    }
}
