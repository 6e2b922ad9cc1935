//! The cluster's authority and the certificates of nodes and clients.
//!
//! A certificate names exactly one role and name as a DNS name (`node.us-1.globalfs`, `client.laptop.globalfs`)
//! and its cluster as a URI (`globalfs:cluster/NAME`). Only nodes' certificates have the key usage of servers.

use std::{
    fmt,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    str::FromStr,
    time::{SystemTime, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData, SanType,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use webpki::EndEntityCert;

use crate::{
    Denylist, Error, PublicKey, Result,
    trust::{CertificateInfo, CertificateStatus, Trust},
};

const DOMAIN: &str = "globalfs";
const CLUSTER_URI: &str = "globalfs:cluster/";
/// A DNS label holds 63 characters.
pub const NAME_LEN_MAX: usize = 63;
const CA_YEARS: i32 = 30;
/// The life of a member's certificate.
pub const CERTIFICATE_YEARS: i32 = 20;
/// Every certificate is valid from this year, which precedes the first release, whatever the issuer's clock says.
const VALID_FROM_YEAR: i32 = 2020;
/// Certificate and key files are a few KiB; a wrong path must not read a disk image into memory.
const PEM_BYTES_MAX: u64 = 256 << 10;

/// What a certificate entitles its holder to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase")]
pub enum Role {
    /// A process that hosts replicas; accepts connections.
    Node,
    /// A mount or a tool. It accepts connections only if it shares its cache.
    Client,
    /// A client with limited rights. Older releases cannot parse its name, so they never take it for another role.
    Tenant,
    /// The holder of a token, who may only ask to join.
    Joiner,
}

/// A verified role and name, written `node.us-1.globalfs`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerName {
    /// The role.
    pub role: Role,
    /// One DNS label.
    pub name: String,
}

impl PeerName {
    /// Name of a node.
    pub fn node(name: impl Into<String>) -> Self {
        PeerName {
            role: Role::Node,
            name: name.into(),
        }
    }

    /// Name of a client.
    pub fn client(name: impl Into<String>) -> Self {
        PeerName {
            role: Role::Client,
            name: name.into(),
        }
    }
}

impl fmt::Display for PeerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{DOMAIN}", self.role, self.name)
    }
}

impl FromStr for PeerName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut parts = text.splitn(3, '.');
        let Some(Ok(role)) = parts.next().map(Role::from_str) else {
            return Err(Error::Invalid(format!("{text:?} names no node, client or tenant")));
        };
        let (Some(name), Some(DOMAIN)) = (parts.next(), parts.next()) else {
            return Err(Error::Invalid(format!(
                "{text:?} is not of the form {role}.NAME.{DOMAIN}"
            )));
        };
        check_name(name)?;
        Ok(PeerName {
            role,
            name: name.into(),
        })
    }
}

/// Checks that a cluster's, node's or client's name is one lower-case DNS label.
pub fn check_name(name: &str) -> Result<()> {
    let label = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    if name.is_empty() || name.len() > NAME_LEN_MAX {
        return Err(Error::Invalid(format!(
            "name {name:?}: 1 to {NAME_LEN_MAX} characters are allowed"
        )));
    }
    if !name.chars().all(label) || name.starts_with('-') || name.ends_with('-') {
        return Err(Error::Invalid(format!(
            "name {name:?}: only lower-case letters, digits and inner hyphens are allowed"
        )));
    }
    Ok(())
}

/// Hash of an authority's certificate. That of a cluster's first authority identifies the cluster for ever.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fingerprint(pub [u8; 32]);

impl Fingerprint {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Self {
        Fingerprint(*blake3::hash(certificate).as_bytes())
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Fingerprint {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let wrong = || format!("{text:?} is not a fingerprint: expected 64 hexadecimal digits");
        let mut bytes = [0; 32];
        if text.len() != 2 * bytes.len() || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(wrong());
        }
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).map_err(|_| wrong())?;
        }
        Ok(Fingerprint(bytes))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// A cluster's certificate authority with its private key. Needed to issue, not to run.
pub struct ClusterCa {
    trust: Trust,
    key: KeyPair,
}

