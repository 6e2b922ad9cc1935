//! GET and HEAD, and the source of a copy.
//!
//! A download holds its file open, so it continues if the object is replaced. A write into the file through a mount
//! makes its reads fail with `ESTALE`. Before the response has begun, the request then starts over; later the
//! connection ends, so that no client gets a mix of two versions.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use fs_client::{Errno, Reader};
use futures::{StreamExt, TryStreamExt, stream};
use hyper::HeaderMap;
use hyper::body::Frame;
use hyper::header::{HeaderName, HeaderValue};
use s3s::dto::{
    self, CopySource, GetObjectInput, GetObjectOutput, HeadObjectInput, HeadObjectOutput, Timestamp, TimestampFormat,
};
use s3s::{S3Request, S3Response, s3_error};
use tokio::sync::Semaphore;

use super::description::CONTENT_HEADERS;
use super::{Answer, check_version, give_way, media_types, parameter};
use crate::checksum::{Algorithm, Checksum, Hasher};
use crate::error::{Error, Result, refuse};
use crate::store::ATTEMPTS_MAX;
use crate::store::buckets::{Bucket, View};
use crate::store::key::ObjectKey;
use crate::store::object::Object;

/// The most downloads above [`LARGE_BYTES`] at once. Each holds a blob or two in memory.
pub const DOWNLOADS_MAX: usize = 512;
const LARGE_BYTES: u64 = 1 << 20;
/// The bytes that are hashed before other requests get a turn.
const HASHED_AT_ONCE: usize = 256 << 10;

/// What the conditions of a read say about an object.
#[derive(PartialEq)]
enum Verdict {
    Proceed,
    NotModified,
    Failed,
}

/// Evaluates the conditional headers in the order of RFC 9110. `prefix` precedes their names: it is empty for a read,
/// and `x-amz-copy-source-` for the source of a copy.
fn judge(headers: &HeaderMap, prefix: &str, object: &Object) -> Verdict {
    let header = |name| {
        headers
            .get(format!("{prefix}{name}"))
            .map(|value| value.to_str().unwrap_or_default())
    };
    let is_own = |etag: &str| etag == "*" || etag.trim_start_matches("W/").trim_matches('"') == object.etag;
    let matches = |name| header(name).map(|list| list.split(',').map(str::trim).any(is_own));
    let is_as_old = |name| Some(object.modified() <= Timestamp::parse(TimestampFormat::HttpDate, header(name)?).ok()?);
    if matches("if-match").or_else(|| is_as_old("if-unmodified-since")) == Some(false) {
        Verdict::Failed
    } else if matches("if-none-match").or_else(|| is_as_old("if-modified-since")) == Some(true) {
        Verdict::NotModified
    } else {
        Verdict::Proceed
    }
}

/// Checks the conditions of a GET or HEAD. Returns the byte range that it asks for, and the headers of the response.
fn prepare<T>(
    request: &S3Request<T>,
    key: &str,
    object: &Object,
    range: Option<dto::Range>,
    part: Option<i32>,
) -> Result<(Range<u64>, HeaderMap)> {
    let (mut headers, mut modified) = (HeaderMap::new(), Vec::new());
    object
        .modified()
        .format(TimestampFormat::HttpDate, &mut modified)
        .map_err(|_| Errno::EIO)?;
    put(&mut headers, "last-modified", String::from_utf8_lossy(&modified));
    put(&mut headers, "etag", format_args!("\"{}\"", object.etag));
    match judge(&request.headers, "", object) {
        Verdict::Proceed => {}
        Verdict::Failed => refuse!(
            PreconditionFailed,
            "the object has changed: its ETag is {}",
            object.etag
        ),
        Verdict::NotModified => {
            let mut error = s3_error!(NotModified);
            error.set_headers(headers);
            return Err(error.into());
        }
    }

    // A download that is resumed must not get the rest of another object. `If-Range` must equal the ETag or the
    // modification time, which are the only headers so far; otherwise the whole object is sent.
    let is_same = request
        .headers
        .get("if-range")
        .is_none_or(|known| headers.values().any(|own| own == known));
    let (size, record) = (object.size(), &object.record);
    let chosen = match (range.filter(|_| is_same), part) {
        (Some(_), Some(_)) => refuse!(
            InvalidRequest,
            "a request may have a range or a part number, but not both"
        ),
        (Some(range), None) => match range.check(size) {
            Ok(range) if !range.is_empty() => Some(range),
            _ => refuse!(InvalidRange, "the range is outside the object, which has {size} bytes"),
        },
        (None, Some(number)) => Some(range_of_part(object, number, &mut headers)?),
        (None, None) => None,
    };
    if let Some(Range { start, end }) = chosen.as_ref().filter(|range| !range.is_empty()) {
        put(
            &mut headers,
            "content-range",
            format_args!("bytes {start}-{}/{size}", end - 1),
        );
    }

    let range = chosen.unwrap_or(0..size);
    put(&mut headers, "content-length", range.end - range.start);
    put(&mut headers, "accept-ranges", "bytes");
    put(&mut headers, "content-type", media_types::of_key(key));
    for name in CONTENT_HEADERS {
        if let Some(value) =
            parameter(&request.uri, &format!("response-{name}")).or(record.headers.get(name).map(Into::into))
        {
            put(&mut headers, name, value);
        }
    }
    if !record.tags.is_empty() {
        put(&mut headers, "x-amz-tagging-count", record.tags.len());
    }

    // A checksum is sent only if it is that of the returned bytes: of one part, or of the whole object.
    if let Some(whole) = &record.checksum
        && request.headers.contains_key("x-amz-checksum-mode")
        && let Some(checksum) = part
            .and_then(|number| record.checksum_of_part(number))
            .or_else(|| (range == (0..size)).then(|| whole.clone()))
    {
        put(&mut headers, checksum.0.header(), &checksum.1);
        put(&mut headers, "x-amz-checksum-type", whole.kind());
    }
    Ok((range, headers))
}

