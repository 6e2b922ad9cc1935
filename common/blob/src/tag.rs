//! Tells the versions of an imported object apart.
//!
//! An ETag changes with the bytes, but on Azure and for some of Google's objects also with the metadata. Those stores
//! have a second value that changes only with the bytes, the *content id*: Azure's `Content-MD5`, and Google's
//! generation. Two tags stand for the same bytes if either value is equal.

use serde::{Deserialize, Serialize};

/// An object's strong ETag without quotes, and then a space and its content id if it has one.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Tag(String);

impl Tag {
    /// The longest tag, in bytes.
    pub const BYTES_MAX: usize = 80;

    /// `None` if the ETag is empty, too long, or not printable ASCII. Such a content id is left out.
    #[must_use]
    pub fn new(etag: &str, content_id: Option<&str>) -> Option<Tag> {
        if !is_word(etag) || etag.len() > Self::BYTES_MAX {
            return None;
        }
        match content_id {
            Some(id) if is_word(id) && etag.len() + 1 + id.len() <= Self::BYTES_MAX => {
                Some(Tag(format!("{etag} {id}")))
            }
            _ => Some(Tag(etag.to_owned())),
        }
    }

    /// The ETag, without quotes.
    #[must_use]
    pub fn etag(&self) -> &str {
        self.0.split_once(' ').map_or(&self.0, |(etag, _)| etag)
    }

    /// The value that changes only with the bytes.
    #[must_use]
    pub fn content_id(&self) -> Option<&str> {
        self.0.split_once(' ').map(|(_, id)| id)
    }

    /// Whether two versions of one key have the same bytes.
    #[must_use]
    pub fn has_same_bytes(&self, other: &Tag) -> bool {
        self.etag() == other.etag() || (self.content_id().is_some() && self.content_id() == other.content_id())
    }

    /// Its length in bytes. It is zero for the default, which stands for no object.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.0.len()
    }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn new_metadata_keep_the_bytes_and_a_new_content_id_does_not() {
        let imported = Tag::new("1", Some("md5")).unwrap();
        assert!(imported.has_same_bytes(&Tag::new("2", Some("md5")).unwrap()));
        assert!(imported.has_same_bytes(&Tag::new("1", None).unwrap()));
        assert!(!imported.has_same_bytes(&Tag::new("2", Some("other")).unwrap()));
        assert!(
            !Tag::new("1", Some(""))
                .unwrap()
                .has_same_bytes(&Tag::new("2", Some("")).unwrap())
        );
    }

    #[test]
    fn etag_that_could_be_misread_gives_no_tag() {
        for etag in ["", "a b", &"e".repeat(Tag::BYTES_MAX + 1)] {
            assert_eq!(Tag::new(etag, None), None);
        }
    }
}
