//! Classifies the errors of buckets, and gives each a short reason and advice for the operator.

use std::sync::Arc;
use std::time::Duration;

use crate::ErrorClass;
use crate::error::Cause;

/// Longest explanation taken over from a bucket.
const REASON_LEN_MAX: usize = 300;

/// Error codes that concern the bucket or its address, not the object.
const MISCONFIGURED_CODES: [&str; 7] = [
    "NoSuchBucket",
    "ContainerNotFound",
    "InvalidBucketName",
    "PermanentRedirect",
    "AuthorizationHeaderMalformed",
    "IllegalLocationConstraintException",
    "MethodNotAllowed",
];

/// Error codes for denied access. Needed where the HTTP status says otherwise, and for one object of a bulk request.
const DENIED_CODES: [&str; 6] = [
    "AccessDenied",
    "AllAccessDisabled",
    "ExpiredToken",
    "ExpiredTokenException",
    "InvalidToken",
    "TokenRefreshRequired",
];

/// Error codes for credentials that the store does not accept for any object.
const CREDENTIAL_CODES: [&str; 7] = [
    "AuthenticationFailed",
    "AuthenticationRequired",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

/// Error codes for a full store, besides status 507.
const FULL_CODES: [&str; 2] = ["XMinioStorageFull", "InsufficientStorage"];
/// Error codes for an exceeded quota.
const QUOTA_CODES: [&str; 3] = ["QuotaExceeded", "XMinioAdminBucketQuotaExceeded", "BucketQuotaExceeded"];
/// Error codes for throttling, besides statuses 429 and 503.
const THROTTLED_CODES: [&str; 5] = [
    "SlowDown",
    "ServerBusy",
    "RequestLimitExceeded",
    "Throttling",
    "TooManyRequests",
];
/// Error codes for objects that were moved to an archive tier and cannot be read.
const ARCHIVED_CODES: [&str; 2] = ["InvalidObjectState", "BlobArchived"];
/// Appended to the reason of a failure with one of `ARCHIVED_CODES`.
pub(crate) const ARCHIVED: &str = " (the object was moved to an archive, perhaps by a lifecycle rule: restore it)";
/// Parts of the error codes for objects that may not be deleted yet.
const RETAINED_CODES: [&str; 3] = ["RetentionPolicyNotMet", "BlobImmutableDueTo", "ObjectUnderActiveHold"];
/// How rustls begins its reason for refusing a server.
pub(super) const BAD_CERTIFICATE: &str = "invalid peer certificate";

/// The category of a failed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// No answer, or a server error: a retry may succeed.
    Transient,
    /// As [`FailureKind::Transient`], and the link to the bucket is known to be cut: asking cost nothing.
    Unreachable,
    /// The object is not there.
    Missing,
    /// Access is denied.
    Denied,
    /// Access is denied but worked before. New keys and permissions take minutes to propagate, so a retry may succeed.
    Revoked,
    /// The bucket itself is not there, or is named, located or addressed wrongly.
    Misconfigured,
    /// The bucket is another region's or another cluster's.
    Foreign,
    /// The stored or returned data are not the expected ones.
    Corrupt,
    /// An object of that name is there already.
    Exists,
    /// The bucket has no room. Every put fails at once until space is freed.
    Full,
    /// As [`FailureKind::Full`], because of a quota.
    OverQuota,
}

impl FailureKind {
    pub(crate) fn class(self) -> ErrorClass {
        match self {
            FailureKind::Transient
            | FailureKind::Unreachable
            | FailureKind::Revoked
            | FailureKind::Full
            | FailureKind::OverQuota => ErrorClass::Retry,
            FailureKind::Missing => ErrorClass::Missing,
            FailureKind::Denied | FailureKind::Misconfigured | FailureKind::Foreign => ErrorClass::Caller,
            FailureKind::Corrupt | FailureKind::Exists => ErrorClass::Corrupt,
        }
    }
}

/// One attempt failed.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) kind: FailureKind,
    /// A message for people, without secrets.
    pub(crate) reason: String,
    /// The attempt timed out.
    pub(crate) slow: bool,
    /// The deadline left the attempt so little time that its timeout says nothing about the bucket.
    pub(crate) cut_short: bool,
    /// The bucket is throttling requests.
    pub(crate) throttled: bool,
    /// The server does not know this kind of request.
    pub(crate) unsupported: bool,
    pub(crate) cause: Option<Cause>,
}

impl Failure {
    pub(crate) fn new(kind: FailureKind, reason: impl Into<String>) -> Failure {
        let reason = reason.into();
        Failure {
            kind,
            reason,
            slow: false,
            cut_short: false,
            throttled: false,
            unsupported: false,
            cause: None,
        }
    }

    pub(crate) fn corrupt(reason: impl Into<String>) -> Failure {
        Failure::new(FailureKind::Corrupt, reason)
    }

