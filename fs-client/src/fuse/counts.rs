//! How often the kernel has asked what.

/// A kind of request.
#[derive(Clone, Copy, Debug)]
pub enum Asked {
    Lookup,
    Forget,
    GetAttr,
    SetAttr,
    Create,
    Make,
    Remove,
    Rename,
    Link,
    Open,
    Read,
    Write,
    Flush,
    Release,
    Fsync,
    OpenDir,
    ReadDir,
    Xattr,
    Lock,
    Other,
}

const NAMES: [&str; 20] = [
    "lookup", "forget", "getattr", "setattr", "create", "make", "remove", "rename", "link", "open", "read", "write",
    "flush", "release", "fsync", "opendir", "readdir", "xattr", "lock", "other",
];

impl Asked {
    /// As people read it.
    pub fn name(self) -> &'static str {
        NAMES[self as usize]
    }
}

/// See the module.
pub type Counts = crate::counts::Counts<{ NAMES.len() }>;

/// Nothing has been asked.
pub fn counts() -> Counts {
    Counts::new(NAMES)
}

impl From<Asked> for usize {
    fn from(asked: Asked) -> usize {
        asked as usize
    }
}
