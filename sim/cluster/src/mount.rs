//! A mount without FUSE: a process with the shipped `Fs`, whose calls come from the scenario and not from the kernel.
//!
//! The *scenario* is the code that drives a simulation, and is a simulated process of its own. It spawns each call on
//! the mount's runtime and waits for the result, so the call suffers the faults of the mount's machine, and fails if
//! the mount is killed.

use std::path::PathBuf;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use cluster::config::Cluster;
use daemons::cache::sharing::{ShareCache, Sharing};
use fs_client::connect::attachment::Attachment;
use fs_client::connect::renewal::CertificateWatcher;
use fs_client::connect::{ClientOptions, client_failure};
use fs_client::{Client, ClientSettings, Durability, Errno, Error, FileKind, OpenOptions, Result};
use metadata::wire::op::FsOp;
use sim_machine::kernel::{self, Process};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::fleet::REGIONS;
use crate::host::{HANG, Host};
use crate::report::{self, Checked, Failure, note};

/// How often a waiting caller checks whether the mount's process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The options that all mounts of a run have in common.
#[derive(Clone, Copy, Default)]
pub struct Features {
    /// A series of small new files is committed to the log first, and uploaded afterwards.
    pub log_first: bool,
    /// The mounts of a region share their caches, which here are in memory.
    pub shares_cache: bool,
}

#[derive(Clone)]
pub struct Mount {
    pub host: Host,
    pub durability: Durability,
    pub features: Features,
    pub process: Process,
    /// Leaked, because dropping the client would run the mount's code in the scenario's process.
    client: &'static Client,
    /// The runtime in the mount's process, on which all calls run.
    runtime: Handle,
}

impl Mount {
    /// Starts a mount without any of the [`Features`]. No simulated mount has a disk cache.
    pub fn start(host: &Host, durability: Durability) -> Checked<Mount> {
        Mount::start_with(host, durability, Features::default())
    }

    /// Starts another mount with the same options on `host`.
    pub fn start_again(&self, host: &Host) -> Checked<Mount> {
        Mount::start_with(host, self.durability, self.features)
    }

    pub fn start_with(host: &Host, durability: Durability, features: Features) -> Checked<Mount> {
        note(&host.name, format_args!("mounts, with durability {durability:?}"));
        let (sender, started) = mpsc::channel();
        let own = host.clone();
        let process = host.machine.start("", move || {
            let served = serve(&own, durability, features, &sender);
            served
                .inspect_err(|failure| eprintln!("{}", failure.message()))
                .is_err()
                .into()
        });

        let (client, runtime) = receive(process, &started)
            .ok_or_else(|| Failure::new("a mount does not start", process.output().stderr))?;
        Ok(Mount {
            host: host.clone(),
            durability,
            features,
            process,
            client,
            runtime,
        })
    }

    /// Runs `work` in the mount's process, and waits for its result. Fails if the mount dies.
    pub fn call<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        work: impl FnOnce(&'static Client) -> F,
    ) -> Result<T> {
        let (sender, answered) = mpsc::channel();
        let work = Box::pin(work(self.client));
        if self.process.ending().is_none() {
            self.runtime.spawn(async move { _ = sender.send(work.await) });
        }
        receive(self.process, &answered).unwrap_or_else(|| Err(Error::Config("the mount has ended".into())))
    }

    /// As [`Mount::call`], and passes `work` an owned copy of `path`.
    pub fn at<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(&'static Client, String) -> F,
    ) -> Result<T> {
        self.call(|client| work(client, path.into()))
    }

    /// As `globalfs sync`: commits the mount's closed files, and brings its view up to date with other clients'
    /// updates.
    pub fn catch_up(&self) -> Result<()> {
        self.call(|client| async {
            client.fs().writes().commit_closed().await?;
            Ok(client.fs().names().catch_up().await?)
        })
    }

    pub fn read(&self, path: &str) -> Result<Bytes> {
        self.at(path, |client, path| async move { client.read_file(&path).await })
    }

    /// Creates a file, and syncs it.
    pub fn create(&self, path: &str, content: Bytes) -> Result<()> {
        self.write(path, OpenOptions::write_only().create(0o644).truncate(), content)
    }

    /// Writes at the start of a file, and syncs it.
    pub fn write(&self, path: &str, options: OpenOptions, content: Bytes) -> Result<()> {
        self.at(path, |client, path| async move {
            let file = client.open(&path, options).await?;
            file.write_at(0, &content).await?;
            file.sync().await?;
            file.close().await
        })
    }

    /// Syncs a file and its directory.
    pub fn sync(&self, path: &str) -> Result<()> {
        self.at(path, |client, path| async move {
            client.open(&path, OpenOptions::read_only()).await?.sync().await?;
            Ok(client
                .fs()
                .writes()
                .sync_dir(client.stat(split(&path).0).await?.ino)
                .await?)
        })
    }

    /// As `mkdir -p`.
    pub fn make_directories(&self, path: &str) -> Result<()> {
        if self.kind(path).is_ok() {
            return Ok(());
        }
        if path != "/" {
            self.make_directories(split(path).0)?;
        }
        self.at(path, |client, path| async move {
            client.mkdir(&path, 0o777, None).await.map(drop)
        })
    }

    pub fn rename(&self, from: &str, to: &str) -> Result<()> {
        let to = to.to_owned();
        self.at(from, |client, from| async move { client.rename(&from, &to).await })
    }

