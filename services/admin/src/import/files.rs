//! Compares one object of the *source*, the bucket that is imported, with the file of its name, and creates or replaces
//! that file. A file that was made or changed in the volume is never replaced: it is a *conflict*.
//!
//! A file's extents show whether it is still an imported object. An empty file has none, so it gets an extended
//! attribute instead. That attribute is *stamped* with the file's identity and version, so any write outdates it.

use std::time::UNIX_EPOCH;

use bytes::Bytes;
use datastore::ListedSourceObject;
use fs_client::fs::{FsResult, ImportedFile, Named};
use fs_client::{Attr, Condition, Errno, FileKind};
use metadata::wire::op::{NewNode, SetAttr, SetTime};
use metadata::wire::publish::{FinalAttributes, OBJECT_XATTR, Stamp, unstamp};
use metadata::wire::types::{NAME_BYTES_MAX, NodeRef, SourceObject};

use super::directories::{Directory, new_entry};
use super::{Action, Outcome, Run};

/// The stamped attribute of an empty imported file. Its value is the source's name, a slash, and the key.
pub(super) const EMPTY_XATTR: Bytes = Bytes::from_static(b"user.globalfs.imported");

/// What an existing file is to an import.
pub(super) enum Provenance {
    /// It is exactly this version of the object of its name.
    Imported(SourceObject),
    /// It is the object of its name, which was empty.
    ImportedEmpty,
    /// It was made or changed in the volume.
    Local,
}

/// Why this cannot be the name of a file, if so.
pub(super) fn name_problem(name: &str) -> Option<String> {
    if ["", ".", "..", ".snapshots"].contains(&name) || name.contains(|one: char| one.is_ascii_control()) {
        return Some(format!("{name:?} cannot be imported as a name: rename the object"));
    }
    (name.len() > NAME_BYTES_MAX).then(|| format!("a name may have {NAME_BYTES_MAX} bytes: rename the object"))
}

/// Fails with the reason if an object cannot be imported under this path.
pub(super) fn check(object: &ListedSourceObject, path: &str) -> Result<(), String> {
    if let Some(problem) = path.split_terminator('/').find_map(name_problem) {
        return Err(problem);
    }
    if is_marker(path) {
        let problem = "the object has contents, but its key ends in a slash: rename it";
        return if object.size == 0 { Ok(()) } else { Err(problem.into()) };
    }

    if object.key.len() > SourceObject::KEY_BYTES_MAX {
        return Err(format!(
            "an imported key may have {} bytes: use `globalfs copy`",
            SourceObject::KEY_BYTES_MAX
        ));
    }
    let is_usable =
        |etag: &String| etag.len() <= SourceObject::ETAG_BYTES_MAX && etag.bytes().all(|byte| byte.is_ascii_graphic());
    if object.size > 0 && !object.etag.as_ref().is_some_and(is_usable) {
        return Err("the object has no strong ETag, so a change could not be noticed: use `globalfs copy`".into());
    }
    Ok(())
}

/// True for the path of an object that only marks a folder.
fn is_marker(path: &str) -> bool {
    path.is_empty() || path.ends_with('/')
}

