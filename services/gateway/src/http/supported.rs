//! Refuses what `s3s` would otherwise ignore, or would take for another operation.

use hyper::header::{AUTHORIZATION, CONTENT_TYPE};
use hyper::{HeaderMap, Method, Uri};

use crate::checksum::{self, Algorithm};
use crate::error::{Result, refuse};
use crate::s3::{is_implemented, parameter, parameters};

const PRESIGNED_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// The prefixes of header names that ask for unsupported features. Each comes with the values that are accepted,
/// because they ask for nothing beyond what the gateway does.
const FEATURES: [(&str, &[&str]); 16] = [
    ("x-amz-acl", &["", "private", "bucket-owner-full-control"]),
    ("x-amz-bucket-object-lock-enabled", &["false"]),
    ("x-amz-copy-source-server-side-encryption", &[]),
    ("x-amz-expected-bucket-owner", &[]),
    ("x-amz-grant-", &[]),
    ("x-amz-if-match-initiated-time", &[]),
    ("x-amz-mfa", &[]),
    ("x-amz-object-lock-", &[]),
    ("x-amz-object-ownership", &["BucketOwnerEnforced"]),
    ("x-amz-optional-object-attributes", &["RestoreStatus"]),
    ("x-amz-rename-source", &[]),
    ("x-amz-server-side-encryption", &[]),
    ("x-amz-source-expected-bucket-owner", &[]),
    ("x-amz-storage-class", &["", "STANDARD"]),
    ("x-amz-website-redirect-location", &[]),
    ("x-amz-write-offset-bytes", &[]),
];

/// The parameters of a presigned URL, in lower case, with those that some SDKs always add.
const OF_SIGNATURES: [&str; 13] = [
    "x-amz-algorithm",
    "x-amz-checksum-crc32",
    "x-amz-checksum-mode",
    "x-amz-content-sha256",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-sdk-checksum-algorithm",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
    "x-amz-user-agent",
    "x-id",
];

pub fn is_of_signature(parameter: &str) -> bool {
    OF_SIGNATURES.iter().any(|known| parameter.eq_ignore_ascii_case(known))
}

/// Refuses form uploads, version 2 signatures, and presigned URLs with an invalid lifetime. This must run before `s3s`
/// looks at the request.
pub fn check_authentication(method: &Method, uri: &Uri, headers: &HeaderMap) -> Result {
    let has = |name, start: &str| {
        headers
            .get_all(name)
            .iter()
            .any(|value| value.as_bytes().to_ascii_lowercase().starts_with(start.as_bytes()))
    };
    if method == Method::POST && has(CONTENT_TYPE, "multipart/form-data") {
        refuse!(
            NotImplemented,
            "uploads by HTML forms are not supported: use a presigned PUT"
        );
    }
    if has(AUTHORIZATION, "aws ") || parameter(uri, "Signature").is_some() {
        refuse!(
            NotImplemented,
            "signatures of version 2 are not supported: use AWS4-HMAC-SHA256, which boto3 calls s3v4"
        );
    }
    if parameter(uri, "X-Amz-Expires").is_some_and(|seconds| !matches!(seconds.parse(), Ok(1..=PRESIGNED_SECONDS_MAX)))
    {
        refuse!(
            AccessDenied,
            "a presigned URL must expire after 1 to {PRESIGNED_SECONDS_MAX} seconds"
        );
    }
    Ok(())
}

/// Refuses the operations, headers and parameters that ask for features which the gateway lacks.
pub fn check_features(operation: &str, uri: &Uri, headers: &HeaderMap) -> Result {
    // `s3s` would first read and parse the request, and answer a mistake in it with 400.
    if !is_implemented(operation) {
        refuse!(NotImplemented, "the gateway lacks the operation {operation}");
    }

    for (name, value) in headers {
        let is_given = |harmless: &&str| value.as_bytes().eq_ignore_ascii_case(harmless.as_bytes());
        if FEATURES
            .iter()
            .any(|(start, harmless)| name.as_str().starts_with(start) && !harmless.iter().any(is_given))
        {
            refuse!(
                NotImplemented,
                "the gateway lacks the feature that the header {name} asks for: leave it out"
            );
        }
        if let Some(rest) = name.as_str().strip_prefix(checksum::HEADER_PREFIX)
            && !matches!(rest, "algorithm" | "mode" | "type")
        {
            Algorithm::parse(rest)?;
        }
    }

    // `s3s` routes to these operations all requests that match no other, so they accept only their known parameters:
    // `DELETE /bucket?new-feature` must not delete the bucket.
    let known: Option<&[&str]> = match operation {
        "PutObject" | "CopyObject" | "CreateBucket" | "DeleteBucket" => Some(&[]),
        "DeleteObject" => Some(&["versionId"]),
        "ListObjects" => Some(&["delimiter", "encoding-type", "marker", "max-keys", "prefix"]),
        _ => None,
    };
    for (name, value) in parameters(uri) {
        if operation == "ListBuckets" && name == "list-type" {
            refuse!(
                InvalidRequest,
                "the listing names no bucket: use path-style addresses, or give the gateway its name with --domain"
            );
        }
        if known.is_some_and(|known| !known.contains(&&*name)) && !is_of_signature(&name) {
            refuse!(
                NotImplemented,
                "the gateway lacks the feature that the parameter {name:?} asks for"
            );
        }
        if name == "versionId" {
            crate::s3::check_version(Some(&value))?;
        }
    }
    Ok(())
}