/// rcgen's default is P-384, for which ring has no fast code: its handshakes would dominate the time of short commands.
pub(crate) fn new_key() -> Result<KeyPair> {
    Ok(KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?)
}

impl ClusterCa {
    /// Makes a new authority for the cluster of that name.
    pub fn create(cluster: &str) -> Result<Self> {
        check_name(cluster)?;
        let key = new_key()?;
        let certificate = ca_params(cluster)?.self_signed(&key)?;
        Ok(ClusterCa {
            trust: Trust::founding(cluster, certificate.der().clone()),
            key,
        })
    }

    /// Makes an additional authority for a cluster. Members trust it once they have loaded its [`ClusterCa::trust`].
    pub fn succeed(mut trust: Trust) -> Result<Self> {
        let key = new_key()?;
        trust
            .authorities
            .push(ca_params(trust.cluster())?.self_signed(&key)?.der().clone());
        Ok(ClusterCa { trust, key })
    }

    /// Reads an authority: its key, and the file of trusted certificates, which must include its own.
    pub fn load(certificate: &Path, key: &Path) -> Result<Self> {
        let trust = Trust::load(certificate)?;
        let key_pair = KeyPair::from_pem(&read_text(key)?).map_err(|error| bad(key, error.to_string()))?;
        let mut is_among = false;
        for authority in &trust.authorities {
            let holder = EndEntityCert::try_from(authority).map_err(|error| bad(certificate, error.to_string()))?;
            if holder.valid_dns_names().next().is_some() {
                return Err(bad(
                    certificate,
                    "is a member's certificate, not the authority's".into(),
                ));
            }
            is_among |= holder.subject_public_key_info().as_ref() == key_pair.subject_public_key_info();
        }
        if !is_among {
            return Err(bad(key, format!("does not belong to {}", certificate.display())));
        }
        Ok(ClusterCa { trust, key: key_pair })
    }

    /// Writes both files; the key with mode 0600. Neither may exist already: a second authority on top of
    /// the first would lock every member out.
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<()> {
        write_new(key, self.key.serialize_pem().as_bytes(), 0o600)?;
        let authorities: String = self.trust.authorities.iter().map(pem_of).collect();
        write_new(certificate, authorities.as_bytes(), 0o644)
    }

    /// Writes the key in place of an earlier authority's, through a rename.
    pub fn replace_key(&self, key: &Path) -> Result<()> {
        replace(key, self.key.serialize_pem().as_bytes(), 0o600)
    }

    /// Issues a certificate for a key that stays on its machine, and returns it as PEM.
    pub fn certify(&self, peer: &PeerName, key: &PublicKey) -> Result<String> {
        Ok(self.sign(peer, key)?.pem())
    }

    fn sign(&self, peer: &PeerName, key: &PublicKey) -> Result<rcgen::Certificate> {
        check_name(&peer.name)?;
        if key.subject_public_key_info() != key.0 {
            return Err(Error::Invalid(format!("the key of {peer} is not an ECDSA P-256 key")));
        }

        let mut params = member_params(self.cluster(), peer)?;
        params.serial_number = Some(key.id().0.into());
        Ok(params.signed_by(key, &Issuer::new(ca_params(self.cluster())?, &self.key))?)
    }