/// Sets a header, unless the value has bytes that no header may have.
fn put(headers: &mut HeaderMap, name: &'static str, value: impl ToString) {
    if let Ok(value) = HeaderValue::try_from(value.to_string().into_bytes()) {
        headers.insert(name, value);
    }
}

/// The byte range of part `number`, counted from 1. Also sets the header with the number of parts. An object whose
/// parts are not recorded counts as one part.
fn range_of_part(object: &Object, number: i32, headers: &mut HeaderMap) -> Result<Range<u64>> {
    let (size, mut runs) = (object.size(), object.record.parts.clone());
    if runs.is_empty() {
        runs.push((1, size));
    } else {
        put(
            headers,
            "x-amz-mp-parts-count",
            runs.iter().map(|(count, _)| u64::from(*count)).sum::<u64>(),
        );
    }

    // `before` is the number of parts still to skip. For a number below 1 it exceeds any count of parts.
    let (mut start, mut before) = (0_u64, u64::try_from(i64::from(number) - 1).unwrap_or(u64::MAX));
    for (count, len) in runs {
        start = start
            .saturating_add(len.saturating_mul(before.min(count.into())))
            .min(size);
        match before.checked_sub(count.into()) {
            Some(left) => before = left,
            None => return Ok(start..start.saturating_add(len).min(size)),
        }
    }
    refuse!(InvalidPart, "the object has no part {number}")
}

fn user_metadata(object: Object) -> Option<dto::Metadata> {
    Some(
        object
            .record
            .metadata
            .into_iter()
            .filter(|(name, _)| HeaderName::try_from(name).is_ok())
            .collect(),
    )
}

pub async fn head_object(view: View, request: S3Request<HeadObjectInput>) -> Answer<HeadObjectOutput> {
    let HeadObjectInput {
        bucket,
        key,
        range,
        part_number,
        ..
    } = &request.input;
    let object = view.bucket(bucket).await?.object(&ObjectKey::parse(key)?).await?;
    let (_, headers) = prepare(&request, key, &object, *range, *part_number)?;
    Ok(S3Response::with_headers(
        HeadObjectOutput {
            metadata: user_metadata(object),
            ..Default::default()
        },
        headers,
    ))
}

pub async fn get_object(
    view: View,
    request: S3Request<GetObjectInput>,
    downloads: &Arc<Semaphore>,
) -> Answer<GetObjectOutput> {
    let (bucket, key) = (
        view.bucket(&request.input.bucket).await?,
        ObjectKey::parse(&request.input.key)?,
    );
    for _ in 0..ATTEMPTS_MAX {
        let Source { object, reader } = Source::open(&bucket, &key).await?;
        let (range, headers) = prepare(
            &request,
            &request.input.key,
            &object,
            request.input.range,
            request.input.part_number,
        )?;
        let body = match reader {
            None => None,
            Some(reader) => match download(reader, range, downloads).await {
                Err(Error::File(Errno::ESTALE)) => continue,
                body => Some(body?.into()),
            },
        };
        return Ok(S3Response::with_headers(
            GetObjectOutput {
                body,
                metadata: user_metadata(object),
                ..Default::default()
            },
            headers,
        ));
    }
    Err(Errno::ESTALE.into())
}