    pub(crate) fn slow(waited: Duration) -> Failure {
        let reason = format!("no answer within {:.1} s", waited.as_secs_f64());
        Failure {
            slow: true,
            ..Failure::new(FailureKind::Transient, reason)
        }
    }

    /// Classifies a put's error. "Not found" is transient here: it comes from a proxy or a partly available store.
    pub(crate) fn of_put(error: object_store::Error) -> Failure {
        let failure = Failure::from(error);
        match failure.kind {
            FailureKind::Missing => Failure {
                kind: FailureKind::Transient,
                ..failure
            },
            _ => failure,
        }
    }

    /// Turns `Denied` into `Revoked` if the same kind of request has succeeded before.
    pub(crate) fn after(self, worked_before: bool) -> Failure {
        match self.kind {
            FailureKind::Denied if worked_before => Failure {
                kind: FailureKind::Revoked,
                ..self
            },
            _ => self,
        }
    }

    /// Classifies the failed read of an imported object. Its owner may have denied this one object, or stored it so
    /// that it cannot be served. That is final, and says nothing about the others. Only refused credentials are tried
    /// again, if they have `worked_before`.
    pub(crate) fn of_imported(self, worked_before: bool) -> Failure {
        if CREDENTIAL_CODES.iter().any(|code| self.reason.contains(code)) {
            return self.after(worked_before);
        }
        let is_odd_object = self.unsupported || self.reason.contains("Header missing");
        if self.kind == FailureKind::Transient && is_odd_object {
            return Failure {
                kind: FailureKind::Misconfigured,
                ..self
            };
        }
        self
    }

    /// Advice for the operator.
    pub(crate) fn advice(&self, url: &str) -> String {
        let folder = !url.contains("://") || url.starts_with("file:");
        let advice = match self.kind {
            _ if self.reason.contains("RequestTimeTooSkewed") => {
                "set this machine's clock, which differs from the store's"
            }
            _ if self.reason.contains(BAD_CERTIFICATE) => certificate_advice(&self.reason),
            _ if RETAINED_CODES.iter().any(|code| self.reason.contains(code)) => {
                "remove the bucket's retention policy or hold, because GlobalFS must be able to delete objects"
            }
            FailureKind::Denied | FailureKind::Revoked if folder => {
                "give this user read and write permission on the directory"
            }
            FailureKind::Denied | FailureKind::Revoked => {
                "check the credentials (environment or `credentials_file`), and that they permit reading, writing, \
                 listing and deleting"
            }
            FailureKind::Missing | FailureKind::Misconfigured if folder => "create the directory",
            FailureKind::Missing | FailureKind::Misconfigured => {
                "create the bucket, or correct its name, `endpoint` or `region`"
            }
            FailureKind::Foreign if folder => "correct the bucket's `url` in cluster.toml",
            FailureKind::Foreign => {
                "correct the bucket's `url` in cluster.toml; regions that share a bucket need the same endpoint"
            }
            FailureKind::Full => "free some space",
            FailureKind::OverQuota => "free some space, or raise the quota",
            FailureKind::Corrupt | FailureKind::Exists => {
                "the object store is unreliable, or a proxy in between alters the data"
            }

            // Without keys, the client asks the cloud's metadata service, which has a link-local address.
            FailureKind::Transient | FailureKind::Unreachable if self.reason.contains("169.254.") => {
                "no credentials were found and this machine has no cloud identity: set them in the environment (for \
                 S3 AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY) or specify a `credentials_file`"
            }
            FailureKind::Transient | FailureKind::Unreachable if folder => "check the disk",
            FailureKind::Transient | FailureKind::Unreachable => {
                "check that the server is running, and check `endpoint`, `region` and the network"
            }
        };
        advice.to_owned()
    }
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Failure {
        let failure = Failure::of_text(&error);
        Failure {
            cause: Some(Arc::new(error)),
            ..failure
        }
    }
}

impl Failure {
    /// Classifies an error, without keeping it as the cause.
    pub(super) fn of_text(error: &object_store::Error) -> Failure {
        use object_store::Error as E;
        let text = error.to_string();
        let code = code(&text).unwrap_or_default();
        let status = status(&text);
        let kind = match error {
            _ if MISCONFIGURED_CODES.contains(&code) || ARCHIVED_CODES.contains(&code) => FailureKind::Misconfigured,
            // A redirect to nowhere: the bucket is in another region.
            _ if text.contains("redirect without LOCATION") => FailureKind::Misconfigured,
            E::NotFound { .. } => FailureKind::Missing,
            E::AlreadyExists { .. } | E::Precondition { .. } => FailureKind::Exists,
            _ if QUOTA_CODES.contains(&code) => FailureKind::OverQuota,
            E::PermissionDenied { .. } | E::Unauthenticated { .. } => FailureKind::Denied,
            _ if DENIED_CODES.contains(&code) => FailureKind::Denied,
            _ if FULL_CODES.contains(&code) || status == 507 => FailureKind::Full,
            _ => system_failure(error),
        };
        let mut reason = explain_with_cause(error);
        if ARCHIVED_CODES.contains(&code) {
            reason.push_str(ARCHIVED);
        }
        Failure {
            throttled: THROTTLED_CODES.contains(&code) || [429, 503].contains(&status),
            // A server that does not understand a request rejects it or sends an unrelated response.
            unsupported: kind != FailureKind::Denied
                && ([400, 405, 501].contains(&status) || text.contains("invalid DeleteObjects response")),
            ..Failure::new(kind, reason)
        }
    }
}