impl Run<'_> {
    /// Brings the file at `path` up to date with an object that has passed [`check`].
    pub(super) async fn import_object(
        &self,
        parent: FsResult<Directory>,
        path: &str,
        listed: ListedSourceObject,
    ) -> FsResult<Outcome> {
        let parent = parent?;
        if is_marker(path) {
            return Ok(Outcome::Directory);
        }
        let name = Bytes::copy_from_slice(path.rsplit('/').next().unwrap_or(path).as_bytes());
        let file = self.file_for(listed);
        let created = Outcome::Changed(Action::Create, file.object.size);

        let (parent, mut may_exist) = match parent {
            Directory::Missing => return Ok(created),
            Directory::New(parent) => (parent, false),
            Directory::Old(parent) => (parent, true),
        };
        if parent.label().is_encrypted() {
            return Ok(Outcome::Failed(
                "its directory is encrypted, and the source is not: use `globalfs copy`".into(),
            ));
        }

        // The second round is for a file that another import has created meanwhile.
        for _ in 0..2 {
            let names = self.client.fs().names();
            if may_exist && let Some(old) = names.named(parent.node(), name.clone(), &EMPTY_XATTR).await? {
                return self.replace(&parent, &old, file).await;
            }
            match self.publish((&parent, &name), Condition::Absent, &file).await {
                Err(Errno::EEXIST | Errno::EISDIR) => may_exist = true,
                published => return published.map(|()| created),
            }
        }
        Ok(Outcome::Conflict)
    }

    /// Replaces the file `old` by `file`, if `old` is an unchanged import of another version of the same object.
    async fn replace(&self, parent: &Attr, old: &Named, mut file: ImportedFile) -> FsResult<Outcome> {
        let is_empty = |size| size == 0 && old.attr.kind == FileKind::File;
        let old_etag = match self.provenance(old, &file.object.key).await? {
            Provenance::Imported(object) if object == file.object => return Ok(Outcome::Unchanged),
            _ if is_empty(old.attr.size) && is_empty(file.object.size) => return Ok(Outcome::Unchanged),
            Provenance::Local => return Ok(Outcome::Conflict),
            // The other names would keep the old version.
            _ if old.attr.nlink > 1 => return Ok(Outcome::Conflict),
            Provenance::Imported(object) => Some(object.etag),
            Provenance::ImportedEmpty => None,
        };

        // The listing may be older than the file, which another import may have made from a newer object. So ask the
        // source again. The file was read before this request, and is replaced only if it is still the same.
        match self.present_etag(&file.object.key).await {
            Ok(present) if present.as_deref().unwrap_or_default() == file.object.etag => {}
            Ok(present) if present.is_some() && present == old_etag => return Ok(Outcome::Unchanged),
            Ok(_) => {
                return Ok(Outcome::Failed(
                    "its object has changed since it was listed: repeat the import".into(),
                ));
            }
            Err(reason) => return Ok(Outcome::Failed(reason)),
        }

        self.keep_attributes(&old.attr, &mut file.attributes).await?;
        if self.has_own_policy(parent.node(), &old.attr).await? {
            return Ok(Outcome::OwnPolicy);
        }
        match self
            .publish((parent, &old.name), Condition::unchanged(&old.attr), &file)
            .await
        {
            Err(Errno::ESTALE | Errno::EISDIR) => Ok(Outcome::Conflict),
            published => published.map(|()| Outcome::Changed(Action::Replace, file.object.size)),
        }
    }

    /// True if a file has a data policy (the regions that keep copies of its blobs) that a new file in its directory
    /// would lack. The condition that the file is unchanged does not cover its policy, so ask right before the update.
    pub(super) async fn has_own_policy(&self, parent: NodeRef, file: &Attr) -> FsResult<bool> {
        let writes = self.client.fs().writes();
        let own = writes.inode_policy(file.node()).await?;
        Ok(!writes.inode_policy(parent).await?.covers(&own))
    }

    /// The ETag that an object has now, or why that is unknown.
    pub(super) async fn present_etag(&self, key: &str) -> Result<Option<String>, String> {
        let present = self.prepared.listing.present_etag(key).await;
        present.map_err(|error| format!("the source does not say whether its object has changed: {error}"))
    }

    /// Whether a file, which was read with [`EMPTY_XATTR`], is an unchanged import of this key.
    pub(super) async fn provenance(&self, file: &Named, key: &str) -> FsResult<Provenance> {
        if file.attr.kind != FileKind::File {
            return Ok(Provenance::Local);
        }
        if file.attr.size == 0 {
            let mark = file.xattr.as_ref().and_then(|value| unstamp(&file.attr, value));
            let is_imported = mark == Some((Stamp::Current, &self.empty_mark(key)[..]));
            return Ok(if is_imported {
                Provenance::ImportedEmpty
            } else {
                Provenance::Local
            });
        }

        let object = self.client.fs().writes().imported_object(&file.attr).await?;
        let own = object.filter(|object| object.source == self.prepared.name && object.key == key);
        Ok(own.map_or(Provenance::Local, Provenance::Imported))
    }

    /// Gives a replacement the owner, the mode and the extended attributes that were set in the volume.
    async fn keep_attributes(&self, old: &Attr, attributes: &mut FinalAttributes) -> FsResult<()> {
        attributes.set = SetAttr {
            uid: Some(old.uid),
            gid: Some(old.gid),
            mode: Some(old.mode),
            ..attributes.set
        };

        let attrs = self.client.fs().attrs();
        let names = if old.xattrs > 0 {
            attrs.xattr_names(old.node()).await?
        } else {
            Vec::new()
        };
        let describes_content = |name: &Bytes| [EMPTY_XATTR, OBJECT_XATTR].contains(name);
        for name in names
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
            .map(Bytes::copy_from_slice)
        {
            if !describes_content(&name) {
                attributes
                    .xattrs
                    .push((name.clone(), attrs.xattr(old.node(), name).await?));
            }
        }
        Ok(())
    }

    /// Creates the whole file at `place`, a directory and a name in it, if `condition` holds for that name.
    async fn publish(&self, place: (&Attr, &Bytes), condition: Condition, file: &ImportedFile) -> FsResult<()> {
        if self.is_dry_run {
            Ok(())
        } else {
            self.client.fs().writes().import(place, condition, file).await
        }
    }

    fn file_for(
        &self,
        ListedSourceObject {
            key,
            size,
            modified,
            etag,
        }: ListedSourceObject,
    ) -> ImportedFile {
        let modified_ns = modified
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_nanos().cast_signed());
        let set = SetAttr {
            mtime: Some(SetTime::from_ns(modified_ns)),
            ..SetAttr::default()
        };
        let stamped = (size == 0).then(|| (EMPTY_XATTR, self.empty_mark(&key)));
        ImportedFile {
            object: SourceObject {
                source: self.prepared.name.clone(),
                key,
                etag: etag.unwrap_or_default(),
                size,
            },
            origin: self.prepared.origin,
            entry: new_entry(NewNode::File),
            attributes: FinalAttributes {
                set,
                xattrs: Vec::new(),
                stamped,
            },
        }
    }

    fn empty_mark(&self, key: &str) -> Bytes {
        format!("{}/{key}", self.prepared.name).into()
    }
}
