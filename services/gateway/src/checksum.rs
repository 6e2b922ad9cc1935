//! Computes and verifies the MD5 of a body, and the further checksums that S3 clients send in headers or trailers.
//!
//! An object from a multipart upload has one of two types of checksum. A *composite* one is the checksum of its parts'
//! checksums. A *full-object* one is that of its content, which only a CRC allows to compute from those of the parts.

use base64::prelude::{BASE64_STANDARD, Engine};
use crc_fast::CrcAlgorithm;
use hyper::HeaderMap;
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum as _, Md5};
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64nvme,
    Sha1,
    Sha256,
}

/// An algorithm, and its value in base64. A composite value ends in a hyphen and the number of parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum(pub Algorithm, pub String);

/// A mutable reference to an algorithm's field, in any of the types of `s3s` that have one field per algorithm.
macro_rules! field {
    ($holder:expr, $algorithm:expr) => {
        match $algorithm {
            $crate::checksum::Algorithm::Crc32 => &mut $holder.checksum_crc32,
            $crate::checksum::Algorithm::Crc32c => &mut $holder.checksum_crc32c,
            $crate::checksum::Algorithm::Crc64nvme => &mut $holder.checksum_crc64nvme,
            $crate::checksum::Algorithm::Sha1 => &mut $holder.checksum_sha1,
            $crate::checksum::Algorithm::Sha256 => &mut $holder.checksum_sha256,
        }
    };
}

/// Returns `$holder`, a value of such a type, with an optional [`Checksum`] put into its field.
macro_rules! with_checksum {
    ($checksum:expr, $holder:expr) => {{
        let mut holder = $holder;
        if let Some($crate::checksum::Checksum(algorithm, value)) = &$checksum {
            *$crate::checksum::field!(holder, algorithm) = Some(value.clone());
        }
        holder
    }};
}
pub(crate) use {field, with_checksum};

pub const HEADER_PREFIX: &str = "x-amz-checksum-";

impl Algorithm {
    pub const ALL: [Algorithm; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64nvme, Self::Sha1, Self::Sha256];

    pub fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    pub fn name(self) -> String {
        self.header()[HEADER_PREFIX.len()..].to_uppercase()
    }

    /// Accepts an algorithm's name or its header, in any case.
    pub fn parse(text: &str) -> Result<Algorithm> {
        let is_meant = |one: &Self| text.eq_ignore_ascii_case(one.header()) || text.eq_ignore_ascii_case(&one.name());
        match Self::ALL.into_iter().find(is_meant) {
            Some(algorithm) => Ok(algorithm),
            None => refuse!(
                NotImplemented,
                "the checksum {text:?} is not supported: use CRC32, CRC32C, CRC64NVME, SHA1 or SHA256"
            ),
        }
    }

    /// The CRC's parameters, and the length of its value in bytes. `None` if the algorithm is no CRC.
    pub fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            Self::Sha1 | Self::Sha256 => None,
        }
    }
}

impl Checksum {
    /// The checksum among a request's headers or trailers.
    pub fn sent_in(headers: &HeaderMap) -> Result<Option<Checksum>> {
        let mut sent = Algorithm::ALL.into_iter().filter_map(|algorithm| {
            Some(Checksum(
                algorithm,
                String::from_utf8_lossy(headers.get(algorithm.header())?.as_bytes()).into_owned(),
            ))
        });
        match (sent.next(), sent.next()) {
            (one, None) => Ok(one),
            _ => refuse!(InvalidRequest, "a request may have only one {HEADER_PREFIX} header"),
        }
    }

    /// S3's name for the type of the checksum.
    pub fn kind(&self) -> &'static str {
        if self.1.contains('-') {
            "COMPOSITE"
        } else {
            "FULL_OBJECT"
        }
    }

    /// The checksum of an object from the checksums and sizes of its parts. `None` if a part lacks this algorithm, or
    /// if a full-object checksum is asked of an algorithm that is no CRC.
    pub fn join(algorithm: Algorithm, is_composite: bool, parts: &[(Option<&Checksum>, u64)]) -> Option<Checksum> {
        let decode = |&(part, size): &(Option<&Checksum>, u64)| {
            Some((
                BASE64_STANDARD
                    .decode(&part.filter(|part| part.0 == algorithm)?.1)
                    .ok()?,
                size,
            ))
        };
        let digests: Vec<(Vec<u8>, u64)> = parts.iter().map(decode).collect::<Option<_>>()?;
        if is_composite {
            let mut hasher = Hasher::new(algorithm);
            digests.iter().for_each(|(digest, _)| hasher.update(digest));
            return Some(Checksum(algorithm, format!("{}-{}", hasher.finish().1, parts.len())));
        }

        let (crc, len) = algorithm.crc()?;
        let whole = digests
            .iter()
            .filter(|(_, size)| *size > 0)
            .fold(0, |before, (digest, size)| {
                let part = digest
                    .iter()
                    .take(len)
                    .fold(0, |value, byte| value << 8 | u64::from(*byte));
                crc_fast::checksum_combine(crc, before, part, *size)
            });
        Some(Checksum(
            algorithm,
            BASE64_STANDARD.encode(&whole.to_be_bytes()[8 - len..]),
        ))
    }
}

