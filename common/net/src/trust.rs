//! A cluster's trust store: its authorities and its revoked certificates.
//!
//! `ca.crt` holds the authorities' certificates. The hash of the first authority identifies the cluster for ever: it is
//! stored in the nodes' data and begins every channel. The hash is implicit while that certificate is first in the
//! file, as in all files of the first release. Once that authority is removed, a line outside the certificates records
//! it. The file `revoked`, beside `ca.crt`, lists one serial number per line.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use webpki::{EndEntityCert, KeyUsage};

use crate::{
    Error, Result,
    pki::{self, Fingerprint, bad, file_error},
};

/// Prefix of the line in `ca.crt` that records the cluster's fingerprint.
const CLUSTER_LINE: &str = "globalfs-cluster ";
/// The file beside `ca.crt` that lists revoked certificates.
const REVOKED: &str = "revoked";
const REVOKED_HEAD: &str = "# Revoked certificates: serial number, holder.\n";

/// A certificate's serial number, as `openssl x509 -serial` shows it, too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Serial(pub(crate) Vec<u8>);

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Serial {
    type Err = Error;

    /// Upper case and colons between the bytes are fine.
    fn from_str(text: &str) -> Result<Self> {
        let digits: String = text.chars().filter(|c| *c != ':').collect();
        let wrong = || {
            Error::Invalid(format!(
                "{text:?} is not a serial number: expected an even number of hexadecimal digits"
            ))
        };
        let is_one =
            !digits.is_empty() && digits.len().is_multiple_of(2) && digits.bytes().all(|c| c.is_ascii_hexdigit());
        if !is_one {
            return Err(wrong());
        }
        let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).map_err(|_| wrong());
        let bytes = (0..digits.len()).step_by(2).map(byte).collect::<Result<Vec<u8>>>()?;
        Ok(Serial::of_bytes(&bytes))
    }
}

impl Serial {
    /// Strips leading zeros, which DER uses to mark a number as non-negative.
    pub(crate) fn of_bytes(bytes: &[u8]) -> Serial {
        let zeros = bytes
            .iter()
            .take_while(|byte| **byte == 0)
            .count()
            .min(bytes.len().saturating_sub(1));
        Serial(bytes[zeros..].to_vec())
    }
}

/// A certificate's serial number and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The serial number.
    pub serial: Serial,
    /// End of validity, in seconds since 1970.
    pub expires_unix_s: u64,
}

impl CertificateInfo {
    /// Parses a certificate; the error says what is wrong with it.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> std::result::Result<CertificateInfo, String> {
        let parsed = EndEntityCert::try_from(certificate).map_err(|error| error.to_string())?;
        // webpki reveals the expiry only in an error, so verify at a time far in the future.
        let late = UnixTime::since_unix_epoch(Duration::from_secs(u64::from(u32::MAX) * 50));
        let asked = parsed.verify_for_usage(
            webpki::ALL_VERIFICATION_ALGS,
            &[],
            &[],
            late,
            KeyUsage::client_auth(),
            None,
            None,
        );
        let Err(webpki::Error::CertExpired { not_after, .. }) = asked else {
            return Err("cannot determine the certificate's expiry date".into());
        };
        Ok(CertificateInfo {
            serial: Serial::of_bytes(parsed.serial()),
            expires_unix_s: not_after.as_secs(),
        })
    }
}

/// The status of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum CertificateStatus {
    /// The certificate is trusted.
    Valid,
    /// The certificate has been revoked.
    Revoked,
    /// The certificate has expired or is not yet valid.
    Expired,
    /// No trusted authority has issued the certificate.
    #[strum(serialize = "issued by an untrusted authority")]
    Unknown,
}

/// The authorities that a cluster's members trust, and the certificates that were revoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trust {
    cluster: String,
    fingerprint: Fingerprint,
    pub(crate) authorities: Vec<CertificateDer<'static>>,
    /// Revoked serial numbers, each with a note on its holder.
    revoked: BTreeMap<Serial, String>,
}

impl Trust {
    /// The trust store of a new cluster with this one authority.
    pub(crate) fn founding(cluster: &str, authority: CertificateDer<'static>) -> Trust {
        let fingerprint = Fingerprint::of(&authority);
        Trust {
            cluster: cluster.into(),
            fingerprint,
            authorities: vec![authority],
            revoked: BTreeMap::new(),
        }
    }

