//! Open files, read and written at offsets.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use metadata::wire::op::{NewNode, SetAttr};
use metadata::wire::types::{Attr, FILE_BYTES_MAX, FileKind, InodeId, NodeRef};
use tokio::runtime::Handle;

use super::Client;
use super::user::{READ, WRITE};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::file::{ErrorRecipient, OpenFile};
use crate::fs::losses::HANDLE_STEP;
use crate::fs::{CreateOutcome, Fs, Write};

/// Larger reads and writes are split, so that each piece fits into the client's buffers.
const PIECE_BYTES: usize = 4 << 20;
/// Attempts to open a name whose file keeps being replaced.
const ATTEMPTS_MAX: u32 = 64;

/// How [`Client::open`] opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenOptions {
    /// The permission bits that the open needs.
    access: u16,
    /// The mode of the file, if it is to be created.
    create: Option<u16>,
    is_exclusive: bool,
    truncates: bool,
}

impl OpenOptions {
    const fn with_access(access: u16) -> OpenOptions {
        OpenOptions {
            access,
            create: None,
            is_exclusive: false,
            truncates: false,
        }
    }

    /// Opens an existing file for reading.
    #[must_use]
    pub const fn read_only() -> OpenOptions {
        OpenOptions::with_access(READ)
    }

    /// Opens an existing file for writing.
    #[must_use]
    pub const fn write_only() -> OpenOptions {
        OpenOptions::with_access(WRITE)
    }

    /// Opens an existing file for reading and writing.
    #[must_use]
    pub const fn read_write() -> OpenOptions {
        OpenOptions::with_access(READ | WRITE)
    }

    /// Creates the file with this mode if it does not exist. No umask applies.
    #[must_use]
    pub const fn create(self, mode: u16) -> OpenOptions {
        OpenOptions {
            create: Some(mode),
            ..self
        }
    }

    /// Creates the file with this mode, and fails with `EEXIST` if the name exists. Over all regions, one caller wins.
    #[must_use]
    pub const fn create_new(self, mode: u16) -> OpenOptions {
        OpenOptions {
            is_exclusive: true,
            ..self.create(mode)
        }
    }

    /// Empties an existing file. The open fails with `EINVAL` unless it is for writing.
    #[must_use]
    pub const fn truncate(self) -> OpenOptions {
        OpenOptions {
            truncates: true,
            ..self
        }
    }
}

/// An open file. It stays usable if it is renamed or removed, and several tasks may use it at once.
///
/// Writes are buffered. Call [`File::close`] to learn whether they were stored: after a mere drop they are committed in
/// the background, and a failure is only logged.
#[derive(Debug)]
pub struct File {
    pub(super) client: Client,
    file: Arc<OpenFile>,
    access: u16,
    recipient: ErrorRecipient,
    runtime: Handle,
}

impl Client {
    /// Opens a regular file. Fails with `EISDIR` for a directory, and with `EINVAL` for any other kind of inode.
    ///
    /// ```no_run
    /// # async fn example(client: fs_client::Client) -> fs_client::Result<()> {
    /// use fs_client::OpenOptions;
    ///
    /// let file = client.open("/eu/notes", OpenOptions::read_write().create(0o644)).await?;
    /// file.write_at(0, b"hello, world").await?;
    /// assert_eq!(file.read_at(7, 100).await?, "world");
    /// file.close().await
    /// # }
    /// ```
    pub async fn open(&self, path: &str, options: OpenOptions) -> Result<File> {
        let is_for_writing = options.access & WRITE != 0;
        if options.truncates && !is_for_writing {
            return Err(Errno::EINVAL.into());
        }
        if is_for_writing && self.fs.is_read_only() {
            return Err(Errno::EROFS.into());
        }
        let mut attempts = 1;
        let (file, attr, is_new) = loop {
            match self.find_and_hold(path, options).await {
                Err(Error::Posix(Errno::ESTALE)) if attempts < ATTEMPTS_MAX => attempts += 1,
                held => break held?,
            }
        };
        if is_new {
            file.file.unsynced.lock().note_change(&attr);
        } else if options.truncates {
            file.set_len(0).await?;
        }
        Ok(file)
    }

