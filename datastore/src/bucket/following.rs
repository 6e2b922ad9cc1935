//! A cloud store that rebuilds its clients when the credentials file changes, or when the server reports that the
//! bucket is in another region.
//!
//! Keys can thus be rotated without a restart. In this file, a *region* is the cloud provider's, for which requests are
//! signed, and not one of the cluster's.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::stream::BoxStream;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::failure::between;
use super::transport::RegionHint;

/// How often the credentials file is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Marks a put that S3 is to verify by a CRC, where the connection allows that.
#[derive(Clone, Copy, Debug)]
pub(super) struct VerifyByCrc;

/// The object store clients built from a configuration.
#[derive(Clone)]
pub(crate) struct Clients {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// As `store`, but with one request per deleted object: some servers have no bulk delete.
    pub(crate) single: Option<Arc<dyn ObjectStore>>,
    /// As `store`, but for puts with a CRC in place of the payload's SHA-256, which takes many times as long.
    pub(crate) by_crc: Option<Arc<dyn ObjectStore>>,
    /// The region that requests are signed for, where that matters.
    pub(crate) region: Option<String>,
}

impl Clients {
    /// For a store with one way to do everything.
    pub(super) fn only(store: impl ObjectStore) -> Clients {
        Clients {
            store: Arc::new(store),
            single: None,
            by_crc: None,
            region: None,
        }
    }

    fn for_put(&self, options: &PutOptions) -> &dyn ObjectStore {
        self.by_crc
            .as_deref()
            .filter(|_| options.extensions.get::<VerifyByCrc>().is_some())
            .unwrap_or(&*self.store)
    }
}

type Listing = BoxStream<'static, Result<ObjectMeta>>;

/// Builds the clients. The argument is the region that the server has reported, if any.
type ClientFactory = Arc<dyn Fn(Option<&str>) -> crate::Result<Clients> + Send + Sync>;

#[derive(Clone)]
pub(crate) struct ReloadingStore {
    /// The bucket's name in messages.
    shown: String,
    make: ClientFactory,
    /// The credentials file, if there is one.
    file: Option<PathBuf>,
    region_hint: RegionHint,
    state: Arc<Mutex<State>>,
}

struct State {
    clients: Clients,
    /// The version of the credentials file that the clients were built from.
    version: Option<Version>,
    last_poll: Instant,
    /// The last rebuild error, kept so that it is logged only once.
    complaint: String,
}

/// Identifies a version of a file: inode, length, ctime in seconds and nanoseconds.
type Version = (u64, u64, i64, i64);

fn version(file: Option<&FilePath>) -> Option<Version> {
    let found = std::fs::metadata(file?).ok()?;
    Some((found.ino(), found.len(), found.ctime(), found.ctime_nsec()))
}

impl ReloadingStore {
    pub(crate) fn new(
        shown: &str,
        file: Option<&FilePath>,
        region_hint: RegionHint,
        make: impl Fn(Option<&str>) -> crate::Result<Clients> + Send + Sync + 'static,
    ) -> crate::Result<ReloadingStore> {
        // Taken before the file is read, so that the next poll sees a concurrent change.
        let version = version(file);
        let state = State {
            clients: make(None)?,
            version,
            last_poll: Instant::now(),
            complaint: String::new(),
        };
        Ok(ReloadingStore {
            shown: shown.to_owned(),
            make: Arc::new(make),
            file: file.map(FilePath::to_path_buf),
            region_hint,
            state: Arc::new(Mutex::new(state)),
        })
    }

