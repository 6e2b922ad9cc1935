//! Volumes are directories. An id is a path in the file system, and is resolved without symbolic links, which pods
//! could plant.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use cluster::error::ErrorKind;
use fs_fuse::mounts;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use tonic::Status;

use super::messages::{
    Confirmed, Empty, GetStats, Publish, Stats, Unpublish, Usage, Validate, Validated, VolumeCapability,
};

pub(super) type Result<T> = std::result::Result<T, Status>;

pub struct Volumes {
    pub(super) mount: PathBuf,
    /// Interprets the exit code of a child process.
    pub(super) error_kind: fn(i32) -> Option<ErrorKind>,
    /// The volumes and targets that calls are working on.
    busy: Mutex<BTreeSet<String>>,
}

pub(super) struct Turn<'a>(&'a Volumes, String);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

pub(super) fn failed<E: Display>(what: &str) -> impl Fn(E) -> Status {
    move |error| Status::internal(format!("{what}: {error}"))
}

pub(super) fn require(is_given: bool, what: &str) -> Result<()> {
    if is_given { Ok(()) } else { Err(Status::invalid_argument(format!("{what} is missing"))) }
}

pub(super) fn check_capabilities<'a>(mut all: impl Iterator<Item = &'a VolumeCapability>) -> Result<()> {
    match all.all(|one| one.mount.is_some()) {
        true => Ok(()),
        false => Err(Status::invalid_argument("GlobalFS has no block devices: use volumeMode Filesystem")),
    }
}

/// The path of an open directory, whatever happens to its names.
pub(super) fn path_of(directory: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

impl Volumes {
    pub fn new(mount: &Path, error_kind: fn(i32) -> Option<ErrorKind>) -> Volumes {
        Volumes { mount: cluster::paths::absolute(mount), error_kind, busy: Mutex::default() }
    }

    pub(super) fn turn(&self, key: &str) -> Result<Turn<'_>> {
        match self.busy.lock().insert(key.into()) {
            true => Ok(Turn(self, key.into())),
            false => Err(Status::aborted(format!("another operation on {key} is in progress"))),
        }
    }

    /// The mount's root. Without this check, volumes would end up on the machine's own disk.
    fn root(&self) -> Result<OwnedFd> {
        let away = |why: &dyn Display| {
            Status::unavailable(format!("GlobalFS is not mounted at {}: {why}", self.mount.display()))
        };
        let root = rustix::fs::open(&self.mount, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
            .map_err(|errno| away(&errno))?;
        let mut report = vec![0; fs_client::activity::ATTRIBUTE_BYTES_MAX];
        let asked = rustix::fs::fgetxattr(&root, fs_client::activity::REPORT_ATTRIBUTE, &mut report[..]);
        asked.map(|_| root).map_err(|_| away(&"see the log of the mount's pod"))
    }

    pub(super) fn check_writable(&self) -> Result<()> {
        if rustix::fs::fstatvfs(self.root()?).map_err(failed("the mount"))?.f_flag.contains(StatVfsMountFlags::RDONLY) {
            return Err(Status::failed_precondition(
                "GlobalFS is mounted read-only here, as on a mirror: create and change volumes in a writable \
                 region, and use them here as static volumes with ReadOnlyMany",
            ));
        }
        Ok(())
    }

    pub(super) fn open(&self, id: &str) -> Result<Option<OwnedFd>> {
        if id.split('/').any(|name| name == "..") {
            return Err(Status::invalid_argument(format!("the volume ID {id:?} must not contain `..`")));
        }
        let (root, path) = (self.root()?, format!("./{id}"));
        let (flags, resolve) = (OFlags::DIRECTORY | OFlags::CLOEXEC, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS);
        let open = || rustix::fs::openat2(&root, &path, flags, Mode::empty(), resolve);
        // Another machine may just have made it.
        let again = |errno| match errno {
            Errno::NOENT => {
                rustix::fs::fgetxattr(&root, fs_fuse::SYNC_ATTRIBUTE, &mut [0_u8; 1][..]).and_then(|_| open())
            }
            _ => Err(errno),
        };
        match open().or_else(again) {
            Ok(directory) => Ok(Some(directory)),
            Err(Errno::NOENT) => Ok(None),
            Err(Errno::LOOP | Errno::NOTDIR) => {
                Err(Status::invalid_argument(format!("{id} is not a directory, or its path contains a symbolic link")))
            }
            Err(errno) => Err(failed(id)(errno)),
        }
    }

    pub(super) fn find(&self, id: &str) -> Result<OwnedFd> {
        self.open(id)?.ok_or_else(|| Status::not_found(format!("GlobalFS has no directory {id}")))
    }

    /// Opens a directory, after creating it and its parents if they are missing.
    pub(super) fn make(&self, id: &str) -> Result<OwnedFd> {
        if let Some(directory) = self.open(id)? {
            return Ok(directory);
        }
        let (parent, name) = id.rsplit_once('/').unwrap_or(("", id));
        match rustix::fs::mkdirat(self.make(parent)?, name, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => self.find(id),
            Err(errno) => Err(failed(id)(errno)),
        }
    }

    pub fn stats(&self, GetStats { volume_id: id, volume_path: path }: &GetStats) -> Result<Stats> {
        require(!id.is_empty(), "the volume ID")?;
        require(!path.is_empty(), "the volume path")?;
        let directory = self.find(id)?;
        if mounts::mounted_at(path.as_ref()).map_err(failed(path))?.is_none() {
            return Err(Status::not_found(format!("{id} is not mounted at {path}")));
        }
        let found = rustix::fs::fstatvfs(directory).map_err(failed(id))?;
        let usage = |unit, each: u64, counts: [u64; 2]| {
            let [total, available] = counts.map(|count| i64::try_from(count.saturating_mul(each)).unwrap_or(i64::MAX));
            Usage { available, total, used: total - available, unit }
        };
        let bytes = usage(Usage::BYTES, found.f_frsize, [found.f_blocks, found.f_bavail]);
        Ok(Stats { usage: vec![bytes, usage(Usage::INODES, 1, [found.f_files, found.f_ffree])] })
    }

    pub fn validate(&self, Validate { volume_id, volume_capabilities }: Validate) -> Result<Validated> {
        require(!volume_id.is_empty(), "the volume ID")?;
        require(!volume_capabilities.is_empty(), "the volume capability")?;
        self.find(&volume_id)?;
        let only_reads = volume_capabilities.iter().all(VolumeCapability::only_reads);
        Ok(
            match check_capabilities(volume_capabilities.iter())
                .and_then(|()| if only_reads { Ok(()) } else { self.check_writable() })
            {
                Ok(()) => Validated { confirmed: Some(Confirmed { volume_capabilities }), message: String::new() },
                Err(refusal) => Validated { confirmed: None, message: refusal.message().into() },
            },
        )
    }

    pub fn publish(
        &self,
        Publish { volume_id: id, target_path: target, volume_capability, readonly }: &Publish,
    ) -> Result<Empty> {
        require(!id.is_empty(), "the volume ID")?;
        require(!target.is_empty(), "the target path")?;
        require(volume_capability.is_some(), "the volume capability")?;
        check_capabilities(volume_capability.iter())?;
        let mut flags =
            mount_flags(volume_capability.iter().flat_map(|one| &one.mount).flat_map(|mount| &mount.mount_flags))?;
        if *readonly || volume_capability.iter().any(VolumeCapability::only_reads) {
            flags |= MountFlags::RDONLY;
        }
        if !flags.contains(MountFlags::RDONLY) {
            self.check_writable()?;
        }
        let (_turn, directory) = (self.turn(target)?, self.find(id)?);
        let identity = |path: &Path| fs::metadata(path).map(|found| (found.dev(), found.ino()));
        if mounts::mounted_at(target.as_ref()).map_err(failed(target))?.is_some() {
            match identity(target.as_ref()) {
                Ok(there) if identity(&path_of(&directory)).is_ok_and(|own| own == there) => {
                    let has = rustix::fs::statvfs(target).map_err(failed(target))?.f_flag;
                    let is_same = has.contains(StatVfsMountFlags::RDONLY) == flags.contains(MountFlags::RDONLY)
                        && has.contains(StatVfsMountFlags::NOEXEC) == flags.contains(MountFlags::NOEXEC);
                    let problem = || Status::already_exists(format!("{id} is mounted at {target} with other options"));
                    return is_same.then_some(Empty {}).ok_or_else(problem);
                }
                Ok(_) => return Err(Status::already_exists(format!("another volume is mounted at {target}"))),
                // The target belongs to a mount whose process has exited.
                Err(_) => rustix::mount::unmount(target, UnmountFlags::DETACH).map_err(failed(target))?,
            }
        }
        fs::create_dir_all(target).map_err(failed(target))?;
        bind(&path_of(&directory), target, flags).map(|()| Empty {}).map_err(failed(target))
    }

    pub fn unpublish(&self, Unpublish { volume_id, target_path: target }: &Unpublish) -> Result<Empty> {
        require(!volume_id.is_empty(), "the volume ID")?;
        require(!target.is_empty(), "the target path")?;
        let _turn = self.turn(target)?;
        mounts::detach_bound(target.as_ref()).map_err(failed(target))?;
        match fs::remove_dir(target) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(target)(error)),
            _ => Ok(Empty {}),
        }
    }
}