    /// Fails with `ESTALE` if the file is removed or replaced meanwhile. The flag is true for a new file.
    async fn find_and_hold(&self, path: &str, options: OpenOptions) -> Result<(File, Arc<Attr>, bool)> {
        let (dir, attr, is_new) = self.find_or_create(path, options).await?;
        check_is_file(&attr)?;
        if !is_new {
            self.check_access(&attr, options.access).await.map_err(gone_as_stale)?;
        }
        let file = self.hold(attr.node(), options.access).await.map_err(gone_as_stale)?;
        // The file's updates count for this directory.
        self.fs
            .table
            .note_name(attr.ino, dir, path.rsplit('/').next().unwrap_or_default().as_bytes());
        Ok((file, attr, is_new))
    }

    /// Returns the file's directory, its attributes, and whether this call has created it.
    async fn find_or_create(&self, path: &str, options: OpenOptions) -> Result<(InodeId, Arc<Attr>, bool)> {
        let Some(mode) = options.create else {
            return self
                .walk_with_parent(path.as_bytes())
                .await
                .map(|(dir, attr)| (dir, attr, false));
        };
        let (parent, name) = self.parent_of(path).await?;
        match self.create(&parent, &name, NewNode::File, mode).await? {
            CreateOutcome::New(attr) => Ok((parent.ino, Arc::new(attr), true)),
            CreateOutcome::Taken(_) if options.is_exclusive => Err(Errno::EEXIST.into()),
            CreateOutcome::Taken(node) => Ok((
                parent.ino,
                self.fs.attrs().attr(node).await.map_err(gone_as_stale)?,
                false,
            )),
        }
    }

    /// Registers a handle, so that the file outlives its names.
    pub(super) async fn hold(&self, node: NodeRef, access: u16) -> Result<File> {
        let fs = &self.fs;
        if access & WRITE != 0 {
            fs.check_writable(node)?;
        }
        fs.table().open(node.ino, node.kind, node.home);
        let handle = fs.next_handle().fetch_add(HANDLE_STEP, Ordering::Relaxed);
        let file = File {
            client: self.clone(),
            file: fs.table().file(node.ino).ok_or(Errno::EBADF)?,
            access,
            recipient: ErrorRecipient {
                handle,
                next: fs.next_handle().clone(),
            },
            runtime: Handle::current(),
        };

        // This client may have removed the file since the lookup, or be removing it now. `settle_open` waits for such a
        // removal, and fails unless the group has kept the file.
        let removal = fs.names().removal_of(node.ino);
        if removal.is_none() && fs.names().is_gone(node.ino) {
            return Err(Errno::ENOENT.into());
        }
        // A group keeps a removed file only for the sessions that are registered in it.
        if !fs.keeps_open_files(node.home) {
            fs.ensure_session(node.home).await;
        }
        if let Some(removal) = removal {
            fs.names().settle_open(node, removal).await?;
        }
        Ok(file)
    }
}

