//! A directory of GlobalFS, accessed through the client library.
//!
//! The client may read from its cache or from a replica that lags, but a copy must include every write that was
//! acknowledged before it began. So before it lists a directory or looks up a file, it *catches up* with the group that
//! holds the inode: one linearizable read, after which all reads of that group are at least as new.

use std::any::Any;
use std::io::{Error, ErrorKind, Result};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use datastore::Description;
use fs_client::fs::{CreateOutcome, Named, Names, NewEntry, PageRequest, SharedRange, Unpublished};
use fs_client::{Attr, Client, Condition, Errno, FileKind};
use metadata::wire::acl;
use metadata::wire::op::{NewNode, RenameMode, SetAttr, SetTime, XattrCondition};
use metadata::wire::publish::{FinalAttributes, OBJECT_XATTR, Stamp, unstamp};
use metadata::wire::types::NodeRef;
use rustix::process::{getegid, geteuid};

use super::{
    CAPABILITIES, Dir, Directory, Entry, Kind, Opened, Owner, Reader, TYPE, Writer, Xattrs, access_list, dense,
    portable_names, temporary_name, type_by_name, value_of,
};

/// What stores answer for an object that was given no type.
const NO_TYPE: [&str; 2] = ["binary/octet-stream", "application/octet-stream"];

struct Volume {
    client: Client,
    dir: Attr,
    /// The directories from the root down to this one.
    way: Vec<NodeRef>,
    /// The copy includes all that was acknowledged at this time.
    began: Instant,
}

/// The volume's root directory.
pub async fn root(client: &Client) -> fs_client::Result<Dir> {
    let dir = client.stat("/").await?;
    Ok(Arc::new(Volume {
        client: client.clone(),
        way: vec![dir.node()],
        dir,
        began: Instant::now(),
    }))
}

/// The entry of an inode with this name.
pub fn entry(name: Bytes, attr: Attr) -> Entry {
    let kind = match attr.kind {
        FileKind::File => Kind::File,
        FileKind::Directory => Kind::Directory,
        FileKind::Symlink => Kind::Symlink,
        _ => Kind::Special,
    };
    Entry {
        name,
        kind,
        size: attr.size,
        modified: attr.modified_ns(),
        changed: attr.ctime.0.into(),
        owner: Some(Owner {
            uid: attr.uid,
            gid: attr.gid,
            mode: attr.mode,
        }),
        shared: (kind == Kind::File && attr.nlink > 1).then_some((0, attr.ino.0)),
        attr: Some(Box::new(attr)),
        etag: None,
        settles: None,
    }
}

fn attr_of(entry: &Entry) -> Result<&Attr> {
    entry
        .attr
        .as_deref()
        .ok_or_else(|| Error::other("an entry from another tree was used; please report this bug"))
}

/// What comes from a bucket belongs to this process's user.
fn new_entry(node: NewNode, owner: Option<Owner>) -> NewEntry {
    match owner {
        Some(Owner { uid, gid, mode }) => NewEntry {
            node,
            mode,
            umask: 0,
            uid,
            gid,
        },
        None => {
            let mode = if node == NewNode::File { 0o666 } else { 0o777 };
            NewEntry {
                node,
                mode,
                umask: 0o022,
                uid: geteuid().as_raw(),
                gid: getegid().as_raw(),
            }
        }
    }
}

fn attributes(Entry { owner, modified, .. }: &Entry) -> SetAttr {
    let (uid, gid, mode) = (
        owner.map(|owner| owner.uid),
        owner.map(|owner| owner.gid),
        owner.map(|owner| owner.mode),
    );
    SetAttr {
        uid,
        gid,
        mode,
        mtime: Some(SetTime::from_ns(*modified)),
        ..SetAttr::default()
    }
}

