//! An object's *description*, which is what clients say about it: content headers, user metadata and tags. Also the
//! operations on its attributes, and on its ACL, which is always `private`.
//!
//! The description is stored in the object's *record*, an extended attribute of its file, which also has the ETag, the
//! checksum and the sizes of the parts.

use std::collections::BTreeMap;

use hyper::HeaderMap;
use metadata::wire::op::XattrCondition;
use s3s::S3Request;
use s3s::dto::*;

use super::{Answer, answer, owner};
use crate::checksum::with_checksum;
use crate::error::{Result, refuse};
use crate::store::buckets::View;
use crate::store::key::ObjectKey;
use crate::store::object::{Object, Record};

pub const CONTENT_HEADERS: [&str; 6] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
];
/// Content headers and user metadata together.
const METADATA_BYTES_MAX: usize = 8 << 10;
const PARTS_IN_PAGE_MAX: i32 = 1000;
const TAGS_MAX: usize = 10;
const TAG_KEY_CHARS_MAX: usize = 128;
const TAG_VALUE_CHARS_MAX: usize = 256;

/// Builds a record from the description in a request that makes an object. `tagging` is URL-encoded.
pub fn describe(sent: &HeaderMap, metadata: Option<Metadata>, tagging: Option<String>) -> Result<Record> {
    let mut headers = BTreeMap::new();
    for name in CONTENT_HEADERS {
        let Some(mut value) = sent
            .get(name)
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
        else {
            continue;
        };
        if name == "content-encoding" {
            // The coding `aws-chunked` describes the request, and not the object.
            value = value
                .split(',')
                .filter(|coding| coding.trim() != "aws-chunked")
                .collect::<Vec<_>>()
                .join(",")
                .trim()
                .into();
        }
        headers.extend((!value.is_empty()).then(|| (name.to_owned(), value)));
    }

    let metadata: BTreeMap<_, _> = metadata.into_iter().flatten().collect();
    if headers
        .iter()
        .chain(&metadata)
        .map(|(name, value)| name.len() + value.len())
        .sum::<usize>()
        > METADATA_BYTES_MAX
    {
        refuse!(
            MetadataTooLarge,
            "content headers and user metadata may have {METADATA_BYTES_MAX} bytes together"
        );
    }
    let tags = checked_tags(
        url::form_urlencoded::parse(tagging.unwrap_or_default().as_bytes()).into_owned(),
        TAGS_MAX,
    )?;
    Ok(Record {
        headers,
        metadata,
        tags,
        ..Record::default()
    })
}

pub fn tags_in(tagging: Tagging, most: usize) -> Result<BTreeMap<String, String>> {
    let pairs = tagging
        .tag_set
        .into_iter()
        .map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
    checked_tags(pairs, most)
}

pub fn tag_set(tags: BTreeMap<String, String>) -> TagSet {
    tags.into_iter()
        .map(|(key, value)| Tag {
            key: Some(key),
            value: Some(value),
        })
        .collect()
}

fn checked_tags(pairs: impl Iterator<Item = (String, String)>, most: usize) -> Result<BTreeMap<String, String>> {
    let mut tags = BTreeMap::new();
    for (key, value) in pairs {
        let fits =
            (1..=TAG_KEY_CHARS_MAX).contains(&key.chars().count()) && value.chars().count() <= TAG_VALUE_CHARS_MAX;
        if !fits || tags.insert(key, value).is_some() || tags.len() > most {
            refuse!(
                InvalidTag,
                "give at most {most} tags, with different keys of 1 to {TAG_KEY_CHARS_MAX} characters and \
                 values of up to {TAG_VALUE_CHARS_MAX}"
            );
        }
    }
    Ok(tags)
}

async fn object(view: &View, bucket: &str, key: &str) -> Result<Object> {
    view.bucket(bucket).await?.object(&ObjectKey::parse(key)?).await
}

async fn set_tags(view: &View, bucket: &str, key: &str, tags: BTreeMap<String, String>) -> Result {
    let Object { attr, record, .. } = object(view, bucket, key).await?;
    view.set_record(&attr, &Record { tags, ..record }, XattrCondition::Any)
        .await
}

pub async fn get_object_tagging(
    view: View,
    request: S3Request<GetObjectTaggingInput>,
) -> Answer<GetObjectTaggingOutput> {
    let tags = object(&view, &request.input.bucket, &request.input.key)
        .await?
        .record
        .tags;
    answer(GetObjectTaggingOutput {
        tag_set: tag_set(tags),
        version_id: None,
    })
}

pub async fn put_object_tagging(
    view: View,
    request: S3Request<PutObjectTaggingInput>,
) -> Answer<PutObjectTaggingOutput> {
    let PutObjectTaggingInput {
        bucket, key, tagging, ..
    } = request.input;
    set_tags(&view, &bucket, &key, tags_in(tagging, TAGS_MAX)?).await?;
    answer(PutObjectTaggingOutput::default())
}

