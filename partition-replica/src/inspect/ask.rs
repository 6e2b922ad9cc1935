//! The client side of an *inspection*: a node scans all rows of one replica as of one log index, for `fsck`, and
//! streams its findings.

use std::time::Duration;

use metadata::check::ScanFact;
use metadata::check::survey::Survey;
use multicast::ids::GroupId;
use net::{Connection, FrameReceiver, codec};

use super::{FRAME_BYTES_MAX, Failed, INSPECT_CHANNEL, StatePosition, ToAsker, ToNode, VERSION};

/// The longest silence allowed: the node checks a huge directory as a whole before it sends anything.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(300);

/// Asks a node to inspect its replica of a group. `begin` receives the state's position, then `see` receives the
/// findings: only problems or, with `facts`, also the input of the cross-group check. Closes the connection at the end.
///
/// # Errors
/// If the node fails or refuses, the connection breaks, or `see` returns an error.
pub async fn ask(
    connection: &Connection,
    group: GroupId,
    facts: bool,
    see: &mut impl FnMut(ScanFact) -> Result<(), metadata::Error>,
    begin: impl FnOnce(&StatePosition),
) -> Result<StatePosition, Failed> {
    let done = exchange(connection, ToNode::Inspect { group, facts }, see, begin).await;
    connection.close("done");
    done
}

/// As [`ask`], for a [survey](metadata::check::survey): a listing of names and file contents that checks nothing.
///
/// # Errors
/// As for [`ask`].
pub async fn survey(
    connection: &Connection,
    group: GroupId,
    asked: Survey,
    see: &mut impl FnMut(ScanFact) -> Result<(), metadata::Error>,
    begin: impl FnOnce(&StatePosition),
) -> Result<StatePosition, Failed> {
    let done = exchange(connection, ToNode::Survey { group, asked }, see, begin).await;
    connection.close("done");
    done
}

async fn exchange(
    connection: &Connection,
    asked: ToNode,
    see: &mut impl FnMut(ScanFact) -> Result<(), metadata::Error>,
    begin: impl FnOnce(&StatePosition),
) -> Result<StatePosition, Failed> {
    let (sender, mut receiver) = connection.open(INSPECT_CHANNEL).await.map_err(Failed::new)?;
    receiver.limit_frames(FRAME_BYTES_MAX);
    let frame = codec::encode(VERSION, &asked).map_err(Failed::new)?;
    sender.send(frame).await.map_err(Failed::new)?;
    let standing = match next(&mut receiver).await? {
        ToAsker::Begin(standing) => standing,
        ToAsker::Failed { why, is_damage } => return Err(Failed { why, is_damage }),
        ToAsker::ScanFact(_) | ToAsker::End => {
            return Err(Failed::new("the node's reply does not begin with a header"));
        }
    };
    begin(&standing);
    loop {
        match next(&mut receiver).await? {
            ToAsker::Begin(_) => return Err(Failed::new("the node's reply has a second header")),
            ToAsker::ScanFact(bytes) => {
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    let (seen, left) = postcard::take_from_bytes(rest).map_err(Failed::new)?;
                    see(seen).map_err(Failed::new)?;
                    rest = left;
                }
            }
            ToAsker::End => return Ok(standing),
            ToAsker::Failed { why, is_damage } => return Err(Failed { why, is_damage }),
        }
    }
}

async fn next(receiver: &mut FrameReceiver) -> Result<ToAsker, Failed> {
    // A node with a hung disk keeps its connection alive.
    let received = tokio::time::timeout(RECEIVE_TIMEOUT, receiver.recv()).await;
    let received =
        received.map_err(|_| Failed::new(format!("the node sent nothing for {} s", RECEIVE_TIMEOUT.as_secs())))?;
    let frame = received
        .map_err(Failed::new)?
        .ok_or_else(|| Failed::new("the node's reply ended early"))?;
    codec::decode(VERSION, &frame, FRAME_BYTES_MAX).map_err(Failed::new)
}
