//! A directory of this machine.
//!
//! Names are resolved relative to an open directory, and no link is followed there. A new file or link is made under a
//! temporary name and then renamed, so it appears whole. Owners, modes and xattrs are set as far as the user and the
//! file system allow.

use std::any::Any;
use std::fs::File;
use std::io::{ErrorKind, Result};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, LazyLock};

use async_trait::async_trait;
use bytes::Bytes;
use metadata::wire::acl;
use metadata::wire::validate::XATTR_VALUE_BYTES_MAX;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, SeekFrom, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use rustix::process::{getegid, geteuid, getgroups};

use super::{
    CAPABILITIES, Dir, Directory, Entry, Kind, NS_PER_SECOND, Opened, Owner, Reader, SET_ID_BITS, Writer, Xattrs,
    access_list, dense, portable_names, temporary_name, value_of,
};

/// A file up to this size is read when it is opened, which saves a further switch to a blocking thread.
const SMALL_BYTES: u64 = 256 << 10;
/// The resolutions in which file systems keep times, in nanoseconds, coarsest first. Lustre has the first, and SMB the
/// last.
const TIME_STEPS: [i128; 5] = [NS_PER_SECOND, 10_000_000, 1_000_000, 1_000, 100];

/// A directory, opened with `O_PATH`, which needs no permission to read it.
#[derive(Clone)]
struct Local(Arc<OwnedFd>);

pub fn root() -> Result<Dir> {
    Ok(Arc::new(Local(
        fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?.into(),
    )))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await?
}

fn entry(name: Bytes, stat: &Stat) -> Entry {
    let kind = match FileType::from_raw_mode(stat.st_mode) {
        FileType::RegularFile => Kind::File,
        FileType::Directory => Kind::Directory,
        FileType::Symlink => Kind::Symlink,
        _ => Kind::Special,
    };
    Entry {
        name,
        kind,
        size: stat.st_size as u64,
        modified: i128::from(stat.st_mtime) * NS_PER_SECOND + i128::from(stat.st_mtime_nsec),
        changed: i128::from(stat.st_ctime) * NS_PER_SECOND + i128::from(stat.st_ctime_nsec),
        owner: Some(Owner {
            uid: stat.st_uid,
            gid: stat.st_gid,
            mode: (stat.st_mode & 0o7777) as u16,
        }),
        shared: (kind == Kind::File && stat.st_nlink > 1).then_some((stat.st_dev, stat.st_ino)),
        ..Entry::default()
    }
}

fn times(original: &Entry) -> Timestamps {
    let (seconds, ns) = (
        original.modified.div_euclid(NS_PER_SECOND),
        original.modified.rem_euclid(NS_PER_SECOND),
    );
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: fs::UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: seconds as _,
            tv_nsec: ns as _,
        },
    }
}

/// Root can give a file to any group, and another user to its own.
fn can_give_to(gid: u32) -> bool {
    static GROUPS: LazyLock<Vec<Gid>> = LazyLock::new(|| [getgroups().unwrap_or_default(), vec![getegid()]].concat());
    geteuid().is_root() || GROUPS.iter().any(|own| own.as_raw() == gid)
}

/// The arguments for chown(2), as far as this user can set them. `None` if it cannot set the group.
fn ids(owner: Option<Owner>) -> Option<(Option<Uid>, Option<Gid>)> {
    let Owner { uid, gid, .. } = owner.filter(|owner| can_give_to(owner.gid))?;
    // To chown(2), the id -1 means "leave unchanged".
    let known = |id| Some(id).filter(|id| *id != u32::MAX);
    Some((
        known(uid).filter(|_| geteuid().is_root()).map(Uid::from_raw),
        known(gid).map(Gid::from_raw),
    ))
}