pub async fn delete_object_tagging(
    view: View,
    request: S3Request<DeleteObjectTaggingInput>,
) -> Answer<DeleteObjectTaggingOutput> {
    set_tags(&view, &request.input.bucket, &request.input.key, BTreeMap::new()).await?;
    answer(DeleteObjectTaggingOutput::default())
}

pub async fn get_object_attributes(
    view: View,
    request: S3Request<GetObjectAttributesInput>,
) -> Answer<GetObjectAttributesOutput> {
    let input = request.input;
    let object = object(&view, &input.bucket, &input.key).await?;
    let record = &object.record;
    let mut output = GetObjectAttributesOutput {
        last_modified: Some(object.modified()),
        ..Default::default()
    };
    for name in input.object_attributes.iter().flat_map(|list| list.as_str().split(',')) {
        match name.trim() {
            "ETag" => output.e_tag = Some(object.strong_etag()),
            "ObjectSize" => output.object_size = Some(object.size() as i64),
            "StorageClass" => output.storage_class = Some(StorageClass::from_static(StorageClass::STANDARD)),
            "ObjectParts" => output.object_parts = page_of_parts(record, input.part_number_marker, input.max_parts),
            "Checksum" => {
                output.checksum = record.checksum.clone().map(|mut known| {
                    let checksum_type = Some(ChecksumType::from_static(known.kind()));
                    // Here S3 leaves out the number of parts.
                    known.1.truncate(known.1.find('-').unwrap_or(known.1.len()));
                    with_checksum!(
                        Some(known),
                        Checksum {
                            checksum_type,
                            ..Default::default()
                        }
                    )
                });
            }
            other => refuse!(
                InvalidArgument,
                "an object has no attribute {other:?}: ask for ETag, Checksum, ObjectParts, StorageClass or ObjectSize"
            ),
        }
    }
    answer(output)
}

/// Up to `limit` parts with numbers above `after`. `None` for an object whose parts are not recorded.
fn page_of_parts(record: &Record, after: Option<i32>, limit: Option<i32>) -> Option<GetObjectAttributesParts> {
    let runs = &record.parts;
    let total = runs
        .iter()
        .map(|(count, _)| i32::from(*count))
        .reduce(i32::saturating_add)?;
    let (after, limit) = (
        after.unwrap_or(0).max(0),
        limit.unwrap_or(PARTS_IN_PAGE_MAX).clamp(0, PARTS_IN_PAGE_MAX),
    );
    let last = after.saturating_add(limit).min(total);
    let sizes = runs
        .iter()
        .flat_map(|(count, size)| std::iter::repeat_n(*size as i64, usize::from(*count)));
    let parts = (1..=last).zip(sizes).skip(after as usize).map(|(number, size)| {
        let part = ObjectPart {
            part_number: Some(number),
            size: Some(size),
            ..Default::default()
        };
        with_checksum!(record.checksum_of_part(number), part)
    });
    Some(GetObjectAttributesParts {
        total_parts_count: Some(total),
        part_number_marker: Some(after),
        next_part_number_marker: Some(last),
        max_parts: Some(limit),
        is_truncated: Some(last < total),
        parts: Some(parts.collect()),
    })
}

/// The grants of the ACL `private`: full control for the request's key.
pub fn private_grants(view: &View) -> Option<Vec<Grant>> {
    let Owner { id, display_name } = owner(view)?;
    let grantee = Grantee {
        id,
        display_name,
        type_: Type::from_static(Type::CANONICAL_USER),
        email_address: None,
        uri: None,
    };
    Some(vec![Grant {
        grantee: Some(grantee),
        permission: Some(Permission::from_static(Permission::FULL_CONTROL)),
    }])
}

/// Refuses any ACL in a request's body but `private`. ACLs in headers have been checked with all other headers.
pub fn check_private(view: &View, policy: Option<AccessControlPolicy>) -> Result {
    if policy.is_some_and(|policy| policy.grants != private_grants(view)) {
        refuse!(
            NotImplemented,
            "the only ACL is `private`: give other users a key of their own, or a presigned URL"
        );
    }
    Ok(())
}

pub async fn get_object_acl(view: View, request: S3Request<GetObjectAclInput>) -> Answer<GetObjectAclOutput> {
    object(&view, &request.input.bucket, &request.input.key).await?;
    answer(GetObjectAclOutput {
        grants: private_grants(&view),
        owner: owner(&view),
        ..Default::default()
    })
}

pub async fn put_object_acl(view: View, request: S3Request<PutObjectAclInput>) -> Answer<PutObjectAclOutput> {
    object(&view, &request.input.bucket, &request.input.key).await?;
    check_private(&view, request.input.access_control_policy)?;
    answer(PutObjectAclOutput::default())
}
