//! Connects a program to the cluster that a `cluster.toml` describes.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure};
use cluster::units::ByteSize;
use futures::future::BoxFuture;
use multicast::ids::GroupId;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::Client;
use crate::config::{ClientSettings, Consistency, FOREVER};
use crate::connect::attachment::Attachment;
use crate::connect::renewal::CertificateWatcher;
use crate::connect::{ClientOptions, topology};
use crate::error::{Error, Result};

/// The settings of [`Client::from_config`]. Those that are not set come from `cluster.toml`.
#[derive(Clone, Debug)]
pub struct ConnectOptions {
    region: String,
    /// What operators see in the session's label.
    program: &'static str,
    identity: Option<String>,
    deadline: Option<Duration>,
    memory: Option<u64>,
    disk_cache: Option<(PathBuf, u64)>,
    consistency: Consistency,
}

impl ConnectOptions {
    /// For a program that runs in `region`: it reads from that region's nodes, and writes to its bucket.
    #[must_use]
    pub fn new(region: impl Into<String>) -> ConnectOptions {
        let (region, consistency) = (region.into(), Consistency::Causal);
        ConnectOptions {
            region,
            program: "library",
            identity: None,
            deadline: None,
            memory: None,
            disk_cache: None,
            consistency,
        }
    }

    /// Uses the certificate `client.NAME.crt` instead of the region's.
    #[must_use]
    pub fn identity(self, name: impl Into<String>) -> ConnectOptions {
        ConnectOptions {
            identity: Some(name.into()),
            ..self
        }
    }

    /// Sets how long a call waits for nodes or buckets: at least 100 ms, and at most 100 years.
    #[must_use]
    pub fn deadline(self, deadline: Duration) -> ConnectOptions {
        ConnectOptions {
            deadline: Some(deadline.clamp(Duration::from_millis(100), FOREVER)),
            ..self
        }
    }

    /// Sets the memory for caches and write buffers.
    #[must_use]
    pub fn memory(self, bytes: u64) -> ConnectOptions {
        ConnectOptions {
            memory: Some(bytes),
            ..self
        }
    }

    /// Caches up to `bytes` of file contents in a directory that no other process uses. By default there is no such
    /// cache.
    #[must_use]
    pub fn disk_cache(self, directory: impl Into<PathBuf>, bytes: u64) -> ConnectOptions {
        ConnectOptions {
            disk_cache: Some((directory.into(), bytes)),
            ..self
        }
    }

    /// Makes every read include all updates that were acknowledged before it, at the cost of a request to the primary.
    #[must_use]
    pub fn linearizable(self) -> ConnectOptions {
        ConnectOptions {
            consistency: Consistency::Linearizable,
            ..self
        }
    }

    /// For GlobalFS's own programs.
    #[doc(hidden)]
    #[must_use]
    pub fn of_program(program: &'static str, region: String, identity: Option<String>) -> ConnectOptions {
        ConnectOptions {
            program,
            identity,
            ..ConnectOptions::new(region)
        }
    }

    fn for_cluster(self, file: &Cluster) -> cluster::error::Result<ClientOptions> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        Ok(ClientOptions {
            identity: self.identity.unwrap_or_else(|| file.program_identity(&self.region)),
            region: self.region,
            label: format!("{host}:{} pid {}", self.program, std::process::id()),
            settings: ClientSettings {
                consistency: self.consistency,
                ..ClientSettings::default()
            },
            memory: self.memory.map_or(file.limits.client_memory, ByteSize),
            cache: self
                .disk_cache
                .map(|(directory, bytes)| (directory, Some(ByteSize(bytes)))),
            ..ClientOptions::tool(file, None, self.deadline.unwrap_or(file.timeouts.deadline))?
        })
    }
}

/// The task that keeps a client's topology and certificates up to date. It ends with the last clone of the client.
#[derive(Debug)]
pub(super) struct Follower {
    task: AbortHandle,
    /// The cluster at the time of connecting.
    cluster: Cluster,
}

impl Follower {
    pub(super) fn stop(&self) {
        self.task.abort();
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Client {
    /// Connects to the cluster that a `cluster.toml` describes, with the certificates that the file names.
    ///
    /// Like a mount, the client then follows new regions, replaced buckets and renewed certificates.
    ///
    /// # Errors
    /// [`Error::Config`] if the file, the region, the certificate or the bucket is unusable, and [`Error::Timeout`] if
    /// no node answers within the deadline. [`Error::Denied`] if the file is a tenant's, and the machine is locked out.
    pub async fn from_config(path: impl AsRef<Path>, options: ConnectOptions) -> Result<Client> {
        let began = Instant::now();
        Client::attach(path.as_ref(), options)
            .await
            .map_err(|failure| match failure.kind {
                ErrorKind::Unavailable | ErrorKind::TimedOut => {
                    let elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
                    Error::Timeout {
                        group: GroupId::GLOBAL,
                        elapsed_ms,
                        why: failure.message(),
                    }
                }
                ErrorKind::NotPermitted => Error::Denied(failure.message()),
                _ => Error::Config(failure.message()),
            })
    }

    /// The file with which [`Client::from_config`] acts as a tenant that this machine has joined.
    pub fn tenant_config(name: &str) -> Result<PathBuf> {
        cluster::config::tenant::config_file(name).map_err(|failure| Error::Config(failure.message()))
    }

    /// The id of a group by its name, for placements. `None` unless [`Client::from_config`] has found that group.
    #[must_use]
    pub fn group_id(&self, name: &str) -> Option<GroupId> {
        Some(self.follower.as_ref()?.cluster.group(name).ok()?.id)
    }

    /// The number of a region by its name, for data policies. `None` unless [`Client::from_config`] has found it.
    #[must_use]
    pub fn region_number(&self, name: &str) -> Option<u16> {
        Some(self.follower.as_ref()?.cluster.region(name).ok()?.number)
    }

    /// Connects with the newest topology, and starts the task of the `Follower`.
    fn attach(path: &Path, options: ConnectOptions) -> BoxFuture<'_, cluster::error::Result<Client>> {
        Box::pin(async move {
            let file = Cluster::load(path)?;
            let mut options = options.for_cluster(&file)?;
            let mut certificates = CertificateWatcher::watch(&file, options.role, &options.identity);
            let cluster = file
                .clone()
                .with_topology(&topology::fetch_newest(&file, &options).await?);
            let region = cluster.region(&options.region)?;
            if !region.is_in_use() {
                let problem = format!(
                    "region {} has failed over or is being removed; use another region",
                    region.name
                );
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            options.settings.is_mirror = region.is_read_only();

            let (attachment, warnings) = Attachment::connect(&cluster, &options).await?;
            for warning in warnings {
                tracing::warn!("{warning}");
            }
            let client = attachment.client.clone();
            client.set_read_only(options.settings.is_mirror);

            let task = tokio::spawn(async move {
                let (endpoint, client) = (attachment.endpoint.clone(), attachment.client.clone());
                let is_removed = Notify::new();
                let retire = async {
                    is_removed.notified().await;
                    // The removal of a region waits for its clients to flush. A mount does the same before it unmounts.
                    if let Err(error) = client.fs.writes().flush_all().await {
                        tracing::error!(%error, "the client's region is no longer in use, and some writes were not committed");
                    }
                    client.set_read_only(true);
                };
                tokio::join!(
                    attachment.follow(file, || is_removed.notify_one()),
                    certificates.poll(&endpoint),
                    retire
                )
            });
            Ok(Client {
                follower: Some(Arc::new(Follower {
                    task: task.abort_handle(),
                    cluster,
                })),
                ..client
            })
        })
    }
}
