//! The operations of multipart uploads. `store::uploads` keeps each part as a hidden file.
//!
//! A completion builds the object from the parts, as a rule by sharing their blobs, and then removes them. The object's
//! record keeps the id of its upload, so a completion that is repeated succeeds although the parts are gone.

use std::collections::BTreeMap;

use fs_client::fs::SharedRange;
use s3s::S3Request;
use s3s::dto::*;

use super::description::describe;
use super::read::Source;
use super::receive::{BODY_BYTES_MAX, receive};
use super::write::{algorithm, check_content, preconditions};
use super::{Answer, answer};
use crate::checksum::{Algorithm, Checksum, etag_of_parts, field, with_checksum};
use crate::error::{Result, refuse};
use crate::store::buckets::{Bucket, View};
use crate::store::key::ObjectKey;
use crate::store::object::{Object, Pending, Record, timestamp};
use crate::store::uploads::Upload;

const PARTS_MAX: i32 = 10_000;
/// For all parts but the last, as in S3.
const PART_BYTES_MIN: u64 = 5 << 20;
/// The sizes of an object's parts are recorded as *runs* of parts with equal size, unless there are more than this.
const RUNS_MAX: usize = 32;
/// The checksums of the parts are recorded only up to this total length, because listings read the whole record.
const PART_CHECKSUMS_BYTES_MAX: usize = 4 << 10;

pub async fn create_multipart_upload(
    view: View,
    request: S3Request<CreateMultipartUploadInput>,
) -> Answer<CreateMultipartUploadOutput> {
    let CreateMultipartUploadInput {
        bucket,
        key,
        metadata,
        tagging,
        checksum_algorithm,
        checksum_type,
        ..
    } = request.input;
    let algorithm = algorithm(checksum_algorithm.as_ref())?;
    let composite = is_composite(algorithm, checksum_type.as_ref())?;
    let pending = Pending {
        key: key.clone(),
        algorithm,
        composite,
    };
    let description = describe(&request.headers, metadata, tagging)?;
    let upload_id = Some(
        view.bucket(&bucket)
            .await?
            .begin_upload(&ObjectKey::parse(&key)?, &description, &pending)
            .await?,
    );
    let (bucket, key) = (Some(bucket), Some(key));
    answer(CreateMultipartUploadOutput {
        bucket,
        key,
        upload_id,
        checksum_algorithm,
        checksum_type,
        ..Default::default()
    })
}

/// True if the object's checksum is to be that of its parts' checksums, and false if that of its content.
fn is_composite(algorithm: Option<Algorithm>, kind: Option<&ChecksumType>) -> Result<bool> {
    match kind.map(ChecksumType::as_str) {
        None => Ok(algorithm != Some(Algorithm::Crc64nvme)),
        Some(ChecksumType::COMPOSITE) => Ok(true),
        Some(ChecksumType::FULL_OBJECT) if algorithm.and_then(Algorithm::crc).is_some() => Ok(false),
        Some(_) => refuse!(
            InvalidRequest,
            "the checksum's type must be COMPOSITE, or FULL_OBJECT with a CRC"
        ),
    }
}

async fn upload_for_part(view: &View, bucket: &str, key: &str, id: &str, number: i32) -> Result<(Bucket, Upload)> {
    if !(1..=PARTS_MAX).contains(&number) {
        refuse!(InvalidArgument, "parts are numbered from 1 to {PARTS_MAX}");
    }
    let bucket = view.bucket(bucket).await?;
    bucket.upload(key, id).await.map(|upload| (bucket, upload))
}

pub async fn upload_part(view: View, mut request: S3Request<UploadPartInput>) -> Answer<UploadPartOutput> {
    let (body, input) = (request.input.body.take(), &request.input);
    let (bucket, upload) =
        upload_for_part(&view, &input.bucket, &input.key, &input.upload_id, input.part_number).await?;
    let mut draft = bucket.draft_part(&upload)?;
    let record = receive(&request, body, upload.pending.algorithm, &mut draft).await?;
    bucket.put_part(&upload, input.part_number, draft, &record).await?;
    answer(with_checksum!(
        record.checksum,
        UploadPartOutput {
            e_tag: record.etag.map(ETag::Strong),
            ..Default::default()
        }
    ))
}

