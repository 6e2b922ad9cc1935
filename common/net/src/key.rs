//! A machine's own key, which it draws itself and keeps through all its certificates.

use std::path::Path;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use rustls_pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use webpki::EndEntityCert;

use crate::{Result, Serial, pki};

/// The length of an uncompressed point of P-256, with which such a key ends.
const POINT_BYTES: usize = 65;
/// The most that X.509 allows.
const SERIAL_BYTES: usize = 20;

/// A private key.
pub struct PrivateKey(KeyPair);

impl PrivateKey {
    /// Draws a new one.
    pub fn generate() -> Result<PrivateKey> {
        pki::new_key().map(PrivateKey)
    }

    /// Reads a PEM file.
    pub fn load(path: &Path) -> Result<PrivateKey> {
        KeyPair::from_pem(&pki::read_text(path)?).map(PrivateKey).map_err(|error| pki::bad(path, error.to_string()))
    }

    /// The text of such a file.
    pub fn pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The part that others may know.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.subject_public_key_info())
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

    /// Its hash. That is the serial number of each certificate that is issued for it, so one revocation ends them all.
    pub fn id(&self) -> Serial {
        let mut hash = *blake3::hash(&self.0).as_bytes();
        // Positive, and of full length.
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
