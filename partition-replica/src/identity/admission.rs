//! The network side of a node's admission: before it runs, a starting node asks the other nodes, its *witnesses*,
//! whether it is a clone (a copy of a node's disk). It also calls its own address, where the clone's *original* would
//! answer. `replica::identity` has the rules.
//!
//! Questions and answers have a channel of their own, because a clone that opened an ordinary link would replace the
//! link of its original.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use multicast::ids::ReplicaId;
use net::{ChannelKind, Connection, Endpoint, Incoming, Role};
use replica::identity::{Admission, Answer, Question, Starts, Step};
use tokio::net::lookup_host;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Identities;
use crate::config::NodeInfo;
use crate::error::Result;

/// Carries one [`Question`] with the caller's [`Starts`], and its [`Answer`].
pub const ADMISSION_CHANNEL: ChannelKind = ChannelKind::new(8, 1);
/// How long a starting node waits for an answer. A node that is down delays the start of every other by this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a caller may keep its connection.
const CALLER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two checks while the node waits for an original.
const PAUSE: Duration = Duration::from_millis(200);
/// At most this many other channels wait for the node to run. Beyond that the oldest is closed, and its peer connects
/// again.
const WAITING_MAX: usize = 1024;

/// Returns once this process may run, with the other channels that peers have opened meanwhile. Fails if the process is
/// refused.
pub async fn seek(identities: &Arc<Identities>, endpoint: &Endpoint, nodes: &[NodeInfo]) -> Result<Vec<Incoming>> {
    let mut waiting = VecDeque::new();
    let mut admitted = std::pin::pin!(ask_all(identities, endpoint, nodes));
    loop {
        let incoming = tokio::select! {
            admitted = &mut admitted => return admitted.map(|()| waiting.into()),
            Some(incoming) = endpoint.accept() => incoming,
        };

        // Questions are answered at once: they come from other starting nodes, and from this process itself.
        if incoming.peer.role == Role::Node && incoming.kind == ADMISSION_CHANNEL {
            let caller = nodes
                .iter()
                .find(|node| node.name == incoming.peer.name)
                .map(|node| node.number);
            accept(incoming, caller, identities.clone());
        } else {
            waiting.push_back(incoming);
        }
        if waiting.len() > WAITING_MAX
            && let Some(oldest) = waiting.pop_front()
        {
            oldest.connection.close("the node is starting");
        }
    }
}

/// Answers the question of a starting node in a new task. An unknown node, whose `caller` is `None`, gets no answer.
pub fn accept(incoming: Incoming, caller: Option<ReplicaId>, identities: Arc<Identities>) {
    let Incoming {
        peer,
        sender,
        mut receiver,
        connection,
        ..
    } = incoming;
    tokio::spawn(async move {
        let serve = async {
            let (question, starts): (Question, Starts) = postcard::from_bytes(&receiver.recv().await.ok()??).ok()?;
            let address = Some(connection.remote_address().to_string());
            let answer = identities
                .answer(question, (caller?, &peer.name), address, &starts)
                .await;
            sender.send(postcard::to_vec(&answer).ok()?.into()).await.ok()?;
            Some(connection.closed().await)
        };
        let _ = timeout(CALLER_TIMEOUT, serve).await;
        connection.close("done");
    });
}

/// Drives `Admission` until this process may run or is refused.
async fn ask_all(identities: &Arc<Identities>, endpoint: &Endpoint, nodes: &[NodeInfo]) -> Result<()> {
    let me = &identities.me;
    // The node's own name may not resolve early in a boot, which says nothing about the machine.
    let had_address = identities.own.address.as_ref() == Some(&me.address)
        && matches!(timeout(ANSWER_TIMEOUT, lookup_host(&me.address)).await, Ok(Ok(_)));
    // A node with an empty log asks no witness, so that founders need not wait for each other. Any witness that has met
    // the node before still refuses its emptied disk at the first message.
    let witnesses = nodes
        .iter()
        .filter(|_| !identities.has_empty_log)
        .map(|node| node.number);

    let mut admission = Admission::new(me.number, witnesses, had_address);
    let mut answers = BTreeMap::new();
    let mut connections = BTreeMap::new();
    let mut checks = 0;
    let begun = Instant::now();
    let outcome = loop {
        let (question, asked) = match admission.next(&answers, begun.elapsed().as_millis() as u64) {
            Step::Ask(question, asked) => (question, asked),
            Step::Run => break Ok(()),
            Step::Refused(by, refusal) => {
                let witness = nodes.iter().find(|node| node.number == by).unwrap_or(me);
                break Err(identities.refused_by(&witness.name, refusal));
            }
        };

        if question == Question::Register {
            // The start must be durable before any witness registers it.
            identities.save_start(answers.contains_key(&me.number))?;
        } else {
            checks += 1;
            if checks == 2 {
                tracing::warn!(
                    address = me.address,
                    "the node's address no longer leads here; waiting for an original, in case this is a clone. If \
                     the node has moved, correct its address"
                );
            }
            if checks > 1 {
                connections.clear();
                sleep(PAUSE).await;
            }
        }

        let mut calls = JoinSet::new();
        for node in nodes.iter().filter(|node| asked.contains(&node.number)) {
            let known = connections.remove(&node.number);
            let call = ask(identities.clone(), endpoint.clone(), node.clone(), known, question);
            calls.spawn(timeout(ANSWER_TIMEOUT, call));
        }

        answers.clear();
        for (node, connection, answer) in calls.join_all().await.into_iter().flatten().flatten() {
            answers.insert(node, answer);
            connections.insert(node, connection);
        }
    };

    connections.values().for_each(|connection| connection.close("done"));
    outcome
}

/// Asks one node, over the connection `known` if there is one. `None` if the node does not answer.
async fn ask(
    identities: Arc<Identities>,
    endpoint: Endpoint,
    node: NodeInfo,
    known: Option<Connection>,
    question: Question,
) -> Option<(ReplicaId, Connection, Answer)> {
    let connection = match known {
        Some(connection) => connection,
        None => endpoint.dial(&node.address, &node.name).await.ok()?,
    };

    let frame = Bytes::from(postcard::to_vec(&(question, identities.starts())).ok()?);
    let (sender, mut receiver) = connection.open(ADMISSION_CHANNEL).await.ok()?;
    sender.send(frame).await.ok()?;
    let answer = postcard::from_bytes(&receiver.recv().await.ok()??).ok()?;
    Some((node.number, connection, answer))
}