impl Volume {
    fn names(&self) -> Names<'_> {
        self.client.fs().names()
    }

    /// Catches up with the inode's group. In a mirror it does nothing, and the copy takes what has arrived there,
    /// because a mirror must stay readable without the regions that it follows.
    async fn catch_up(&self, inode: &Attr) -> Result<()> {
        if self.client.fs().is_mirror() {
            Ok(())
        } else {
            Ok(self.names().catch_up_with(inode.node(), self.began).await?)
        }
    }

    /// Looks up a name without catching up.
    async fn find(&self, name: &Bytes) -> Result<Option<Entry>> {
        Ok(self
            .names()
            .named(self.dir.node(), name.clone(), &Bytes::new())
            .await?
            .map(|found| entry(found.name, found.attr)))
    }

    /// Catches up with the group of an entry's inode, and looks the entry up again.
    async fn refresh(&self, stale: Entry) -> Result<Option<Entry>> {
        self.catch_up(attr_of(&stale)?).await?;
        self.find(&stale.name).await
    }

    async fn rename(&self, from: &Bytes, to: &Bytes) -> Result<()> {
        Ok(self
            .names()
            .rename((self.dir.node(), from), (self.dir.node(), to), RenameMode::Replace)
            .await?)
    }

    /// The ranges of a file that are not holes.
    async fn data_of(&self, file: &Attr) -> Result<Vec<Range<u64>>> {
        if file.allocated >= file.size {
            return Ok(dense(file.size));
        }
        // The flag of `seek` is false for `SEEK_DATA`, and true for `SEEK_HOLE`.
        let (mut data, writes) = (Vec::<Range<u64>>::new(), self.client.fs().writes());
        loop {
            match writes
                .seek(file.node(), data.last().map_or(0, |last| last.end), false)
                .await
            {
                Ok(start) => data.push(start..writes.seek(file.node(), start, true).await?),
                Err(Errno::ENXIO) => return Ok(self.client.fs().reads().check_unchanged(file).await.map(|()| data)?),
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

#[async_trait]
impl Directory for Volume {
    async fn list(&self) -> Result<Vec<Entry>> {
        self.catch_up(&self.dir).await?;
        // `far` gets the files whose inodes are in other groups, which must be caught up with separately.
        let (mut entries, mut far) = (Vec::new(), Vec::new());
        for Named { name, attr, .. } in self.names().all_sorted(self.dir.node(), PageRequest::default()).await? {
            if attr.kind == FileKind::File && attr.home != self.dir.home {
                &mut far
            } else {
                &mut entries
            }
            .push(entry(name, attr));
        }
        for stale in far {
            entries.extend(self.refresh(stale).await?);
        }
        Ok(entries)
    }

    async fn lookup(&self, name: &Bytes) -> Result<Option<Entry>> {
        // A directory that is found is taken without catching up. The groups at the start of a path may need a quorum
        // of regions for that, and reaching a directory must not depend on one.
        if let Some(dir) = self.find(name).await?.filter(Entry::is_directory) {
            return Ok(Some(dir));
        }
        self.catch_up(&self.dir).await?;
        let Some(found) = self.find(name).await? else {
            return Ok(None);
        };
        self.refresh(found).await
    }

    async fn enter(&self, entry: &Entry) -> Result<Dir> {
        if !entry.is_directory() {
            return Err(ErrorKind::NotADirectory.into());
        }
        let dir = attr_of(entry)?.clone();
        Ok(Arc::new(Volume {
            client: self.client.clone(),
            way: [&self.way[..], &[dir.node()]].concat(),
            dir,
            began: self.began,
        }))
    }

    async fn open(&self, entry: &Entry) -> Result<Opened> {
        let reader = Box::new(self.client.reader_of(attr_of(entry)?).await?);
        let (xattrs, attr) = (self.xattrs(entry).await?, reader.attr());

        // The S3 gateway's record of the file has its headers and metadata. Its stamp names the inode by the number in
        // its group, which differs from the client's below `.snapshots`. A write since then outdates the record.
        let stored = Attr {
            ino: self.client.stored_number(attr.ino),
            ..attr.clone()
        };
        let record = value_of(&xattrs, &OBJECT_XATTR).and_then(|value| unstamp(&stored, value));
        let record = record.filter(|(stamp, _)| *stamp != Stamp::Outdated);
        let description = record
            .and_then(|(_, json)| serde_json::from_slice(json).ok())
            .unwrap_or_default();
        Ok(Opened {
            entry: entry.clone(),
            xattrs,
            description,
            data: self.data_of(attr).await?,
            reader,
        })
    }

    async fn make_directory(&self, name: &Bytes, owner: Option<Owner>) -> Result<Entry> {
        match self
            .names()
            .create(
                self.dir.node(),
                name,
                &new_entry(NewNode::Directory { placement: None }, owner),
            )
            .await?
        {
            CreateOutcome::New(attr) => Ok(entry(name.clone(), attr)),
            CreateOutcome::Taken(_) => Ok(self
                .find(name)
                .await?
                .filter(Entry::is_directory)
                .ok_or(Errno::EEXIST)?),
        }
    }

    async fn create(&self, name: &Bytes, source: &Opened) -> Result<Box<dyn Writer>> {
        let (original, mut xattrs) = (&source.entry, source.xattrs.clone());
        // If the directory may have a default ACL, set an ACL that equals the mode. Otherwise the copy of a file
        // without an ACL would keep the one that it inherits.
        if let Some(owner) = original
            .owner
            .filter(|_| self.dir.xattrs > 0 && value_of(&xattrs, acl::ACCESS).is_none())
        {
            xattrs.push((Bytes::from_static(acl::ACCESS), access_list::of_mode(owner.mode)));
        }
        let file = self
            .client
            .fs()
            .writes()
            .unpublished(self.dir.node(), new_entry(NewNode::File, original.owner))?;
        let set = SetAttr {
            size: Some(original.size),
            ..attributes(original)
        };

        // A content type that the name implies is not stored, so most objects need no xattr.
        let is_implied = |given: &str| type_by_name(name).map_or(NO_TYPE.contains(&given), |known| known == given);
        let mut description = source.description.clone();
        description
            .headers
            .retain(|header, value| header != TYPE || !is_implied(value));
        // A file of the volume already has its description among its xattrs.
        let is_described = original.attr.is_none() && description != Description::default();
        let record = is_described.then(|| serde_json::to_vec(&description)).transpose()?;
        let attributes = FinalAttributes {
            set,
            xattrs,
            stamped: record.map(|json| (OBJECT_XATTR, json.into())),
        };
        Ok(Box::new(NewFile {
            file,
            dir: self.dir.clone(),
            name: name.clone(),
            attributes,
        }))
    }

    async fn remove(&self, entry: &Entry) -> Result<()> {
        Ok(self
            .names()
            .remove(self.dir.node(), &entry.name, entry.is_directory())
            .await?)
    }

    fn way_in_volume(&self) -> &[NodeRef] {
        &self.way
    }

    fn is_encrypted(&self) -> bool {
        self.dir.label().is_encrypted()
    }

    async fn xattrs(&self, entry: &Entry) -> Result<Xattrs> {
        let (attrs, attr, mut all) = (self.client.fs().attrs(), attr_of(entry)?, Xattrs::new());
        let names = if attr.xattrs > 0 {
            attrs.xattr_names(attr.node()).await?
        } else {
            Vec::new()
        };
        for name in portable_names(&names) {
            all.push((name.clone(), attrs.xattr(attr.node(), name).await?));
        }
        Ok(all)
    }

    async fn set_attributes(&self, copy: &Entry, original: &Entry, xattrs: Xattrs) -> Result<()> {
        let (attrs, node, set) = (self.client.fs().attrs(), attr_of(copy)?.node(), attributes(original));
        let present = self.xattrs(copy).await?;
        if present == xattrs && value_of(&xattrs, CAPABILITIES).is_none() {
            return Ok(attrs.set_attr(node, set).await.map(drop)?);
        }
        for (name, _) in present
            .into_iter()
            .filter(|(name, _)| value_of(&xattrs, name).is_none())
        {
            attrs.remove_xattr(node, name).await?;
        }

        // The owner comes first, because changing it drops capabilities. The time comes last, so that a matching time
        // shows that all is done.
        attrs.set_attr(node, SetAttr { mtime: None, ..set }).await?;
        for (name, value) in xattrs {
            attrs.set_xattr(node, name, value, XattrCondition::Any).await?;
        }
        Ok(attrs
            .set_attr(
                node,
                SetAttr {
                    mtime: set.mtime,
                    ..SetAttr::default()
                },
            )
            .await
            .map(drop)?)
    }

    async fn read_link(&self, entry: &Entry) -> Result<Bytes> {
        Ok(self.client.fs().attrs().read_link(attr_of(entry)?.node()).await?)
    }

    async fn symlink(&self, name: &Bytes, target: Bytes, original: &Entry) -> Result<()> {
        let new = new_entry(NewNode::Symlink { target }, original.owner);
        // If the name is taken, the link is made under a temporary name, and renamed over it.
        for tried in [name, &temporary_name()] {
            if let CreateOutcome::New(link) = self.names().create(self.dir.node(), tried, &new).await? {
                self.client
                    .fs()
                    .attrs()
                    .set_attr(link.node(), attributes(original))
                    .await?;
                return if tried == name {
                    Ok(())
                } else {
                    self.rename(tried, name).await
                };
            }
        }
        Err(Errno::EEXIST.into())
    }

    async fn link(&self, name: &Bytes, dir: &dyn Directory, existing: &Bytes) -> Result<()> {
        let other = (dir as &dyn Any).downcast_ref::<Volume>().ok_or(Errno::EXDEV)?;
        let file = self.names().lookup(other.dir.node(), existing).await?.node();
        match self.names().link(file, self.dir.node(), name).await {
            Err(Errno::EEXIST) => {}
            linked => return Ok(linked.map(drop)?),
        }

        // The name is taken, so it is replaced by a rename.
        let temporary = temporary_name();
        self.names().link(file, self.dir.node(), &temporary).await?;
        self.rename(&temporary, name).await
    }
}

#[async_trait]
impl Reader for fs_client::Reader {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let (mut pieces, mut offset) = (Vec::new(), range.start);
        while offset < range.end.min(self.attr().size) {
            let piece = fs_client::Reader::read(self, offset..range.end).await?;
            offset += piece.len() as u64;
            pieces.push(piece);
        }
        Ok(if pieces.len() == 1 {
            pieces.remove(0)
        } else {
            pieces.concat().into()
        })
    }
}

/// A file without a name, which gets `name` in `dir` and its attributes when it is finished.
struct NewFile {
    file: Unpublished,
    dir: Attr,
    name: Bytes,
    attributes: FinalAttributes,
}

#[async_trait]
impl Writer for NewFile {
    async fn write(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        // Only a file that ends in a hole needs its size set.
        self.attributes
            .set
            .size
            .take_if(|size| *size == offset + bytes.len() as u64);
        Ok(self.file.write_at(offset, &bytes).await?)
    }

    async fn finish(&mut self) -> Result<()> {
        Ok(self
            .file
            .publish((&self.dir, &self.name), Condition::Always, &self.attributes)
            .await
            .map(drop)?)
    }

    async fn share(&mut self, source: &Opened) -> Result<bool> {
        // Blobs can be shared only within one group and one subvolume, which the label identifies.
        let is_beside = |file: &&Attr| file.home == self.dir.home && file.label() == self.dir.label();
        let Some(file) = source.entry.attr.as_deref().filter(is_beside) else {
            return Ok(false);
        };
        let ranges: Vec<_> = source
            .data
            .iter()
            .map(|range| SharedRange {
                file: file.clone(),
                range: range.clone(),
                to: range.start,
            })
            .collect();
        Ok(self.file.share_all(&ranges).await.map(|()| true)?)
    }
}