/// A new mount reaches the host's namespace with its flags, and a later change of them does not. So they are set on a
/// mount elsewhere, which is then bound to the target.
fn bind(source: &Path, target: &str, flags: MountFlags) -> std::io::Result<()> {
    // Never removed recursively: the volume might still be mounted in it.
    let private = tempfile::Builder::new().permissions(fs::Permissions::from_mode(0o700)).tempdir()?.keep();
    let stage = private.join("volume");
    let bound = fs::create_dir(&stage).and_then(|()| {
        rustix::mount::mount_bind(source, &stage)?;
        let bound = rustix::mount::mount_remount(&stage, flags | MountFlags::BIND, "")
            .and_then(|()| rustix::mount::mount_bind(&stage, target));
        Ok(rustix::mount::unmount(&stage, UnmountFlags::DETACH).and(bound)?)
    });
    for directory in [stage, private] {
        let _ = fs::remove_dir(directory);
    }
    bound
}

/// Any machine with a client key can make devices and set-id files, so volumes honour neither.
fn mount_flags<'a>(mut options: impl Iterator<Item = &'a String>) -> Result<MountFlags> {
    options.try_fold(MountFlags::NODEV | MountFlags::NOSUID, |flags, option| match option.as_str() {
        "ro" => Ok(flags | MountFlags::RDONLY),
        "noexec" => Ok(flags | MountFlags::NOEXEC),
        "rw" | "nodev" | "nosuid" => Ok(flags),
        _ => Err(Status::invalid_argument(format!(
            "mount option {option:?} is not supported on a volume, unlike ro and noexec: set it on the mount's pod"
        ))),
    })
}