    /// Reads `ca.crt` and the revocation list beside it.
    pub fn load(ca: &Path) -> Result<Trust> {
        let text = pki::read_text(ca)?;
        let authorities = CertificateDer::pem_slice_iter(text.as_bytes())
            .collect::<std::result::Result<Vec<_>, _>>()
            .map_err(|error| bad(ca, error.to_string()))?;
        let first = authorities
            .first()
            .ok_or_else(|| bad(ca, "contains no certificate".into()))?;
        let cluster = pki::cluster_of(first).map_err(|problem| bad(ca, problem))?;
        for authority in &authorities {
            match pki::cluster_of(authority) {
                Ok(other) if other == cluster => {}
                Ok(other) => {
                    return Err(bad(
                        ca,
                        format!("contains authorities of two clusters, {cluster:?} and {other:?}"),
                    ));
                }
                Err(problem) => return Err(bad(ca, problem)),
            }
        }
        let said = text.lines().find_map(|line| line.strip_prefix(CLUSTER_LINE));
        let fingerprint = match said {
            Some(hash) => hash.trim().parse().map_err(|problem| bad(ca, problem))?,
            None => Fingerprint::of(first),
        };
        let revoked = read_revoked(&ca.with_file_name(REVOKED))?;
        Ok(Trust {
            cluster,
            fingerprint,
            authorities,
            revoked,
        })
    }

    /// Writes `ca.crt`, through a rename.
    pub fn save_authorities(&self, ca: &Path) -> Result<()> {
        let mut text = String::new();
        if self.authorities.first().map(Fingerprint::of) != Some(self.fingerprint) {
            text = format!("{CLUSTER_LINE}{}\n", self.fingerprint);
        }
        for authority in &self.authorities {
            text.push_str(&pki::pem_of(authority));
        }
        pki::replace(ca, text.as_bytes(), 0o644)
    }

    /// Writes the revocation list beside `ca.crt`, through a rename. Returns its path.
    pub fn save_revoked(&self, ca: &Path) -> Result<PathBuf> {
        let path = ca.with_file_name(REVOKED);
        let lines = self
            .revoked
            .iter()
            .map(|(serial, whose)| format!("{serial} {whose}").trim_end().to_owned() + "\n");
        pki::replace(
            &path,
            (REVOKED_HEAD.to_owned() + &lines.collect::<String>()).as_bytes(),
            0o644,
        )?;
        Ok(path)
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The fingerprint that identifies the cluster. It stays the same when authorities change.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The authorities, by the hashes of their certificates, the oldest first.
    pub fn authorities(&self) -> Result<Vec<(Fingerprint, CertificateInfo)>> {
        let facts = |authority: &CertificateDer<'static>| {
            CertificateInfo::of(authority).map(|facts| (Fingerprint::of(authority), facts))
        };
        self.authorities
            .iter()
            .map(facts)
            .collect::<std::result::Result<_, _>>()
            .map_err(Error::Invalid)
    }

    /// Stops trusting an authority. Fails for the last one.
    pub fn drop_authority(&mut self, authority: Fingerprint) -> Result<()> {
        let is_it = |known: &CertificateDer<'_>| Fingerprint::of(known) == authority;
        if !self.authorities.iter().any(is_it) {
            return Err(Error::Invalid(format!("there is no authority {authority}")));
        }
        if self.authorities.len() == 1 {
            return Err(Error::Invalid(
                "cannot remove the only authority: no certificate would be trusted any more".into(),
            ));
        }
        self.authorities.retain(|known| !is_it(known));
        Ok(())
    }

    /// Revokes a certificate. False if it was already revoked.
    pub fn revoke(&mut self, serial: Serial, whose: &str) -> bool {
        self.revoked.insert(serial, whose.replace('\n', " ")).is_none()
    }

    /// The revoked serial numbers.
    pub fn revoked(&self) -> impl Iterator<Item = &Serial> {
        self.revoked.keys()
    }

    /// Whether a certificate has been revoked.
    pub fn is_revoked(&self, serial: &Serial) -> bool {
        self.revoked.contains_key(serial)
    }

    /// Refuses a certificate that was revoked.
    pub(crate) fn check(&self, certificate: &CertificateDer<'_>) -> std::result::Result<(), String> {
        // Most clusters have revoked none.
        if self.revoked.is_empty() {
            return Ok(());
        }
        let CertificateInfo { serial, .. } = CertificateInfo::of(certificate)?;
        if self.is_revoked(&serial) {
            Err(format!("the certificate {serial} was revoked"))
        } else {
            Ok(())
        }
    }
}

fn read_revoked(path: &Path) -> Result<BTreeMap<Serial, String>> {
    let text = match fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeMap::new()),
        Err(source) => return Err(file_error(path, source)),
    };
    let mut revoked = BTreeMap::new();
    for (at, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (serial, whose) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let serial = serial
            .parse()
            .map_err(|error: Error| bad(path, format!("line {}: {error}", at + 1)))?;
        revoked.insert(serial, whose.trim().to_owned());
    }
    Ok(revoked)
}
