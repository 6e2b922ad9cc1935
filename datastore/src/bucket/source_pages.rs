//! Asks a source for one page of a listing, and reads the answer, in the dialects of S3, Google and Azure.
//!
//! A *source* is a bucket outside the cluster, whose objects an import shows as files. Its listing must keep every key
//! as it is, and tell what the client library drops: see [`super::amendment`].

use std::collections::BTreeMap;
use std::time::SystemTime;

use blob::{SourceObject, Tag};
use chrono::DateTime;
use object_store::ObjectStore;
use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::amendment::{Amendment, PLACEHOLDER};
use super::failure::{Failure, FailureKind};
use super::foreign::bare;
use super::source_listing::ListedSourceObject;

/// The storage classes of S3 and the tier of Azure whose objects must be restored before they can be read.
const ARCHIVES: [&str; 3] = ["GLACIER", "DEEP_ARCHIVE", "Archive"];

type Query = Vec<(&'static str, String)>;

/// The kind of store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    S3,
    Google,
    Azure,
}

impl Dialect {
    pub(super) fn of_url(url: &str) -> Dialect {
        match url.split_once("://") {
            Some(("gs", _)) => Dialect::Google,
            Some(("az", _)) => Dialect::Azure,
            _ => Dialect::S3,
        }
    }
}

/// The request for one page.
#[derive(Clone, Debug)]
pub(super) struct PageRequest {
    pub(super) dialect: Dialect,
    /// The beginning of all listed keys.
    pub(super) prefix: String,
    /// Overwritten and deleted versions are listed too.
    pub(super) has_versions: bool,
    /// The parameters that continue after the previous page.
    pub(super) position: Query,
}

pub(super) struct Page {
    pub(super) objects: Vec<ListedSourceObject>,
    /// `None` after the last page. An earlier one may be empty.
    pub(super) next: Option<PageRequest>,
}

impl PageRequest {
    fn query(&self) -> Query {
        let fixed: &[(&str, &str)] = match (self.dialect, self.has_versions) {
            // XML cannot hold some control characters, so one such key would fail the whole page.
            (Dialect::S3, false) => &[("list-type", "2"), ("encoding-type", "url")],
            (Dialect::S3, true) => &[("versions", ""), ("encoding-type", "url")],
            (Dialect::Google, false) => &[("list-type", "2")],
            (Dialect::Google, true) => &[("versions", "true")],
            (Dialect::Azure, false) => &[("restype", "container"), ("comp", "list"), ("include", "metadata")],
            (Dialect::Azure, true) => &[("restype", "container"), ("comp", "list"), ("include", "versions")],
        };
        let mut query = Query::from_iter(fixed.iter().map(|(name, value)| (*name, (*value).to_owned())));
        if !self.prefix.is_empty() {
            query.push(("prefix", self.prefix.clone()));
        }
        query.extend(self.position.iter().cloned());
        query
    }

    pub(super) async fn send(&self, store: &dyn ObjectStore) -> object_store::Result<Page> {
        let options = Amendment::listing(self.query());
        let body = store.get_opts(&PLACEHOLDER.into(), options).await?.bytes().await?;
        self.read(&body).map_err(|problem| object_store::Error::NotSupported {
            source: format!("the server's listing cannot be understood: {problem}").into(),
        })
    }

    fn read(&self, body: &[u8]) -> Result<Page, String> {
        // The page of a proxy or a web site would otherwise pass for an empty bucket.
        let text = str::from_utf8(body).map_err(|error| error.to_string())?;
        if !["<ListBucketResult", "<ListVersionsResult", "<EnumerationResults"]
            .iter()
            .any(|root| text.contains(root))
        {
            return Err("it is no listing".to_owned());
        }
        let answer: Answer = quick_xml::de::from_str(text).map_err(|error| error.to_string())?;

        let position = answer.position(self.dialect);
        if position.is_empty() && answer.is_truncated {
            return Err("it is cut short, and does not say where it continues".to_owned());
        }
        if !position.is_empty() && position == self.position {
            return Err("it repeats a page".to_owned());
        }
        let next = if position.is_empty() {
            None
        } else {
            Some(PageRequest {
                position,
                ..self.clone()
            })
        };

        let is_encoded = answer.is_encoded();
        let mut objects = Vec::new();
        for entry in answer.contents.into_iter().chain(answer.version) {
            objects.push(entry.describe(self.dialect, is_encoded)?);
        }
        for blob in answer.blobs.blob {
            objects.push(blob.describe()?);
        }
        Ok(Page { objects, next })
    }
}

