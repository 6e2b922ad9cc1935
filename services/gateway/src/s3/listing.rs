//! The listings of objects, uploads and parts.
//!
//! With a delimiter, S3 lists all keys that agree up to the first delimiter after the prefix as one *common prefix*.
//! Such keys are called a *group* here, which is unrelated to the cluster's groups. No state is kept between pages: a
//! page starts after the last key or common prefix of the previous one.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::S3Request;
use s3s::dto::*;

use super::{Answer, VERSION, answer, owner};
use crate::checksum::with_checksum;
use crate::error::{Result, refuse};
use crate::store::buckets::View;
use crate::store::object::timestamp;

const PAGE_MAX: i32 = 1000;
const STORAGE_CLASS: &str = "STANDARD";
/// The bytes that are percent-encoded with `encoding-type=url`.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// What all listings by key have in common.
struct Query {
    prefix: String,
    delimiter: Option<String>,
    /// The most keys and common prefixes in a page, together.
    limit: i32,
    encoding: Option<EncodingType>,
}

#[derive(Default)]
struct Page {
    objects: Vec<Object>,
    prefixes: Vec<CommonPrefix>,
    /// The last key or prefix, if more follow.
    resume_after: Option<String>,
}

fn limit(asked: Option<i32>) -> Result<i32> {
    match asked.unwrap_or(PAGE_MAX) {
        ..0 => refuse!(InvalidArgument, "the size of a page cannot be negative"),
        asked => Ok(asked.min(PAGE_MAX)),
    }
}

impl Query {
    fn new(
        prefix: Option<String>,
        delimiter: Option<String>,
        asked: Option<i32>,
        encoding: Option<EncodingType>,
    ) -> Result<Query> {
        if encoding
            .as_ref()
            .is_some_and(|encoding| encoding.as_str() != EncodingType::URL)
        {
            refuse!(InvalidArgument, "the only encoding-type is url");
        }
        let delimiter = delimiter.filter(|delimiter| !delimiter.is_empty());
        Ok(Query {
            prefix: prefix.unwrap_or_default(),
            delimiter,
            limit: limit(asked)?,
            encoding,
        })
    }

    /// Percent-encodes a key or prefix, if the client has asked for that.
    fn encode<'a>(&self, text: impl Into<Option<&'a String>>) -> Option<String> {
        text.into().map(|text| {
            if self.encoding.is_some() {
                utf8_percent_encode(text, ESCAPED).to_string()
            } else {
                text.clone()
            }
        })
    }

    /// The common prefix that takes the place of a key.
    fn group_of(&self, key: &str) -> Option<String> {
        let delimiter = self.delimiter.as_ref()?;
        let at = key.strip_prefix(&self.prefix)?.find(delimiter)?;
        Some(key[..self.prefix.len() + at + delimiter.len()].into())
    }

    /// The lower bound for what is listed after `key`: it excludes the key and, if it is in a group, all keys of that.
    /// Appending the byte 255 does the latter, because UTF-8 never contains it.
    fn successor(&self, key: &str) -> Vec<u8> {
        self.group_of(key).map_or_else(
            || [key.as_bytes(), &[0]].concat(),
            |group| [group.as_bytes(), &[255]].concat(),
        )
    }

    /// Lists the page that follows the key or common prefix `after`.
    async fn page(&self, view: &View, bucket: &str, after: &str, owner: Option<Owner>) -> Result<Page> {
        // With the delimiter `/`, the groups are the subdirectories, so the walk need not enter them.
        let (bucket, is_recursive) = (view.bucket(bucket).await?, self.delimiter.as_deref() != Some("/"));
        // One key more than the limit shows whether another page follows.
        let mut walk = bucket
            .walk(&self.prefix, self.successor(after), is_recursive, self.limit as u32 + 1)
            .await?;
        let (mut page, mut last) = (Page::default(), None);
        while let Some((key, object)) = walk.next().await? {
            let group = self.group_of(&key);
            if group.is_some() && group == last {
                // Skip the rest of the group, which may have millions of keys. The new walk reads little ahead, because
                // the next group may be as large.
                walk = bucket.walk(&self.prefix, self.successor(&key), is_recursive, 2).await?;
                continue;
            }
            if page.objects.len() + page.prefixes.len() == self.limit as usize {
                return Ok(Page {
                    resume_after: last,
                    ..page
                });
            }
            match &group {
                Some(group) => page.prefixes.push(CommonPrefix {
                    prefix: self.encode(group),
                }),
                None => page.objects.push(Object {
                    key: self.encode(&key),
                    size: Some(object.size() as i64),
                    last_modified: Some(object.modified()),
                    e_tag: Some(ETag::Strong(object.etag)),
                    owner: owner.clone(),
                    storage_class: Some(ObjectStorageClass::from_static(STORAGE_CLASS)),
                    ..Default::default()
                }),
            }
            last = group.or(Some(key));
        }
        Ok(page)
    }
}