    /// Issues a certificate with a new key.
    pub fn issue(&self, role: Role, name: &str) -> Result<Identity> {
        let peer = PeerName {
            role,
            name: name.into(),
        };
        let key = new_key()?;
        let certificate = self.sign(&peer, &PublicKey(key.subject_public_key_info()))?;
        Ok(Identity {
            peer,
            chain: vec![certificate.der().clone()],
            key: PrivateKeyDer::Pkcs8(key.serialize_der().into()),
            trust: self.trust.clone(),
            denylist: Denylist::default(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        self.trust.cluster()
    }

    /// The fingerprint that identifies the cluster.
    pub fn fingerprint(&self) -> Fingerprint {
        self.trust.fingerprint()
    }

    /// The cluster's trust store, which includes this authority.
    pub fn trust(&self) -> &Trust {
        &self.trust
    }
}

/// One member's credentials: its certificate, its key and the authorities that it trusts.
pub struct Identity {
    peer: PeerName,
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) trust: Trust,
    pub(crate) denylist: Denylist,
    certificate_pem: String,
    key_pem: String,
}

impl Identity {
    /// Reads the three PEM files. Errors name the file and what is wrong with it.
    pub fn load(certificate: &Path, key: &Path, ca: &Path) -> Result<Self> {
        let certificate_pem = read_text(certificate)?;
        let key_pem = read_text(key)?;
        let trust = Trust::load(ca)?;
        let chain = CertificateDer::pem_slice_iter(certificate_pem.as_bytes())
            .collect::<std::result::Result<Vec<_>, _>>()
            .map_err(|error| bad(certificate, error.to_string()))?;
        let first = chain
            .first()
            .ok_or_else(|| bad(certificate, "contains no certificate".into()))?;
        let (peer, cluster) = verified_name(first).map_err(|problem| bad(certificate, problem))?;
        if cluster != trust.cluster() {
            let problem = format!(
                "belongs to cluster {cluster:?}, but {} belongs to {:?}",
                ca.display(),
                trust.cluster()
            );
            return Err(bad(certificate, problem));
        }
        trust.check(first).map_err(|problem| bad(certificate, problem))?;
        let identity = Identity {
            peer,
            key: PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|error| bad(key, error.to_string()))?,
            chain,
            trust,
            denylist: Denylist::default(),
            certificate_pem,
            key_pem,
        };
        crate::tls::check_identity(&identity).map_err(|error| bad(certificate, error.to_string()))?;
        Ok(identity)
    }

    /// Has the endpoints that are bound with this identity also refuse the peers on `denylist`.
    #[must_use]
    pub fn with_denylist(self, denylist: Denylist) -> Self {
        Identity { denylist, ..self }
    }

    /// Writes certificate and key; the key with mode 0600, through a rename, replacing what was there.
    pub fn save(&self, certificate: &Path, key: &Path) -> Result<()> {
        replace(key, self.key_pem.as_bytes(), 0o600)?;
        replace(certificate, self.certificate_pem.as_bytes(), 0o644)
    }

    /// The certificate and its private key, as their files have them.
    pub fn pem(&self) -> (&str, &str) {
        (&self.certificate_pem, &self.key_pem)
    }

    /// Role and name in the certificate.
    pub fn peer_name(&self) -> &PeerName {
        &self.peer
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        self.trust.cluster()
    }

    /// The fingerprint that identifies the cluster.
    pub fn fingerprint(&self) -> Fingerprint {
        self.trust.fingerprint()
    }

    /// Serial number and expiry of the certificate.
    pub fn facts(&self) -> Result<CertificateInfo> {
        let first = self
            .chain
            .first()
            .ok_or_else(|| Error::Invalid("no certificate".into()))?;
        CertificateInfo::of(first).map_err(Error::Invalid)
    }
}

impl Clone for Identity {
    fn clone(&self) -> Self {
        Identity {
            peer: self.peer.clone(),
            chain: self.chain.clone(),
            key: self.key.clone_key(),
            trust: self.trust.clone(),
            denylist: self.denylist.clone(),
            certificate_pem: self.certificate_pem.clone(),
            key_pem: self.key_pem.clone(),
        }
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({}, cluster {})", self.peer, self.cluster())
    }
}

/// Role, name and cluster in a certificate whose chain has been verified already.
pub(crate) fn verified_name(certificate: &CertificateDer<'_>) -> std::result::Result<(PeerName, String), String> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
    let mut names = parsed.valid_dns_names();
    let (Some(name), None) = (names.next(), names.next()) else {
        return Err("the certificate must name exactly one member".into());
    };
    let peer = name.parse().map_err(|error: Error| error.to_string())?;
    Ok((peer, cluster_of(certificate)?))
}

/// Reads a certificate's holder, serial number, expiry and status under `trust`. Needs no private key.
pub fn describe(path: &Path, trust: &Trust) -> Result<(PeerName, CertificateInfo, CertificateStatus)> {
    let certificate =
        CertificateDer::from_pem_slice(read_text(path)?.as_bytes()).map_err(|error| bad(path, error.to_string()))?;
    let (peer, _) = verified_name(&certificate).map_err(|problem| bad(path, problem))?;
    let facts = CertificateInfo::of(&certificate).map_err(|problem| bad(path, problem))?;
    Ok((peer, facts, crate::tls::standing(trust, &[certificate])?))
}

pub(crate) fn cluster_of(certificate: &CertificateDer<'_>) -> std::result::Result<String, String> {
    let parsed = EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
    let cluster = parsed
        .valid_uri_names()
        .find_map(|uri| uri.strip_prefix(CLUSTER_URI))
        .map(str::to_owned);
    cluster.ok_or_else(|| "not a certificate of a GlobalFS cluster".into())
}

fn ca_params(cluster: &str) -> Result<CertificateParams> {
    let mut params = base_params(cluster, &format!("GlobalFS authority of {cluster}"), CA_YEARS)?;
    // A path length of 0: the authority certifies members directly, and no intermediate authorities.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn member_params(cluster: &str, peer: &PeerName) -> Result<CertificateParams> {
    let mut params = base_params(cluster, &peer.to_string(), CERTIFICATE_YEARS)?;
    let dns = peer.to_string().try_into()?;
    params.subject_alt_names.push(SanType::DnsName(dns));
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match peer.role {
        Role::Node => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
        Role::Client | Role::Tenant | Role::Joiner => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn base_params(cluster: &str, common_name: &str, years: i32) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "GlobalFS");
    subject.push(DnType::OrganizationalUnitName, cluster);
    subject.push(DnType::CommonName, common_name);
    params.distinguished_name = subject;
    params.subject_alt_names = vec![SanType::URI(format!("{CLUSTER_URI}{cluster}").try_into()?)];
    // This clock may be years off, and the certificate must still be valid once it has been corrected.
    let seconds = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    // 31,556,952 seconds are an average Gregorian year.
    let year = 1970 + i32::try_from(seconds / 31_556_952).unwrap_or(60);
    params.not_before = rcgen::date_time_ymd(VALID_FROM_YEAR, 1, 1);
    params.not_after = rcgen::date_time_ymd(year.max(VALID_FROM_YEAR) + years, 1, 1);
    Ok(params)
}

/// Encodes a certificate as PEM.
pub(crate) fn pem_of(certificate: &CertificateDer<'static>) -> String {
    let lines = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new("CERTIFICATE", certificate.to_vec()), lines)
}

