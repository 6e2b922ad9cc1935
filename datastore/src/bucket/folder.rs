//! A folder as a bucket whose puts are durable when they return.
//!
//! A put writes `.globalfs-unfinished/<unique>`, flushes it, renames it into place (never over another object, unless
//! asked), and flushes the folder. A writer holds a lock on its temporary file, so the next process to open the bucket
//! can recognise and remove the files of crashed writers.
//!
//! Reading, listing and deleting are left to the object store library's local store. That store can flush puts too, but
//! has two flaws: a crash leaves half-written files beside the objects, and if two writers need the same new
//! sub-folder, the second does not wait until its creation is on disk.
//!
//! A blob's [table of checksums](crate::block) is an extended attribute, where the file system has those.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use futures::stream::BoxStream;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    Attribute, CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
};
use parking_lot::Mutex;
use rustix::fs::{
    AtFlags, CWD, FlockOperation, Mode, OFlags, RenameFlags, XattrFlags, fgetxattr, flock, fsetxattr, linkat,
    renameat_with,
};

use super::stamp::{STAMP, STAMP_LEN_MAX, Stamp};
use crate::block::TABLE_ATTRIBUTE;

const STORE: &str = "folder";
/// The extended attribute for a blob's table, and room for the longest one.
const TABLE_XATTR: &str = "user.blockcrc32c";
const TABLE_BYTES_MAX: usize = 512;
/// Sub-folder for files being written. The name is distinctive because the bucket's folder may hold unrelated files.
pub(crate) const TEMPORARY: &str = ".globalfs-unfinished";
/// Attempts of a put whose sub-folders are removed concurrently.
const PUT_ATTEMPTS_MAX: u32 = 3;
/// Age at which a temporary file counts as left by a crash, where locks cannot prove that.
const LEFTOVER_AGE: Duration = Duration::from_secs(3600);
/// Sub-folders remembered as durable; blobs need 256.
const DURABLE_FOLDERS_MAX: usize = 1024;

/// An object store in a local folder, with durable and atomic puts.
#[derive(Debug)]
pub(crate) struct FolderStore {
    local: LocalFileSystem,
    folder: Arc<Folder>,
}

#[derive(Debug)]
struct Folder {
    root: PathBuf,
    /// Compared to detect that the folder's disk is no longer mounted.
    identity: Mutex<Identity>,
    /// Sub-folders whose own entries this process has flushed.
    durable: Mutex<BTreeSet<PathBuf>>,
}

/// Distinguishes a folder from another one at the same path.
#[derive(Debug)]
struct Identity {
    /// Device and inode number. On some file systems they change with every mount.
    numbers: (u64, u64),
    /// The bucket's stamp, the object that names its owner, if it has one.
    stamp: Option<Vec<u8>>,
}

impl FolderStore {
    /// The bucket in an existing folder. Removes what crashed writers have left.
    pub(crate) fn open(root: &FilePath) -> io::Result<FolderStore> {
        let root = root.canonicalize()?;
        let local = LocalFileSystem::new_with_prefix(&root).map_err(io::Error::other)?;
        let identity = Mutex::new(Identity::of(&root)?);
        let folder = Folder {
            root,
            identity,
            durable: Mutex::new(BTreeSet::new()),
        };
        folder.remove_leftovers();
        Ok(FolderStore {
            local,
            folder: Arc::new(folder),
        })
    }
}

impl Folder {
    fn put(&self, target: &FilePath, object: &Object, overwrite: bool) -> io::Result<()> {
        let parent = target.parent().unwrap_or(&self.root);
        let mut attempts = 1;
        loop {
            self.ensure_present()?;
            match self.put_once(parent, target, object, overwrite) {
                // Another process has removed a sub-folder.
                Err(error) if error.kind() == ErrorKind::NotFound && attempts < PUT_ATTEMPTS_MAX => {
                    self.durable.lock().clear();
                    attempts += 1;
                }
                other => return other,
            }
        }
    }

    fn put_once(&self, parent: &FilePath, target: &FilePath, object: &Object, overwrite: bool) -> io::Result<()> {
        self.make_durable_folder(parent)?;
        let temporary = Temporary::create(&self.root.join(TEMPORARY))?;
        for piece in object.payload.iter() {
            (&temporary.file).write_all(piece)?;
        }
        if let Some(table) = &object.table {
            // A failure does no harm: without its table, the blob is read whole.
            let _ = fsetxattr(&temporary.file, TABLE_XATTR, table.as_bytes(), XattrFlags::empty());
        }
        temporary.file.sync_data()?;
        let renamed = if overwrite {
            std::fs::rename(&temporary.path, target)
        } else {
            temporary.rename_new(target)
        };
        match renamed {
            Ok(()) => flush_folder(parent),
            Err(error) => {
                if error.kind() == ErrorKind::AlreadyExists {
                    // The object's writer may not have flushed the folder yet, and the caller relies on durability.
                    flush_folder(parent)?;
                }
                Err(error)
            }
        }
    }

