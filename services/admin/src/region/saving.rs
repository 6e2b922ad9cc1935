//! The directory into which `region return` saves the files of old replicas. It never overwrites a file, so an attempt
//! can be repeated with the same directory.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::Context;
use bytes::Bytes;
use cluster::config::subvolume_key;
use cluster::error::{ErrorKind, OrKind, Result};
use datastore::{BlobStore, ContentKey, Frames};
use metadata::wire::types::{Attr, BlobRange};
use metadata::wire::values::Source;
use tempfile::NamedTempFile;

const PRIVATE: u32 = 0o700;

/// An inode as only an old replica has it.
pub struct Changed {
    pub attr: Attr,
    /// The contents, each piece with its offset and length.
    pub pieces: Vec<(u64, u64, Source)>,
}

/// A private directory for saved files.
pub struct SaveDirectory<'a> {
    path: &'a Path,
    store: &'a BlobStore,
    key_file: PathBuf,
}

impl<'a> SaveDirectory<'a> {
    /// Opens the directory, and creates it if it is missing. Nobody else may enter it: ACLs are not saved, and the
    /// owners of directories in it could redirect writes.
    pub fn open(path: &'a Path, store: &'a BlobStore, key_file: PathBuf) -> Result<SaveDirectory<'a>> {
        let open = || {
            DirBuilder::new().recursive(true).mode(PRIVATE).create(path)?;
            let found = fs::symlink_metadata(path)?;
            if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o077 != 0 {
                return Err(io::Error::other(
                    "the directory exists, and other users have access to it: name a new one",
                ));
            }
            File::open(path.join(".."))?.sync_all()
        };
        open().or_kind_with(ErrorKind::InvalidInput, || format!("--save {}", path.display()))?;
        Ok(SaveDirectory { path, store, key_file })
    }

    /// Saves a file under its `path` in the volume, and returns its place. `directory` gives the attributes of the
    /// directories above it.
    pub async fn save(
        &self,
        path: &[u8],
        inode: &Changed,
        directory: &impl AsyncFn(&[u8]) -> Option<Attr>,
    ) -> anyhow::Result<PathBuf> {
        // The file gets its name only when it is whole: after a crash, a part of it would pass for the file.
        let unfinished = tempfile::Builder::new().prefix(".unfinished-").tempfile_in(self.path);
        let mut unfinished = unfinished.context("cannot create a temporary file")?;
        self.fill(unfinished.as_file(), inode).await?;
        // The local file system may refuse the name, and an earlier attempt may have saved other contents under it. The
        // file is then saved as `inode-N`.
        let own = self
            .create_parents(path, directory)
            .await
            .ok()
            .map(|()| self.place_of(path));
        let mut refusal = io::Error::from(io::ErrorKind::AlreadyExists);
        for place in own
            .into_iter()
            .chain([self.path.join(format!("inode-{}", inode.attr.ino))])
        {
            if let Err(refused) = unfinished.persist_noclobber(&place) {
                (unfinished, refusal) = (refused.file, refused.error);
                if !is_same(&unfinished, &place).unwrap_or(false) {
                    continue;
                }
            }
            for above in place
                .ancestors()
                .skip(1)
                .take_while(|above| above.starts_with(self.path))
            {
                File::open(above)?.sync_all()?;
            }
            return Ok(place);
        }
        Err(refusal).context("cannot give the saved file its name")
    }

    fn place_of(&self, path: &[u8]) -> PathBuf {
        self.path.join(OsStr::from_bytes(&path[1..]))
    }

    async fn create_parents(&self, path: &[u8], directory: &impl AsyncFn(&[u8]) -> Option<Attr>) -> io::Result<()> {
        for parent in (1..path.len()).filter(|at| path[*at] == b'/').map(|at| &path[..at]) {
            let place = self.place_of(parent);
            if fs::symlink_metadata(&place).is_ok_and(|found| found.is_dir()) {
                continue;
            }
            DirBuilder::new().mode(PRIVATE).create(&place)?;
            if let Some(attr) = directory(parent).await {
                // The owner keeps full access, so that further files can be saved in the directory.
                set_owner_and_mode(&File::open(&place)?, &attr, PRIVATE)?;
            }
        }
        Ok(())
    }

    async fn read(&self, range: &BlobRange, len: u32) -> anyhow::Result<Bytes> {
        let blob = range.blob.clone();
        let wanted = range.start..range.start.saturating_add(len);
        if !blob.is_encrypted() {
            return Ok(self.store.get(&blob, wanted).await?);
        }
        let frames = Frames::of(blob.clone(), wanted);
        let stored = self.store.get(&blob, frames.stored()).await?;
        let (master, generation) = frames.version(&stored)?;
        let secret =
            subvolume_key(&self.key_file, blob.id.label(), master, generation).map_err(|failure| failure.error)?;
        Ok(ContentKey::new(master, generation, &secret).decrypt(&frames, &stored)?)
    }

    async fn fill(&self, file: &File, Changed { attr, pieces }: &Changed) -> anyhow::Result<()> {
        file.set_len(attr.size)?;
        for (offset, len, source) in pieces {
            let len = u32::try_from(*len).unwrap_or(u32::MAX);
            let bytes = match source {
                Source::Zero => continue,
                Source::Inline(bytes) => bytes.slice(..bytes.len().min(len as usize)),
                Source::Blob(range) => self.read(range, len).await?,
            };
            file.write_all_at(&bytes, *offset)?;
        }
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_nanos(attr.mtime.0.max(0).unsigned_abs()))?;
        set_owner_and_mode(file, attr, 0)?;
        Ok(file.sync_all()?)
    }
}

/// Only root can give files away. For others the set-id bits go, as they would name the wrong user.
fn set_owner_and_mode(file: &File, attr: &Attr, added_bits: u32) -> io::Result<()> {
    let kept_bits = if fchown(file, Some(attr.uid), Some(attr.gid)).is_ok() {
        0o7777
    } else {
        0o1777
    };
    file.set_permissions(Permissions::from_mode(u32::from(attr.mode) & kept_bits | added_bits))
}

/// Whether `place` is a file with the same bytes.
fn is_same(new: &NamedTempFile, place: &Path) -> io::Result<bool> {
    let found = fs::symlink_metadata(place)?;
    if !found.is_file() || found.len() != new.as_file().metadata()?.len() {
        return Ok(false);
    }
    let (mut new, mut old, mut piece) = (BufReader::new(new.as_file()), File::open(place)?, Vec::new());
    while let expected @ [_, ..] = new.fill_buf()? {
        piece.resize(expected.len(), 0);
        old.read_exact(&mut piece)?;
        if piece != expected {
            return Ok(false);
        }
        new.consume(piece.len());
    }
    Ok(true)
}
