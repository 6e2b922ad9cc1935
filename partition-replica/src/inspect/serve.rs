//! The server side of an inspection.
//!
//! An inspection scans one replica's rows as of one log index, for `fsck`. The node sends that position, then the
//! findings in batches at the client's pace, and finally `End` or `Failed`. A *survey* lists names and file contents
//! without checking them.

use std::sync::Arc;
use std::time::Duration;

use metadata::check::{ScanFact, check_group};
use multicast::levels::PLANNER_LEVEL;
use net::{Connection, FrameSender, Incoming, codec};
use tokio::runtime::Handle;

use super::{Batch, FRAME_BYTES_MAX, Failed, StatePosition, ToAsker, ToNode, VERSION};
use crate::error::ErrorClass;
use crate::node::NodeContext;

/// Time that a client may take to send its request, and to close the connection at the end.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a client may take to read a batch: a stalled read view pins every row that changes after it.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves one inspection on its own thread, or refuses it if too many are running.
pub(crate) fn accept(incoming: Incoming, shared: &Arc<NodeContext>) {
    let Incoming {
        sender,
        mut receiver,
        connection,
        peer,
        ..
    } = incoming;
    // `copies` runs the node's state transfers. Inspections use it too: for their permits, threads and cancellation.
    let Some(permit) = shared.copies.inspection() else {
        return connection.close("too many inspections are running on this node");
    };
    let (node, runtime) = (shared.clone(), Handle::current());
    let spawned = shared.copies.spawn("inspection".into(), move || {
        receiver.limit_frames(FRAME_BYTES_MAX);
        let responder = Responder {
            sender,
            connection,
            shared: &node,
            runtime,
        };
        let asked = responder.unless_cancelled(async { tokio::time::timeout(RECEIVE_TIMEOUT, receiver.recv()).await });
        let asked = asked.and_then(|asked| match asked {
            Ok(Ok(Some(frame))) => codec::decode(VERSION, &frame, FRAME_BYTES_MAX).map_err(Failed::new),
            _ => Err(Failed::new("no inspection request was received")),
        });
        let done = asked.and_then(|asked| inspect(&asked, &node, &responder));
        if let Err(Failed { why, is_damage }) = done {
            tracing::info!(%peer, why, "inspection failed");
            let _gone_already = responder.send(&ToAsker::Failed { why, is_damage });
        }
        // The client closes the connection once it has read everything.
        let _over = responder.unless_cancelled(async {
            let _ = tokio::time::timeout(RECEIVE_TIMEOUT, responder.connection.closed()).await;
        });
        drop(permit);
    });
    if let Err(error) = spawned {
        tracing::warn!(%error, "cannot start an inspection; run the check again");
    }
}

/// Sends frames to the client until it disconnects or the node stops.
struct Responder<'s> {
    sender: FrameSender,
    connection: Connection,
    shared: &'s NodeContext,
    runtime: Handle,
}

impl Responder<'_> {
    fn unless_cancelled<T>(&self, work: impl Future<Output = T>) -> Result<T, Failed> {
        self.runtime.block_on(async {
            tokio::select! {
                done = work => Ok(done),
                _ = self.connection.closed() => Err(Failed::new("the client has disconnected")),
                () = self.shared.copies.cancelled() => Err(Failed::new("the node is stopping")),
            }
        })
    }

    fn send(&self, message: &ToAsker) -> Result<(), Failed> {
        let frame = codec::encode(VERSION, message).map_err(Failed::new)?;
        // A full queue is normal; fail only if it stays full for the whole timeout.
        let sent =
            self.unless_cancelled(async { tokio::time::timeout(BATCH_TIMEOUT, self.sender.send(frame)).await })?;
        sent.map_err(|_| Failed::new("the client is reading too slowly"))?
            .map_err(Failed::new)
    }
}

/// Scans the replica that `asked` names, and sends the position and the findings.
fn inspect(asked: &ToNode, shared: &NodeContext, responder: &Responder<'_>) -> Result<(), Failed> {
    // Problems are always reported. With `facts`, so is what the checks across groups need to know of the rows.
    // `survey` has a survey's parameters, and is `None` for a check.
    let (group, facts, survey) = match *asked {
        ToNode::Inspect { group, facts } => (group, facts, None),
        ToNode::Survey { group, asked } => (group, true, Some(asked)),
    };
    let replica = shared
        .replicas
        .get(group)
        .ok_or_else(|| Failed::new("this node has no replica of that group"))?;
    let (header, read_view) = replica.view.read_view().map_err(of_store)?;
    // A quarantined replica, such as one that its group has given up, answers only a survey of changes.
    if header.is_quarantined && survey.is_none_or(|asked| asked.changed_since.is_none()) {
        return Err(Failed::new(
            "this replica is quarantined, or not yet a member of its group",
        ));
    }
    let digest = metadata::rows::store::stored_digest(&read_view).map_err(Failed::new)?;
    let (index, settled, dependencies) = (header.applied, header.settled, header.dependencies);
    responder.send(&ToAsker::Begin(StatePosition {
        index,
        settled,
        dependencies,
        digest,
        rows: replica.state.rows_estimate(),
    }))?;

    let mut batch = Batch::default();
    // The error of a failed send. The scan's callback cannot return that type, so it is kept here.
    let mut over = None;
    let mut see = |seen: ScanFact| {
        // The previous release cannot read these facts, and is served until the upgrade is finished.
        if matches!(seen, ScanFact::Topology(_) | ScanFact::Synced(_)) && header.level < PLANNER_LEVEL {
            return Ok(());
        }
        batch.add(&seen, facts);
        if batch.is_full()
            && let Err(failed) = responder.send(&ToAsker::ScanFact(batch.take()))
        {
            over = Some(failed);
            return Err(metadata::Error::StoreFailed("the client has stopped reading".into()));
        }
        Ok(())
    };

    let checked = match survey {
        Some(asked) => metadata::check::survey::survey(&read_view, asked, &mut see),
        None => check_group(group, &read_view, &mut see),
    };
    if let Some(over) = over {
        return Err(over);
    }
    checked.map_err(|error| Failed {
        why: error.to_string(),
        is_damage: is_damage(&error),
    })?;
    responder.send(&ToAsker::ScanFact(batch.take()))?;
    responder.send(&ToAsker::End)
}

fn of_store(error: crate::Error) -> Failed {
    Failed {
        is_damage: error.class() == ErrorClass::Corrupt,
        why: error.to_string(),
    }
}

pub(super) fn is_damage(error: &metadata::Error) -> bool {
    crate::Error::of_store(error).class() == ErrorClass::Corrupt
}
