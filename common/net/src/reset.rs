//! Stateless resets: peers learn at once that a restarted process has lost their connections.
//!
//! Only the endpoint that chose a connection's id can compute its QUIC reset token. The key for that is derived from
//! the member's private key, so the member's next process can compute it too, and peers need not wait for the idle
//! timeout.

use std::{
    hash::{BuildHasher, RandomState},
    time::Duration,
};

use quinn::{
    ConnectionId, ConnectionIdGenerator,
    crypto::{CryptoError, HmacKey},
};

use crate::Identity;

const ID_LEN: usize = 8;
const SIGNATURE_LEN: usize = 32;

/// The key from which an endpoint computes its reset tokens.
pub(crate) struct ResetKey([u8; 32]);

impl ResetKey {
    pub(crate) fn of(identity: &Identity) -> Self {
        ResetKey(blake3::derive_key(
            "GlobalFS stateless reset key",
            identity.key.secret_der(),
        ))
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(blake3::keyed_hash(&self.0, data).as_bytes());
    }

    fn signature_len(&self) -> usize {
        SIGNATURE_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        let signature = <[u8; SIGNATURE_LEN]>::try_from(signature).map_err(|_| CryptoError)?;
        // Compares in constant time.
        let same = blake3::keyed_hash(&self.0, data) == blake3::Hash::from_bytes(signature);
        if same { Ok(()) } else { Err(CryptoError) }
    }
}

/// Random connection ids. Unlike the default generator, this one does not reject the previous process's ids.
pub(crate) struct RandomIds {
    key: [u8; 32],
    count: u64,
}

impl RandomIds {
    pub(crate) fn new() -> Self {
        let mut key = [0; 32];
        for part in key.chunks_mut(8) {
            part.copy_from_slice(&RandomState::new().hash_one(0).to_le_bytes());
        }
        RandomIds { key, count: 0 }
    }
}

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        self.count += 1;
        let hash = blake3::keyed_hash(&self.key, &self.count.to_le_bytes());
        ConnectionId::new(&hash.as_bytes()[..ID_LEN])
    }

    fn cid_len(&self) -> usize {
        ID_LEN
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
