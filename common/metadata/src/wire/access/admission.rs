//! Who a tenant's client is, and which of its requests a node passes on. The matches are exhaustive, so that each new
//! request needs a decision.
//!
//! A node accepts a client by the secret in its `Introduction`, and derives the client's session id itself, so that no
//! client can act as another. A client with a machine's secret gets the tenant's *grant*, its rights in subvolumes. A
//! client with only a *token* gets no rights, and uses the token to join as a machine. Checks that need rows are left
//! to the groups.

use multicast::Moment;
use multicast::command::Command;
use multicast::ids::SessionId;
use serde::{Deserialize, Serialize};

use super::{Access, AccessChange, Grant, Owners, Scope, Secret, SecretHash, SessionOwner};
use crate::wire::codec;
use crate::wire::op::{Change, FsOp, NewNode, RenameMode};
use crate::wire::outcome::{Errno, OpError};
use crate::wire::protocol::{Position, Reply, Request};
use crate::wire::publish::{FinalAttributes, NewContent};
use crate::wire::read::ReadAnswer;
use crate::wire::subvolume::{Amount, Label};
use crate::wire::types::{BlobId, FileKind, TimeNs};
use crate::wire::validate::validate;

/// The first request of a tenant's client. Its certificate, which is part of a token, only names the tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The secret of a machine, or of a token.
    pub secret: Secret,
    /// Drawn for each session.
    pub nonce: u64,
}

/// The answer to an accepted [`Introduction`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The only session that the client may name. All nodes compute the same one, and no client can choose it.
    pub session: SessionId,
    /// The tenant's rights; none for a token.
    pub grant: Grant,
}

/// Why an [`Introduction`] is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Denial {
    /// The document has no such tenant.
    #[error("the tenant was deleted; ask the cluster's operator")]
    UnknownTenant,
    /// The tenant has no such machine or token.
    #[error("this machine or its token was revoked; ask the cluster's operator for a new token")]
    Revoked,
    /// The token is too old.
    #[error("the token has expired; ask the cluster's operator for a new one")]
    Expired,
    /// The tenant has lost a right since the client's session began. That draws a new *epoch*, from which other session
    /// ids follow.
    #[error("the tenant's rights were reduced; mount or connect again")]
    Narrowed,
    /// The tenant is at its limit of clients. Unlike the other denials, this one is temporary.
    #[error("the tenant has too many clients; end some, or have the operator run `globalfs tenant set --sessions`")]
    Busy,
}

/// Proves that a file of a session's subvolumes has a blob with another label (subvolume number), as the files of
/// clones do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voucher {
    /// The blob.
    pub blob: BlobId,
    /// Only nodes and cache nodes can compute it.
    pub proof: Secret,
}

/// A request that a tenant may not send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// For the application.
    pub errno: Errno,
    /// For the audit trail.
    pub why: &'static str,
}

impl Refusal {
    /// The reply to the refused request.
    #[must_use]
    pub fn reply(self, request: &Request) -> Reply {
        let (error, position) = (OpError::Errno(self.errno), Position::default());
        match request {
            Request::Update { .. } => Reply::Updated {
                outcome: Err(error),
                position,
                is_noted: false,
                elsewhere: Vec::new(),
            },
            Request::Read { .. } => Reply::Read {
                result: Err(error),
                position,
            },
            _ => Reply::Invalid(self.why.into()),
        }
    }
}

fn require(holds: bool, why: &'static str) -> Result<(), Refusal> {
    if holds {
        Ok(())
    } else {
        Err(Refusal {
            errno: Errno::NotPermitted,
            why,
        })
    }
}

/// A tenant's client that has been accepted.
#[derive(Clone, Debug)]
pub struct Admission {
    /// The tenant's name.
    pub tenant: String,
    /// `None` for a machine that only has a token.
    pub machine: Option<String>,
    /// What the client is told.
    pub welcome: Welcome,
    /// The version of the access document that has admitted the client.
    version: u64,
    /// The hash of the secret in the client's introduction.
    presented: SecretHash,
    /// The key from which the proofs of this session's vouchers are derived.
    voucher_key: Secret,
}

impl Access {
    /// Identifies a client whose certificate names the tenant `name`.
    pub fn admit(&self, name: &str, introduction: &Introduction, now: TimeNs) -> Result<Admission, Denial> {
        let (tenant, presented) = (
            self.tenants.get(name).ok_or(Denial::UnknownTenant)?,
            introduction.secret.hash(),
        );
        let machine = tenant.machines.get(&presented).cloned();
        let grant = match (&machine, tenant.tokens.get(&presented)) {
            (Some(_), _) => tenant.grant.clone(),
            (None, Some(token)) if now < token.expires => Grant {
                limits: tenant.grant.limits,
                ..Grant::default()
            },
            (None, Some(_)) => return Err(Denial::Expired),
            (None, None) => return Err(Denial::Revoked),
        };
        let derive = |purpose: &str| {
            self.secret
                .derive(&(purpose, name, tenant.epoch, presented, introduction.nonce))
        };
        let Secret(bytes) = derive("session");
        let welcome = Welcome {
            session: SessionId(u64::from_be_bytes(std::array::from_fn(|at| bytes[at]))),
            grant,
        };
        Ok(Admission {
            tenant: name.into(),
            machine,
            welcome,
            version: self.version,
            presented,
            voucher_key: derive("vouchers"),
        })
    }
}