    /// Fails if the path no longer leads to the folder that was opened, as when its disk is unmounted.
    fn ensure_present(&self) -> io::Result<()> {
        let found = Identity::of(&self.root);
        let mut known = self.identity.lock();
        match found {
            Ok(found) if found.is_same(&known) => {
                // The stamp may change: a new bucket gets one only after it was opened, and a bucket that replaces this
                // one for the same owner has another. Such a bucket also has other sub-folders.
                if found.stamp.is_some() && found.stamp != known.stamp {
                    self.durable.lock().clear();
                    known.stamp = found.stamp;
                }
                known.numbers = found.numbers;
                Ok(())
            }
            _ => Err(io::Error::other(
                "the directory was removed or replaced; check that its disk is mounted",
            )),
        }
    }

    /// Creates a sub-folder and flushes the entries on its path. Flushes once per process, even if the folder exists.
    fn make_durable_folder(&self, folder: &FilePath) -> io::Result<()> {
        if folder == self.root || self.durable.lock().contains(folder) {
            return Ok(());
        }
        let parent = folder.parent().unwrap_or(&self.root);
        self.make_durable_folder(parent)?;
        match create_like_parent(folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            _ => flush_folder(parent)?,
        }
        let mut durable = self.durable.lock();
        if durable.len() >= DURABLE_FOLDERS_MAX {
            durable.clear();
        }
        durable.insert(folder.to_path_buf());
        Ok(())
    }

    /// Removes the temporary files that no writer has locked.
    fn remove_leftovers(&self) {
        let folder = self.root.join(TEMPORARY);

        // A writer holds a shared lock on the folder, the gate, from creating its file until it has locked that. The
        // exclusive lock therefore ensures that an unlocked file has no writer. NFS locks no folders, so there only old
        // files are removed.
        let Ok(gate) = File::open(&folder) else { return };
        let is_gated = flock(&gate, FlockOperation::LockExclusive).is_ok();
        let Ok(entries) = std::fs::read_dir(&folder) else {
            return;
        };
        for entry in entries.flatten() {
            // On NFS an exclusive lock needs a file that is open for writing.
            let Ok(file) = OpenOptions::new().write(true).open(entry.path()) else {
                continue;
            };
            let is_old = || {
                file.metadata()
                    .and_then(|found| found.modified())
                    .is_ok_and(is_leftover)
            };
            if (is_gated || is_old()) && flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                tracing::debug!(path = %entry.path().display(), "removing a crashed writer's temporary file");
                let _ = std::fs::remove_file(entry.path());
            }
        }
    }
}

/// What a put stores.
struct Object {
    payload: PutPayload,
    table: Option<String>,
}

/// Adds the blob's table of checksums to the result of a get, as the user metadata that an object store would return.
fn with_table(mut found: GetResult) -> GetResult {
    let mut table = [0; TABLE_BYTES_MAX];
    if let GetResultPayload::File(file, _) = &found.payload
        && let Ok(len) = fgetxattr(file, TABLE_XATTR, &mut table[..])
    {
        let table = String::from_utf8_lossy(&table[..len]).into_owned();
        found
            .attributes
            .insert(Attribute::Metadata(TABLE_ATTRIBUTE.into()), table.into());
    }
    found
}

/// A file without its final name; removed when dropped, unless it was renamed.
struct Temporary {
    file: File,
    path: PathBuf,
}

impl Temporary {
    fn create(folder: &FilePath) -> io::Result<Temporary> {
        let gate = match File::open(folder) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                // Never create the root: with its disk unmounted, it would end up on the underlying file system.
                match create_like_parent(folder) {
                    Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                    _ => File::open(folder)?,
                }
            }
            other => other?,
        };

        // The shared lock keeps `remove_leftovers` out until the new file is locked. Not every file system has locks;
        // without them leftovers stay, because their locks cannot be taken either.
        let _ = flock(&gate, FlockOperation::LockShared);
        let path = folder.join(format!("{:032x}", rand::random::<u128>()));
        let parent = gate.metadata()?;
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(parent.mode() & 0o666)
            .open(&path)?;
        inherit_owner(&file, &parent);
        let _ = flock(&file, FlockOperation::LockExclusive);
        Ok(Temporary { file, path })
    }

    /// Renames unless the target exists.
    fn rename_new(&self, target: &FilePath) -> io::Result<()> {
        match renameat_with(CWD, &self.path, CWD, target, RenameFlags::NOREPLACE) {
            // Some network file systems do not know the flag.
            Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS) => {
                linkat(CWD, &self.path, CWD, target, AtFlags::empty())?;
                Ok(())
            }
            other => Ok(other?),
        }
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Creates a folder with its parent's mode: blobs hold file contents, regardless of those files' permissions.
fn create_like_parent(folder: &FilePath) -> io::Result<()> {
    let parent = std::fs::metadata(folder.parent().unwrap_or(folder))?;
    std::fs::DirBuilder::new().mode(parent.mode() & 0o777).create(folder)?;
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    inherit_owner(&rustix::fs::open(folder, flags, Mode::empty())?.into(), &parent);
    Ok(())
}

