//! PUT, copy and DELETE.
//!
//! PUT and copy fill a *draft*, a file without a name, and then publish it under the key, so an object appears whole or
//! not at all. Its *record* (ETag, checksum, content headers, metadata and tags) is an extended attribute of the file.
//! A copy shares the source's blobs where possible. A copy of an object onto itself only replaces the record.

use fs_client::fs::SharedRange;
use futures::StreamExt;
use hyper::HeaderMap;
use s3s::dto::*;
use s3s::{S3Error, S3Request, s3_error};

use super::description::describe;
use super::read::Source;
use super::receive::receive;
use super::{Answer, answer, check_version};
use crate::checksum::{Algorithm, with_checksum};
use crate::error::{Result, refuse};
use crate::store::buckets::{self, View};
use crate::store::key::ObjectKey;
use crate::store::object::{Record, timestamp};
use crate::store::writing::Preconditions;

const DELETIONS_MAX: usize = 1000;
const DELETIONS_AT_ONCE: usize = 256;

/// Parses the conditions of a write. They are taken from the headers, because `s3s` does not parse them for a copy.
pub fn preconditions(headers: &HeaderMap) -> Result<Preconditions> {
    let parse = |name: &str| {
        let parsed = headers
            .get(name)
            .map(|value| ETagCondition::parse_http_header(value.as_bytes()))
            .transpose();
        parsed.map_err(|_| s3_error!(InvalidArgument, "{name} must be one ETag or *"))
    };
    if headers.contains_key("if-unmodified-since") {
        refuse!(
            NotImplemented,
            "a write cannot depend on If-Unmodified-Since: use If-Match"
        );
    }
    Ok(Preconditions {
        if_match: parse("if-match")?,
        if_none_match: parse("if-none-match")?,
    })
}

pub fn algorithm(name: Option<&ChecksumAlgorithm>) -> Result<Option<Algorithm>> {
    name.map(|name| Algorithm::parse(name.as_str())).transpose()
}

/// Refuses content for a key that names a directory.
pub fn check_content(key: &ObjectKey, len: u64) -> Result {
    if key.is_directory() && len > 0 {
        refuse!(
            InvalidArgument,
            "the key {:?} ends in a slash, so it is a directory and can have no content",
            key.text
        );
    }
    Ok(())
}

pub async fn put_object(view: View, mut request: S3Request<PutObjectInput>) -> Answer<PutObjectOutput> {
    let (input, required) = (&mut request.input, preconditions(&request.headers)?);
    let (mut bucket, key) = (view.cached_bucket(&input.bucket).await?, ObjectKey::parse(&input.key)?);
    let description = describe(&request.headers, input.metadata.take(), input.tagging.take())?;
    let (body, algorithm, mut draft) = (
        input.body.take(),
        algorithm(input.checksum_algorithm.as_ref())?,
        bucket.draft(&key).await?,
    );

    let Record { etag, checksum, .. } = receive(&request, body, algorithm, &mut draft).await?;
    check_content(&key, draft.len)?;
    let record = Record {
        etag,
        checksum,
        ..description
    };
    bucket.put(&key, draft, &record, &required).await?;
    answer(with_checksum!(
        record.checksum,
        PutObjectOutput {
            e_tag: record.etag.map(ETag::Strong),
            ..Default::default()
        }
    ))
}

/// True if a copy's directive for metadata or tags is `REPLACE`, and false if they are to be taken from the source.
fn replaces(directive: Option<&str>) -> Result<bool> {
    match directive {
        None | Some("COPY") => Ok(false),
        Some("REPLACE") => Ok(true),
        Some(other) => refuse!(InvalidArgument, "a directive is COPY or REPLACE, and not {other:?}"),
    }
}

