//! Files that appear whole, readers of one version of a file, and sorted listings.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::op::NewNode;
use metadata::wire::publish::FinalAttributes;
use metadata::wire::types::{Attr, InodeId};

use super::file::{check_is_file, gone_as_stale};
use super::paths::check_is_directory;
use super::user::{READ, SEARCH, STICKY, WRITE};
use super::{Client, File};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::{Condition, PageRequest, SharedRange, Unpublished};

/// A file that nobody sees before [`NewFile::publish`]. Dropping it leaves nothing behind. After a write has failed or
/// was cancelled, all calls fail with `EBADF`.
#[derive(Debug)]
pub struct NewFile {
    client: Client,
    parent: Arc<Attr>,
    name: Bytes,
    content: Unpublished,
    len: u64,
}

/// Reads one version of a file, even if that is replaced or removed. Fails with `ESTALE` once it is written to.
#[derive(Debug)]
pub struct Reader {
    file: File,
    attr: Attr,
}

impl Client {
    /// Begins a file that will appear at `path` in one step. No umask applies.
    ///
    /// ```no_run
    /// # async fn example(client: fs_client::Client) -> fs_client::Result<()> {
    /// let old = client.reader("/eu/counter").await?;
    /// let mut new = client.new_file("/eu/counter", 0o644).await?;
    /// new.write(&[old.read(0..1).await?[0] + 1]).await?;
    /// new.publish(fs_client::Condition::unchanged(old.attr())).await.map(drop)
    /// # }
    /// ```
    pub async fn new_file(&self, path: &str, mode: u16) -> Result<NewFile> {
        let (parent, name) = self.parent_of(path).await?;
        self.check_access(&parent, WRITE | SEARCH).await?;
        let content = self
            .fs
            .writes()
            .unpublished(parent.node(), self.user.new_entry(&parent, NewNode::File, mode))?;
        Ok(NewFile {
            client: self.clone(),
            parent,
            name,
            content,
            len: 0,
        })
    }

    /// Opens the present version of a regular file. This client's own writes to it must have been flushed.
    pub async fn reader(&self, path: &str) -> Result<Reader> {
        // If the file is replaced between lookup and open, the name is looked up again. The loop gives up when the same
        // inode fails twice in a row.
        let mut vanished = None;
        loop {
            let attr = self.walk(path).await?;
            match self.reader_of(&attr).await {
                Err(Error::Posix(Errno::ESTALE)) if vanished.replace(attr.ino) != Some(attr.ino) => {}
                opened => return opened,
            }
        }
    }

    /// As [`Client::reader`], for a file that has just been looked up.
    #[doc(hidden)]
    pub async fn reader_of(&self, attr: &Attr) -> Result<Reader> {
        check_is_file(attr)?;
        self.check_access(attr, READ).await.map_err(gone_as_stale)?;
        Ok(Reader {
            file: self.hold(attr.node(), READ).await.map_err(gone_as_stale)?,
            attr: attr.clone(),
        })
    }

    /// The next names of a directory after `after`, in the order of their bytes, with their attributes. The result is
    /// empty at the end. A call costs the same in a directory of any size.
    pub async fn list(&self, path: &str, after: &[u8]) -> Result<Vec<(Bytes, Attr)>> {
        let dir = self.walk(path).await?;
        check_is_directory(&dir)?;
        self.check_access(&dir, READ | SEARCH).await?;
        // `after` with a zero byte appended is the smallest name that follows it.
        let mut request = PageRequest {
            from: [after, &[0]].concat().into(),
            ..PageRequest::default()
        };
        loop {
            match self.fs.names().sorted(dir.node(), request).await? {
                (page, Some(next)) if page.is_empty() => request = next,
                (page, _) => return Ok(page.into_iter().map(|entry| (entry.name, entry.attr)).collect()),
            }
        }
    }

    /// The number that an inode has in its group. Those below `.snapshots` differ from client to client.
    #[doc(hidden)]
    #[must_use]
    pub fn stored_number(&self, ino: InodeId) -> InodeId {
        self.engine.stored_number(ino)
    }
}

impl NewFile {
    /// Appends bytes, and waits while the client's buffer is full.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.content
            .write_at(self.len, bytes)
            .await
            .inspect_err(|_| self.content.spoil())?;
        self.len += bytes.len() as u64;
        Ok(())
    }

    /// Appends a file's content. Within one group, that copies no data.
    pub async fn append(&mut self, source: &Reader) -> Result<()> {
        let shared = SharedRange {
            file: source.attr.clone(),
            range: 0..source.attr.size,
            to: self.len,
        };
        self.content
            .share(&[shared])
            .await
            .inspect_err(|_| self.content.spoil())?;
        self.len += source.attr.size;
        Ok(())
    }

    /// Gives the file its name, durably. A file that had the name is replaced, as by rename(2).
    pub async fn publish(mut self, condition: Condition) -> Result<Attr> {
        if self.parent.mode & STICKY != 0 {
            match self.client.fs.names().lookup(self.parent.node(), &self.name).await {
                Err(Errno::ENOENT) => {}
                found => self.client.check_removal(&self.parent, &*found?).await?,
            }
        }
        Ok(self
            .content
            .publish((&self.parent, &self.name), condition, &FinalAttributes::default())
            .await?)
    }
}

impl Reader {
    /// The attributes at the time of opening.
    #[must_use]
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Reads from the start of `range`: at most 4 MiB, and nothing only at the end of the range or the file.
    pub async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let (reads, node, end) = (
            self.file.client.fs.reads(),
            self.file.node(),
            range.end.min(self.attr.size),
        );
        if range.start >= end {
            return Ok(Bytes::new());
        }
        let bytes = reads
            .read(node, range.start, reads.cheapest_len(node, range.start..end).await?)
            .await?;
        // Checked after the read, so that a write during the read is noticed too.
        if self.file.is_dirty() {
            return Err(Errno::ESTALE.into());
        }
        reads
            .check_unchanged(&Attr {
                home: node.home,
                ..self.attr.clone()
            })
            .await?;
        Ok(bytes)
    }
}
