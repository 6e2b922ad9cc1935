//! The content headers and user metadata of an object.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderName, HeaderValue};
use object_store::{Attribute, Attributes};
use serde::{Deserialize, Serialize};

const ENCODING: &str = "content-encoding";
/// The prefix of a header's value that `disguise` has encoded in Base64.
const DISGUISE: &str = "=?globalfs?";
const HEADERS: [(&str, Attribute); 5] = [
    ("cache-control", Attribute::CacheControl),
    ("content-disposition", Attribute::ContentDisposition),
    (ENCODING, Attribute::ContentEncoding),
    ("content-language", Attribute::ContentLanguage),
    ("content-type", Attribute::ContentType),
];

/// What an object says about its content. The S3 gateway stores the same fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// By their names in lower case, such as `content-type`.
    pub headers: BTreeMap<String, String>,
    /// By their names without the store's prefix.
    pub metadata: BTreeMap<String, String>,
}

impl From<&Attributes> for Description {
    fn from(attributes: &Attributes) -> Description {
        let header = |(name, attribute): &(&str, _)| Some(((*name).to_owned(), revealed(attributes.get(attribute)?)));
        let metadata = attributes.iter().filter_map(|(attribute, value)| match attribute {
            Attribute::Metadata(name) => Some((name.to_string(), revealed(value))),
            _ => None,
        });
        let mut headers: BTreeMap<_, _> = HEADERS.iter().filter_map(header).collect();
        // Some servers keep the encoding of the upload's transfer.
        if let Some(encodings) = headers.remove(ENCODING) {
            let own =
                Vec::from_iter(encodings.split(',').filter(|encoding| encoding.trim() != "aws-chunked")).join(",");
            headers.extend((!own.is_empty()).then(|| (ENCODING.to_owned(), own)));
        }
        Description {
            headers,
            metadata: metadata.collect(),
        }
    }
}

impl Description {
    /// Removes the largest items of metadata until the others fit, and returns their names.
    pub(super) fn shrink_to(&mut self, bytes_max: usize) -> Vec<String> {
        let mut items = Vec::from_iter(
            self.metadata
                .iter()
                .map(|(name, value)| (name.len() + in_ascii(value).len(), name.clone())),
        );
        items.sort();
        let mut total = 0;
        items.retain(|(bytes, _)| {
            total += bytes;
            total > bytes_max
        });
        items
            .into_iter()
            .filter_map(|(_, name)| Some(self.metadata.remove_entry(&name)?.0))
            .collect()
    }

    /// The description as attributes of a put. Users of mounts can put any text here, and the client library panics at
    /// text that is not a valid header. So values are encoded, and invalid names are left out. Azure's names must also
    /// be identifiers.
    pub(super) fn attributes(&self, is_for_azure: bool) -> Attributes {
        let headers = HEADERS
            .into_iter()
            .filter_map(|(name, attribute)| Some((attribute, self.headers.get(name)?)));
        let metadata = self.metadata.iter().filter_map(|(name, value)| {
            let mut name = HeaderName::try_from(name).ok()?.to_string();
            if is_for_azure {
                let start = if name.starts_with(|c: char| c.is_ascii_digit()) {
                    "_"
                } else {
                    ""
                };
                name = start.to_owned() + &name.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            }
            Some((Attribute::Metadata(name.into()), value))
        });
        headers
            .chain(metadata)
            .map(|(attribute, value)| (attribute, in_ascii(value)))
            .collect()
    }
}

/// Encodes the values of a response's headers that are not ASCII. MinIO and Ceph return headers as they were put, and
/// the client library refuses an object with such a header.
pub(super) fn disguise(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        let is_odd = !value.as_bytes().is_ascii() || value.as_bytes().starts_with(DISGUISE.as_bytes());
        if is_odd && let Ok(disguised) = HeaderValue::try_from(DISGUISE.to_owned() + &BASE64_STANDARD.encode(&*value)) {
            *value = disguised;
        }
    }
}

/// Undoes `disguise`. Bytes that are not UTF-8 are read as Latin-1, the old encoding of HTTP.
fn revealed(value: &str) -> String {
    let Some(Ok(bytes)) = value
        .strip_prefix(DISGUISE)
        .map(|encoded| BASE64_STANDARD.decode(encoded))
    else {
        return value.to_owned();
    };
    String::from_utf8(bytes).unwrap_or_else(|error| error.into_bytes().into_iter().map(char::from).collect())
}

/// A value as a header. Text that is not printable ASCII is encoded as S3 does it, by RFC 2047.
fn in_ascii(value: &str) -> String {
    match value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        true => value.trim().to_owned(),
        false => format!("=?UTF-8?B?{}?=", BASE64_STANDARD.encode(value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(headers: &[(&str, &str)], metadata: &[(&str, &str)]) -> Description {
        let [headers, metadata] = [headers, metadata].map(|pairs| {
            pairs
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect()
        });
        Description { headers, metadata }
    }

    #[test]
    fn transfer_encoding_and_items_beyond_the_limit_stay_behind() {
        let mut large = described(
            &[(ENCODING, "gzip,aws-chunked")],
            &[("a", "long value"), ("b", "1"), ("c", "2")],
        );
        assert_eq!(large.shrink_to(12), ["a"]);
        assert_eq!(
            Description::from(&large.attributes(false)),
            described(&[(ENCODING, "gzip")], &[("b", "1"), ("c", "2")])
        );
    }

    #[test]
    fn any_text_becomes_a_header_or_is_left_out() {
        let odd = described(
            &[("content-type", "a\r\nb"), ("host", "x")],
            &[("1-by", "é"), ("a b", "c")],
        );
        let headers = [("content-type", "=?UTF-8?B?YQ0KYg==?=")];
        assert_eq!(
            Description::from(&odd.attributes(false)),
            described(&headers, &[("1-by", "=?UTF-8?B?w6k=?=")])
        );
        assert_eq!(
            Description::from(&odd.attributes(true)),
            described(&headers, &[("_1_by", "=?UTF-8?B?w6k=?=")])
        );
    }
}