pub async fn copy_object(view: View, request: S3Request<CopyObjectInput>) -> Answer<CopyObjectOutput> {
    let (input, required) = (request.input, preconditions(&request.headers)?);
    let (mut bucket, key) = (view.bucket(&input.bucket).await?, ObjectKey::parse(&input.key)?);
    let source = Source::of_copy(&view, &input.copy_source, &request.headers).await?;
    let (old, size, algorithm) = (
        source.object.record.clone(),
        source.object.size(),
        algorithm(input.checksum_algorithm.as_ref())?,
    );
    check_content(&key, size)?;
    let is_itself = matches!(&input.copy_source, CopySource::Bucket { bucket, key, .. } if **bucket == input.bucket && **key == input.key);

    let mut record = describe(&request.headers, input.metadata, input.tagging)?;
    if !replaces(input.metadata_directive.as_ref().map(MetadataDirective::as_str))? {
        if is_itself && algorithm.is_none() {
            refuse!(
                InvalidRequest,
                "a copy of an object onto itself must replace its metadata"
            );
        }
        (record.headers, record.metadata) = (old.headers, old.metadata);
    }
    if !replaces(input.tagging_directive.as_ref().map(TaggingDirective::as_str))? {
        record.tags = old.tags;
    }

    let checksum = source.checksum(0..size, algorithm).await?;
    let record = Record {
        etag: Some(source.object.etag.clone()),
        checksum,
        parts: old.parts,
        ..record
    };
    let last_modified = Some(if is_itself {
        bucket.redescribe(&key, &source.object, &record, &required).await?;
        source.object.modified()
    } else {
        let mut draft = bucket.draft(&key).await?;
        draft
            .share_all(&[SharedRange {
                file: source.object.attr.clone(),
                range: 0..size,
                to: 0,
            }])
            .await?;
        timestamp(bucket.put(&key, draft, &record, &required).await?.modified_ns())
    });
    let result = CopyObjectResult {
        e_tag: Some(source.object.strong_etag()),
        last_modified,
        ..Default::default()
    };
    answer(CopyObjectOutput {
        copy_object_result: Some(with_checksum!(record.checksum, result)),
        ..Default::default()
    })
}

/// Deletes one object. The ETag, size and time in `meant` are conditions, where they are given.
async fn delete(bucket: buckets::Bucket, meant: &ObjectIdentifier) -> Result {
    check_version(meant.version_id.as_deref())?;
    let is_meant = |object: &crate::store::object::Object| {
        meant
            .e_tag
            .as_ref()
            .is_none_or(|etag| ["*", &object.etag].contains(&etag.value()))
            && meant.size.is_none_or(|size| size == object.size() as i64)
            && meant
                .last_modified_time
                .as_ref()
                .is_none_or(|time| *time == object.modified())
    };
    bucket.delete(&ObjectKey::parse(&meant.key)?, is_meant).await
}

pub async fn delete_object(view: View, request: S3Request<DeleteObjectInput>) -> Answer<DeleteObjectOutput> {
    let DeleteObjectInput {
        bucket,
        key,
        if_match_last_modified_time: last_modified_time,
        if_match_size: size,
        ..
    } = request.input;
    let Preconditions {
        if_match,
        if_none_match: None,
    } = preconditions(&request.headers)?
    else {
        refuse!(
            NotImplemented,
            "a deletion cannot depend on If-None-Match: use If-Match"
        );
    };
    let meant = ObjectIdentifier {
        key,
        e_tag: if_match.and_then(ETagCondition::into_etag),
        last_modified_time,
        size,
        version_id: None,
    };
    delete(view.bucket(&bucket).await?, &meant).await?;
    answer(DeleteObjectOutput::default())
}

pub async fn delete_objects(view: View, request: S3Request<DeleteObjectsInput>) -> Answer<DeleteObjectsOutput> {
    let (bucket, Delete { objects, quiet }) = (&view.bucket(&request.input.bucket).await?, request.input.delete);
    if objects.len() > DELETIONS_MAX {
        refuse!(MalformedXML, "one request may delete at most {DELETIONS_MAX} objects");
    }
    let deletions =
        futures::stream::iter(objects).map(|meant| async move { (delete(bucket.clone(), &meant).await, meant) });
    let (mut deleted, mut errors) = (Vec::new(), Vec::new());
    for (outcome, ObjectIdentifier { key, version_id, .. }) in
        deletions.buffered(DELETIONS_AT_ONCE).collect::<Vec<_>>().await
    {
        match outcome.map_err(S3Error::from) {
            Ok(()) if quiet == Some(true) => {}
            Ok(()) => deleted.push(DeletedObject {
                key: Some(key),
                version_id,
                ..Default::default()
            }),
            Err(error) => {
                let (code, message) = (Some(error.code().as_str().into()), error.message().map(Into::into));
                errors.push(Error {
                    code,
                    message,
                    key: Some(key),
                    version_id,
                });
            }
        }
    }
    answer(DeleteObjectsOutput {
        deleted: Some(deleted),
        errors: Some(errors),
        ..Default::default()
    })
}