impl Admission {
    /// The client's name in the audit trail.
    #[must_use]
    pub fn identity(&self) -> String {
        format!(
            "tenant.{}/{}",
            self.tenant,
            self.machine.as_deref().unwrap_or("(token)")
        )
    }

    /// What groups keep with the client's session.
    #[must_use]
    pub fn owner(&self) -> SessionOwner {
        let Grant { rights, owners, .. } = &self.welcome.grant;
        let scope = Scope {
            tenant: self.tenant.clone(),
            version: self.version,
            rights: rights.clone(),
            is_root: *owners == Owners::Any,
            overdraft: Amount::ZERO,
        };
        SessionOwner {
            identity: self.identity(),
            scope: Some(scope),
        }
    }

    /// Decides on a request. An accepted update is marked as a tenant's, and its moment is cut to `latest`.
    pub fn check(&self, request: &mut Request, latest: impl FnOnce() -> Moment) -> Result<(), Refusal> {
        let Welcome { session: own, grant } = &self.welcome;
        let check_session = |session: SessionId| require(session == *own, "the request names another client's session");
        match request {
            Request::OpenSession { session, .. }
            | Request::CloseSession { session, .. }
            | Request::KeepAlive { session }
            | Request::Subscribe { session, .. } => check_session(*session),
            Request::Holding(holding) => check_session(holding.session),
            Request::Traffic { session, .. } => check_session(*session),
            Request::Read { session, .. } => {
                check_session(*session).and(require(self.machine.is_some(), "a token allows only joining"))
            }
            Request::Update { command, .. } => {
                check_session(command.id.session)?;
                self.check_command(command)?;
                command.clock.limit_moment(latest());
                command.payload = codec::mark_as_tenants(&command.payload);
                Ok(())
            }
            Request::Key {
                label,
                version,
                voucher,
            } => {
                let is_vouched = voucher
                    .is_some_and(|voucher| voucher.blob.label() == *label && self.voucher(voucher.blob) == voucher);
                require(
                    grant.may_read(*label) || (is_vouched && version.is_some()),
                    "the key is another subvolume's",
                )
            }
            Request::MakeRoom { label, .. } => {
                require(grant.check_write(*label).is_ok(), "the quota is another subvolume's")
            }
            Request::ReportWriters(writers) => {
                let is_own = |label: Option<Label>| label.is_some_and(|label| grant.check_write(label).is_ok());
                require(
                    writers.rows().all(|(site, _)| is_own(site.confined_to)),
                    "the report names another subvolume",
                )
            }
            Request::Members | Request::ReportReads(_) => Ok(()),
            Request::Status
            | Request::Operate(_)
            | Request::Open(_)
            | Request::Introduce(_)
            | Request::Writers { .. } => require(false, "tenants may not send this request"),
        }
    }

    fn check_command(&self, command: &Command) -> Result<(), Refusal> {
        let op = decode(&command.payload)?;
        // The group would refuse it too, but only after it had locked the declared keys.
        require(
            op.destinations() == command.destinations,
            "the update declares a false footprint",
        )?;
        self.check_op(&op)?;
        let FsOp::Batch(batch) = op else { return Ok(()) };
        batch
            .entries
            .iter()
            .try_for_each(|entry| self.check_op(&decode(&entry.op)?))
    }

    fn check_op(&self, op: &FsOp) -> Result<(), Refusal> {
        if self.machine.is_none() {
            let is_own = |change: &AccessChange| match change {
                AccessChange::Join { tenant, token, .. } => *tenant == self.tenant && *token == self.presented,
                AccessChange::Replace { .. } | AccessChange::Restore(_) => false,
            };
            return require(
                matches!(op, FsOp::Access(change) if is_own(change)),
                "a token allows only joining",
            );
        }
        self.welcome.check_update(op)
    }

    fn voucher(&self, blob: BlobId) -> Voucher {
        Voucher {
            blob,
            proof: self.voucher_key.derive(&blob),
        }
    }

    /// The vouchers that the client needs to read the blobs in a reply.
    #[must_use]
    pub fn vouchers_for(&self, reply: &Reply) -> Vec<Voucher> {
        let Reply::Read {
            result: Ok(ReadAnswer::Content { content, .. }),
            ..
        } = reply
        else {
            return Vec::new();
        };
        content
            .blobs()
            .filter(|blob| !self.welcome.grant.may_read(blob.label()))
            .map(|blob| self.voucher(blob))
            .collect()
    }

