//! Sends a copy of the state to another member.
//!
//! The rows must be those of exactly the log index in the copy's header. So the replica's thread waits until the
//! sending thread has opened a *read view*, a snapshot of the rows, and applies further entries only then.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use metadata::rows::store::DigestCheck;
use multicast::TransferHeader;
use multicast::ids::{GroupId, Incarnation, LogIndex};
use net::{Connection, Endpoint, FrameSender, codec};

use super::{
    CHUNK_BYTES, CHUNK_TIMEOUT, COPY_CHANNEL, Copies, CopyGuard, FRAME_BYTES_MAX, INSTALL_TIMEOUT, ToReceiver,
    ToSender, VERSION, within,
};
use crate::config::NodeInfo;
use crate::group::mailbox::{Input, Mailbox};
use crate::storage::row_store::CopiedRows;
use crate::storage::state::GroupState;

/// Delay before a replica with damaged rows tries to send a copy again.
const DAMAGED_PAUSE: Duration = Duration::from_secs(60);

/// The source and destination of a copy.
pub struct OutgoingCopy {
    /// The group whose state is copied.
    pub group: GroupId,
    /// The receiver's node.
    pub to: NodeInfo,
    /// The incarnation of the receiving replica.
    pub incarnation: Incarnation,
    /// The state's current log position.
    pub transfer: TransferHeader,
    /// The state to copy.
    pub state: GroupState,
    /// The sending replica's mailbox, which gets the result.
    pub mailbox: Arc<Mailbox>,
    /// This node's endpoint.
    pub endpoint: Endpoint,
    /// The network's runtime.
    pub runtime: tokio::runtime::Handle,
}

/// Starts a copy and returns once the state may change again. The result arrives as [`Input::CopySent`]. False if the
/// copy could not be started.
pub fn send(copies: &Arc<Copies>, copy: OutgoingCopy) -> bool {
    let Some(guard) = copies.begin(copy.group, copy.to.number, true) else {
        return false;
    };
    let (taken, is_taken) = mpsc::channel();
    let name = format!("copy-to-{}", copy.to.number);
    let spawned = copies.spawn(name, move || run(&copy, &guard, taken));
    if let Err(error) = &spawned {
        tracing::warn!(%error, "cannot start a state transfer; will retry");
    }
    // Returns when the thread has opened its read view or has failed.
    let _ = is_taken.recv();
    spawned.is_ok()
}

fn run(copy: &OutgoingCopy, guard: &CopyGuard, taken: mpsc::Sender<()>) {
    let (group, to) = (copy.group, copy.to.number);
    let transfer = async {
        tokio::select! {
            sent = transfer(copy, guard, taken) => sent,
            () = guard.copies.cancelled() => Err("the node is stopping".to_owned()),
        }
    };
    let installed = match copy.runtime.block_on(transfer) {
        Ok(index) => {
            tracing::info!(%group, peer = %to, index = index.0, "the peer has installed the transferred state");
            Some(index)
        }
        Err(problem) => {
            tracing::warn!(
                %group, peer = %to, problem,
                "sending a state transfer failed; if this recurs, see the peer's log"
            );
            None
        }
    };
    copy.mailbox.push(Input::CopySent { to, installed });
}

async fn transfer(copy: &OutgoingCopy, guard: &CopyGuard, taken: mpsc::Sender<()>) -> Result<LogIndex, String> {
    let index = copy.transfer.entry.index;
    let (group, to) = (copy.group, &copy.to);
    tracing::info!(%group, peer = %to.number, index = index.0, "sending a state transfer");
    let state = &copy.state;
    let read_view = state.record_damage(state.read_view()).map_err(text)?;
    let founding_record = state
        .record_damage(state.founding_record())
        .map_err(text)?
        .ok_or("the group has not been founded on this node")?;
    if state.record_damage(state.applied_index()).map_err(text)? != index {
        return Err("the stored state is not at the replica's applied index".into());
    }
    // The read view is open and at the right index: let the replica's thread continue.
    drop(taken);

    let rows = state.rows_estimate();
    guard.progress.rows_expected.store(rows, Ordering::Relaxed);
    let connection = copy.endpoint.dial(&to.address, &to.name).await.map_err(text)?;
    let (sender, mut receiver) = connection.open(COPY_CHANNEL).await.map_err(text)?;
    let (incarnation, header_bytes) = (copy.incarnation, copy.transfer.encode());
    let begin = ToReceiver::Begin {
        group,
        incarnation,
        transfer: header_bytes,
        founding_record: founding_record.into(),
        rows,
    };
    send_frame(&connection, &sender, &begin).await?;

    // A damaged row stops this node; otherwise the group would request the same copy forever.
    let all_rows = Box::new(read_view.all_rows().map(|row| state.record_damage(row)));
    let sent = send_rows(&connection, &sender, all_rows, guard);
    let answer = async {
        receiver
            .recv()
            .await
            .map_err(text)?
            .ok_or_else(|| "the peer closed the channel".to_owned())
    };
    tokio::pin!(answer);
    // The receiver may refuse at any time.
    let answer = tokio::select! {
        sent = sent => { sent?; within(&connection, INSTALL_TIMEOUT, answer).await? }
        early = &mut answer => early?,
    };
    connection.close("done");
    match codec::decode(VERSION, &answer, FRAME_BYTES_MAX).map_err(text)? {
        ToSender::Installed { index: found } if found == index => Ok(index),
        ToSender::Installed { .. } => Err("the peer installed a state at another index".into()),
        ToSender::Refused { why } => Err(why),
    }
}

async fn send_rows(
    connection: &Connection,
    sender: &FrameSender,
    rows: CopiedRows<'_>,
    guard: &CopyGuard,
) -> Result<(), String> {
    // `in_chunk` counts the rows in `chunk`, and `count` the rows sent. `all` is the checksum over all sent chunks.
    let (mut chunk, mut in_chunk, mut count, mut all) = (BytesMut::new(), 0, 0, 0);
    let mut digest = DigestCheck::default();
    let mut rows = rows.peekable();
    while let Some(row) = rows.next() {
        let (key, value) = row.map_err(text)?;
        digest.add(&key, &value);
        for part in [&key, &value] {
            chunk.put_u32_le(u32::try_from(part.len()).map_err(text)?);
        }
        chunk.put_slice(&key);
        chunk.put_slice(&value);
        in_chunk += 1;
        if chunk.len() < CHUNK_BYTES && rows.peek().is_some() {
            continue;
        }

        let rows = chunk.split().freeze();
        all = checksum::crc32c_append(all, &rows);
        let (crc, len) = (checksum::crc32c(&rows), rows.len());
        send_frame(connection, sender, &ToReceiver::Rows { crc, rows }).await?;
        guard.progress.add(in_chunk, len);
        count += std::mem::take(&mut in_chunk);
        // Let a refusal or cancellation be noticed between chunks.
        tokio::task::yield_now().await;
    }

    // Never spread damage: two replicas that lack the same rows would outvote the intact one.
    if !digest.agrees() {
        // The group asks again at once, and each attempt reads the whole state.
        tokio::time::sleep(DAMAGED_PAUSE).await;
        return Err("this replica's rows are corrupt: run `globalfs fsck --online` for details".to_owned());
    }
    send_frame(connection, sender, &ToReceiver::End { rows: count, crc: all }).await
}

async fn send_frame(connection: &Connection, sender: &FrameSender, message: &ToReceiver) -> Result<(), String> {
    let frame: Bytes = codec::encode(VERSION, message).map_err(text)?;
    within(connection, CHUNK_TIMEOUT, async {
        sender.send(frame).await.map_err(text)
    })
    .await
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}
