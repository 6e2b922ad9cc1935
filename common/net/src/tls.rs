//! TLS 1.3, both sides verified against the cluster's authority only.
//!
//! A *member* is a node or a client with a certificate of that authority. The same configurations secure QUIC, the
//! *tunnel* that carries QUIC over TCP where UDP is blocked, and the HTTPS of a node's console.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig,
    SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    client::{Resumption, WebPkiServerVerifier, verify_server_name},
    crypto::CryptoProvider,
    server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    Error, Result,
    pki::{Identity, PeerName, Role},
    trust::{CertificateStatus, Trust},
};

/// The newest dialect (set of messages) that this program speaks. Each side offers all its dialects in the handshake,
/// so agreeing on the highest common one costs no round trip.
pub const NEWEST_DIALECT: u16 = 9;
/// The dialect of the previous release. Programs that are older than that fail in the handshake.
pub const PREVIOUS_DIALECT: u16 = 8;

const ALPN: &[u8] = b"globalfs/";
const TUNNEL_ALPN: &[u8] = b"globalfs-tunnel/1";

/// The ALPN names, highest first: the acceptor picks the first that the peer also offers.
fn dialects(newest: u16) -> Vec<Vec<u8>> {
    (PREVIOUS_DIALECT..=newest)
        .rev()
        .map(|dialect| [ALPN, dialect.to_string().as_bytes()].concat())
        .collect()
}

/// The dialect of a connection, from the ALPN name that the handshake has agreed on. QUIC has no handshake without
/// one.
pub(crate) fn dialect(agreed: Option<&[u8]>) -> u16 {
    let number = agreed.and_then(|agreed| std::str::from_utf8(agreed.strip_prefix(ALPN)?).ok()?.parse().ok());
    number.unwrap_or(PREVIOUS_DIALECT)
}

/// Why a handshake has failed, in words for an operator.
pub(crate) fn handshake_problem(error: &quinn::ConnectionError) -> String {
    let no_common_dialect = quinn::TransportErrorCode::crypto(AlertDescription::NoApplicationProtocol.into());
    match error {
        quinn::ConnectionError::ConnectionClosed(close) if close.error_code == no_common_dialect => {
            "its release of globalfs is too far from this one to work with it: install the same release on both machines"
                .into()
        }
        _ => error.to_string(),
    }
}

pub(crate) fn client(identity: &Identity, newest_dialect: u16) -> Result<QuicClientConfig> {
    QuicClientConfig::try_from(client_config(identity, dialects(newest_dialect))?)
        .map_err(|error| Error::Invalid(error.to_string()))
}

pub(crate) fn tunnel_connector(identity: &Identity) -> Result<TlsConnector> {
    Ok(Arc::new(client_config(identity, vec![TUNNEL_ALPN.into()])?).into())
}

pub(crate) fn tunnel_acceptor(identity: &Identity) -> Result<TlsAcceptor> {
    Ok(Arc::new(server_config(identity, vec![TUNNEL_ALPN.into()])?).into())
}

fn client_config(identity: &Identity, protocols: Vec<Vec<u8>>) -> Result<ClientConfig> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(MemberVerifier::new(&identity.trust)?))
        .with_client_auth_cert(identity.chain.clone(), identity.key.clone_key())?;
    config.alpn_protocols = protocols;
    // Every connection is verified afresh: no tickets, no early data.
    config.resumption = Resumption::disabled();
    Ok(config)
}

pub(crate) fn server(identity: &Identity, newest_dialect: u16) -> Result<QuicServerConfig> {
    QuicServerConfig::try_from(server_config(identity, dialects(newest_dialect))?)
        .map_err(|error| Error::Invalid(error.to_string()))
}

/// Secures a browser's connection to a node. The browser needs a certificate of the cluster that is not revoked.
pub async fn accept_https(
    identity: &Identity,
    stream: TcpStream,
) -> Result<impl AsyncRead + AsyncWrite + Unpin + use<>> {
    let acceptor = TlsAcceptor::from(Arc::new(server_config(identity, vec![b"http/1.1".to_vec()])?));
    let secured = acceptor
        .accept(stream)
        .await
        .map_err(|error| Error::Lost(error.to_string()))?;
    let chain = secured.get_ref().1.peer_certificates().unwrap_or_default();
    identity
        .denylist
        .check(chain, quinn::Side::Server)
        .map_err(|refusal| Error::Refused(refusal.to_string()))?;
    if !chain.first().is_some_and(|first| {
        crate::pki::verified_name(first).is_ok_and(|(peer, _)| matches!(peer.role, Role::Node | Role::Client))
    }) {
        return Err(Error::Refused(
            "the certificate of a tenant or a token does not open the console".into(),
        ));
    }
    match standing(&identity.trust, chain)? {
        CertificateStatus::Valid => Ok(secured),
        _ => Err(Error::Invalid("the browser's certificate is revoked".into())),
    }
}