    /// Whether a cache node may give the client a blob.
    #[must_use]
    pub fn may_get(&self, blob: BlobId, voucher: Option<Voucher>) -> bool {
        self.welcome.grant.may_read(blob.label()) || voucher == Some(self.voucher(blob))
    }
}

impl Welcome {
    /// Whether the client may store a new blob under this name. The name must have the client's own session as its
    /// writer: otherwise collecting the blob would retire the blob names of another session.
    #[must_use]
    pub fn may_put(&self, blob: BlobId) -> bool {
        blob.writer == self.session.0 && self.grant.check_write(blob.label()).is_ok()
    }

    /// The rules for a machine's update that need no rows. The entries of a batch must be checked one by one.
    pub fn check_update(&self, op: &FsOp) -> Result<(), Refusal> {
        // Replicators would read whatever object a slice names, with the cluster's credentials.
        require(!op.has_slice(), "the update names an object of a source")?;
        for change in op.changes() {
            let Change::Blob { source, fresh, .. } = change else {
                continue;
            };
            let why = "the update names a blob of a subvolume that the tenant may not change";
            self.grant
                .check_write(source.blob.id.label())
                .map_err(|errno| Refusal { errno, why })?;
            require(
                !fresh || self.may_put(source.blob.id),
                "the update names a new blob of another session",
            )?;
        }
        let owners = self.grant.owners;
        let checked = match op {
            FsOp::Create {
                node, mode, uid, gid, ..
            } => owners.check_new(node, *mode, *uid, *gid),
            FsOp::CreateWritten { mode, uid, gid, .. } | FsOp::CreateNameless { mode, uid, gid, .. } => {
                owners.check_new(&NewNode::File, *mode, *uid, *gid)
            }
            FsOp::Rename {
                mode: RenameMode::Whiteout { uid, gid },
                ..
            } => owners.check_new(&NewNode::CharDevice { rdev: 0 }, 0, *uid, *gid),
            FsOp::SetAttr { node, set } | FsOp::WriteAndSet { node, set, .. } => owners.check_set(node.kind, set),
            FsOp::SetXattr { name, .. } | FsOp::RemoveXattr { name, .. } => owners.check_xattr(name),
            FsOp::Publish(publish) if publish.imported().is_some() => {
                return require(false, "tenants may not import");
            }
            FsOp::Publish(publish) => publish
                .new_content()
                .map_or(Ok(()), |content| check_published(owners, content)),
            FsOp::Link { .. }
            | FsOp::Unlink { .. }
            | FsOp::Rmdir { .. }
            | FsOp::Rename { .. }
            | FsOp::Write { .. }
            | FsOp::Lock { .. }
            | FsOp::ReleaseOrphans { .. }
            | FsOp::ReserveNumbers { .. }
            | FsOp::Accessed { .. }
            | FsOp::Batch(_) => Ok(()),
            FsOp::SetPlacement { .. }
            | FsOp::MoveInode { .. }
            | FsOp::MoveInodes { .. }
            | FsOp::Repair(_)
            | FsOp::Collected { .. }
            | FsOp::StageMove { .. }
            | FsOp::CancelMove { .. }
            | FsOp::SetTopology { .. }
            | FsOp::SetData { .. }
            | FsOp::Policy { .. }
            | FsOp::Replicate { .. }
            | FsOp::SetInodeData { .. }
            | FsOp::SkipVolume { .. }
            | FsOp::Missing { .. }
            | FsOp::Rewrite(_)
            | FsOp::RewriteMany { .. }
            | FsOp::Compacted { .. }
            | FsOp::Catalog(_)
            | FsOp::Retain { .. }
            | FsOp::Ledger { .. }
            | FsOp::Share { .. }
            | FsOp::Unprotect { .. }
            | FsOp::Register(_)
            | FsOp::Import { .. }
            | FsOp::Access(_) => return require(false, "tenants may not send this update"),
        };
        require(
            checked.is_ok(),
            "the tenant may not store this owner, mode, kind of file or extended attribute",
        )
    }
}

fn check_published(owners: Owners, content: &NewContent) -> Result<(), Errno> {
    let FinalAttributes { set, xattrs, stamped } = &content.attributes;
    owners.check_new(&NewNode::File, content.mode, content.uid, content.gid)?;
    owners.check_set(FileKind::File, set)?;
    xattrs
        .iter()
        .chain(stamped)
        .try_for_each(|(name, _)| owners.check_xattr(name))
}

fn decode(payload: &[u8]) -> Result<FsOp, Refusal> {
    let invalid = |errno| Refusal {
        errno,
        why: "the update is invalid",
    };
    let op = codec::decode_op(payload).map_err(|_| invalid(Errno::Malformed))?;
    validate(&op).map(|()| op).map_err(invalid)
}