pub async fn upload_part_copy(view: View, request: S3Request<UploadPartCopyInput>) -> Answer<UploadPartCopyOutput> {
    let input = &request.input;
    let (bucket, upload) =
        upload_for_part(&view, &input.bucket, &input.key, &input.upload_id, input.part_number).await?;
    let source = Source::of_copy(&view, &input.copy_source, &request.headers).await?;
    let size = source.object.size();
    let range = match input.copy_source_range.as_deref().map(Range::parse) {
        None => 0..size,
        Some(Ok(Range::Int {
            first,
            last: Some(last),
        })) if last < size => first..last + 1,
        Some(Ok(Range::Int { last: Some(_), .. })) => {
            refuse!(InvalidRange, "the range ends beyond the source's {size} bytes")
        }
        Some(_) => refuse!(
            InvalidArgument,
            "x-amz-copy-source-range must have the form bytes=FIRST-LAST"
        ),
    };
    if range.end - range.start > BODY_BYTES_MAX {
        refuse!(
            EntityTooLarge,
            "a part may have {} GiB: copy the object in several, with x-amz-copy-source-range",
            BODY_BYTES_MAX >> 30
        );
    }

    // An MD5 would need the bytes, which need not be read. So the ETag is a hash of the source's ETag and the range.
    let etag = format!(
        "{:032x}",
        xxhash_rust::xxh3::xxh3_128(format!("{} {range:?}", source.object.etag).as_bytes())
    );
    let checksum = source.checksum(range.clone(), upload.pending.algorithm).await?;
    let record = Record {
        etag: Some(etag),
        checksum,
        origin: Some(source.object.origin(range.start)),
        ..Record::default()
    };

    let mut draft = bucket.draft_part(&upload)?;
    draft
        .share_all(&[SharedRange {
            file: source.object.attr.clone(),
            range,
            to: 0,
        }])
        .await?;
    let last_modified = Some(timestamp(
        bucket
            .put_part(&upload, input.part_number, draft, &record)
            .await?
            .modified_ns(),
    ));
    let result = CopyPartResult {
        e_tag: record.etag.map(ETag::Strong),
        last_modified,
        ..Default::default()
    };
    answer(UploadPartCopyOutput {
        copy_part_result: Some(with_checksum!(record.checksum, result)),
        ..Default::default()
    })
}

pub async fn abort_multipart_upload(
    view: View,
    request: S3Request<AbortMultipartUploadInput>,
) -> Answer<AbortMultipartUploadOutput> {
    let bucket = view.bucket(&request.input.bucket).await?;
    bucket
        .remove_upload(&bucket.upload(&request.input.key, &request.input.upload_id).await?)
        .await?;
    answer(AbortMultipartUploadOutput::default())
}

pub async fn complete_multipart_upload(
    view: View,
    request: S3Request<CompleteMultipartUploadInput>,
) -> Answer<CompleteMultipartUploadOutput> {
    let input = &request.input;
    let (mut bucket, key) = (view.bucket(&input.bucket).await?, ObjectKey::parse(&input.key)?);
    let record = match complete(&mut bucket, &key, &request).await {
        Ok(record) => record,
        // An earlier attempt may have made the object, and removed some or all parts.
        Err(error) => {
            let found = bucket.find(&key).await.ok().flatten().map(|object| object.record);
            found
                .filter(|record| record.upload.as_ref() == Some(&input.upload_id))
                .ok_or(error)?
        }
    };

    // The object exists now, so a failure to remove the parts is ignored. They are then removed later, as an idle
    // upload.
    if let Ok(upload) = bucket.upload(&input.key, &input.upload_id).await {
        let _ = bucket.remove_upload(&upload).await;
    }

    let output = CompleteMultipartUploadOutput {
        location: Some(request.uri.path().into()),
        bucket: Some(bucket.name),
        key: Some(key.text),
        e_tag: record.etag.map(ETag::Strong),
        checksum_type: record
            .checksum
            .as_ref()
            .map(|checksum| ChecksumType::from_static(checksum.kind())),
        ..Default::default()
    };
    answer(with_checksum!(record.checksum, output))
}

