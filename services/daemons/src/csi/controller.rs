//! The controller of the CSI driver: creates, expands, snapshots and deletes Kubernetes volumes. It works through a
//! mount, and connects a client to the same cluster for what a mount cannot do.
//!
//! A volume is a *subvolume* (a directory tree with its own quota) or, where there can be none, a plain directory. Its
//! ID is its path. Kubernetes repeats calls, so each call must accept what an earlier attempt has left. A `turn` is a
//! lock that makes concurrent calls on the same volume or snapshot fail.

use std::os::fd::OwnedFd;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use admin::history::{clone, snapshots};
use admin::subvolume;
use admin::subvolume::quota::{self, Limit, QuotaChange};
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure};
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::bookmark::parse_time;
use fs_client::connect::{self, ClientOptions, topology};
use fs_fuse::mounts;
use futures::future::join_all;
use metadata::wire::history::Bookmark;
use metadata::wire::subvolume::Quota;
use rustix::fs::{Mode, XattrFlags};
use rustix::io::Errno;
use tonic::{Code, Status};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::messages::{
    CapacityRange, ContentSource, CreateSnapshot, CreateVolume, Created, Empty, Expand, Expanded, Id, Snapshot,
    SnapshotCreated, Timestamp, Volume,
};
use super::volumes::{Result, Volumes, check_capabilities, failed, path_of, require};
use crate::mount::sync;

/// Holds the requested size, and marks a directory as made by the driver. Pods cannot set it.
const CAPACITY: &str = "trusted.globalfs.capacity";
/// Replaces `CAPACITY` on the mount of a *tenant*, which may use only certain subvolumes and sets no trusted xattrs.
const TENANT_CAPACITY: &str = "user.globalfs.capacity";
const PARENT_DEFAULT: &str = "/kubernetes";
/// The longest volume ID that the Container Storage Interface allows.
const ID_BYTES_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 64;
/// Begins the names of the snapshots that the driver takes, and may delete.
const SNAPSHOT_PREFIX: &str = "csi-";
const DEADLINE: Duration = Duration::from_secs(30);
/// A call goes on without the latest state of a group that takes longer.
const PATIENCE: Duration = Duration::from_secs(3);

/// A capacity of zero is no limit.
fn limit(capacity: i64) -> Option<u64> {
    u64::try_from(capacity).ok().filter(|bytes| *bytes > 0)
}

fn size_in(range: CapacityRange) -> Result<i64> {
    let size = if range.required_bytes == 0 {
        range.limit_bytes
    } else {
        range.required_bytes
    };
    let problem = || Status::invalid_argument("the capacity must not be negative or above its limit");
    Some(size)
        .filter(|size| *size >= 0 && range.contains(*size))
        .ok_or_else(problem)
}

fn status(failure: Failure) -> Status {
    let code = match failure.kind {
        ErrorKind::InvalidInput => Code::InvalidArgument,
        ErrorKind::Conflict | ErrorKind::Config | ErrorKind::NotPermitted => Code::FailedPrecondition,
        ErrorKind::Unavailable | ErrorKind::TimedOut => Code::Unavailable,
        _ => Code::Internal,
    };
    Status::new(code, failure.message())
}

/// A volume's directory, and its name there.
fn split(id: &str) -> (&str, &str) {
    id.rsplit_once('/').unwrap_or(("", id))
}

/// The ID of a static volume may lack the first slash.
fn absolute(id: &str) -> String {
    format!("/{}", id.trim_start_matches('/'))
}

impl Volumes {
    /// The mount's region and configuration.
    fn origin(&self) -> cluster::error::Result<(String, Cluster)> {
        let origin = mounts::holding(&self.mount)?.and_then(|entry| entry.origin());
        let (region, config) = origin
            .ok_or_else(|| Failure::new(ErrorKind::Config, "the mount does not record its configuration file"))?;
        Ok((region, Cluster::load(&config)?))
    }