/// The version of an object that has the imported bytes, if the store still has one.
pub(super) async fn find_version(
    store: &dyn ObjectStore,
    dialect: Dialect,
    wanted: &SourceObject,
) -> Result<Option<ListedSourceObject>, Failure> {
    let mut next = Some(PageRequest {
        dialect,
        prefix: wanted.key.clone(),
        has_versions: true,
        position: Query::new(),
    });
    while let Some(request) = next {
        let page = match request.send(store).await {
            Err(error) if lacks_versions(&error) => return Ok(None),
            page => page?,
        };
        // The versions of the key itself come before all longer keys.
        let has_passed_key = page.objects.last().is_some_and(|last| last.key != wanted.key);
        if let Some(version) = page.objects.into_iter().find(|listed| listed.has_bytes_of(wanted)) {
            return Ok(Some(version));
        }
        next = if has_passed_key { None } else { page.next };
    }
    Ok(None)
}

/// Whether a listing of versions has failed because the server has none, or the credentials may not see them.
pub(super) fn lacks_versions(error: &object_store::Error) -> bool {
    if matches!(error, object_store::Error::NotSupported { .. }) {
        return true;
    }
    let failure = Failure::of_text(error);
    failure.unsupported || [FailureKind::Denied, FailureKind::Missing].contains(&failure.kind)
}

/// The elements of all dialects.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Answer {
    contents: Vec<Entry>,
    version: Vec<Entry>,
    blobs: Blobs,
    encoding_type: String,
    is_truncated: bool,
    next_continuation_token: String,
    next_marker: String,
    next_generation_marker: String,
    next_key_marker: String,
    next_version_id_marker: String,
}

impl Answer {
    fn is_encoded(&self) -> bool {
        self.encoding_type == "url"
    }

    /// The parameters for the next page; none at the end.
    fn position(&self, dialect: Dialect) -> Query {
        let mut position = if !self.next_continuation_token.is_empty() {
            vec![("continuation-token", self.next_continuation_token.clone())]
        } else if dialect == Dialect::Azure {
            vec![("marker", self.next_marker.clone())]
        } else if self.is_truncated {
            vec![
                ("marker", decoded(&self.next_marker, self.is_encoded())),
                ("generation-marker", self.next_generation_marker.clone()),
                ("key-marker", decoded(&self.next_key_marker, self.is_encoded())),
                ("version-id-marker", self.next_version_id_marker.clone()),
            ]
        } else {
            Query::new()
        };
        position.retain(|(_, value)| !value.is_empty());
        position
    }
}

/// An object or a version of S3 or Google.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    size: u64,
    last_modified: String,
    #[serde(default)]
    e_tag: String,
    #[serde(default)]
    storage_class: String,
    version_id: Option<String>,
    generation: Option<String>,
}

