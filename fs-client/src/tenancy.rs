//! What a tenant's client has heard from the nodes about its rights.
//!
//! A tenant may use only certain subvolumes. Its client begins each connection with an *introduction*, and the node
//! answers with a *welcome* (the session's id and the tenant's rights) or a *denial*. Nodes answer from a versioned
//! *access document*, and learn of its changes at different times. So an answer from an older version than the client
//! has seen neither changes its rights nor ends its access.
//!
//! A *voucher* proves that the tenant may fetch a blob of another subvolume, which a file of a clone may refer to.

use std::sync::Arc;

use metadata::wire::access::{Denial, Introduction, Voucher, Welcome};
use metadata::wire::codec::{decode_to_client, encode_to_node};
use metadata::wire::protocol::{Reply, Request, ToClient, ToNode};
use metadata::wire::types::BlobId;
use net::{FrameReceiver, FrameSender};
use parking_lot::RwLock;
use quick_cache::sync::Cache;

use crate::error::{Error, Result};

/// A node's answer to an introduction, with the version of its access document.
pub(crate) type Answer = (u64, Result<Box<Welcome>, Denial>);

/// One session of a tenant's machine.
#[derive(Debug)]
pub struct Tenancy {
    name: String,
    pub(crate) introduction: Introduction,
    state: RwLock<State>,
    vouchers: Cache<BlobId, Voucher>,
}

#[derive(Debug)]
struct State {
    /// The version of the access document that `welcome` comes from.
    version: u64,
    welcome: Arc<Welcome>,
    /// Zero until the rights first change; from then on raised with every accepted welcome.
    revision: u64,
    /// Set once the session is locked out.
    denial: Option<Denial>,
}

impl PartialEq for Tenancy {
    fn eq(&self, other: &Tenancy) -> bool {
        self.introduction == other.introduction
    }
}

impl Eq for Tenancy {}

/// Sends the first request of a channel, and waits for its reply.
pub(crate) async fn introduce(
    introduction: Introduction,
    sender: &FrameSender,
    receiver: &mut FrameReceiver,
) -> net::Result<Answer> {
    sender
        .send(encode_to_node(&ToNode {
            request: 0,
            body: Request::Introduce(introduction),
        }))
        .await?;
    match decode_to_client(&receiver.recv().await?.unwrap_or_default()) {
        Ok(ToClient::Reply {
            body: Reply::Introduced { version, result },
            ..
        }) => Ok((version, result)),
        _ => Err(net::Error::Lost(
            "the node did not answer the tenant's introduction".into(),
        )),
    }
}

impl Tenancy {
    pub(crate) fn new(
        name: &str,
        introduction: Introduction,
        (version, welcome): (u64, Box<Welcome>),
        vouchers_max: usize,
    ) -> Tenancy {
        let state = RwLock::new(State {
            version,
            welcome: welcome.into(),
            revision: 0,
            denial: None,
        });
        Tenancy {
            name: name.into(),
            introduction,
            state,
            vouchers: Cache::new(vouchers_max.max(1 << 16)),
        }
    }

    /// The session, and the newest grant.
    pub fn welcome(&self) -> Arc<Welcome> {
        self.state.read().welcome.clone()
    }

    /// The version of the newest access document from which a node has welcomed this client.
    pub(crate) fn version(&self) -> u64 {
        self.state.read().version
    }

    /// Changes whenever registering the session again may give it more rights in a group.
    pub(crate) fn revision(&self) -> u64 {
        self.state.read().revision
    }

    /// Fails once the session is locked out, which is final.
    pub(crate) fn check(&self) -> Result<()> {
        self.state.read().denial.map_or(Ok(()), |denial| {
            Err(Error::Denied(format!("tenant {}: {denial}", self.name)))
        })
    }

    /// Takes a node's answer. A node with an older document may not know this machine yet, so its denial is not final.
    pub(crate) fn learn(&self, (version, result): Answer) -> Result<(), Denial> {
        let mut state = self.state.write();

        // Nodes assign another session id after the tenant's rights were reduced, which ends this session.
        let own = |welcome: Box<Welcome>| {
            if welcome.session == state.welcome.session {
                Ok(welcome)
            } else {
                Err(Denial::Narrowed)
            }
        };
        match result.and_then(own) {
            Ok(welcome) if version >= state.version => {
                // Each node learns of a change at its own time, and any of them may be a primary. So after a first
                // change, every welcome makes the session register again.
                state.revision += u64::from(state.revision > 0 || *welcome != *state.welcome);
                (state.version, state.welcome) = (version, welcome.into());
                Ok(())
            }
            Err(denial) if version >= state.version && denial != Denial::Busy && state.denial.is_none() => {
                tracing::error!(tenant = self.name, "access has ended: {denial}");
                Err(*state.denial.insert(denial))
            }
            result => result.map(drop),
        }
    }

    pub(crate) fn add_vouchers(&self, vouchers: &[Voucher]) {
        for voucher in vouchers {
            self.vouchers.insert(voucher.blob, *voucher);
        }
    }

    pub(crate) fn voucher(&self, blob: BlobId) -> Option<Voucher> {
        self.vouchers.get(&blob)
    }

    /// False if the blob needs a voucher that was evicted. The file's map must then be read again.
    pub(crate) fn can_fetch(&self, blob: BlobId) -> bool {
        self.state.read().welcome.grant.may_read(blob.label()) || self.voucher(blob).is_some()
    }
}
