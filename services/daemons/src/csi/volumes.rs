//! What the calls of the CSI driver share: opening and locking Kubernetes volumes, and checking the driver's mount.
//!
//! A volume is a directory. Its id is its path, and is resolved without symbolic links, which pods could plant.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::error::ErrorKind;
use fs_fuse::Control;
use fs_fuse::mounts::{self, MountEntry};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tonic::Status;

use super::messages::{Confirmed, GetStats, Stats, Usage, Validate, Validated, VolumeCapability};

pub(super) type Result<T> = std::result::Result<T, Status>;

/// A mount may pause this long for a reload.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);

pub struct Volumes {
    pub(super) mount: PathBuf,
    /// Interprets the exit code of a child process.
    pub(super) error_kind: fn(i32) -> Option<ErrorKind>,
    /// The volumes and targets that calls are working on.
    busy: Mutex<BTreeSet<String>>,
}

/// The exclusive right to work on one volume or target, until it is dropped.
pub(super) struct Turn<'a>(&'a Volumes, String);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(&self.1);
    }
}

/// Returns a conversion of errors about `what` into a gRPC status. A timeout becomes `Unavailable`: after that, unlike
/// after `Internal`, Kubernetes assumes that the call may still take effect.
pub(super) fn failed<E: Display + Any>(what: &str) -> impl Fn(E) -> Status {
    move |error| {
        let any: &dyn Any = &error;
        match any
            .downcast_ref()
            .copied()
            .or_else(|| Errno::from_io_error(any.downcast_ref()?))
        {
            Some(Errno::TIMEDOUT | Errno::HOSTUNREACH) => Status::unavailable(format!(
                "{what}: its group does not answer ({error}); see `globalfs status`"
            )),
            _ => Status::internal(format!("{what}: {error}")),
        }
    }
}

/// Makes the mount show all that other machines have done in a directory's groups.
pub(super) fn catch_up(directory: &OwnedFd) -> rustix::io::Result<()> {
    rustix::fs::fgetxattr(directory, Control::CatchUp.attribute(), &mut [0_u8; 1][..]).map(drop)
}

pub(super) fn require(is_given: bool, what: &str) -> Result<()> {
    if is_given {
        Ok(())
    } else {
        Err(Status::invalid_argument(format!("{what} is missing")))
    }
}

pub(super) fn check_capabilities<'a>(mut all: impl Iterator<Item = &'a VolumeCapability>) -> Result<()> {
    match all.all(|one| one.mount.is_some()) {
        true => Ok(()),
        false => Err(Status::invalid_argument(
            "GlobalFS has no block devices: use volumeMode Filesystem",
        )),
    }
}

