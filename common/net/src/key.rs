//! A machine's own key pair. The machine generates it, and keeps it when its certificate is renewed.

use std::path::Path;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use webpki::EndEntityCert;

use crate::{Result, Serial, pki};

/// The length of an uncompressed point of P-256. The encoding of a public key ends with that point.
const POINT_BYTES: usize = 65;
/// The longest serial number that X.509 allows.
const SERIAL_BYTES: usize = 20;

/// The prefix of the message that a `Succession` signs, so that its signature cannot pass for one of TLS, or the
/// reverse.
const SUCCESSION_CONTEXT: &[u8] = b"GlobalFS: this key is replaced by ";

/// A private key.
pub struct PrivateKey(KeyPair);

impl PrivateKey {
    /// Generates a random key.
    pub fn generate() -> Result<PrivateKey> {
        pki::new_key().map(PrivateKey)
    }

    /// Reads a PEM file.
    pub fn load(path: &Path) -> Result<PrivateKey> {
        KeyPair::from_pem(&pki::read_text(path)?)
            .map(PrivateKey)
            .map_err(|error| pki::bad(path, error.to_string()))
    }

    /// The key as the text of a PEM file.
    pub fn pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The public half of the key.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.subject_public_key_info())
    }
}

/// A key's signed statement that another one replaces it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Succession {
    old: PublicKey,
    signature: Vec<u8>,
}

impl Succession {
    /// Signs, with `old`, the statement that `new` replaces it.
    pub fn sign(old: &PrivateKey, new: &PublicKey) -> Result<Succession> {
        Ok(Succession {
            old: old.public(),
            signature: old.0.sign(&[SUCCESSION_CONTEXT, &new.0].concat())?,
        })
    }

    /// The id of the old key, if the signature is valid and names `new` as the successor.
    pub fn verify(&self, new: &PublicKey) -> Option<Serial> {
        let message = [SUCCESSION_CONTEXT, &new.0].concat();
        webpki::ring::ECDSA_P256_SHA256
            .verify_signature(self.old.der_bytes(), &message, &self.signature)
            .ok()?;
        Some(self.old.id())
    }
}

/// A public key, encoded as in a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicKey(pub(crate) Vec<u8>);

impl PublicKey {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> std::result::Result<PublicKey, String> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
        Ok(PublicKey(parsed.subject_public_key_info().to_vec()))
    }

    /// The key's hash. It is the serial number of every certificate for this key, so one revocation ends them all.
    pub fn id(&self) -> Serial {
        let mut hash = *blake3::hash(&self.0).as_bytes();
        // The top bits 01 make the serial number positive, and of full length.
        hash[0] = hash[0] & 0x3f | 0x40;
        Serial::of_bytes(&hash[..SERIAL_BYTES])
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0[self.0.len().saturating_sub(POINT_BYTES)..]
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}
