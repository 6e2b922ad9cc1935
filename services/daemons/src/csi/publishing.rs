//! Binds volumes into pods. The kubelet repeats each publication about once a minute, which repairs the volumes of a
//! mount that was started anew.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::{fs, io};

use fs_fuse::{Control, mounts};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use tonic::Status;

use super::messages::{Empty, Publish, Unpublish, VolumeCapability};
use super::volumes::{
    ANSWER_TIMEOUT, Result, Volumes, catch_up, check_capabilities, failed, is_served, path_of, require,
};

impl Volumes {
    pub fn publish(
        &self,
        Publish {
            volume_id: id,
            target_path: target,
            volume_capability,
            readonly,
        }: &Publish,
    ) -> Result<Empty> {
        require(!id.is_empty(), "the volume ID")?;
        require(!target.is_empty(), "the target path")?;
        require(volume_capability.is_some(), "the volume capability")?;
        check_capabilities(volume_capability.iter())?;
        let mut flags = mount_flags(
            volume_capability
                .iter()
                .flat_map(|one| &one.mount)
                .flat_map(|mount| &mount.mount_flags),
        )?;
        if *readonly || volume_capability.iter().any(VolumeCapability::only_reads) {
            flags |= MountFlags::RDONLY;
        }
        if !flags.contains(MountFlags::RDONLY) {
            self.check_writable()?;
        }
        // `turn` locks the target against concurrent calls. `live_mount` is the driver's own mount of GlobalFS.
        let (_turn, mount, is_read_only) = (
            self.turn(target)?,
            self.live_mount()?,
            flags.contains(MountFlags::RDONLY),
        );
        let present = mounts::mounted_at(target.as_ref()).map_err(failed(target))?;
        // If a live mount is at the target already, this call is a repetition, and only compares volume and options.
        // `is_served` asks the mount's process. stat(2) would not do: the kernel answers that from its cache for a dead
        // mount, and asks a group for a live one.
        if let Some(present) = present
            .as_ref()
            .filter(|present| present.is_same_mount(&mount) || is_served(present))
        {
            let identity = |path: &Path| {
                fs::metadata(path)
                    .map(|found| (found.dev(), found.ino()))
                    .map_err(failed(id))
            };
            let has_path = present.is_same_mount(&mount)
                && mount.point == self.mount
                && present.root == mount.root.join(id.trim_start_matches('/'));
            if !has_path && identity(target.as_ref())? != identity(&path_of(&self.find(id)?))? {
                return Err(Status::already_exists(format!("another volume is mounted at {target}")));
            }
            if (present.is_read_only, present.flags.contains("noexec"))
                != (is_read_only, flags.contains(MountFlags::NOEXEC))
            {
                return Err(Status::already_exists(format!(
                    "{id} is mounted at {target} with other options"
                )));
            }
            return Ok(Empty {});
        }
        let directory = self.find(id)?;
        // Kubernetes starts a pod after its predecessor, perhaps on another machine. The file system does not know of
        // that order, so the mount must catch up with the predecessor's writes.
        if !is_read_only {
            catch_up(&directory).map_err(failed(id))?;
        }
        // A mount on top of the dead one reaches the running containers that have `mountPropagation: HostToContainer`.
        if present.is_some() && bind(&path_of(&directory), target, flags).is_ok() {
            return Ok(Empty {});
        }
        mounts::detach_bound(target.as_ref()).map_err(failed(target))?;
        fs::create_dir_all(target).map_err(failed(target))?;
        bind(&path_of(&directory), target, flags)
            .map(|()| Empty {})
            .map_err(failed(target))
    }

    pub fn unpublish(
        &self,
        Unpublish {
            volume_id,
            target_path: target,
        }: &Unpublish,
    ) -> Result<Empty> {
        require(!volume_id.is_empty(), "the volume ID")?;
        require(!target.is_empty(), "the target path")?;
        let _turn = self.turn(target)?;
        // The pod's successor may start on another machine, so the mount must commit the pod's writes first.
        if let Some(present) = mounts::ours_at(target.as_ref())
            .ok()
            .filter(|present| !present.is_read_only)
            && let Err(errno @ (Errno::TIMEDOUT | Errno::HOSTUNREACH | Errno::NOSPC | Errno::DQUOT)) =
                present.ask(Control::Flush, ANSWER_TIMEOUT)
        {
            return Err(Status::unavailable(format!(
                "{volume_id} has uncommitted changes ({errno}); see `globalfs status`"
            )));
        }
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
    let private = tempfile::Builder::new()
        .permissions(fs::Permissions::from_mode(0o700))
        .tempdir()?
        .keep();
    let stage = private.join("volume");
    let bound = fs::create_dir(&stage).and_then(|()| {
        rustix::mount::mount_bind(source, &stage)?;
        let bound = rustix::mount::mount_remount(&stage, flags | MountFlags::BIND, "")
            // Otherwise a later mount on one pod's target would cover the others' too.
            .and_then(|()| rustix::mount::mount_change(&stage, MountPropagationFlags::PRIVATE))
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
    options.try_fold(MountFlags::NODEV | MountFlags::NOSUID, |flags, option| {
        match option.as_str() {
            "ro" => Ok(flags | MountFlags::RDONLY),
            "noexec" => Ok(flags | MountFlags::NOEXEC),
            "rw" | "nodev" | "nosuid" => Ok(flags),
            _ => Err(Status::invalid_argument(format!(
                "mount option {option:?} is not supported on a volume, unlike ro and noexec: set it on the mount's pod"
            ))),
        }
    })
}