    fn is_tenant(&self) -> bool {
        self.origin().is_ok_and(|(_, cluster)| cluster.tenant.is_some())
    }

    /// True if the driver cannot manage subvolumes and snapshots through its mount.
    fn is_restricted(&self) -> cluster::error::Result<bool> {
        let top = mounts::holding(&self.mount)?
            .map(|entry| mounts::volume_path(&entry, &self.mount))
            .transpose()?;
        Ok(self.is_tenant() || top.is_some_and(|top| top != "/"))
    }

    fn capacity_name(&self) -> &'static str {
        if self.is_tenant() { TENANT_CAPACITY } else { CAPACITY }
    }

    fn capacity(&self, directory: &OwnedFd) -> Result<Option<i64>> {
        let name = self.capacity_name();
        let mut value = [0; 32];
        match rustix::fs::fgetxattr(directory, name, &mut value[..]) {
            Ok(len) => String::from_utf8_lossy(&value[..len])
                .parse()
                .map(Some)
                .map_err(failed(name)),
            Err(Errno::NODATA) => Ok(None),
            Err(errno) => Err(failed(name)(errno)),
        }
    }

    fn set_capacity(&self, directory: &OwnedFd, bytes: i64) -> Result<()> {
        let name = self.capacity_name();
        let set = rustix::fs::fsetxattr(directory, name, bytes.to_string().as_bytes(), XattrFlags::empty());
        set.and_then(|()| rustix::fs::fsync(directory)).map_err(failed(name))
    }

    /// Runs `work` with a client that has the mount's configuration and region.
    fn with_client<T>(
        &self,
        work: impl AsyncFnOnce(&Client, &Cluster) -> cluster::error::Result<T>,
    ) -> cluster::error::Result<T> {
        if self.is_restricted()? {
            let problem =
                "the driver's mount has tenant=, subvolume= or subdir=, so it has no quotas, snapshots or clones";
            return Err(Failure::new(ErrorKind::Config, problem));
        }
        let (region, file) = self.origin()?;
        let cluster = topology::current(file);
        // Any certificate of a writable region will do, and the secret need not have the operator's.
        let options = ClientOptions::read_only(&cluster, Some(&region), DEADLINE)?;
        cluster::process::runtime()?.block_on(connect::with_client(&cluster, &options, async |client| {
            // These reads are linearizable, so the client then sees all that any mount has committed.
            join_all(
                cluster
                    .groups
                    .iter()
                    .map(|group| tokio::time::timeout(PATIENCE, client.history(group.id))),
            )
            .await;
            let done = work(client, &cluster).await?;
            // The mount waits until it shows all that this client has done. The work is done even if that fails, and the
            // mount then catches up when it misses a name.
            let _ = client
                .clock_token()
                .await
                .map(|token| sync::await_token(&self.mount, &token));
            Ok(done)
        }))
    }

    pub fn create(&self, asked: &CreateVolume) -> Result<Created> {
        require(!asked.name.is_empty(), "the volume name")?;
        require(!asked.volume_capabilities.is_empty(), "the volume capability")?;
        check_capabilities(asked.volume_capabilities.iter())?;
        let (id, range) = (id_for(asked)?, asked.capacity_range.unwrap_or_default());
        let (size, _turn, ()) = (size_in(range)?, self.turn(&id)?, self.check_writable()?);
        let is_new = self.open(&id)?.is_none();
        if is_new {
            rustix::fs::fsync(self.make(split(&id).0)?).map_err(failed(&id))?;
            match &asked.volume_content_source {
                Some(source) => self.make_copy(&id, source, size)?,
                None => self.make_empty(&id, size)?,
            }
        }
        let directory = self.find(&id)?;

        // A directory with a capacity is a finished volume. An empty one without a capacity becomes one now.
        let capacity_bytes = match self.capacity(&directory)? {
            Some(has) if range.contains(has) => has,
            Some(has) => {
                return Err(Status::already_exists(format!(
                    "volume {id} already exists with a capacity of {has} bytes"
                )));
            }
            // The existing files would be deleted with the volume.
            None if asked.volume_content_source.is_some()
                || !mounts::is_empty(&path_of(&directory)).map_err(failed(&id))? =>
            {
                return Err(Status::already_exists(format!(
                    "{id} exists, and was not created by this driver"
                )));
            }
            None => {
                // Pods run as any user.
                rustix::fs::fchmod(&directory, Mode::from_raw_mode(0o777)).map_err(failed(&id))?;
                self.set_capacity(&directory, size)?;
                size
            }
        };
        if let Some(group) = asked.parameters.get("group")
            && let Err(refusal) = self.place(&id, group)
        {
            // After `InvalidArgument` Kubernetes never deletes the volume, so the driver must.
            if is_new && refusal.code() == Code::InvalidArgument {
                self.remove(&id)?;
            }
            return Err(refusal);
        }
        let content_source = asked.volume_content_source.clone();
        Ok(Created {
            volume: Some(Volume {
                capacity_bytes,
                volume_id: id,
                content_source,
            }),
        })
    }

    /// Makes a subvolume or, where there can be none, a directory.
    fn make_empty(&self, id: &str, size: i64) -> Result<()> {
        let made = self.with_client(async |client, _| match subvolume::obstacle(client, id).await? {
            None => {
                // `false`: not encrypted.
                subvolume::create(
                    client,
                    id,
                    Quota {
                        bytes: limit(size),
                        inodes: None,
                    },
                    false,
                )
                .await
                .map(|_| None)
            }
            obstacle => Ok(obstacle),
        });
        match made {
            Ok(None) => Ok(()),
            Ok(Some(obstacle))
            | Err(
                obstacle @ Failure {
                    kind: ErrorKind::Config,
                    ..
                },
            ) => {
                tracing::warn!(
                    id,
                    why = obstacle.message(),
                    "a volume is a plain directory, so its size is not enforced"
                );
                self.make(id).map(drop)
            }
            Err(failure) => Err(status(failure)),
        }
    }

    /// The copy gets its name last: until it has its own capacity, a repeated call would take it for another volume.
    fn make_copy(&self, id: &str, source: &ContentSource, size: i64) -> Result<()> {
        let (source, state) = match (&source.snapshot, &source.volume) {
            (Some(Id { id }), _) => {
                let all = self.snapshots()?;
                let found = id
                    .rsplit_once('@')
                    .filter(|(_, name)| all.iter().any(|known| known.name == *name));
                let (path, name) = found.ok_or_else(|| Status::not_found(format!("GlobalFS has no snapshot {id}")))?;
                (absolute(path), Some(Bookmark::Snapshot(name.into())))
            }
            (None, Some(Id { id })) if !id.is_empty() => self.commit_writes(id).map(|_| (absolute(id), None))?,
            _ => {
                return Err(Status::invalid_argument(
                    "the content source names no snapshot and no volume",
                ));
            }
        };
        let target = &format!("{id}.globalfs-new");
        let copied = self.with_client(async |client, cluster| {
            let as_subvolume = subvolume::obstacle(client, target).await?.is_none();
            let existing = clone::Existing::Discard;
            let plan = clone::Plan {
                source: source.as_ref(),
                state,
                target: target.as_ref(),
                existing,
                as_subvolume,
            };
            clone::run(client, cluster, &plan, &Progress::default()).await?;
            set_quota(client, cluster, target, size).await
        });
        let (fits, directory) = (copied.map_err(status)?, self.find(target)?);
        if !fits {
            self.remove(target)?;
            return Err(Status::out_of_range(format!(
                "{source} does not fit into {size} bytes: request more"
            )));
        }
        self.set_capacity(&directory, size)?;
        let parent = self.find(split(id).0)?;
        let renamed = rustix::fs::renameat(&parent, split(target).1, &parent, split(id).1);
        renamed.and_then(|()| rustix::fs::fsync(&parent)).map_err(failed(id))
    }

    /// Opens a volume that is about to be copied, and has the mount commit its writes, which asking for a clock token
    /// does. An error of that commit is ignored, because it may concern another volume.
    fn commit_writes(&self, id: &str) -> Result<OwnedFd> {
        self.find(id).inspect(|_| _ = sync::clock_token(&self.mount))
    }

    fn place(&self, id: &str, group: &str) -> Result<()> {
        let mut command = Command::new("/proc/self/exe");
        command
            .args(["place", "set", &format!("--group={group}")])
            .arg(self.mount.join(&id[1..]));
        let output = command.output().map_err(failed("globalfs place set"))?;
        let problem = format!("parameter group: {}", String::from_utf8_lossy(&output.stderr).trim());
        match output.status.code() {
            Some(0) => Ok(()),
            Some(code) if (self.error_kind)(code) == Some(ErrorKind::Config) => Err(Status::invalid_argument(problem)),
            _ => Err(Status::internal(problem)),
        }
    }

    pub fn expand(
        &self,
        Expand {
            volume_id: id,
            capacity_range,
        }: &Expand,
    ) -> Result<Expanded> {
        require(!id.is_empty(), "the volume ID")?;
        require(capacity_range.is_some(), "the capacity")?;
        let (_turn, directory, ()) = (self.turn(id)?, self.find(id)?, self.check_writable()?);
        let has = self.capacity(&directory)?.ok_or_else(|| {
            Status::failed_precondition(format!("this driver did not create {id}: use `globalfs quota set`"))
        })?;
        let capacity_bytes = size_in(capacity_range.unwrap_or_default())?.max(has);
        if !self.is_restricted().map_err(status)? {
            self.with_client(async |client, cluster| set_quota(client, cluster, &absolute(id), capacity_bytes).await)
                .map_err(status)?;
        }
        self.set_capacity(&directory, capacity_bytes)
            .map(|()| Expanded { capacity_bytes })
    }

    pub fn delete(&self, Id { id }: &Id) -> Result<Empty> {
        require(!id.is_empty(), "the volume ID")?;
        let _turn = self.turn(id)?;
        let Some(directory) = self.open(id)? else {
            return Ok(Empty {});
        };
        self.check_writable()?;
        if self.capacity(&directory)?.is_none() || ["", "."].contains(&split(id).1) {
            return Err(Status::failed_precondition(format!(
                "this driver did not create {id} and will not delete it: use the reclaim policy Retain"
            )));
        }
        self.remove(id).map(|()| Empty {})
    }

    fn remove(&self, id: &str) -> Result<()> {
        let (parent, name) = split(id);
        let parent = self.find(parent)?;
        match fs::remove_dir_all(path_of(&parent).join(name)) {
            // Only a subvolume's root is left.
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => self
                .with_client(async |client, _| {
                    // `true`: with any entries that it still has.
                    subvolume::delete(client, &absolute(id), true, &Progress::default()).await
                })
                .map_err(status),
            removed => removed
                .and_then(|()| Ok(rustix::fs::fsync(parent)?))
                .map_err(failed(id)),
        }
    }

    fn snapshots(&self) -> Result<Vec<snapshots::Listed>> {
        self.with_client(async |client, _| snapshots::list(client).await)
            .map_err(status)
    }

    /// A snapshot's ID is `VOLUME@NAME`. The name has hashes of the caller's name and of the volume, so a repeated call
    /// finds it without any state.
    pub fn create_snapshot(
        &self,
        CreateSnapshot {
            source_volume_id: id,
            name: asked,
        }: &CreateSnapshot,
    ) -> Result<SnapshotCreated> {
        require(!id.is_empty(), "the volume ID")?;
        require(!asked.is_empty(), "the snapshot name")?;
        let stem = format!("{SNAPSHOT_PREFIX}{:016x}-", xxh3_64(asked.as_bytes()));
        let name = &format!("{stem}{:08x}", xxh3_64(id.as_bytes()) as u32);
        let (_turn, (), directory) = (self.turn(&stem)?, self.check_writable()?, self.commit_writes(id)?);
        let taken = self.with_client(async |client, cluster| {
            let find = async || {
                snapshots::list(client)
                    .await
                    .map(|all| all.into_iter().find(|known| known.name.starts_with(&stem)))
            };
            if find().await?.is_none() {
                let plan = snapshots::Plan {
                    name,
                    at: None,
                    lifetime: None,
                };
                snapshots::create(client, cluster, &plan, &Progress::default()).await?;
            }
            find().await
        });
        let taken = taken.map_err(status)?.filter(|taken| taken.name == *name);
        let taken = taken.ok_or_else(|| Status::already_exists(format!("{asked} is a snapshot of another volume")))?;
        let snapshot = Snapshot {
            size_bytes: self.capacity(&directory)?.unwrap_or(0),
            snapshot_id: format!("{id}@{name}"),
            source_volume_id: id.clone(),
            creation_time: Some(Timestamp {
                seconds: parse_time(&taken.time).map_err(failed(name))?.into(),
            }),
            ready_to_use: true,
        };
        Ok(SnapshotCreated {
            snapshot: Some(snapshot),
        })
    }

    pub fn delete_snapshot(&self, Id { id }: &Id) -> Result<Empty> {
        require(!id.is_empty(), "the snapshot ID")?;
        let Some((_, name)) = id.rsplit_once('@') else {
            return Ok(Empty {});
        };
        if !name.starts_with(SNAPSHOT_PREFIX) {
            return Err(Status::failed_precondition(format!(
                "this driver did not take snapshot {name} and will not delete it: use the deletion policy Retain"
            )));
        }
        self.check_writable()?;
        if self.snapshots()?.iter().any(|known| known.name == name) {
            self.with_client(async |client, _| snapshots::delete(client, name).await)
                .map_err(status)?;
        }
        Ok(Empty {})
    }
}

