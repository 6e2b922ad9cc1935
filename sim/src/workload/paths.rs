//! Path walks as the Linux kernel does them: it reads each directory's attributes, to check permissions, before it
//! looks a name up there.

use metadata::wire::read::ReadOp;
use metadata::wire::types::{FileKind, NodeRef};

use super::{Application, ROOT};

/// A walk looks up at most this many names.
const DEPTH_MAX: u64 = 3;

impl Application {
    /// Looks up random names from the root, descends into those that are directories, and returns the last directory.
    pub(super) async fn walk(&self) -> NodeRef {
        let mut dir = ROOT;
        let mut depth = self.below(DEPTH_MAX + 1);

        while self.read(dir, ReadOp::GetAttr { ino: dir.ino }).await.is_ok() && depth > 0 {
            let found = self.lookup(dir, &self.name()).await.flatten();
            dir = found.filter(|node| node.kind == FileKind::Directory).unwrap_or(dir);
            depth -= 1;
        }
        dir
    }
}
