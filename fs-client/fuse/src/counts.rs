//! The kinds of requests that the kernel sends through FUSE, their properties, and a counter for each.

use strum::{EnumCount, VariantNames};

/// A kind of request.
#[derive(Clone, Copy, Debug, EnumCount, strum::IntoStaticStr, VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum RequestKind {
    Lookup,
    Forget,
    GetAttr,
    SetAttr,
    /// Creates a file and opens it: `create` and `tmpfile`.
    Create,
    /// Creates an inode without opening it: `mknod`, `mkdir` and `symlink`.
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

impl RequestKind {
    /// The name in logs and spans.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// True if the calling thread waits for the answer. False if the kernel may send such a request in the background.
    pub fn is_awaited(self) -> bool {
        !matches!(
            self,
            RequestKind::Forget | RequestKind::Read | RequestKind::Write | RequestKind::Release
        )
    }

    /// True if such a request may be answered before its change is committed.
    pub fn may_be_buffered(self) -> bool {
        use RequestKind::{Create, Link, Make, Remove, Rename, SetAttr, Write};
        matches!(self, SetAttr | Create | Make | Remove | Rename | Link | Write)
    }

    /// True if executing such a request a second time does no harm.
    pub fn is_repeatable(self) -> bool {
        use RequestKind::{Flush, Fsync, GetAttr, Lock, Lookup, Open, OpenDir, Read, ReadDir, Release};
        matches!(
            self,
            Lookup | GetAttr | Open | Read | Flush | Release | Fsync | OpenDir | ReadDir | Lock
        )
    }
}

/// One counter for each [`RequestKind`].
pub type Counts = fs_client::counts::Counts<{ RequestKind::COUNT }>;

/// All counters at zero.
pub fn counts() -> Counts {
    Counts::new(std::array::from_fn(|kind| RequestKind::VARIANTS[kind]))
}

impl From<RequestKind> for usize {
    fn from(kind: RequestKind) -> usize {
        kind as usize
    }
}
