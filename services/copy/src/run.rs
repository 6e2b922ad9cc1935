//! Runs a copy: checks the plan, opens source and target, starts the work, shows its progress, and stops it at a
//! signal.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::progress::Progress;
use datastore::ForeignBucket;
use fs_client::connect::{self, client_failure};
use fs_client::{Client, ConnectOptions};

use crate::file::FileCopy;
use crate::guard;
use crate::job::{Job, Place, copy_tree};
use crate::location::{Location, Root, key_of};
use crate::plan::{Plan, invalid};
use crate::send_back::{Outgoing, SendBack, Target};
use crate::state::{Report, State};
use crate::tree::{Dir, Entry, Kind, Owner, bucket, local, volume};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// The time that the files under way get to clean up after a signal.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Copies until all is done or a signal arrives. Failures of single paths are in the report.
pub fn run(plan: &Plan, progress: &Progress) -> Result<Report> {
    let mount_points = guard::check(plan, progress)?;
    let runtime = process::parallel_runtime()?;
    let done = runtime.block_on(async {
        let Some(client) = plan.connect().await? else {
            return plan.copy(None, mount_points, progress).await;
        };
        connect::finish(&client, plan.copy(Some(&client), mount_points, progress).await).await
    });
    runtime.shutdown_timeout(STOP_TIMEOUT);
    done
}

/// Returns a conversion of I/O errors that adds the location to the message.
fn at(location: &Location) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let Failure { kind, error } = error.into();
        Failure {
            kind,
            error: error.context(location.to_string()),
        }
    }
}

impl Plan {
    /// Connects to the cluster, if the plan has one and either end is in the volume.
    async fn connect(&self) -> Result<Option<Client>> {
        let Some(cluster) = self
            .cluster
            .as_ref()
            .filter(|_| self.source.is_in_volume() || self.target.is_in_volume())
        else {
            return Ok(None);
        };
        let joined = cluster.enrolment.as_ref().map(|own| &own.region);
        let region = match (self.region.as_ref().or(joined), &cluster.region_names()[..]) {
            (Some(region), _) | (None, [region]) => region.clone(),
            (None, all) => {
                return Err(invalid(format!(
                    "name this machine's region with --region: {}",
                    all.join(", ")
                )));
            }
        };

        let options =
            ConnectOptions::of_program("copy", region.clone(), self.identity.clone()).memory(self.options.memory / 2);
        let client = Client::from_config(&cluster.file, options)
            .await
            .map_err(client_failure)?;
        if self.target.is_in_volume() && client.fs().is_read_only() {
            return Err(Failure::new(
                ErrorKind::NotPermitted,
                format!("region {region} is a mirror: copy in a region that can write"),
            ));
        }
        Ok(Some(client))
    }