pub(crate) fn read_text(path: &Path) -> Result<String> {
    use std::io::Read;
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(PEM_BYTES_MAX).read_to_string(&mut text));
    read.map_err(|source| file_error(path, source)).map(|_| text)
}

fn write_new(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let write = || -> io::Result<()> {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
        // The umask may have taken bits off, and the file must have exactly `mode`.
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().map_err(|source| file_error(path, source))
}

/// Replaces a file atomically, by renaming a temporary file that has `mode` from the start.
pub(crate) fn replace(path: &Path, bytes: &[u8], mode: u32) -> Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{}.tmp", std::process::id()));
    let temporary = PathBuf::from(temporary);
    let _ = fs::remove_file(&temporary);
    write_new(&temporary, bytes, mode)?;
    fs::rename(&temporary, path).map_err(|source| {
        let _ = fs::remove_file(&temporary);
        file_error(path, source)
    })
}

pub(crate) fn file_error(path: &Path, source: io::Error) -> Error {
    Error::File {
        path: path.into(),
        source,
    }
}

pub(crate) fn bad(path: &Path, problem: String) -> Error {
    Error::BadFile {
        path: path.into(),
        problem,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn new_keys_use_p256_whatever_the_default_of_rcgen() {
        let authority = ClusterCa::create("test").unwrap();
        let member = KeyPair::from_pem(&authority.issue(Role::Client, "eu").unwrap().key_pem).unwrap();
        assert_eq!(
            [authority.key.algorithm(), member.algorithm()],
            [&rcgen::PKCS_ECDSA_P256_SHA256; 2]
        );
    }
}
