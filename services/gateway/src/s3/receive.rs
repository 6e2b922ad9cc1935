//! Streams the body of a request into a *draft*, a file that has no name yet, and verifies its length and checksums.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::StreamExt;
use hyper::StatusCode;
use s3s::dto::StreamingBlob;
use s3s::stream::aws_chunked_stream::AwsChunkedStreamError;
use s3s::stream::upload_stream::UploadStreamError;
use s3s::{S3Error, S3Request, StdError, s3_error};

use crate::checksum::{Algorithm, Verifier};
use crate::error::{Result, custom, refuse};
use crate::store::object::Record;
use crate::store::writing::Draft;

/// The largest body of one PUT or part, as in S3.
pub const BODY_BYTES_MAX: u64 = 5 << 30;
/// Each request may have this backlog, whatever the others have.
const OWN_BACKLOG_BYTES: usize = 2 << 20;
/// Beyond this sum of all backlogs, a request that exceeds `OWN_BACKLOG_BYTES` is refused.
const BACKLOGS_BYTES_MAX: usize = 256 << 20;

/// Counts the bytes of a body that `s3s` has read and not yet passed on. They need a limit, because `s3s` buffers a
/// whole chunk of an `aws-chunked` body, however long that is.
pub struct Backlog {
    /// The bytes of this request.
    own: AtomicUsize,
    /// The bytes of all requests together.
    all: Arc<AtomicUsize>,
}

impl Backlog {
    pub fn new(all: Arc<AtomicUsize>) -> Arc<Backlog> {
        Arc::new(Backlog {
            own: AtomicUsize::new(0),
            all,
        })
    }

    pub fn add(&self, len: usize) -> Result {
        let [own, all] = [&self.own, &*self.all].map(|count| count.fetch_add(len, Ordering::Relaxed) + len);
        if own > OWN_BACKLOG_BYTES && all > BACKLOGS_BYTES_MAX {
            refuse!(
                SlowDown,
                "the chunks under way exceed {} MiB: use smaller parts, or fewer at once",
                BACKLOGS_BYTES_MAX >> 20
            );
        }
        Ok(())
    }

    /// Subtracts bytes that were passed on. The chunks' headers never are, so they count until the request ends; they
    /// are small.
    fn remove(&self, len: usize) {
        for count in [&self.own, &*self.all] {
            count.fetch_sub(len, Ordering::Relaxed);
        }
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        self.remove(self.own.load(Ordering::Relaxed));
    }
}

/// Writes the body into `draft`, and verifies it. Returns a record with only the ETag and the checksum. `algorithm` is
/// the checksum to compute if the request sends none.
pub async fn receive<T: Sync>(
    request: &S3Request<T>,
    body: Option<StreamingBlob>,
    algorithm: Option<Algorithm>,
    draft: &mut Draft<'_>,
) -> Result<Record> {
    let header = |name| request.headers.get(name).and_then(|value| value.to_str().ok());
    let length = header("x-amz-decoded-content-length")
        .or(header("content-length"))
        .and_then(|text| text.parse().ok());
    let check_size = |len: u64| match len <= BODY_BYTES_MAX {
        true => Ok(()),
        false => Err(s3_error!(
            EntityTooLarge,
            "a body may have {} GiB: upload the object in smaller parts",
            BODY_BYTES_MAX >> 30
        )),
    };
    check_size(length.unwrap_or(0))?;

    let mut verifier = Verifier::new(&request.headers, algorithm)?;
    let mut body = body.unwrap_or_else(|| s3s::Body::empty().into());
    while let Some(bytes) = body.next().await {
        let bytes = bytes.map_err(|error| classify(&error))?;
        check_size(draft.len + bytes.len() as u64)?;
        verifier.update(&bytes);
        draft.write(&bytes).await?;
        if let Some(backlog) = request.extensions.get::<Arc<Backlog>>() {
            backlog.remove(bytes.len());
        }
    }

    if let Some(length) = length.filter(|length| *length != draft.len) {
        refuse!(
            IncompleteBody,
            "the body has {} bytes instead of {length}, so nothing was stored",
            draft.len
        );
    }
    let trailers = request.trailing_headers.as_ref().and_then(|trailers| trailers.take());
    let (etag, checksum) = verifier.finish(&trailers.unwrap_or_default())?;
    Ok(Record {
        etag: Some(etag),
        checksum,
        ..Record::default()
    })
}

/// Translates an error of the body's stream.
fn classify(error: &StdError) -> S3Error {
    if matches!(error.downcast_ref(), Some(UploadStreamError::Sha256Mismatch)) {
        let message = "the body does not match x-amz-content-sha256, so nothing was stored: send it again";
        custom(StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch", message)
    } else if matches!(error.downcast_ref(), Some(AwsChunkedStreamError::SignatureMismatch)) {
        s3_error!(
            SignatureDoesNotMatch,
            "a chunk of the body has a wrong signature, so nothing was stored"
        )
    } else {
        s3_error!(
            IncompleteBody,
            "the body is cut short or malformed, so nothing was stored: {error}"
        )
    }
}