    /// The clients, rebuilt first if the credentials or the region have changed.
    fn current(&self) -> Clients {
        let mut state = self.state.lock();
        let region_hint = self.region_hint.get();
        let has_moved = region_hint.is_some() && region_hint != state.clients.region;
        let mut is_changed = false;
        let mut found = state.version;
        if self.file.is_some() && state.last_poll.elapsed() >= POLL_INTERVAL {
            state.last_poll = Instant::now();
            found = version(self.file.as_deref());
            is_changed = found != state.version;
        }
        if !has_moved && !is_changed {
            return state.clients.clone();
        }
        match (self.make)(region_hint.as_deref()) {
            Ok(clients) => {
                let (bucket, was) = (&self.shown, &state.clients.region);
                if is_changed {
                    tracing::info!(bucket, "the credentials file has changed and was read again");
                }
                if clients.region != *was {
                    tracing::info!(
                        bucket,
                        is = clients.region,
                        was,
                        "switched to the cloud region that the bucket reports"
                    );
                }
                *state = State {
                    clients,
                    version: found,
                    last_poll: state.last_poll,
                    complaint: String::new(),
                };
            }
            // The file may be half written: keep the old credentials and try again at the next poll.
            Err(error) => {
                let complaint = error.to_string();
                if complaint != state.complaint {
                    tracing::warn!(
                        bucket = self.shown,
                        complaint,
                        "the changed credentials file is invalid, keeping the old credentials; correct the file"
                    );
                    state.complaint = complaint;
                }
            }
        }
        state.clients.clone()
    }

    /// The clients to retry with, if the request failed because the bucket is in another region.
    fn redirected(&self, clients: &Clients, error: &Error) -> Option<Clients> {
        // Clients that sign for no region cannot be redirected.
        clients.region.as_ref()?;
        if let Some(region) = between(&error.to_string(), "<Region>", "</Region>") {
            self.region_hint.set(region);
        }
        let region_hint = self.region_hint.get();
        (region_hint.is_some() && region_hint != clients.region).then(|| self.current())
    }

    /// Begins a listing again if its first page says that the bucket is in another region.
    fn listing(&self, list: impl Fn(&dyn ObjectStore) -> Listing + Send + Sync + 'static) -> Listing {
        let this = self.clone();
        let listing = async move {
            let clients = this.current();
            let mut objects = list(&*clients.store);
            let first = objects.next().await;
            let error = first.as_ref().and_then(|first| first.as_ref().err());
            match (error.and_then(|error| this.redirected(&clients, error)), first) {
                (Some(clients), _) => list(&*clients.store),
                (None, Some(first)) => futures::stream::iter([first]).chain(objects).boxed(),
                (None, None) => futures::stream::empty().boxed(),
            }
        };
        futures::stream::once(listing).flatten().boxed()
    }
}

impl fmt::Debug for ReloadingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReloadingStore")
            .field("bucket", &self.shown)
            .finish_non_exhaustive()
    }
}

impl fmt::Display for ReloadingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown)
    }
}

#[async_trait]
impl ObjectStore for ReloadingStore {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let clients = self.current();
        match clients
            .for_put(&options)
            .put_opts(location, payload.clone(), options.clone())
            .await
        {
            Err(error) => match self.redirected(&clients, &error) {
                Some(clients) => clients.for_put(&options).put_opts(location, payload, options).await,
                None => Err(error),
            },
            put => put,
        }
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.current().store.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let clients = self.current();
        match clients.store.get_opts(location, options.clone()).await {
            Err(error) => match self.redirected(&clients, &error) {
                Some(clients) => clients.store.get_opts(location, options).await,
                None => Err(error),
            },
            got => got,
        }
    }

    /// Uses a plain delete for a single object, which every server supports.
    fn delete_stream(&self, mut locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let Clients { store, single, .. } = self.current();
        let Some(single) = single else {
            return store.delete_stream(locations);
        };
        let deleted = async move {
            let first: Vec<_> = locations.by_ref().take(2).collect().await;
            let store = if first.len() < 2 { single } else { store };
            store.delete_stream(futures::stream::iter(first).chain(locations).boxed())
        };
        futures::stream::once(deleted).flatten().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> Listing {
        let prefix = prefix.cloned();
        self.listing(move |store| store.list(prefix.as_ref()))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> Listing {
        let (prefix, offset) = (prefix.cloned(), offset.clone());
        self.listing(move |store| store.list_with_offset(prefix.as_ref(), &offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let clients = self.current();
        match clients.store.list_with_delimiter(prefix).await {
            Err(error) => match self.redirected(&clients, &error) {
                Some(clients) => clients.store.list_with_delimiter(prefix).await,
                None => Err(error),
            },
            listed => listed,
        }
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.current().store.copy_opts(from, to, options).await
    }
}