/// Turns the result of a change into false if the file system or the user's rights do not allow it. As in cp(1), that
/// is no failure.
fn where_allowed(result: rustix::io::Result<()>) -> Result<bool> {
    match result {
        Err(Errno::PERM | Errno::OPNOTSUPP) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Gives an open file or directory the owner, mode and modification time of `original`, and exactly these portable
/// xattrs.
fn apply(file: &File, original: &Entry, xattrs: &Xattrs) -> Result<()> {
    if let Some(Owner { mut mode, .. }) = original.owner {
        let has_ids = ids(original.owner).map_or(Ok(false), |(uid, gid)| where_allowed(fs::fchown(file, uid, gid)))?;
        // With another owner, the set-id bits would make the program run with the wrong user's rights.
        if !(original.is_directory() || (has_ids && geteuid().is_root())) {
            mode &= !SET_ID_BITS;
        }

        // Even a new file can have xattrs to remove, if its directory has a default ACL.
        let surplus: Vec<_> = xattr_names(file)?
            .into_iter()
            .filter(|name| value_of(xattrs, name).is_none())
            .collect();
        // Changing `user.*` needs write permission.
        if !(geteuid().is_root() || (surplus.is_empty() && xattrs.is_empty())) {
            where_allowed(fs::fchmod(
                file,
                Mode::from_raw_mode(fs::fstat(file)?.st_mode) | Mode::WUSR,
            ))?;
        }
        for name in surplus {
            where_allowed(fs::fremovexattr(file, &name[..]))?;
        }
        // In reverse order `user.*` comes before the access ACL, which may take the write permission away.
        for (name, value) in xattrs.iter().rev() {
            if !where_allowed(fs::fsetxattr(file, &name[..], value, XattrFlags::empty()))? && name == acl::ACCESS {
                mode = access_list::mode_without(value, mode);
            }
        }

        where_allowed(fs::fchmod(file, Mode::from_raw_mode(mode.into())))?;
    }
    Ok(fs::futimens(file, &times(original))?)
}

/// Runs an xattr call with a small buffer, and again with one of the maximum size if that was too small.
fn sized(get: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Bytes> {
    let attempt = |buffer: &mut [u8]| get(buffer).map(|len| Bytes::copy_from_slice(&buffer[..len]));
    match attempt(&mut [0; 256]) {
        Err(Errno::RANGE) => attempt(&mut vec![0; XATTR_VALUE_BYTES_MAX]),
        value => value,
    }
}

fn xattr_names(file: &File) -> Result<Vec<Bytes>> {
    match sized(|buffer| fs::flistxattr(file, buffer)) {
        Err(Errno::OPNOTSUPP) => Ok(Vec::new()),
        list => Ok(portable_names(&list?)),
    }
}

fn xattrs_of(file: &File) -> Result<Xattrs> {
    let read = |name: Bytes| Ok((name.clone(), sized(|buffer| fs::fgetxattr(file, &name[..], buffer))?));
    xattr_names(file)?.into_iter().map(read).collect()
}

/// The ranges of a file that are not holes. The whole file if its blocks cover its size, or if seeking fails.
fn data_of(file: &File, stat: &Stat) -> Result<Vec<Range<u64>>> {
    let (size, mut data) = (stat.st_size as u64, Vec::<Range<u64>>::new());
    if stat.st_blocks as u64 * 512 >= size {
        return Ok(dense(size));
    }
    loop {
        match fs::seek(file, SeekFrom::Data(data.last().map_or(0, |last| last.end))) {
            Ok(start) if start < size => {
                data.push(start..fs::seek(file, SeekFrom::Hole(start))?.clamp(start + 1, size))
            }
            Ok(_) | Err(Errno::NXIO) => return Ok(data),
            Err(_) => return Ok(dense(size)),
        }
    }
}

impl Local {
    /// Runs `work` for a name on a thread that may block.
    async fn with<T: Send + 'static>(
        &self,
        name: &Bytes,
        work: impl FnOnce(&Local, Bytes) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (dir, name) = (self.clone(), name.clone());
        blocking(move || work(&dir, name)).await
    }

    /// Follows no link, and does not wait for a pipe that has taken a file's place.
    fn open_at(&self, name: &[u8], flags: OFlags, mode: u16) -> Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::openat(&self.0, name, flags, Mode::from_raw_mode(mode.into()))?.into())
    }

    fn stat(&self, name: Bytes) -> Result<Option<Entry>> {
        match fs::statat(&self.0, &name[..], AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            stat => Ok(Some(entry(name, &stat?))),
        }
    }

    fn set_owner(&self, name: &[u8], owner: Option<Owner>) -> Result<bool> {
        ids(owner).map_or(Ok(false), |(uid, gid)| {
            where_allowed(fs::chownat(&self.0, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW))
        })
    }

    fn temporary(&self) -> Temporary {
        Temporary {
            dir: self.clone(),
            name: temporary_name(),
        }
    }
}