pub async fn list_objects(
    view: View,
    S3Request { input, .. }: S3Request<ListObjectsInput>,
) -> Answer<ListObjectsOutput> {
    let query = Query::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type)?;
    let marker = input.marker.unwrap_or_default();
    let page = query.page(&view, &input.bucket, &marker, owner(&view)).await?;
    answer(ListObjectsOutput {
        name: Some(input.bucket),
        marker: query.encode(&marker),
        max_keys: Some(query.limit),
        is_truncated: Some(page.resume_after.is_some()),
        next_marker: query.encode(&page.resume_after),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        delimiter: query.encode(&query.delimiter),
        // Not encoded, because clients do not decode the prefix in this version of the listing.
        prefix: Some(query.prefix),
        encoding_type: query.encoding,
        ..Default::default()
    })
}

pub async fn list_objects_v2(
    view: View,
    S3Request { input, .. }: S3Request<ListObjectsV2Input>,
) -> Answer<ListObjectsV2Output> {
    let query = Query::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type)?;
    // The token is the last key or common prefix, so any gateway can continue the listing.
    let token = BASE64_URL_SAFE_NO_PAD.decode(input.continuation_token.as_deref().unwrap_or_default());
    let Some(last) = token.ok().and_then(|bytes| String::from_utf8(bytes).ok()) else {
        refuse!(
            InvalidArgument,
            "the continuation token is not from a listing of this gateway"
        );
    };
    let after = if last.is_empty() {
        input.start_after.as_deref().unwrap_or_default()
    } else {
        &last
    };
    let page = query
        .page(
            &view,
            &input.bucket,
            after,
            owner(&view).filter(|_| input.fetch_owner == Some(true)),
        )
        .await?;
    answer(ListObjectsV2Output {
        name: Some(input.bucket),
        prefix: query.encode(&query.prefix),
        max_keys: Some(query.limit),
        key_count: Some((page.objects.len() + page.prefixes.len()) as i32),
        continuation_token: input.continuation_token,
        is_truncated: Some(page.resume_after.is_some()),
        next_continuation_token: page.resume_after.map(|key| BASE64_URL_SAFE_NO_PAD.encode(key)),
        contents: Some(page.objects),
        common_prefixes: Some(page.prefixes),
        delimiter: query.encode(&query.delimiter),
        start_after: query.encode(&input.start_after),
        encoding_type: query.encoding,
        ..Default::default()
    })
}

pub async fn list_object_versions(
    view: View,
    S3Request { input, .. }: S3Request<ListObjectVersionsInput>,
) -> Answer<ListObjectVersionsOutput> {
    let query = Query::new(input.prefix, input.delimiter, input.max_keys, input.encoding_type)?;
    let marker = input.key_marker.unwrap_or_default();
    let page = query.page(&view, &input.bucket, &marker, owner(&view)).await?;
    let version = |Object {
                       key,
                       size,
                       e_tag,
                       last_modified,
                       owner,
                       ..
                   }| ObjectVersion {
        key,
        size,
        e_tag,
        last_modified,
        owner,
        version_id: Some(VERSION.into()),
        is_latest: Some(true),
        storage_class: Some(ObjectVersionStorageClass::from_static(STORAGE_CLASS)),
        ..Default::default()
    };
    answer(ListObjectVersionsOutput {
        name: Some(input.bucket),
        prefix: query.encode(&query.prefix),
        key_marker: query.encode(&marker),
        max_keys: Some(query.limit),
        is_truncated: Some(page.resume_after.is_some()),
        next_key_marker: query.encode(&page.resume_after),
        next_version_id_marker: page.resume_after.map(|_| VERSION.into()),
        versions: Some(page.objects.into_iter().map(version).collect()),
        common_prefixes: Some(page.prefixes),
        delimiter: query.encode(&query.delimiter),
        encoding_type: query.encoding,
        ..Default::default()
    })
}

