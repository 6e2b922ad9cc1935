//! Authorises incoming channels and starts the tasks that serve them.
//!
//! The role in the peer's certificate decides which kinds of channel it may open. Only nodes may open those that link
//! nodes, check a starting node (*admission*) or transfer a group's state (*copy*). A *tenant* is a client that may use
//! only certain subvolumes; it gets only the client channel. A *joiner* holds just a token, and gets only the channels
//! that other parts of the process serve.
//!
//! After an upgrade, programs of the previous release get only the client channel, on which each request tells them so.

use std::sync::Arc;

use metadata::wire::codec;
use metadata::wire::protocol::{CLIENT_CHANNEL_KIND, CLIENT_PROTOCOL_VERSION, OUTDATED};
use multicast::Level;
use net::{Endpoint, Incoming, Role};

use super::client::Client;
use super::peers::{KNOCK_CHANNEL, PEER_CHANNEL};
use super::{access, levels, requests};
use crate::copy::{self, COPY_CHANNEL};
use crate::identity::admission::{self, ADMISSION_CHANNEL};
use crate::inspect::{self, INSPECT_CHANNEL};
use crate::node::NodeContext;

/// Serves the channels that have waited for the node's start, and accepts others until the endpoint is closed.
pub async fn accept(endpoint: Endpoint, waiting: Vec<Incoming>, shared: Arc<NodeContext>) {
    for incoming in waiting.into_iter().filter(|incoming| !incoming.connection.is_closed()) {
        dispatch(incoming, &shared);
    }
    while let Some(incoming) = endpoint.accept().await {
        dispatch(incoming, &shared);
    }
}

fn dispatch(incoming: Incoming, shared: &Arc<NodeContext>) {
    let (role, kind) = (incoming.peer.role, incoming.kind);
    if kind.kind != CLIENT_CHANNEL_KIND && levels::is_outdated(shared, Level(incoming.connection.dialect())) {
        return incoming.connection.refuse(OUTDATED);
    }

    // Other parts of the process serve some kinds of channel: see `Node::delegate`.
    let delegate = shared
        .delegates
        .lock()
        .iter()
        .find(|(served, _)| *served == kind)
        .cloned();
    if let Some((_, service)) = delegate.filter(|_| role != Role::Tenant) {
        if let Err(error) = service.try_send(incoming) {
            refuse(&error.into_inner(), "the node is busy");
        }
    } else if role == Role::Joiner {
        refuse(&incoming, "a token only lets a machine join");
    } else if role == Role::Node && kind == PEER_CHANNEL {
        accept_peer(incoming, shared);
    } else if role == Role::Node && kind == KNOCK_CHANNEL {
        hear_knock(&incoming, shared);
    } else if role == Role::Node && kind == ADMISSION_CHANNEL {
        let caller = shared.nodes.named(&incoming.peer.name).map(|node| node.number);
        admission::accept(incoming, caller, shared.identities.clone());
    } else if role == Role::Node && kind == COPY_CHANNEL {
        accept_copy(incoming, shared);
    } else if role != Role::Tenant && kind == INSPECT_CHANNEL {
        // Other clients may read everything anyway.
        inspect::accept(incoming, shared);
    } else if kind.kind == CLIENT_CHANNEL_KIND {
        // Nodes are clients too: their collectors must reach every group.
        accept_client(incoming, shared);
    } else {
        refuse(&incoming, "this certificate may not open this type of channel");
    }
}

fn accept_peer(incoming: Incoming, shared: &NodeContext) {
    match shared
        .nodes
        .named(&incoming.peer.name)
        .and_then(|node| shared.router.link(node.number))
    {
        // The node with the smaller name dials, so that there is one connection for both directions.
        Some(link) if incoming.peer.name < shared.name => {
            link.attach(incoming);
        }
        Some(_) => refuse(
            &incoming,
            "connections between these two nodes are opened by this node, not by its peer",
        ),
        None => refuse(&incoming, "the peer is not a node in this cluster's configuration"),
    }
}

/// Redials a node that has just announced its start.
fn hear_knock(incoming: &Incoming, shared: &NodeContext) {
    if let Some(link) = shared
        .nodes
        .named(&incoming.peer.name)
        .and_then(|node| shared.router.link(node.number))
    {
        link.redial();
    }
    incoming.connection.close("heard");
}

fn accept_copy(incoming: Incoming, shared: &Arc<NodeContext>) {
    match shared.nodes.named(&incoming.peer.name) {
        Some(node) => copy::accept(incoming, node.number, shared),
        None => refuse(&incoming, "the peer is not a node in this cluster's configuration"),
    }
}

fn accept_client(mut incoming: Incoming, shared: &Arc<NodeContext>) {
    if u16::from(incoming.kind.version) != CLIENT_PROTOCOL_VERSION {
        return refuse(&incoming, "unsupported version of the client protocol");
    }
    let shared = shared.clone();
    incoming.connection.runtime().clone().spawn(async move {
        let Some(client) = admit(&shared, &mut incoming).await else {
            return incoming.connection.close("not admitted");
        };
        let Incoming {
            receiver, connection, ..
        } = incoming;
        // A node's own services are upgraded with it.
        if !access::is_member(&shared, &client) {
            shared.older_clients.add(&client, connection.remote_address());
        }
        client.follow_generations(&shared.generations);
        client.send_levels(&shared.replicas);
        tokio::select! {
            () = requests::serve(&shared, &client, receiver) => {}
            // `serve` may be waiting for capacity that only replies to this client would free.
            _ = connection.closed() => {}
        }
        client.cut_off();
        shared.older_clients.remove(&client);
        for group in shared.replicas.all() {
            group.view.unsubscribe(&client);
        }
        shared.clients.release();
        connection.close("done");
    });
}

async fn admit(shared: &NodeContext, incoming: &mut Incoming) -> Option<Arc<Client>> {
    if incoming.peer.role == Role::Tenant {
        return access::introduce(shared, incoming).await;
    }
    if !shared.clients.admit() {
        refuse(incoming, "too many clients");
        return None;
    }
    let Incoming {
        peer,
        sender,
        receiver,
        connection,
        ..
    } = incoming;
    // Only nodes send longer frames.
    receiver.limit_frames(codec::MESSAGE_BYTES_MAX);
    Some(Client::new(
        shared.clients.next_number(),
        peer.clone(),
        sender.clone(),
        connection.clone(),
        None,
    ))
}

fn refuse(incoming: &Incoming, why: &str) {
    tracing::warn!(
        peer = %incoming.peer, kind = incoming.kind.kind, why,
        "refused a channel; check the peer's certificate, version and configuration"
    );
    incoming.connection.close(why);
}