/// Sets the volume's quota to `size` bytes, if it is a subvolume. False if it already holds more than that.
async fn set_quota(client: &Client, cluster: &Cluster, path: &str, size: i64) -> cluster::error::Result<bool> {
    if !client
        .stat(path)
        .await
        .map_err(|error| connect::path_failure(path, error))?
        .is_subvolume_root()
    {
        return Ok(true);
    }
    let set = quota::set(
        client,
        cluster,
        path,
        QuotaChange {
            bytes: Some(Limit(limit(size))),
            inodes: None,
        },
    )
    .await?;
    Ok(limit(size).is_none_or(|limit| set.bytes <= limit))
}

fn id_for(CreateVolume { name, parameters, .. }: &CreateVolume) -> Result<String> {
    let is_known =
        |key: &&String| ["parent", "group"].contains(&key.as_str()) || key.starts_with("csi.storage.k8s.io/");
    if let Some(key) = parameters.keys().find(|key| !is_known(key)) {
        return Err(Status::invalid_argument(format!(
            "unknown parameter {key:?}; the parameters are parent and group"
        )));
    }
    let is_plain =
        name.len() <= NAME_BYTES_MAX && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let name = if is_plain {
        name.clone()
    } else {
        format!("volume_{:032x}", xxh3_128(name.as_bytes()))
    };
    let parent = parameters
        .get("parent")
        .map_or(PARENT_DEFAULT, String::as_str)
        .split('/')
        .filter(|name| !name.is_empty());
    let id: String = parent.chain([name.as_str()]).flat_map(|name| ["/", name]).collect();
    if id.len() > ID_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "{id} is longer than {ID_BYTES_MAX} bytes: choose a shorter parent"
        )));
    }
    Ok(id)
}