/// The path of an open directory, whatever happens to its names.
pub(super) fn path_of(directory: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

/// True if the mount's process answers. A refusal is an answer too.
pub(super) fn is_served(entry: &MountEntry) -> bool {
    !matches!(
        entry.ask(Control::Process, ANSWER_TIMEOUT),
        Err(Errno::NOTCONN | Errno::CONNABORTED | Errno::TIMEDOUT)
    )
}

impl Volumes {
    pub fn new(mount: &Path, error_kind: fn(i32) -> Option<ErrorKind>) -> Volumes {
        Volumes {
            mount: cluster::paths::absolute(mount),
            error_kind,
            busy: Mutex::default(),
        }
    }

    pub(super) fn turn(&self, key: &str) -> Result<Turn<'_>> {
        match self.busy.lock().insert(key.into()) {
            true => Ok(Turn(self, key.into())),
            false => Err(Status::aborted(format!("another operation on {key} is in progress"))),
        }
    }

    /// The mount, if its process answers. Needs no group. Without this check, volumes would end up on the machine's own
    /// disk.
    pub(super) fn live_mount(&self) -> Result<MountEntry> {
        let resolved = fs::canonicalize(&self.mount).unwrap_or_else(|_| self.mount.clone());
        mounts::holding(&resolved)
            .ok()
            .flatten()
            .filter(is_served)
            .ok_or_else(|| {
                Status::unavailable(format!(
                    "GlobalFS is not mounted at {}: see the log of the mount's pod",
                    self.mount.display()
                ))
            })
    }

    fn root(&self) -> Result<OwnedFd> {
        self.live_mount()?;
        rustix::fs::open(&self.mount, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).map_err(failed("the mount"))
    }

    pub(super) fn check_writable(&self) -> Result<()> {
        if self.live_mount()?.is_read_only {
            return Err(Status::failed_precondition(
                "GlobalFS is mounted read-only here, as on a mirror: create and change volumes in a writable \
                 region, and use them here as static volumes with ReadOnlyMany",
            ));
        }
        Ok(())
    }

    pub(super) fn open(&self, id: &str) -> Result<Option<OwnedFd>> {
        if id.split('/').any(|name| name == "..") {
            return Err(Status::invalid_argument(format!(
                "the volume ID {id:?} must not contain `..`"
            )));
        }
        let step = |parent: OwnedFd, name: &str| {
            let flags = OFlags::DIRECTORY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
            match rustix::fs::openat(&parent, name, flags, Mode::empty()) {
                // Another machine may just have made it.
                Err(Errno::NOENT) => {
                    catch_up(&parent).and_then(|()| rustix::fs::openat(&parent, name, flags, Mode::empty()))
                }
                opened => opened,
            }
        };
        match id
            .split('/')
            .filter(|name| !name.is_empty())
            .try_fold(self.root()?, step)
        {
            Ok(directory) => Ok(Some(directory)),
            Err(Errno::NOENT) => Ok(None),
            Err(Errno::LOOP | Errno::NOTDIR) => Err(Status::invalid_argument(format!(
                "{id} is not a directory, or its path contains a symbolic link"
            ))),
            Err(errno) => Err(failed(id)(errno)),
        }
    }

    pub(super) fn find(&self, id: &str) -> Result<OwnedFd> {
        self.open(id)?
            .ok_or_else(|| Status::not_found(format!("GlobalFS has no directory {id}")))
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

    pub fn stats(
        &self,
        GetStats {
            volume_id: id,
            volume_path: path,
        }: &GetStats,
    ) -> Result<Stats> {
        require(!id.is_empty(), "the volume ID")?;
        require(!path.is_empty(), "the volume path")?;
        let directory = self.find(id)?;
        if mounts::mounted_at(path.as_ref()).map_err(failed(path))?.is_none() {
            return Err(Status::not_found(format!("{id} is not mounted at {path}")));
        }
        let found = rustix::fs::fstatvfs(directory).map_err(failed(id))?;
        let usage = |unit, each: u64, counts: [u64; 2]| {
            let [total, available] = counts.map(|count| i64::try_from(count.saturating_mul(each)).unwrap_or(i64::MAX));
            Usage {
                available,
                total,
                used: total - available,
                unit,
            }
        };
        let bytes = usage(Usage::BYTES, found.f_frsize, [found.f_blocks, found.f_bavail]);
        Ok(Stats {
            usage: vec![bytes, usage(Usage::INODES, 1, [found.f_files, found.f_ffree])],
        })
    }

    pub fn validate(
        &self,
        Validate {
            volume_id,
            volume_capabilities,
        }: Validate,
    ) -> Result<Validated> {
        require(!volume_id.is_empty(), "the volume ID")?;
        require(!volume_capabilities.is_empty(), "the volume capability")?;
        self.find(&volume_id)?;
        let only_reads = volume_capabilities.iter().all(VolumeCapability::only_reads);
        Ok(
            match check_capabilities(volume_capabilities.iter())
                .and_then(|()| if only_reads { Ok(()) } else { self.check_writable() })
            {
                Ok(()) => Validated {
                    confirmed: Some(Confirmed { volume_capabilities }),
                    message: String::new(),
                },
                Err(refusal) => Validated {
                    confirmed: None,
                    message: refusal.message().into(),
                },
            },
        )
    }
}