/// Checks the listed parts, and makes the object from them. Returns its record.
async fn complete(
    bucket: &mut Bucket,
    key: &ObjectKey,
    request: &S3Request<CompleteMultipartUploadInput>,
) -> Result<Record> {
    let (input, required) = (&request.input, preconditions(&request.headers)?);
    let upload = bucket.upload(&input.key, &input.upload_id).await?;
    let listed = input
        .multipart_upload
        .clone()
        .and_then(|list| list.parts)
        .unwrap_or_default();
    let parts = choose_parts(listed, bucket.parts(&upload).await?)?;
    let (mut sources, mut size) = (Vec::new(), 0_u64);
    for part in &parts {
        sources.push(SharedRange {
            file: part.attr.clone(),
            range: 0..part.size(),
            to: size,
        });
        size = size.saturating_add(part.size());
    }
    check_content(key, size)?;
    if input.mpu_object_size.is_some_and(|expected| expected != size as i64) {
        refuse!(
            InvalidRequest,
            "the parts have {size} bytes, which is not what x-amz-mp-object-size says"
        );
    }

    let runs: Vec<_> = parts
        .chunk_by(|one, next| one.size() == next.size())
        .map(|run| (run.len() as u16, run[0].size()))
        .collect();
    let (checksum, has_runs) = (checksum_of(&parts, &upload.pending, request)?, runs.len() <= RUNS_MAX);
    // If the object has a checksum, every part has one of its algorithm.
    let of_parts: Vec<_> = parts
        .iter()
        .filter_map(|part| Some(part.record.checksum.clone()?.1))
        .collect();
    let has_checksums =
        has_runs && checksum.is_some() && of_parts.iter().map(String::len).sum::<usize>() <= PART_CHECKSUMS_BYTES_MAX;
    let record = Record {
        etag: Some(etag_of_parts(
            &parts.iter().map(|part| part.etag.clone()).collect::<Vec<_>>(),
        )),
        checksum,
        upload: Some(upload.id),
        parts: if has_runs { runs } else { Vec::new() },
        part_checksums: if has_checksums { of_parts } else { Vec::new() },
        ..upload.record
    };

    // Clients change the metadata of a large object by copying it onto itself in parts. If each part is a copy of the
    // same range of the present object, only the record is replaced, and the file and its ETag stay.
    if parts.iter().all(|part| part.record.origin.is_some())
        && let Some(object) = bucket.find(key).await?
        && (object.size(), object.is_directory()) == (size, false)
        && parts
            .iter()
            .zip(&sources)
            .all(|(part, source)| part.record.origin == Some(object.origin(source.to)))
    {
        let record = Record {
            etag: Some(object.etag.clone()),
            ..record
        };
        return bucket
            .redescribe(key, &object, &record, &required)
            .await
            .map(|()| record);
    }

    let draft = bucket.draft_of_parts(key, sources, &required).await?;
    bucket.put(key, draft, &record, &required).await.map(|_| record)
}

/// The stored parts that a completion lists, in its order. Checks their ETags, checksums and sizes.
fn choose_parts(listed: Vec<CompletedPart>, mut stored: BTreeMap<i32, Object>) -> Result<Vec<Object>> {
    if listed.is_empty() {
        refuse!(MalformedXML, "the request must list at least one part");
    }
    if !listed.is_sorted_by(|one, next| one.part_number < next.part_number) {
        refuse!(
            InvalidPartOrder,
            "the parts must be listed in ascending order, and each once"
        );
    }
    let mut parts: Vec<Object> = Vec::new();
    for mut wanted in listed {
        let number = wanted.part_number.unwrap_or(0);
        let sent =
            Algorithm::ALL.map(|algorithm| field!(wanted, algorithm).take().map(|value| Checksum(algorithm, value)));
        let is_wanted = |part: &Object| {
            wanted.e_tag.as_ref().is_some_and(|etag| etag.value() == part.etag)
                && sent
                    .iter()
                    .flatten()
                    .all(|sent| sent.1.is_empty() || Some(sent) == part.record.checksum.as_ref())
        };
        let Some(part) = stored.remove(&number).filter(is_wanted) else {
            refuse!(
                InvalidPart,
                "part {number} is missing, or has another ETag or checksum: upload it again"
            );
        };
        if parts.last().is_some_and(|previous| previous.size() < PART_BYTES_MIN) {
            refuse!(
                EntityTooSmall,
                "every part but the last must have at least {} MiB",
                PART_BYTES_MIN >> 20
            );
        }
        parts.push(part);
    }
    Ok(parts)
}

/// The object's checksum, which must be the one in the request if that has any.
fn checksum_of(
    parts: &[Object],
    pending: &Pending,
    request: &S3Request<CompleteMultipartUploadInput>,
) -> Result<Option<Checksum>> {
    let sent = Checksum::sent_in(&request.headers)?;
    let (algorithm, composite) = match (pending.algorithm, &sent) {
        (Some(algorithm), _) => (algorithm, pending.composite),
        (None, Some(sent)) => (
            sent.0,
            is_composite(Some(sent.0), request.input.checksum_type.as_ref())?,
        ),
        (None, None) => return Ok(None),
    };
    let parts: Vec<_> = parts
        .iter()
        .map(|part| (part.record.checksum.as_ref(), part.size()))
        .collect();
    let Some(whole) = Checksum::join(algorithm, composite, &parts) else {
        refuse!(
            InvalidRequest,
            "all parts must be uploaded with the checksum {}",
            algorithm.name()
        );
    };
    // Clients may leave out the number of parts.
    if sent.is_some_and(|sent| sent.0 != whole.0 || sent.1.split('-').next() != whole.1.split('-').next()) {
        refuse!(
            BadDigest,
            "the parts do not match the object's checksum, so nothing was stored"
        );
    }
    Ok(Some(whole))
}