/// Gives a file that root has created to its folder's owner, because mounts run as root and nodes as the bucket's
/// owner. A file server may refuse the change, and then decides the owner itself.
fn inherit_owner(new: &File, parent: &std::fs::Metadata) {
    if parent.uid() != 0 && rustix::process::geteuid().is_root() {
        let _ = std::os::unix::fs::fchown(new, Some(parent.uid()), Some(parent.gid()));
    }
}

fn is_leftover(modified: SystemTime) -> bool {
    modified.elapsed().is_ok_and(|age| age > LEFTOVER_AGE)
}

impl Identity {
    fn of(folder: &FilePath) -> io::Result<Identity> {
        let metadata = std::fs::metadata(folder)?;
        let mut stamp = Vec::new();
        let stamp = match File::open(folder.join(STAMP)) {
            Ok(file) => file.take(STAMP_LEN_MAX).read_to_end(&mut stamp).map(|_| Some(stamp))?,
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok(Identity {
            numbers: (metadata.dev(), metadata.ino()),
            stamp,
        })
    }

    /// Whether this folder, as found now, is the bucket that `other` has described before.
    fn is_same(&self, other: &Identity) -> bool {
        match (&self.stamp, &other.stamp) {
            (Some(one), Some(other)) => one == other || Stamp::have_one_owner(one, other),
            // Nobody has read a stamp here yet, so the bucket will check this one before it is written to.
            (Some(_), None) => true,
            _ => self.numbers == other.numbers,
        }
    }
}

fn flush_folder(folder: &FilePath) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

impl fmt::Display for FolderStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "directory {}", self.folder.root.display())
    }
}

#[async_trait]
impl ObjectStore for FolderStore {
    async fn put_opts(
        &self,
        location: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> object_store::Result<PutResult> {
        let overwrite = match options.mode {
            PutMode::Overwrite => true,
            PutMode::Create => false,
            PutMode::Update(_) => {
                return Err(object_store::Error::NotImplemented {
                    operation: "conditional update".to_owned(),
                    implementer: self.to_string(),
                });
            }
        };
        // Also refuses names that would leave the folder.
        let path = self.local.path_to_filesystem(location)?;
        let folder = Arc::clone(&self.folder);
        let table = options
            .attributes
            .get(&Attribute::Metadata(TABLE_ATTRIBUTE.into()))
            .map(|table| table.to_string());
        let put = tokio::task::spawn_blocking(move || folder.put(&path, &Object { payload, table }, overwrite)).await?;
        match put {
            Ok(()) => Ok(PutResult {
                e_tag: None,
                version: None,
                extensions: Default::default(),
            }),
            Err(source) if source.kind() == ErrorKind::AlreadyExists => Err(object_store::Error::AlreadyExists {
                path: location.to_string(),
                source: source.into(),
            }),
            Err(source) if source.kind() == ErrorKind::PermissionDenied => Err(object_store::Error::PermissionDenied {
                path: location.to_string(),
                source: source.into(),
            }),
            Err(source) => Err(object_store::Error::Generic {
                store: STORE,
                source: source.into(),
            }),
        }
    }

    async fn put_multipart_opts(
        &self,
        _location: &Path,
        _options: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        Err(object_store::Error::NotImplemented {
            operation: "multipart upload".to_owned(),
            implementer: self.to_string(),
        })
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        let is_ranged = options.range.is_some();
        match self.local.get_opts(location, options).await {
            Ok(found) if location.as_ref() == STAMP => {
                // Called only to remember the stamp. Its error is ignored: the reader must also get another owner's
                // stamp.
                let _ = self.folder.ensure_present();
                Ok(found)
            }
            Ok(found) if is_ranged => Ok(tokio::task::spawn_blocking(move || with_table(found)).await?),
            // A disk that is not mounted any more is an outage and says nothing about the blob.
            Err(error @ object_store::Error::NotFound { .. }) => match self.folder.ensure_present() {
                Ok(()) => Err(error),
                Err(source) => Err(object_store::Error::Generic {
                    store: STORE,
                    source: source.into(),
                }),
            },
            other => other,
        }
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<Path>>,
    ) -> BoxStream<'static, object_store::Result<Path>> {
        self.local.delete_stream(locations)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.local.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> object_store::Result<ListResult> {
        self.local.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, _from: &Path, _to: &Path, _options: CopyOptions) -> object_store::Result<()> {
        Err(object_store::Error::NotImplemented {
            operation: "copy".to_owned(),
            implementer: self.to_string(),
        })
    }
}

#[cfg(test)]
mod tests;
