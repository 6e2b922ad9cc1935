//! The groups' rules for imported files: when they get bytes of their own, what a directory remembers of them, and what
//! becomes of slices whose objects are gone.

mod detaching;
mod gone;
mod records;

use metadata::execute::namespace::needs_ticks;
use metadata::wire::imports::{FolderId, ImportChange, Imported, ImportedContent};
use metadata::wire::op::{Change, FsOp, RenameMode, SetAttr};
use metadata::wire::outcome::{Errno, OpError, Outcome};
use metadata::wire::publish::{NewContent, Publish, Published, Replaced};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BLOB_BYTES_MAX, BlobId, BlobRef, NodeRef, Slice, SourceObject, Tag};
use multicast::ids::GroupId;

use crate::sources::{HERE, S, THERE};
use crate::support::{Cluster, ROOT, name, node_of};

const FOLDER: FolderId = FolderId(7);
/// The region in the ids of all slices.
const ORIGIN: u16 = 0;
const SLICE_BYTES: u64 = BLOB_BYTES_MAX as u64;

/// A version of the object `key`. Its last slice is short.
#[derive(Clone, Copy)]
struct Object {
    version: u64,
    slices: u64,
    is_exempt: bool,
}

const FIRST: Object = Object {
    version: 1,
    slices: 1,
    is_exempt: false,
};
const SECOND: Object = Object { version: 2, ..FIRST };
const EXEMPT: Object = Object {
    is_exempt: true,
    ..FIRST
};

impl Object {
    fn tag(self) -> Tag {
        Tag::new(&self.version.to_string(), None).unwrap()
    }

    fn size(self) -> u64 {
        (self.slices - 1) * SLICE_BYTES + 1000
    }

    fn slice(self, number: u64) -> BlobRef {
        let object = SourceObject {
            source: "lake".into(),
            key: "key".into(),
            tag: self.tag(),
            size: self.size(),
        };
        let slice = Slice {
            object,
            offset: number * SLICE_BYTES,
            is_exempt: self.is_exempt,
        };
        BlobRef::of_slice(BlobId::new(ORIGIN, self.version, number), slice)
    }

    /// The changes that give a file all slices: as an import if they are `fresh`, and otherwise as a copy.
    fn changes(self, fresh: bool) -> Vec<Change> {
        let mut changes = Vec::new();
        for number in 0..self.slices {
            let slice = self.slice(number);
            changes.push(Change::Blob {
                offset: number * SLICE_BYTES,
                len: slice.content_len().into(),
                source: slice.into(),
                fresh,
            });
        }
        changes
    }

    fn as_file(self) -> Imported {
        self.with_content(ImportedContent::File(NewContent {
            mode: 0o644,
            changes: self.changes(true),
            ..NewContent::default()
        }))
    }

    fn with_content(self, content: ImportedContent) -> Imported {
        Imported {
            source: "lake".into(),
            folder: FOLDER,
            tag: self.tag(),
            brings_back: false,
            content,
        }
    }
}

/// Two groups, of which the first has the directory `in`.
struct Scene {
    cluster: Cluster,
    dir: NodeRef,
}

impl Scene {
    fn new() -> Scene {
        let mut cluster = Cluster::new(2);
        cluster.open_session(S);
        let dir = cluster.mkdir(S, ROOT, "in");
        Scene { cluster, dir }
    }

    /// Executes an update, and checks all rows.
    fn submit(&mut self, op: &FsOp) -> Outcome {
        let outcome = self.cluster.submit_patiently(S, op);
        self.cluster.check();
        outcome
    }

    /// The update of an import for the name `in/a`, whatever that stands for now.
    fn publish(&mut self, imported: Imported) -> Outcome {
        let replaced = self.file().map(|node| Replaced {
            node,
            data_version: None,
            keep_open: false,
        });
        self.submit(&FsOp::Publish(Publish {
            parent: self.dir,
            name: name("a"),
            replaced,
            file: Some(Published::Imported(Box::new(imported))),
        }))
    }

    fn import(&mut self, object: Object) -> NodeRef {
        node_of(&self.publish(object.as_file())).node()
    }

    fn file(&self) -> Option<NodeRef> {
        self.cluster.lookup(self.dir, "a")
    }

    fn change(&mut self, home: GroupId, change: ImportChange) {
        self.submit(&FsOp::Import { home, change }).unwrap();
    }

    fn append(&mut self, file: NodeRef) -> Outcome {
        let line = Change::Inline {
            offset: self.cluster.attr(file).size,
            bytes: name("line"),
        };
        self.submit(&crate::support::write_op(file, vec![line]))
    }

    fn set(&mut self, node: NodeRef, set: SetAttr) -> Outcome {
        self.submit(&FsOp::SetAttr { node, set })
    }

    fn unlink(&mut self) {
        self.submit(&FsOp::Unlink {
            parent: self.dir,
            name: name("a"),
            target: self.file().unwrap(),
            keep_open: false,
        })
        .unwrap();
    }

    /// Renames `in/a` to `b` in a directory.
    fn rename(&mut self, to_parent: NodeRef) -> Outcome {
        self.submit(&FsOp::Rename {
            from_parent: self.dir,
            from_name: name("a"),
            source: self.file().unwrap(),
            to_parent,
            to_name: name("b"),
            target: None,
            mode: RenameMode::Replace,
            ancestors: Vec::new(),
            keep_open: false,
        })
    }

    /// Links `in/a` as `b` in a directory.
    fn link(&mut self, parent: NodeRef) -> Outcome {
        self.submit(&FsOp::Link {
            node: self.file().unwrap(),
            parent,
            name: name("b"),
        })
    }

    /// Moves the inode of `in/a` to the second group, as a change of placement does.
    fn move_file(&mut self) -> NodeRef {
        self.submit(&FsOp::MoveInode {
            parent: self.dir,
            name: name("a"),
            node: self.file().unwrap(),
            to: THERE,
        })
        .unwrap();
        self.file().unwrap()
    }

    fn move_directory(&mut self) {
        self.submit(&FsOp::MoveInode {
            parent: ROOT,
            name: name("in"),
            node: self.dir,
            to: THERE,
        })
        .unwrap();
        self.dir = self.cluster.lookup(ROOT, "in").unwrap();
    }

    fn finish_ticks(&mut self) {
        for group in [HERE, THERE] {
            while needs_ticks(&self.cluster.stores[&group], |_| false).unwrap() {
                self.cluster.on(group, |namespace| namespace.tick());
            }
        }
        self.cluster.check();
    }

    /// The regions that are to get a copy of a slice.
    fn pending(&self, group: GroupId, slice: &BlobRef) -> Vec<u16> {
        let answer = self.cluster.read(group, &ReadOp::Places { blobs: vec![slice.id] });
        let Ok(ReadAnswer::Places(mut places)) = answer else {
            panic!("{answer:?}")
        };
        let places = places.remove(0).unwrap_or_default();
        Vec::from_iter(places.pending.iter().map(|(region, _)| *region))
    }

    /// The numbers of an object's slices that their origin's bucket is to get.
    fn adopting(&self, group: GroupId, object: Object) -> Vec<u64> {
        (0..object.slices)
            .filter(|number| self.pending(group, &object.slice(*number)).contains(&ORIGIN))
            .collect()
    }
}

fn refused(errno: Errno) -> Outcome {
    Err(OpError::Errno(errno))
}