    /// Opens a directory at or above the location, and returns it with the rest of the path.
    async fn open<'a>(
        &self,
        location: &'a Location,
        client: Option<&Client>,
        progress: &Progress,
    ) -> Result<(Dir, &'a [Bytes])> {
        let names = &location.names[..];
        match (&location.root, client) {
            (Root::Local, _) => Ok((local::root()?, names)),
            (Root::Volume, Some(client)) => Ok((volume::root(client).await.map_err(client_failure)?, names)),
            (Root::Volume, None) => Err(invalid(format!("{location} needs a cluster: pass --config"))),
            (Root::Bucket(url), _) => {
                let foreign = ForeignBucket::open(&self.bucket(url));
                // Only the last name is looked up, because the credentials may not allow listing the prefixes above it.
                let (above, last) = names.split_at(names.len().saturating_sub(1));
                let check = (!self.trusts_upload_times).then(|| bucket::VersionCheck::new(progress));
                Ok((
                    bucket::directory(foreign.or_kind(ErrorKind::Config)?, above, check),
                    last,
                ))
            }
        }
    }

    /// The way into imported folders, if the target's directory with this path overlaps any. `root` is any directory of
    /// the target.
    fn send_back(&self, root: &Dir, top: &[Bytes], client: Option<&Client>) -> Option<Arc<SendBack>> {
        let Root::Bucket(url) = &self.target.root else {
            return None;
        };
        let top = key_of(top);
        let imports = self.imports();
        imports.overlapping(&top)?;
        let target = Target {
            bucket: bucket::of_directory(root)?,
            url: url.clone(),
            imports,
            client: client.cloned(),
            cluster: self.cluster.clone()?,
            region: self.region.clone(),
        };
        Some(Arc::new(SendBack::new(target, top)))
    }

    async fn copy(&self, client: Option<&Client>, mount_points: Vec<Bytes>, progress: &Progress) -> Result<Report> {
        let (root, names) = self.open(&self.source, client, progress).await?;
        let (source, []) = follow(root, names).await.map_err(at(&self.source))? else {
            return Err(invalid(format!("{} does not exist: check the path", self.source)));
        };
        // `Some` if the source is a single file, not a tree.
        let file = source.entry.clone().filter(|entry| !entry.is_directory());
        if self.source.is_directory && file.as_ref().is_some_and(|entry| entry.kind == Kind::Symlink) {
            return Err(invalid(format!(
                "{} is a symbolic link that copy does not follow: name the directory that it points to",
                self.source
            )));
        }

        let (root, names) = self.open(&self.target, client, progress).await?;
        let (mut found, mut missing) = follow(root.clone(), names).await.map_err(at(&self.target))?;
        // As with cp(1), a file goes into a directory, and otherwise takes the target's name.
        let mut new_name = None;
        if file.is_some() && !self.target.is_directory {
            let replaced = found
                .entry
                .take_if(|entry| !entry.is_directory())
                .map(|entry| entry.name);
            new_name = replaced.or_else(|| missing.split_off_last().cloned());
        }
        let top_len = self.target.names.len().saturating_sub(new_name.is_some().into());
        let send_back = self.send_back(&root, &self.target.names[..top_len], client);
        let owner = source
            .entry
            .as_ref()
            .and_then(|entry| entry.owner)
            .filter(|_| file.is_none());
        let (target, top) = self
            .make_directories(found, missing, owner)
            .await
            .map_err(at(&self.target))?
            .unzip();
        if let Some(top) = top.as_ref().filter(|_| file.is_none() && missing.is_empty()) {
            self.confirm_emptying(&source, top, progress).await?;
        }

        let is_posix = !self.target.is_in_bucket();
        let state = Arc::new(State::new(self.options.clone(), progress, top, is_posix, mount_points));
        let work = async {
            match file {
                None => {
                    copy_tree(
                        &state,
                        send_back.as_ref(),
                        Job {
                            path: Bytes::new(),
                            source,
                            target,
                            is_new: !missing.is_empty(),
                        },
                    )
                    .await
                }
                Some(entry) => {
                    let name = new_name.unwrap_or_else(|| entry.name.clone());
                    let copied = copy_file(&state, send_back.as_ref(), source.parent, entry, name.clone()).await;
                    state.check(&name, copied);
                }
            }
            if let Some(send_back) = &send_back {
                send_back.finish(&state).await;
            }
            if let Some(top) = state.top.as_ref().filter(|_| !self.options.dry_run) {
                state.check(b"", top.sync().await);
            }
        };
        watch(&state, work).await
    }

    /// Asks for confirmation if `--delete` would empty the target. An empty source is more often a disk that is not
    /// mounted than what the user intends.
    async fn confirm_emptying(&self, source: &Place, target: &Dir, progress: &Progress) -> Result {
        if !self.options.delete || self.options.dry_run {
            return Ok(());
        }
        // If a listing fails, the copy reports that and deletes nothing.
        let is_empty = async { source.open().await?.list().await }
            .await
            .is_ok_and(|entries| entries.is_empty());
        let empties = is_empty && target.list().await.is_ok_and(|entries| !entries.is_empty());
        progress
            .confirm(empties.then(|| format!("{} is empty, so --delete empties {}", self.source, self.target)))
            .await
    }

    /// Creates the nested directories `missing` below `place`; only the last gets `owner`. Returns that last directory,
    /// both as a place and opened, or `None` if a dry run would have to create it.
    async fn make_directories(
        &self,
        mut place: Place,
        missing: &[Bytes],
        owner: Option<Owner>,
    ) -> io::Result<Option<(Place, Dir)>> {
        if place.entry.as_ref().is_some_and(|entry| !entry.is_directory()) {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        if self.options.dry_run && !missing.is_empty() {
            return Ok(None);
        }
        for (count, name) in (1..).zip(missing) {
            let parent = place.open().await?;
            place = Place {
                entry: Some(
                    parent
                        .make_directory(name, owner.filter(|_| count == missing.len()))
                        .await?,
                ),
                parent,
            };
        }
        place.open().await.map(|dir| Some((place, dir)))
    }
}

/// Follows a path as far as it exists. Returns the last entry that was found, and the names that are missing.
async fn follow(root: Dir, mut names: &[Bytes]) -> io::Result<(Place, &[Bytes])> {
    let mut place = Place {
        parent: root,
        entry: None,
    };
    while let Some((name, rest)) = names.split_first() {
        let parent = place.open().await?;
        let Some(entry) = parent.lookup(name).await? else { break };
        (place, names) = (
            Place {
                parent,
                entry: Some(entry),
            },
            rest,
        );
    }
    Ok((place, names))
}

/// Copies a source that is a single file. `path` is its name in the target directory.
async fn copy_file(
    state: &Arc<State>,
    send_back: Option<&Arc<SendBack>>,
    from: Dir,
    entry: Entry,
    path: Bytes,
) -> io::Result<()> {
    let old = if let Some(top) = &state.top {
        top.lookup(&path).await?
    } else {
        None
    };
    if !state.options.filter.admits(&entry.name, false) {
        return Ok(());
    }
    if let Some(send_back) = send_back
        && send_back.covers(b"")
        && entry.kind == Kind::File
    {
        if from.is_encrypted() {
            state.warn_of_plain_text(&path);
        }
        let object = old.filter(|old| old.kind == Kind::File);
        return send_back
            .send(state, &from, b"", vec![Outgoing { entry, path, object }])
            .await;
    }

    let mut file = FileCopy::new(from, entry, state.top.clone(), path, old).await;
    if !file.count_if_done(state) {
        if file.from.is_encrypted() && state.top.as_ref().is_some_and(|top| !top.is_encrypted()) {
            state.warn_of_plain_text(&file.path);
        }
        state.expect_bytes(file.bytes_to_copy());
        file.run(state).await?;
    }
    Ok(())
}

/// Shows the progress of the work, and stops it at a signal.
async fn watch(state: &State, work: impl Future<Output = ()>) -> Result<Report> {
    let (mut signals, mut work) = (process::signals()?, std::pin::pin!(work));
    let interrupted = loop {
        tokio::select! {
            () = &mut work => break false,
            _ = signals.recv() => break true,
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {
                let Report { copied, unchanged, .. } = *state.report.lock();
                state.counter.set_subject(format_args!("{copied} copied, {unchanged} unchanged"));
            }
        }
    };
    if interrupted {
        state.stop();
        let _ = tokio::time::timeout(STOP_TIMEOUT, work).await;
    }
    Ok(Report {
        interrupted,
        ..state.report.lock().clone()
    })
}
