//! The listings of a simulated bucket in S3's XML, which an import asks for in place of those of `object_store`.
//!
//! Pages are tiny, so that a few objects have an import continue a listing while their owner changes them.

use std::collections::BTreeMap;

use datastore::Amendment;
use futures::TryStreamExt;
use object_store::memory::InMemory;
use object_store::{ObjectMeta, ObjectStore, Result};

const PAGE_ENTRIES: usize = 3;

/// Where an entry stands in a listing.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    key: String,
    /// Empty in a listing of the present objects.
    version: String,
}

/// The name of an object's version. A bucket in memory never gives an ETag twice, so that serves.
pub(crate) fn version_of(object: &ObjectMeta) -> String {
    object.e_tag.as_deref().unwrap_or_default().replace('"', "")
}

/// The page that `request` asks for. The first of `states` has the present objects, and the others have earlier ones.
pub(crate) async fn page(states: &[InMemory], request: &Amendment) -> Result<String> {
    let has_versions = parameter(request, "versions").is_some();
    let prefix = parameter(request, "prefix").unwrap_or_default();
    let last_key = parameter(request, "continuation-token").or(parameter(request, "key-marker"));
    let after = Position {
        key: last_key.unwrap_or_default().to_owned(),
        version: parameter(request, "version-id-marker").unwrap_or_default().to_owned(),
    };

    let mut entries = BTreeMap::new();
    for state in if has_versions { states } else { &states[..1] } {
        for object in state.list(None).try_collect::<Vec<_>>().await? {
            let position = Position {
                key: object.location.to_string(),
                version: if has_versions {
                    version_of(&object)
                } else {
                    String::new()
                },
            };
            if position.key.starts_with(prefix) && position > after {
                entries.insert(position, object);
            }
        }
    }

    let mut body = String::new();
    for object in entries.values().take(PAGE_ENTRIES) {
        body += &entry(object, has_versions);
    }
    if entries.len() > PAGE_ENTRIES
        && let Some(last) = entries.keys().nth(PAGE_ENTRIES - 1)
    {
        body += &continuation(last, has_versions);
    }
    let root = if has_versions {
        "ListVersionsResult"
    } else {
        "ListBucketResult"
    };
    Ok(element(root, &body))
}

fn parameter<'a>(request: &'a Amendment, wanted: &str) -> Option<&'a str> {
    let (_, value) = request.query.iter().find(|(name, _)| *name == wanted)?;
    Some(value)
}

fn entry(object: &ObjectMeta, has_versions: bool) -> String {
    let mut fields = text("Key", object.location.as_ref());
    fields += &text("Size", &object.size.to_string());
    fields += &text("LastModified", &object.last_modified.to_rfc3339());
    fields += &text("ETag", object.e_tag.as_deref().unwrap_or_default());
    if !has_versions {
        return element("Contents", &fields);
    }
    fields += &text("VersionId", &version_of(object));
    element("Version", &fields)
}

/// The elements that say that more follows after `last`.
fn continuation(last: &Position, has_versions: bool) -> String {
    let mut fields = text("IsTruncated", "true");
    if has_versions {
        fields += &text("NextKeyMarker", &last.key);
        fields += &text("NextVersionIdMarker", &last.version);
    } else {
        fields += &text("NextContinuationToken", &last.key);
    }
    fields
}

fn text(name: &str, value: &str) -> String {
    element(name, &value.replace('&', "&amp;").replace('<', "&lt;"))
}

fn element(name: &str, inner: &str) -> String {
    format!("<{name}>{inner}</{name}>")
}