/// A name that is removed when this is dropped, unless it was renamed.
struct Temporary {
    dir: Local,
    name: Bytes,
}

impl Temporary {
    fn rename(&self, to: &[u8]) -> Result<()> {
        Ok(fs::renameat(&self.dir.0, &self.name[..], &self.dir.0, to)?)
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = fs::unlinkat(&self.dir.0, &self.name[..], AtFlags::empty());
    }
}

#[async_trait]
impl Directory for Local {
    async fn list(&self) -> Result<Vec<Entry>> {
        let list = |dir: &Local, itself: Bytes| {
            let mut entries = Vec::new();
            for found in fs::Dir::new(dir.open_at(&itself, OFlags::DIRECTORY, 0)?)? {
                let name = Bytes::copy_from_slice(found?.file_name().to_bytes());
                if name != "." && name != ".." {
                    entries.extend(dir.stat(name)?);
                }
            }
            Ok(entries)
        };
        self.with(&".".into(), list).await
    }

    async fn lookup(&self, name: &Bytes) -> Result<Option<Entry>> {
        self.with(name, Local::stat).await
    }

    async fn enter(&self, entry: &Entry) -> Result<Dir> {
        let opened = self
            .with(&entry.name, |dir, name| {
                dir.open_at(&name, OFlags::PATH | OFlags::DIRECTORY, 0)
            })
            .await?;
        Ok(Arc::new(Local(Arc::new(opened.into()))))
    }

    async fn open(&self, listed: &Entry) -> Result<Opened> {
        let open = |dir: &Local, name: Bytes| {
            let file = dir.open_at(&name, OFlags::RDONLY, 0)?;
            let stat = fs::fstat(&file)?;
            let entry = Some(entry(name, &stat))
                .filter(|entry| entry.kind == Kind::File)
                .ok_or(Errno::STALE)?;
            let (xattrs, data, source) = (
                xattrs_of(&file)?,
                data_of(&file, &stat)?,
                Source {
                    file,
                    entry: entry.clone(),
                },
            );
            let reader: Box<dyn Reader> = match entry.size <= SMALL_BYTES {
                true => Box::new(source.read_now(0..entry.size)?),
                false => Box::new(Arc::new(source)),
            };
            Ok(Opened {
                entry,
                xattrs,
                description: Default::default(),
                data,
                reader,
            })
        };
        self.with(&listed.name, open).await
    }

    async fn make_directory(&self, name: &Bytes, owner: Option<Owner>) -> Result<Entry> {
        let make = move |dir: &Local, name: Bytes| {
            match fs::mkdirat(
                &dir.0,
                &name[..],
                Mode::from_raw_mode(owner.map_or(0o777, |owner| owner.mode | 0o700).into()),
            ) {
                Ok(()) => _ = dir.set_owner(&name, owner)?,
                Err(Errno::EXIST) => {}
                Err(errno) => return Err(errno.into()),
            }
            Ok(dir.stat(name)?.filter(Entry::is_directory).ok_or(Errno::EXIST)?)
        };
        self.with(name, make).await
    }