fn server_config(identity: &Identity, protocols: Vec<Vec<u8>>) -> Result<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(client_verifier(&identity.trust)?)
        .with_single_cert(identity.chain.clone(), identity.key.clone_key())?;
    config.alpn_protocols = protocols;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Checks this process's own credentials as a peer would. Fails if the key does not fit the certificate, or if the
/// certificate is from another authority, has expired or has the wrong key usage.
pub(crate) fn check_identity(identity: &Identity) -> Result<()> {
    let provider = provider();
    CertifiedKey::from_der(identity.chain.clone(), identity.key.clone_key(), &provider)?.keys_match()?;
    let (first, rest) = identity
        .chain
        .split_first()
        .ok_or_else(|| Error::Invalid("no certificate".into()))?;
    let now = UnixTime::now();
    client_verifier(&identity.trust)?.verify_client_cert(first, rest, now)?;
    if identity.peer_name().role == Role::Node {
        let name = ServerName::try_from(identity.peer_name().to_string())
            .map_err(|error| Error::Invalid(error.to_string()))?;
        node_verifier(&identity.trust)?.verify_server_cert(first, rest, &name, &[], now)?;
    }
    Ok(())
}

/// The status of a certificate chain under `trust`.
pub(crate) fn standing(trust: &Trust, chain: &[CertificateDer<'static>]) -> Result<CertificateStatus> {
    let (first, rest) = chain
        .split_first()
        .ok_or_else(|| Error::Invalid("no certificate".into()))?;
    if trust.check(first).is_err() {
        return Ok(CertificateStatus::Revoked);
    }
    match client_verifier(trust)?.verify_client_cert(first, rest, UnixTime::now()) {
        Ok(_) => Ok(CertificateStatus::Valid),
        Err(rustls::Error::InvalidCertificate(
            CertificateError::Expired
            | CertificateError::ExpiredContext { .. }
            | CertificateError::NotValidYet
            | CertificateError::NotValidYetContext { .. },
        )) => Ok(CertificateStatus::Expired),
        Err(_) => Ok(CertificateStatus::Unknown),
    }
}

/// Verifies the member that was dialled: a node, or a client that shares its cache.
///
/// Clients' certificates lack the key usage of servers, and certificates that were already issued must stay usable. So
/// a client that was dialled by its name is verified with the rules for TLS clients, and its name is checked
/// separately. It never passes for a node, because the role is part of the name.
#[derive(Debug)]
struct MemberVerifier {
    of_nodes: Arc<WebPkiServerVerifier>,
    of_clients: Arc<dyn ClientCertVerifier>,
}

impl MemberVerifier {
    fn new(trust: &Trust) -> Result<MemberVerifier> {
        Ok(MemberVerifier {
            of_nodes: node_verifier(trust)?,
            of_clients: client_verifier(trust)?,
        })
    }
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        dialled: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if !dialled
            .to_str()
            .parse()
            .is_ok_and(|peer: PeerName| peer.role == Role::Client)
        {
            return self
                .of_nodes
                .verify_server_cert(certificate, issuers, dialled, ocsp, now);
        }

        self.of_clients.verify_client_cert(certificate, issuers, now)?;
        verify_server_name(&ParsedCertificate::try_from(certificate)?, dialled)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.of_nodes.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.of_nodes.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.of_nodes.supported_verify_schemes()
    }
}

fn node_verifier(trust: &Trust) -> Result<Arc<WebPkiServerVerifier>> {
    WebPkiServerVerifier::builder_with_provider(Arc::new(roots(trust)?), provider())
        .build()
        .map_err(|error| Error::Invalid(error.to_string()))
}

fn client_verifier(trust: &Trust) -> Result<Arc<dyn ClientCertVerifier>> {
    WebPkiClientVerifier::builder_with_provider(Arc::new(roots(trust)?), provider())
        .build()
        .map_err(|error| Error::Invalid(error.to_string()))
}

fn roots(trust: &Trust) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    for authority in &trust.authorities {
        roots.add(authority.clone())?;
    }
    Ok(roots)
}

/// The cryptography provider. It is passed to rustls explicitly, so the process's default provider does not matter.
#[expect(
    deprecated,
    reason = "post-quantum key exchange would cost each connection another packet"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_this_release_and_the_previous_one_are_offered() {
        let offered = dialects(NEWEST_DIALECT);
        assert_eq!(offered, [b"globalfs/9", b"globalfs/8"]);

        let numbers: Vec<u16> = offered.iter().map(|name| dialect(Some(name))).collect();
        assert_eq!(numbers, [NEWEST_DIALECT, PREVIOUS_DIALECT]);
    }
}
