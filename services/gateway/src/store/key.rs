//! Parses the keys of objects into paths. A key that is no plain path, or that names a reserved file, is refused here,
//! so it never reaches the file system.

use bytes::Bytes;
use metadata::wire::types::NAME_BYTES_MAX;

use crate::error::{Result, refuse};

pub const KEY_BYTES_MAX: usize = 1024;

/// A key whose components are all ordinary names.
#[derive(Clone, Debug)]
pub struct ObjectKey {
    pub text: String,
    /// The components of the path; at least one.
    pub names: Vec<Bytes>,
}

/// True if a key may have this name between its slashes.
pub fn is_component(name: &str) -> bool {
    !matches!(name, "" | "." | ".." | ".snapshots")
        && !name.starts_with(".globalfs-")
        && !name.contains('\0')
        && name.len() <= NAME_BYTES_MAX
}

impl ObjectKey {
    pub fn parse(text: &str) -> Result<ObjectKey> {
        if text.len() > KEY_BYTES_MAX {
            refuse!(KeyTooLongError, "a key may have at most {KEY_BYTES_MAX} bytes");
        }
        let names = text.strip_suffix('/').unwrap_or(text).split('/');
        if let Some(name) = names.clone().find(|name| !is_component(name)) {
            refuse!(
                InvalidArgument,
                "the key has the component {name:?}, which cannot be a file's name: a component has 1 to {NAME_BYTES_MAX} \
                 bytes and no NUL, is not `.`, `..` or `.snapshots`, and does not begin with `.globalfs-`"
            );
        }
        Ok(ObjectKey {
            text: text.into(),
            names: names.map(|name| Bytes::copy_from_slice(name.as_bytes())).collect(),
        })
    }

    pub fn is_directory(&self) -> bool {
        self.text.ends_with('/')
    }

    pub fn parents(&self) -> &[Bytes] {
        &self.names[..self.names.len() - 1]
    }

    /// The rest of the key after its first `depth` components.
    pub fn below(&self, depth: usize) -> &str {
        self.text.splitn(depth + 1, '/').last().unwrap_or_default()
    }

    pub fn name(&self) -> &Bytes {
        &self.names[self.names.len() - 1]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_split_into_names() {
        let key = ObjectKey::parse("a b/ü/.c").expect("a valid key");
        assert_eq!(key.parents(), ["a b", "ü"]);
        assert_eq!(key.name(), ".c");
        assert_eq!([0, 1, 2].map(|depth| key.below(depth)), ["a b/ü/.c", "ü/.c", ".c"]);
        assert!(!key.is_directory());
    }

    #[test]
    fn last_slash_makes_a_directory() {
        let key = ObjectKey::parse("a/b/").expect("a valid key");
        assert!(key.is_directory());
        assert_eq!(key.names, ["a", "b"]);
        assert_eq!(key.below(1), "b/");
    }

    #[test]
    fn no_key_leaves_its_bucket_or_reaches_hidden_files() {
        for text in [
            "",
            "/",
            "/a",
            "a//b",
            "a//",
            ".",
            "a/../b",
            "../",
            "a/.snapshots/b",
            ".globalfs-uploads/x",
            "a\0",
        ] {
            assert!(ObjectKey::parse(text).is_err(), "{text:?}");
        }
        for text in ["...", "..a", ".snapshots2", ".globalfs", "a\\b", " "] {
            assert!(ObjectKey::parse(text).is_ok(), "{text:?}");
        }
    }

    #[test]
    fn limits_count_bytes() {
        let is_key = |text: String| ObjectKey::parse(&text).is_ok();
        assert!(is_key("ü".repeat(127) + "a") && !is_key("ü".repeat(128)));
        assert!(is_key("a/".repeat(512)) && !is_key("a/".repeat(512) + "a"));
    }
}