    async fn create(&self, name: &Bytes, source: &Opened) -> Result<Box<dyn Writer>> {
        let (original, xattrs) = (source.entry.clone(), source.xattrs.clone());
        let create = move |dir: &Local, name| {
            let (temporary, mode) = (dir.temporary(), if original.owner.is_some() { 0o600 } else { 0o666 });
            let file = dir.open_at(&temporary.name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, mode)?;
            Ok(Arc::new(NewFile {
                file,
                temporary,
                name,
                original,
                xattrs,
            }))
        };
        Ok(Box::new(self.with(name, create).await?))
    }

    async fn remove(&self, entry: &Entry) -> Result<()> {
        let flags = if entry.is_directory() {
            AtFlags::REMOVEDIR
        } else {
            AtFlags::empty()
        };
        self.with(&entry.name, move |dir, name| {
            Ok(fs::unlinkat(&dir.0, &name[..], flags)?)
        })
        .await
    }

    /// Allows for a file system that rounds times. Its resolution is inferred from the copy's times: no program can set
    /// a change time, so that shows the true resolution, and a dry run need not write a file to learn it.
    fn is_as_new(&self, copy: &Entry, original: &Entry) -> bool {
        let step = TIME_STEPS
            .into_iter()
            .find(|step| copy.modified % step == 0 && copy.changed % step == 0);
        let is_rounded = step.is_some_and(|step| (copy.modified - original.modified).abs() < step);

        // A rounded time also fits a later version of the source from the same interval. So it counts only if the copy
        // was finished after the source's last change.
        copy.modified == original.modified || (is_rounded && copy.changed > original.changed)
    }

    fn owner_for(&self, present: Owner, original: Owner, kind: Kind) -> Owner {
        if geteuid().is_root() {
            return original;
        }
        Owner {
            uid: present.uid,
            gid: if can_give_to(original.gid) {
                original.gid
            } else {
                present.gid
            },
            mode: if kind == Kind::Directory {
                original.mode
            } else {
                original.mode & !SET_ID_BITS
            },
        }
    }

    fn can_set(&self, name: &[u8]) -> bool {
        geteuid().is_root() || !(name == CAPABILITIES || name.starts_with(b"trusted."))
    }

    async fn make_writable(&self) -> bool {
        let change = |dir: &Local, itself: Bytes| {
            let mode = Mode::from_raw_mode(fs::fstat(&dir.0)?.st_mode);
            Ok(!mode.contains(Mode::WUSR)
                && fs::chmodat(&dir.0, &itself[..], mode | Mode::WUSR, AtFlags::empty()).is_ok())
        };
        // After a failure here, the change that needed it is reported.
        !geteuid().is_root() && self.with(&".".into(), change).await.unwrap_or(false)
    }

    async fn xattrs(&self, entry: &Entry) -> Result<Xattrs> {
        self.with(&entry.name, |dir, name| {
            xattrs_of(&dir.open_at(&name, OFlags::RDONLY, 0)?)
        })
        .await
    }

    async fn set_attributes(&self, copy: &Entry, original: &Entry, xattrs: Xattrs) -> Result<()> {
        let original = original.clone();
        self.with(&copy.name, move |dir, name| {
            apply(&dir.open_at(&name, OFlags::RDONLY, 0)?, &original, &xattrs)
        })
        .await
    }

    async fn read_link(&self, entry: &Entry) -> Result<Bytes> {
        self.with(&entry.name, |dir, name| {
            Ok(fs::readlinkat(&dir.0, &name[..], [])?.into_bytes().into())
        })
        .await
    }