impl File {
    /// Reads `len` bytes, or fewer if the file ends before. Holes read as zeros.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes> {
        self.check_mode(READ)?;
        read_range(&self.client.fs, self.node(), offset, len).await
    }

    /// Writes all of `bytes`, and waits while the client's buffer is full. After a failure, a part may be written.
    pub async fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<()> {
        self.check_mode(WRITE)?;
        if offset.saturating_add(bytes.len() as u64) > FILE_BYTES_MAX {
            return Err(Errno::EFBIG.into());
        }
        let kill_privileges = !self.client.user.is_root();
        for (offset, bytes) in (offset..).step_by(PIECE_BYTES).zip(bytes.chunks(PIECE_BYTES)) {
            let write = Write {
                offset,
                bytes,
                append: false,
                kill_privileges,
            };
            self.client.fs.writes().write_settled(&self.file, write).await?;
        }
        Ok(())
    }

    /// Shortens the file, or extends it with a hole.
    pub async fn set_len(&self, len: u64) -> Result<()> {
        self.check_mode(WRITE)?;
        let set = SetAttr {
            size: Some(len),
            kill_privileges: !self.client.user.is_root(),
            ..SetAttr::default()
        };
        let attr = self.client.fs.attrs().set_attr(self.node(), set).await?;
        self.file.unsynced.lock().note_change(&attr);
        Ok(())
    }

    /// The file's attributes, which include this client's unflushed writes.
    pub async fn stat(&self) -> Result<Attr> {
        Ok(self.client.fs.attrs().seen_attr(self.node()).await?.1)
    }

    /// Makes all writes so far durable and visible to other clients, as fsync(2) does.
    pub async fn sync(&self) -> Result<()> {
        Ok(self
            .client
            .fs
            .writes()
            .sync_file(&self.file, self.recipient.clone())
            .await?)
    }

    /// Commits the writes of a file that is open for writing, and closes it.
    pub async fn close(self) -> Result<()> {
        if self.access & WRITE == 0 {
            Ok(())
        } else {
            self.flush().await
        }
    }

    /// Commits the writes so far, as [`File::close`] does.
    pub(super) async fn flush(&self) -> Result<()> {
        Ok(self
            .client
            .fs
            .writes()
            .flush_for(&self.file, self.recipient.clone())
            .await?)
    }

    /// Looked up each time, because the file may move to another group.
    pub(super) fn node(&self) -> NodeRef {
        self.client.fs.node(self.file.ino)
    }

    pub(super) fn is_dirty(&self) -> bool {
        self.file.is_dirty()
    }

    fn check_mode(&self, wanted: u16) -> Result<()> {
        if self.access & wanted == 0 {
            return Err(Errno::EBADF.into());
        }
        if wanted == WRITE && self.client.fs.is_read_only() {
            Err(Errno::EROFS.into())
        } else {
            Ok(())
        }
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let (fs, file) = (self.client.fs.clone(), self.file.clone());
        // Closing spawns tasks, and the caller may be outside the runtime.
        let _context = self.runtime.enter();
        if !file.is_unsaved() {
            return fs.close_handle(file.ino);
        }
        self.runtime.spawn(async move {
            // If the bucket is full and no close has reported that, `await_room` tries again until there is room.
            if let Err(error) = fs.writes().write_back(&file).await
                && let Err(error) = fs.writes().await_room(&file, error).await
            {
                tracing::error!(ino = %file.ino, %error, "flush after close failed; data may be lost, check the file");
            }
            fs.close_handle(file.ino);
        });
    }
}

/// Turns `ENOENT` into `ESTALE`, on which callers look the name up again: the inode that a lookup has found is gone,
/// but its name may stand for another inode by now.
pub(super) fn gone_as_stale(error: impl Into<Error>) -> Error {
    match error.into() {
        Error::Posix(Errno::ENOENT) => Errno::ESTALE.into(),
        error => error,
    }
}

pub(super) fn check_is_file(attr: &Attr) -> Result<()> {
    match attr.kind {
        FileKind::File => Ok(()),
        FileKind::Directory => Err(Errno::EISDIR.into()),
        _ => Err(Errno::EINVAL.into()),
    }
}

async fn read_range(fs: &Arc<Fs>, node: NodeRef, offset: u64, len: usize) -> Result<Bytes> {
    let mut content = Vec::new();
    while content.len() < len && offset < FILE_BYTES_MAX {
        let wanted = (len - content.len()).min(PIECE_BYTES);
        let piece = fs
            .reads()
            .read(node, offset + content.len() as u64, wanted as u32)
            .await?;
        // A short piece is the file's end.
        let is_last = piece.len() < wanted || content.len() + piece.len() == len;
        if is_last && content.is_empty() {
            return Ok(piece);
        }
        content.extend_from_slice(&piece);
        if is_last {
            break;
        }
    }
    Ok(content.into())
}