/// Streams a range. The first piece is read before the response begins, so that most failures get an HTTP status. A
/// later failure can only end the connection.
async fn download(reader: Reader, Range { start, end }: Range<u64>, downloads: &Arc<Semaphore>) -> Result<s3s::Body> {
    // A large download takes one permit, and a small one none.
    let Ok(turn) = downloads
        .clone()
        .try_acquire_many_owned((end - start > LARGE_BYTES).into())
    else {
        refuse!(
            SlowDown,
            "the gateway has {DOWNLOADS_MAX} large downloads: try again, or start further gateways"
        );
    };
    let first = reader.read(start..end).await?;
    let rest = stream::try_unfold(
        (reader, start + first.len() as u64, turn),
        move |(reader, offset, turn)| async move {
            let piece = reader.read(offset..end).await?;
            let next = offset + piece.len() as u64;
            Ok::<_, fs_client::Error>((!piece.is_empty()).then_some((piece, (reader, next, turn))))
        },
    );
    let frames = stream::iter([Ok(first)])
        .chain(rest)
        .map_ok(Frame::<Bytes>::data)
        .boxed();
    Ok(s3s::Body::http_body_unsync(http_body_util::StreamBody::new(frames)))
}

/// An object that stays readable, even if it is replaced.
pub struct Source {
    pub object: Object,
    /// `None` if the object is empty.
    reader: Option<Reader>,
}

impl Source {
    /// Looks the object up and opens it. Starts over if its file is gone between the two steps.
    async fn open(bucket: &Bucket, key: &ObjectKey) -> Result<Source> {
        for _ in 0..ATTEMPTS_MAX {
            let object = bucket.object(key).await?;
            if object.size() == 0 {
                return Ok(Source { object, reader: None });
            }
            match bucket.view.client().reader_of(&object.attr).await {
                Err(fs_client::Error::Posix(Errno::ESTALE)) => {}
                opened => {
                    return Ok(Source {
                        object,
                        reader: Some(opened?),
                    });
                }
            }
        }
        Err(Errno::ESTALE.into())
    }

    /// Opens the source of a copy, and checks the conditions on it.
    pub async fn of_copy(view: &View, source: &CopySource, headers: &HeaderMap) -> Result<Source> {
        let CopySource::Bucket {
            bucket,
            key,
            version_id,
        } = source
        else {
            refuse!(
                NotImplemented,
                "access points are not supported: name the source as BUCKET/KEY"
            );
        };
        check_version(version_id.as_deref())?;
        let source = Source::open(&view.bucket(bucket).await?, &ObjectKey::parse(key)?).await?;
        if judge(headers, "x-amz-copy-source-", &source.object) != Verdict::Proceed {
            refuse!(
                PreconditionFailed,
                "the source does not meet the conditions: its ETag is {}",
                source.object.etag
            );
        }
        Ok(source)
    }

    /// The checksum of a range. The stored one is used if it is that of exactly these bytes, and no other algorithm is
    /// `wanted`. Otherwise the bytes are read and hashed, or the result is `None` if no algorithm is wanted.
    pub async fn checksum(&self, mut range: Range<u64>, wanted: Option<Algorithm>) -> Result<Option<Checksum>> {
        let is_whole = range == (0..self.object.size());
        let known = self
            .object
            .record
            .checksum
            .clone()
            .filter(|known| is_whole && !known.1.contains('-'));
        let Some(algorithm) = wanted.filter(|wanted| known.as_ref().is_none_or(|known| known.0 != *wanted)) else {
            return Ok(known);
        };
        let mut hasher = Hasher::new(algorithm);
        while let Some(reader) = self.reader.as_ref().filter(|_| !range.is_empty()) {
            let piece = reader.read(range.clone()).await?;
            // Reading a hole or cached data never waits, and a sparse file may have terabytes.
            for slice in piece.chunks(HASHED_AT_ONCE) {
                hasher.update(slice);
                give_way().await?;
            }
            range.start += piece.len() as u64;
        }
        Ok(Some(hasher.finish()))
    }
}