pub async fn list_multipart_uploads(
    view: View,
    S3Request { input, .. }: S3Request<ListMultipartUploadsInput>,
) -> Answer<ListMultipartUploadsOutput> {
    let query = Query::new(input.prefix, input.delimiter, input.max_uploads, input.encoding_type)?;
    let (key_marker, id_marker) = (
        input.key_marker.unwrap_or_default(),
        input.upload_id_marker.filter(|id| !id.is_empty()),
    );

    // In the order of the listing: `(key, Some((upload id, creation time)))`, or `(common prefix, None)`.
    let mut all = std::collections::BTreeSet::new();
    for upload in view.bucket(&input.bucket).await?.uploads().await? {
        let key = upload.pending.key;
        let is_later = *key.as_bytes() >= *query.successor(&key_marker)
            || (key == key_marker && id_marker.as_ref().is_some_and(|id| upload.id > *id));
        if is_later && key.starts_with(&query.prefix) {
            all.insert(
                query
                    .group_of(&key)
                    .map_or((key, Some((upload.id, upload.dir.btime.0))), |group| (group, None)),
            );
        }
    }

    let mut output = ListMultipartUploadsOutput {
        bucket: Some(input.bucket),
        prefix: query.encode(&query.prefix),
        delimiter: query.encode(&query.delimiter),
        key_marker: query.encode(&key_marker),
        upload_id_marker: id_marker,
        max_uploads: Some(query.limit),
        is_truncated: Some(all.len() > query.limit as usize),
        encoding_type: query.encoding.clone(),
        ..Default::default()
    };
    for (key, upload) in all.into_iter().take(query.limit as usize) {
        (output.next_key_marker, output.next_upload_id_marker) = (query.encode(&key), upload.clone().map(|(id, _)| id));
        match upload {
            None => output.common_prefixes.get_or_insert_default().push(CommonPrefix {
                prefix: query.encode(&key),
            }),
            Some((id, began)) => output.uploads.get_or_insert_default().push(MultipartUpload {
                key: query.encode(&key),
                upload_id: Some(id),
                initiated: Some(timestamp(began)),
                owner: owner(&view),
                storage_class: Some(StorageClass::from_static(STORAGE_CLASS)),
                ..Default::default()
            }),
        }
    }
    answer(output)
}

pub async fn list_parts(view: View, S3Request { input, .. }: S3Request<ListPartsInput>) -> Answer<ListPartsOutput> {
    let (bucket, limit) = (view.bucket(&input.bucket).await?, limit(input.max_parts)?);
    let upload = bucket.upload(&input.key, &input.upload_id).await?;
    let later = bucket
        .parts(&upload)
        .await?
        .split_off(&input.part_number_marker.unwrap_or(0).saturating_add(1));
    let parts = later.iter().take(limit as usize).map(|(number, part)| {
        let (e_tag, size, last_modified) = (
            Some(part.strong_etag()),
            Some(part.size() as i64),
            Some(part.modified()),
        );
        with_checksum!(
            part.record.checksum,
            Part {
                part_number: Some(*number),
                e_tag,
                size,
                last_modified,
                ..Default::default()
            }
        )
    });
    let parts: Vec<Part> = parts.collect();
    answer(ListPartsOutput {
        bucket: Some(input.bucket),
        key: Some(input.key),
        upload_id: Some(upload.id),
        checksum_algorithm: upload.pending.algorithm.map(|algorithm| algorithm.name().into()),
        part_number_marker: input.part_number_marker,
        next_part_number_marker: parts.last().and_then(|part| part.part_number),
        max_parts: Some(limit),
        is_truncated: Some(later.len() > parts.len()),
        parts: Some(parts),
        owner: owner(&view),
        storage_class: Some(StorageClass::from_static(STORAGE_CLASS)),
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(prefix: &str, delimiter: &str) -> Query {
        Query::new(Some(prefix.into()), Some(delimiter.into()), None, None).expect("a valid query")
    }

    #[test]
    fn group_ends_at_the_first_delimiter_after_the_prefix() {
        assert_eq!(query("a/", "/").group_of("a/b/c/d").as_deref(), Some("a/b/"));
        assert_eq!(query("ü", "--").group_of("ü-a--b--").as_deref(), Some("ü-a--"));
        for (prefix, delimiter) in [("a/", "/"), ("b", "/"), ("", "")] {
            assert_eq!(query(prefix, delimiter).group_of("a/b"), None);
        }
    }

    #[test]
    fn next_page_begins_after_a_key_and_its_group_and_skips_nothing_else() {
        let keys = [
            "a",
            "a\u{1}",
            "a-b",
            "a/",
            "a/b",
            "a/b/c",
            "a/\u{10ffff}",
            "a0",
            "ü",
            "ü/a",
        ];
        for query in [query("", ""), query("", "/"), query("a/", "/"), query("a", "b")] {
            let listed = |key: &str| query.group_of(key).unwrap_or_else(|| key.into());
            for (last, key) in keys.iter().flat_map(|last| keys.map(|key| (*last, key))) {
                assert_eq!(
                    *key.as_bytes() >= *query.successor(last),
                    listed(key) > listed(last),
                    "{last} {key}"
                );
            }
        }
    }
}
