//! The TLS certificate that S3 clients see. It is separate from the cluster's own certificates.

use std::path::PathBuf;
use std::sync::Arc;

use cluster::error::{ErrorKind, OrKind, Result};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

/// Two PEM files.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificate, followed by its chain.
    pub certificate: PathBuf,
    /// Its private key, without a passphrase.
    pub key: PathBuf,
}

#[derive(Clone)]
pub(super) struct Tls {
    /// Kept so that a reload can tell whether the certificate has changed.
    pub(super) chain: Arc<[CertificateDer<'static>]>,
    pub(super) acceptor: TlsAcceptor,
}

impl TlsFiles {
    pub(super) fn load(&self) -> Result<Tls> {
        let (certificate_file, key_file) = (self.certificate.display(), self.key.display());
        let chain: Vec<_> = CertificateDer::pem_file_iter(&self.certificate)
            .and_then(Iterator::collect)
            .or_kind_with(ErrorKind::Config, || {
                format!("{certificate_file} must have a certificate in PEM format")
            })?;
        let key = PrivateKeyDer::from_pem_file(&self.key).or_kind_with(ErrorKind::Config, || {
            format!("{key_file} must have a private key in PEM format, without a passphrase")
        })?;
        #[expect(deprecated, reason = "one provider for all connections: see `net`")]
        let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain.clone(), key)
            .or_kind_with(ErrorKind::Config, || {
                format!("{certificate_file} must have the PEM certificate for the key in {key_file}")
            })?;
        Ok(Tls {
            chain: chain.into(),
            acceptor: Arc::new(config).into(),
        })
    }
}
