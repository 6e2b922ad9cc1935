//! The keys that are paths. No other reaches the file system.

use bytes::Bytes;
use metadata::wire::types::NAME_BYTES_MAX;

use crate::error::{Result, refuse};

pub const KEY_BYTES_MAX: usize = 1024;

/// A key whose components are all ordinary names.
#[derive(Clone, Debug)]
pub struct ObjectKey {
    pub text: String,
    /// At least one.
    pub names: Vec<Bytes>,
}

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
        Ok(ObjectKey { text: text.into(), names: names.map(|name| Bytes::copy_from_slice(name.as_bytes())).collect() })
    }

    pub fn is_directory(&self) -> bool {
        self.text.ends_with('/')
    }

    pub fn parents(&self) -> &[Bytes] {
        &self.names[..self.names.len() - 1]
    }

    pub fn name(&self) -> &Bytes {
        &self.names[self.names.len() - 1]
    }
}