/// Treats deleting a missing object as success. A missing bucket is still an error.
pub(crate) fn ignore_missing(error: object_store::Error) -> Result<(), Failure> {
    // "Not found" for a whole bulk delete is not about an object: it comes from a proxy in front of the store.
    let is_of_all = error.to_string().contains("Error performing POST ");
    let failure = if is_of_all {
        Failure::of_put(error)
    } else {
        Failure::from(error)
    };
    if failure.kind == FailureKind::Missing {
        Ok(())
    } else {
        Err(failure)
    }
}

/// Whether the server lacks put-if-absent. S3 has had it only since 2024, and some compatible servers do not.
pub(crate) fn is_not_implemented(error: &object_store::Error) -> bool {
    use object_store::Error as E;
    let told = |text: &str| text.contains("<Code>NotImplemented</Code>") || text.contains("501 Not Implemented");
    matches!(error, E::NotImplemented { .. } | E::NotSupported { .. }) || told(&error.to_string())
}

/// Whether the server has answered a ranged get without a range.
pub(crate) fn is_range_ignored(error: &object_store::Error) -> bool {
    let text = error.to_string();
    text.contains("non-partial response") || text.contains("Content-Range header not present")
}

/// Whether the error may be a server's answer to a body that does not match the request's checksum. Servers call that
/// a bad request, a wrong signature or an internal error.
pub(crate) fn may_be_checksum_mismatch(error: &object_store::Error) -> bool {
    [400, 403, 500].contains(&status(&error.to_string()))
}

/// The HTTP status in an error's text, or zero.
fn status(text: &str) -> u16 {
    between(text, "status code: ", " ")
        .and_then(|status| status.parse().ok())
        .unwrap_or(0)
}

/// Classifies the I/O error in the source chain, as a folder produces it. `Transient` if there is none.
fn system_failure(error: &(dyn std::error::Error + 'static)) -> FailureKind {
    use std::io::ErrorKind;
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(io) = error.downcast_ref::<std::io::Error>() {
            return match io.kind() {
                ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => FailureKind::Denied,
                ErrorKind::StorageFull => FailureKind::Full,
                ErrorKind::QuotaExceeded => FailureKind::OverQuota,
                _ => FailureKind::Transient,
            };
        }
        cause = error.source();
    }
    FailureKind::Transient
}

/// The server's error code, from a whole response or from one object's entry in a bulk response.
fn code(text: &str) -> Option<&str> {
    between(text, "<Code>", "</Code>").or_else(|| between(text, "(code: ", ")"))
}

/// A store's error in one short line: of an XML answer its code and message, URLs without their queries (signatures).
pub(crate) fn explain(text: &str) -> String {
    let line = match (
        between(text, "<Code>", "</Code>"),
        between(text, "<Message>", "</Message>"),
    ) {
        (Some(code), Some(message)) => format!("{code}: {message}"),
        (Some(code), None) => code.to_owned(),
        (None, _) => text.to_owned(),
    };
    let words: Vec<&str> = line.split_whitespace().map(without_query).collect();
    let mut line = words.join(" ");
    if let Some((end, _)) = line.char_indices().nth(REASON_LEN_MAX) {
        line.truncate(end);
        line.push('…');
    }
    line
}

/// As [`explain`]. Of a failed connection, only the innermost error says whether DNS, TCP or TLS is at fault.
pub(super) fn explain_with_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let text = error.to_string();
    let innermost = std::iter::successors(error.source(), |cause| cause.source()).last();
    match innermost.map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        Some(cause) => format!("{}: {}", explain(&text), explain(&cause)),
        None => explain(&text),
    }
}

pub(super) fn certificate_advice(reason: &str) -> &'static str {
    if reason.contains("CaUsedAsEndEntity") {
        "the server presents an authority's certificate as its own: give it one with `basicConstraints=CA:FALSE`"
    } else {
        "check the certificate's names and dates, and that its authority is in the system's store or in SSL_CERT_FILE"
    }
}

pub(crate) fn between<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let rest = &text[text.find(start)? + start.len()..];
    Some(&rest[..rest.find(end)?])
}

fn without_query(word: &str) -> &str {
    if word.contains("://") {
        word.split('?').next().unwrap_or(word)
    } else {
        word
    }
}