    pub fn link(&self, from: &str, to: &str) -> Result<()> {
        let to = to.to_owned();
        self.at(from, |client, from| async move {
            let (directory, name) = split(&to);
            let directory = client.stat(directory).await?.node();
            let node = client.fs().writes().settled_node(client.stat(&from).await?.ino).await?;
            client.fs().names().check_link_border(node, directory).await?;
            client
                .fs()
                .names()
                .link(node, directory, &name.to_owned().into())
                .await?;
            Ok(())
        })
    }

    /// Links as an older release does: with a bare `Link`, which leaves it to the cluster to apply the directory's
    /// policy of copies to the file.
    pub fn link_without_policy(&self, from: &str, to: &str) -> Result<()> {
        let to = to.to_owned();
        self.at(from, |client, from| async move {
            let (directory, name) = split(&to);
            let parent = client.stat(directory).await?.node();
            let node = client.stat(&from).await?.node();
            let outcome = client
                .update(FsOp::Link {
                    node,
                    parent,
                    name: name.to_owned().into(),
                })
                .await?;
            outcome.map(drop).map_err(|_| Errno::EAGAIN.into())
        })
    }

    fn kind(&self, path: &str) -> Result<FileKind> {
        self.at(path, |client, path| async move { Ok(client.stat(&path).await?.kind) })
    }

    /// A path and all below it, each directory before its entries.
    pub fn walk(&self, path: &str) -> Result<Vec<(String, FileKind)>> {
        let kind = self.kind(path)?;
        let mut found = vec![(path.to_owned(), kind)];
        if kind == FileKind::Directory {
            for entry in self.at(path, |client, path| async move { client.read_dir(&path).await })? {
                found.extend(self.walk(&format!("{path}/{}", String::from_utf8_lossy(&entry.name)))?);
            }
        }
        Ok(found)
    }

    /// As `rm -r`.
    pub fn remove_all(&self, path: &str) -> Result<()> {
        let remove = |(path, _): &(String, _)| self.at(path, |client, path| async move { client.remove(&path).await });
        self.walk(path)?.iter().rev().try_for_each(remove)
    }

    /// As `mv`, which copies where it cannot rename.
    pub fn move_to(&self, from: &str, to: &str) -> Result<()> {
        match self.rename(from, to) {
            Err(Error::Posix(Errno::EXDEV)) => {}
            renamed => return renamed,
        }
        for (path, kind) in self.walk(from)? {
            let copy = path.replacen(from, to, 1);
            if kind == FileKind::Directory {
                self.make_directories(&copy)?
            } else {
                self.create(&copy, self.read(&path)?)?
            }
        }
        self.remove_all(from)
    }
}

/// A path's directory and its last name.
pub fn split(path: &str) -> (&str, &str) {
    let (directory, name) = path.rsplit_once('/').expect("paths are absolute");
    (if directory.is_empty() { "/" } else { directory }, name)
}

/// `len` bytes that repeat `label`. They are the same in each run, and differ between files with different labels.
pub fn content(label: &str, len: usize) -> Bytes {
    let line = format!("{label}\n");
    Bytes::from(line.repeat(len / line.len() + 1)).slice(..len)
}

/// Waits for a message from `process`. Returns `None` if that process ends first, or if it hangs, which is also
/// recorded as a failure.
fn receive<T>(process: Process, receiver: &mpsc::Receiver<T>) -> Option<T> {
    let until = kernel::now() + HANG;
    while kernel::now() < until {
        match receiver.recv_timeout(POLL_INTERVAL) {
            Err(mpsc::RecvTimeoutError::Timeout) if process.ending().is_none() => {}
            received => return received.ok(),
        }
    }
    report::fail(Failure::new(
        "a call of a mount hangs",
        process.machine().state(|machine| machine.name.clone()),
    ));
    None
}

/// The main function of a mount's process. Connects as `globalfs mount` does, passes the client and its runtime to
/// `started`, and ends like a real mount when its region is removed.
fn serve(
    host: &Host,
    durability: Durability,
    Features {
        log_first,
        shares_cache,
    }: Features,
    started: &mpsc::Sender<(&'static Client, Handle)>,
) -> cluster::error::Result {
    let region = REGIONS[host.region];
    let file = Cluster::load(&host.config())?;
    let location = daemons::mount::locate(&file, region, true)?;
    let options = ClientOptions {
        identity: file.mount_identity(region),
        label: host.name.clone(),
        settings: ClientSettings {
            durability,
            log_first,
            is_mirror: location.is_mirror,
            ..ClientSettings::default()
        },
        ..ClientOptions::tool(&location.cluster, Some(region), file.timeouts.deadline)?
    };

    cluster::process::runtime()?.block_on(async {
        let certificates = CertificateWatcher::watch(&location.cluster, options.role, &options.identity);
        let (attachment, _warnings) = Attachment::connect(&location.cluster, &options).await?;
        certificates.follow(attachment.endpoint.clone())?;
        attachment.client.ready().await.map_err(client_failure)?;
        if shares_cache {
            // A name in place of a disk cache's folder tells the mounts of one machine apart.
            let folder = PathBuf::from(format!("/{:?}", Process::current()));
            let setting = ShareCache::On {
                ip: Some(host.machine.address().into()),
                port: 0,
            };
            if let Some(sharing) = Sharing::new(setting, &attachment, &options, Some(&folder)) {
                sharing.start()?.await_first_list().await;
            }
        }
        let _ = started.send((Box::leak(Box::new(attachment.client.clone())), Handle::current()));

        let is_removed = Arc::new(Notify::new());
        let removal = is_removed.clone();
        tokio::spawn(attachment.follow(file, move || removal.notify_one()));
        is_removed.notified().await;
        Ok(())
    })
}
