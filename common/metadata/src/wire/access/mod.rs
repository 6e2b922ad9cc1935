//! Tenants: clients that may use only certain subvolumes, whatever program they run.
//!
//! | what is checked | where |
//! | --- | --- |
//! | who the client is | [`Access::admit`], with the global group's access document |
//! | all that needs no rows: its session, kinds of requests, owners, modes and names of blobs | [`Admission::check`] |
//! | the labels of an update's inodes | the executing group, with the session's [`Scope`] |
//! | the labels of a read's inodes | the answering replica, with the connection's [`Viewer`](crate::read::viewer::Viewer) |
//!
//! A *label* is a subvolume's number, which each of its inodes has. The *access document* lists the tenants with their
//! rights, machines and tokens. A *voucher* lets a tenant read a blob of another subvolume that its files use, as
//! clones do.

mod admission;
mod grant;
mod owner;

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

pub use admission::{Admission, Denial, Introduction, Refusal, Voucher, Welcome};
pub use grant::{Grant, NOBODY, Owners, PathStep, Right, TenantLimits, is_privileged};
pub use owner::{Scope, SessionOwner};

use crate::wire::subvolume::Label;
use crate::wire::types::TimeNs;

/// The longest encoded access document.
pub const ACCESS_BYTES_MAX: usize = 512 << 10;
/// The longest name of a machine.
pub const MACHINE_NAME_BYTES_MAX: usize = 64;

/// Random bytes that no log may show.
#[derive(Clone, Copy, Default, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

/// Identifies a [`Secret`] without revealing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretHash(pub [u8; 32]);

impl Secret {
    /// What the cluster stores instead of the secret.
    #[must_use]
    pub fn hash(&self) -> SecretHash {
        SecretHash(blake3::derive_key("globalfs secret of a machine or token", &self.0))
    }

    fn derive(&self, input: &impl Serialize) -> Secret {
        Secret(blake3::keyed_hash(&self.0, &crate::wire::codec::encode_versioned(input)).into())
    }
}

/// Takes constant time.
impl PartialEq for Secret {
    fn eq(&self, other: &Secret) -> bool {
        blake3::Hash::from(self.0) == other.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// One of a subvolume's keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The id of the master key from which it is derived.
    pub master: u64,
    /// Zero at first and then random, so that a machine cannot fetch future keys before it is revoked.
    pub generation: u64,
}

/// The access document. It has no keys of contents, and reading those does not depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The time of the last change, or more. A counter would repeat itself after a failover.
    pub version: u64,
    /// Tenants' sessions and vouchers are derived from this secret.
    pub secret: Secret,
    /// The tenants, by name.
    pub tenants: BTreeMap<String, Tenant>,
    /// The ids of the master keys that have been in use since the cluster's founding. The last one encrypts new blobs.
    pub masters: Vec<u64>,
    /// See [`KeyVersion::generation`].
    pub generations: BTreeMap<Label, u64>,
}

/// A tenant's entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tenant {
    /// Drawn anew when the tenant loses a right. That ends its sessions, and with them its locks and leases.
    pub epoch: u64,
    /// Its rights.
    pub grant: Grant,
    /// The names of the machines that have joined.
    pub machines: BTreeMap<SecretHash, String>,
    /// Its tokens.
    pub tokens: BTreeMap<SecretHash, Token>,
}

/// Lets machines join a tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The end of its validity.
    pub expires: TimeNs,
    /// How many more machines may join.
    pub uses: u32,
}

/// A change of the access document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Replaces the document of the same version; `Exists` if that is not the present one.
    Replace {
        /// The new contents.
        next: Access,
        /// What has changed, for the audit trail.
        summary: String,
    },
    /// Brings back a newer document that a failover has lost.
    Restore(Access),
    /// Uses a token. It can be repeated. `NotFound` if the token is unknown, `OutOfRange` if it has expired, `NoSpace`
    /// if it is used up, and `Exists` if another machine has the name.
    Join {
        /// The tenant's name.
        tenant: String,
        /// The token.
        token: SecretHash,
        /// The machine's name.
        name: String,
        /// The secret that the machine has drawn.
        machine: SecretHash,
    },
}

/// True for a host name, or something like it.
#[must_use]
pub fn is_machine_name(name: &str) -> bool {
    name.len() <= MACHINE_NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