    async fn symlink(&self, name: &Bytes, target: Bytes, original: &Entry) -> Result<()> {
        let (owner, times) = (original.owner, times(original));
        let make = move |dir: &Local, name: Bytes| {
            let link = dir.temporary();
            fs::symlinkat(&target[..], &dir.0, &link.name[..])?;
            dir.set_owner(&link.name, owner)?;
            fs::utimensat(&dir.0, &link.name[..], &times, AtFlags::SYMLINK_NOFOLLOW)?;
            link.rename(&name)
        };
        self.with(name, make).await
    }

    async fn link(&self, name: &Bytes, dir: &dyn Directory, existing: &Bytes) -> Result<()> {
        let (other, existing) = (
            (dir as &dyn Any).downcast_ref::<Local>().ok_or(Errno::XDEV)?.clone(),
            existing.clone(),
        );
        let make = move |dir: &Local, name: Bytes| {
            let link = dir.temporary();
            fs::linkat(&other.0, &existing[..], &dir.0, &link.name[..], AtFlags::empty())?;
            link.rename(&name)
        };
        self.with(name, make).await
    }

    async fn sync(&self) -> Result<()> {
        self.with(&".".into(), |dir, itself| {
            Ok(fs::syncfs(dir.open_at(&itself, OFlags::DIRECTORY, 0)?)?)
        })
        .await
    }
}

/// An open file of the source.
struct Source {
    file: File,
    /// Its attributes when it was opened. A read fails as stale if size or modification time differ afterwards.
    entry: Entry,
}

impl Source {
    fn read_now(&self, range: Range<u64>) -> Result<Bytes> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let read = self.file.read_exact_at(&mut bytes, range.start);
        let now = entry(Bytes::new(), &fs::fstat(&self.file)?);
        match (now.size, now.modified) == (self.entry.size, self.entry.modified) {
            true => read.map(|()| bytes.into()),
            false => Err(ErrorKind::StaleNetworkFileHandle.into()),
        }
    }
}

#[async_trait]
impl Reader for Arc<Source> {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        let source = self.clone();
        blocking(move || source.read_now(range)).await
    }

    fn reads_at_once(&self) -> usize {
        2
    }
}

/// A small file, which was read whole when it was opened.
#[async_trait]
impl Reader for Bytes {
    async fn read(&self, range: Range<u64>) -> Result<Bytes> {
        Ok(self.slice(range.start as usize..range.end as usize))
    }
}

/// A file that is written under a temporary name, and renamed to `name` when it is finished.
struct NewFile {
    file: File,
    temporary: Temporary,
    name: Bytes,
    original: Entry,
    xattrs: Xattrs,
}

#[async_trait]
impl Writer for Arc<NewFile> {
    async fn write(&mut self, offset: u64, bytes: Bytes) -> Result<()> {
        let new = self.clone();
        blocking(move || new.file.write_all_at(&bytes, offset)).await
    }

    async fn finish(&mut self) -> Result<()> {
        let new = self.clone();
        let finish = move || {
            // The file may end in a hole.
            if new.file.metadata()?.len() < new.original.size {
                new.file.set_len(new.original.size)?;
            }
            apply(&new.file, &new.original, &new.xattrs)?;
            // Without this, a power failure could leave a file that has its size and time but not its content, and the
            // next run would skip it.
            new.file.sync_all()?;
            new.temporary.rename(&new.name)
        };
        blocking(finish).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounded_time_counts_only_on_a_coarse_disk_and_for_a_later_copy() {
        let file = |modified, changed| Entry {
            modified,
            changed,
            ..Entry::default()
        };
        let original = file(5_123_456_789, 5_123_456_789);
        let disk = root().expect("the root");

        for (modified, changed, is_current) in [
            (5_000_000_000, 7_000_000_000, true),
            (5_123_456_700, 7_000_000_100, true),
            (5_000_000_000, 7_000_000_001, false),
            (5_000_000_000, 5_000_000_000, false),
            (4_000_000_000, 7_000_000_000, false),
        ] {
            assert_eq!(
                disk.is_as_new(&file(modified, changed), &original),
                is_current,
                "{modified} {changed}"
            );
        }
    }
}