impl Entry {
    fn describe(self, dialect: Dialect, is_encoded: bool) -> Result<ListedSourceObject, String> {
        let modified = DateTime::parse_from_rfc3339(&self.last_modified).map_err(|error| error.to_string())?;
        let generation = if dialect == Dialect::Google {
            self.generation
        } else {
            None
        };
        Ok(ListedSourceObject {
            key: decoded(&self.key, is_encoded),
            size: self.size,
            modified: SystemTime::from(modified),
            tag: strong_tag(&self.e_tag, generation.as_deref()),
            version: generation.or(self.version_id),
            is_archived: ARCHIVES.contains(&self.storage_class.as_str()),
            metadata: None,
        })
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Blobs {
    blob: Vec<Blob>,
}

/// An object or a version of Azure.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Blob {
    name: BlobName,
    version_id: Option<String>,
    properties: Properties,
    metadata: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct BlobName {
    #[serde(rename = "@Encoded", default)]
    is_encoded: bool,
    #[serde(rename = "$text")]
    text: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Properties {
    #[serde(rename = "Content-Length")]
    size: u64,
    #[serde(rename = "Last-Modified")]
    last_modified: String,
    #[serde(default)]
    etag: String,
    #[serde(rename = "Content-MD5")]
    content_md5: Option<String>,
    blob_type: Option<String>,
    #[serde(default)]
    access_tier: String,
    #[serde(default)]
    resource_type: String,
}

impl Blob {
    fn describe(self) -> Result<ListedSourceObject, String> {
        let Blob {
            name,
            version_id,
            properties,
            metadata,
        } = self;
        let modified = DateTime::parse_from_rfc2822(&properties.last_modified).map_err(|error| error.to_string())?;
        let mut key = name.text;
        if name.is_encoded {
            key = percent_decode_str(&key).decode_utf8_lossy().into_owned();
        }

        // Azure and its tools mark a folder with an empty blob whose key has no final slash.
        let mark = metadata.as_ref().and_then(|metadata| metadata.get("hdi_isfolder"));
        let is_folder = properties.resource_type == "directory" || mark.is_some_and(|mark| mark == "true");
        if is_folder && properties.size == 0 && !key.ends_with('/') {
            key.push('/');
        }
        let content_id = azure_content_id(properties.blob_type.as_deref(), properties.content_md5.as_deref());
        Ok(ListedSourceObject {
            key,
            size: properties.size,
            modified: SystemTime::from(modified),
            tag: strong_tag(&properties.etag, content_id),
            version: version_id,
            is_archived: ARCHIVES.contains(&properties.access_tier.as_str()),
            metadata,
        })
    }
}

/// A blob's `Content-MD5`, unless it is of a type that can be written in place, which leaves that value as it was.
pub(super) fn azure_content_id<'a>(blob_type: Option<&str>, content_md5: Option<&'a str>) -> Option<&'a str> {
    match blob_type {
        None | Some("BlockBlob") => content_md5,
        Some(_) => None,
    }
}

/// `None` if the ETag is missing, or weak (`W/`), so that other bytes may have it too.
pub(super) fn strong_tag(etag: &str, content_id: Option<&str>) -> Option<Tag> {
    if etag.starts_with("W/") {
        None
    } else {
        Tag::new(bare(etag), content_id)
    }
}

/// A key of a listing that may have `encoding-type=url`.
fn decoded(key: &str, is_encoded: bool) -> String {
    if is_encoded {
        percent_decode_str(&key.replace('+', " "))
            .decode_utf8_lossy()
            .into_owned()
    } else {
        key.to_owned()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    fn read(dialect: Dialect, text: &str) -> Result<Page, String> {
        let request = PageRequest {
            dialect,
            prefix: String::new(),
            has_versions: false,
            position: Query::new(),
        };
        request.read(text.as_bytes())
    }

    fn entry(element: &str, key: &str) -> String {
        format!(
            "<{element}><Key>{key}</Key><Size>1</Size><ETag>&quot;e&quot;</ETag>\
             <LastModified>2020-01-02T03:04:05.000Z</LastModified></{element}>"
        )
    }

    proptest! {
        #[test]
        fn every_key_survives_an_encoded_listing(key in "(?s).{1,20}") {
            let encoded = String::from_iter(url::form_urlencoded::byte_serialize(key.as_bytes()));
            let text = format!("<ListBucketResult><EncodingType>url</EncodingType>{}</ListBucketResult>", entry("Contents", &encoded));
            prop_assert_eq!(&read(Dialect::S3, &text).unwrap().objects[0].key, &key);
        }

        #[test]
        fn no_answer_panics(inner in "(</?(Contents|Key|Size|Blobs|Blob|Name|IsTruncated)>|[a1&;#<]){0,12}") {
            let _ = read(Dialect::Azure, &format!("<EnumerationResults>{inner}</EnumerationResults>"));
        }
    }

    #[test]
    fn plain_keys_keep_their_spaces_and_versions_may_lie_between_delete_markers() {
        let versions = [
            entry("Version", " a+ "),
            "<DeleteMarker><Key>b</Key></DeleteMarker>".into(),
            entry("Version", "b"),
        ];
        let page = read(
            Dialect::S3,
            &format!("<ListVersionsResult>{}</ListVersionsResult>", versions.concat()),
        )
        .unwrap();
        assert_eq!(
            Vec::from_iter(page.objects.iter().map(|object| &object.key)),
            [" a+ ", "b"]
        );
    }

    #[test]
    fn answer_that_may_have_gaps_is_no_listing() {
        for text in [
            "<html></html>",
            "<ListBucketResult><IsTruncated>true</IsTruncated></ListBucketResult>",
        ] {
            assert!(read(Dialect::S3, text).is_err(), "{text}");
        }
    }

    #[test]
    fn azure_has_folders_checksums_and_archives() {
        let time = "<Last-Modified>Thu, 02 Jan 2020 03:04:05 GMT</Last-Modified><Etag>0x1</Etag>";
        let text = format!(
            "<EnumerationResults><Blobs>\
             <Blob><Name>d</Name><Properties>{time}<Content-Length>0</Content-Length>\
             <ResourceType>directory</ResourceType></Properties><Metadata /></Blob>\
             <Blob><Name Encoded=\"true\">d/a%01</Name><Properties>{time}<Content-Length>1</Content-Length>\
             <Content-MD5>abc=</Content-MD5><AccessTier>Archive</AccessTier></Properties>\
             <Metadata><mode>0600</mode></Metadata></Blob>\
             </Blobs><NextMarker /></EnumerationResults>"
        );
        let Page { objects, next } = read(Dialect::Azure, &text).unwrap();
        assert!(next.is_none());
        assert_eq!([&objects[0].key, &objects[1].key], ["d/", "d/a\u{1}"]);
        assert_eq!(objects[1].tag, Tag::new("0x1", Some("abc=")));
        assert!(objects[1].is_archived);
        assert_eq!(objects[1].metadata.as_ref().unwrap()["mode"], "0600");
    }
}