pub struct Hasher(Algorithm, Box<ChecksumHasher>);

impl Hasher {
    pub fn new(algorithm: Algorithm) -> Hasher {
        let mut state = Box::<ChecksumHasher>::default();
        match algorithm {
            Algorithm::Crc32 => state.crc32 = Some(Default::default()),
            Algorithm::Crc32c => state.crc32c = Some(Default::default()),
            Algorithm::Crc64nvme => state.crc64nvme = Some(Default::default()),
            Algorithm::Sha1 => state.sha1 = Some(Default::default()),
            Algorithm::Sha256 => state.sha256 = Some(Default::default()),
        }
        Hasher(algorithm, state)
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.1.update(bytes);
    }

    pub fn finish(self) -> Checksum {
        let mut all = self.1.finalize();
        Checksum(self.0, field!(all, self.0).take().unwrap_or_default())
    }
}

/// Compares a body with the MD5 and the checksum that its request states.
pub struct Verifier {
    md5: Md5,
    /// The decoded `Content-MD5`.
    sent_md5: Option<Vec<u8>>,
    hasher: Option<Hasher>,
    /// The checksum from the request's headers.
    sent: Option<Checksum>,
    /// The request has announced a checksum in a trailer.
    has_trailer: bool,
}

impl Verifier {
    /// `wanted` is computed if the request names no algorithm.
    pub fn new(headers: &HeaderMap, wanted: Option<Algorithm>) -> Result<Verifier> {
        let sent_md5 = headers
            .get("content-md5")
            .map(|value| BASE64_STANDARD.decode(value).unwrap_or_default());
        if sent_md5.as_ref().is_some_and(|digest| digest.len() != 16) {
            refuse!(InvalidDigest, "Content-MD5 must be 16 bytes in base64");
        }
        let trailer = headers
            .get("x-amz-trailer")
            .map(|name| Algorithm::parse(name.to_str().unwrap_or_default()));
        let (trailer, sent) = (trailer.transpose()?, Checksum::sent_in(headers)?);
        let hasher = trailer.or(sent.as_ref().map(|sent| sent.0)).or(wanted).map(Hasher::new);
        Ok(Verifier {
            md5: Md5::new(),
            sent_md5,
            hasher,
            sent,
            has_trailer: trailer.is_some(),
        })
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        if let Some(hasher) = &mut self.hasher {
            hasher.update(bytes);
        }
    }

    /// Fails on any mismatch. Otherwise returns the ETag, which is the MD5 in hexadecimal, and the checksum.
    pub fn finish(self, trailers: &HeaderMap) -> Result<(String, Option<Checksum>)> {
        let (md5, checksum, trailing) = (
            self.md5.finalize(),
            self.hasher.map(Hasher::finish),
            Checksum::sent_in(trailers)?,
        );
        if self.has_trailer && trailing.is_none() {
            refuse!(
                IncompleteBody,
                "the checksum that x-amz-trailer announces is missing, so nothing was changed"
            );
        }
        if self.sent_md5.is_some_and(|sent| sent != md5) {
            refuse!(
                BadDigest,
                "the body does not match Content-MD5, so nothing was changed: send it again"
            );
        }
        if let Some(wrong) = self
            .sent
            .iter()
            .chain(&trailing)
            .find(|sent| Some(*sent) != checksum.as_ref())
        {
            refuse!(
                BadDigest,
                "the body does not match {}, so nothing was changed: send it again",
                wrong.0.header()
            );
        }
        Ok((format!("{:032x}", u128::from_be_bytes(md5)), checksum))
    }
}

/// The ETag that S3 gives to an object with parts of these ETags: the MD5 of their MD5s, a hyphen, and their number.
pub fn etag_of_parts(etags: &[String]) -> String {
    let mut md5 = Md5::new();
    for etag in etags {
        md5.update(
            &u128::from_str_radix(etag.get(..32).unwrap_or_default(), 16)
                .unwrap_or_default()
                .to_be_bytes(),
        );
    }
    format!("{:032x}-{}", u128::from_be_bytes(md5.finalize()), etags.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(algorithm: Algorithm, bytes: &[u8]) -> Checksum {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    #[test]
    fn crcs_of_parts_join_to_that_of_the_whole() {
        assert_eq!(
            of(Algorithm::Crc32, b"123456789").1,
            BASE64_STANDARD.encode(0xcbf4_3926_u32.to_be_bytes())
        );
        for algorithm in Algorithm::ALL {
            let [first, empty, last] = ["1234", "", "56789"].map(|part| of(algorithm, part.as_bytes()));
            let joined = Checksum::join(
                algorithm,
                false,
                &[(Some(&first), 4), (Some(&empty), 0), (Some(&last), 5)],
            );
            assert_eq!(joined, algorithm.crc().map(|_| of(algorithm, b"123456789")));
            assert_eq!(Checksum::join(algorithm, true, &[(Some(&first), 4), (None, 5)]), None);
        }
    }
}
