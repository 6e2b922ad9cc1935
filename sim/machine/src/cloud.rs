//! Simulated object stores: buckets in memory, behind the delays and partitions of the [network].
//!
//! A request and its response travel separately, and either can fail. As with a real store, an error therefore does not
//! mean that the request had no effect.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use datastore::Amendment;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::kernel::{self, Machine};
use crate::{listing, network};

/// The latency that a store adds to a request, and again to its response.
const SERVICE_TIME: Duration = Duration::from_millis(8);
/// How long a client takes to find that a store does not answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

static BUCKETS: Mutex<BTreeMap<String, Bucket>> = Mutex::new(BTreeMap::new());

/// A simulated bucket. Clones are handles to the same bucket.
#[derive(Clone, Debug)]
pub struct Bucket(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    region: usize,
    objects: Arc<InMemory>,
    /// The objects before each change, if the bucket keeps versions.
    past: Option<Vec<InMemory>>,
    /// The number of outages in progress. The bucket answers only while this is 0.
    outages: u32,
}

/// All objects of a bucket at one time; by default none.
#[derive(Default)]
pub struct Contents(InMemory);

impl Bucket {
    /// Makes the empty bucket `s3://NAME`.
    pub fn create(name: &str, region: usize) -> Bucket {
        let bucket = Bucket(Arc::new(Mutex::new(State {
            region,
            objects: Arc::default(),
            past: None,
            outages: 0,
        })));
        BUCKETS.lock().insert(name.into(), bucket.clone());
        bucket
    }

    /// Keeps overwritten and deleted objects from now on. Each change then copies the index, so this is for small buckets.
    pub fn keep_versions(&self) {
        self.0.lock().past.get_or_insert_default();
    }

    /// The objects, for a change.
    fn objects_to_change(&self) -> Arc<InMemory> {
        let mut state = self.0.lock();
        let objects = state.objects.clone();
        if let Some(past) = &mut state.past {
            past.push(objects.fork());
        }
        objects
    }

    fn objects(&self) -> Arc<InMemory> {
        self.0.lock().objects.clone()
    }

    /// The present objects, and then the earlier states that the bucket has kept.
    fn states(&self) -> Vec<InMemory> {
        let state = self.0.lock();
        let mut states = vec![InMemory::clone(&state.objects)];
        states.extend(state.past.iter().flatten().cloned());
        states
    }

    /// Answers a get, which may be for a version, or stand for a listing.
    async fn answer(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        if let Some(amendment) = options.extensions.get::<Amendment>()
            && amendment.is_listing
        {
            let reply = InMemory::new();
            let page = listing::page(&self.states(), amendment).await?;
            reply.put(location, page.into()).await?;
            return reply.get(location).await;
        }
        let Some(version) = &options.version else {
            return self.objects().get_opts(location, options).await;
        };
        for state in self.states() {
            let head = state.head(location).await;
            if head.is_ok_and(|object| listing::version_of(&object) == *version) {
                return state.get_opts(location, options).await;
            }
        }
        Err(Error::NotFound {
            path: location.to_string(),
            source: "NoSuchVersion".into(),
        })
    }

    /// Begins or ends an outage. Several may overlap.
    pub fn count_outage(&self, begins: bool) {
        if begins {
            self.0.lock().outages += 1
        } else {
            self.0.lock().outages -= 1
        }
    }

    /// A copy of the bucket's objects.
    pub fn contents(&self) -> Contents {
        Contents(self.0.lock().objects.fork())
    }

    /// Replaces all objects of the bucket.
    pub fn reset_to(&self, contents: &Contents) {
        self.0.lock().objects = Arc::new(contents.0.fork());
    }

    /// Stores an object, as the owner of a source would.
    pub fn put(&self, key: &str, content: Bytes) {
        at_once(self.objects_to_change().put(&key.into(), content.into()));
    }

    /// Deletes an object, if it exists.
    pub fn delete(&self, key: &str) {
        at_once(self.objects_to_change().delete(&key.into()));
    }

    /// The contents of each blob in the bucket.
    pub fn blobs(&self) -> Vec<Bytes> {
        let objects = self.objects();
        let read = async |found: ObjectMeta| objects.get(&found.location).await?.bytes().await;
        at_once(objects.list(Some(&"blobs".into())).and_then(read).try_collect())
    }

    /// The number of objects below `folder`.
    pub fn count_objects(&self, folder: &str) -> usize {
        let objects = self.objects();
        at_once(objects.list(Some(&folder.into())).try_collect::<Vec<_>>()).len()
    }

    /// Deletes the blobs, and leaves the bucket's stamp and the backup.
    pub fn delete_blobs(&self) {
        let objects = self.objects();
        let delete = async |found: ObjectMeta| objects.delete(&found.location).await;
        at_once(objects.list(Some(&"blobs".into())).try_for_each(delete));
    }
}

/// Completes an operation of the in-memory store without a runtime.
fn at_once<T>(work: impl Future<Output = Result<T>>) -> T {
    work.now_or_never()
        .and_then(Result::ok)
        .expect("a store in memory neither waits nor fails")
}

/// A client of the bucket `name` for the caller's machine. A missing bucket shows only at the first request.
pub(crate) fn open(name: &str) -> Arc<dyn ObjectStore> {
    Arc::new(Client {
        name: name.into(),
        machine: Machine::current(),
    })
}

/// One machine's client of a bucket. The machine's region and faults decide how its requests fare.
#[derive(Clone, Debug)]
struct Client {
    name: Arc<str>,
    machine: Machine,
}

impl Client {
    /// Simulates one network trip, of a request or of a response: waits for its delay, and applies the present faults.
    /// Returns the bucket if the message arrives.
    async fn travel(&self) -> Result<Bucket> {
        let failure = |why: &str| Error::Generic {
            store: "S3",
            source: why.into(),
        };
        let bucket = BUCKETS
            .lock()
            .get(&*self.name)
            .cloned()
            .ok_or_else(|| failure("NoSuchBucket"))?;
        let machine = self.machine.state(|machine| machine.clone());
        let line = || network::line(machine.region, bucket.0.lock().region, |line| *line);
        sleep(kernel::jittered(line().delay + SERVICE_TIME)).await;

        if line().is_cut || machine.is_isolated || bucket.0.lock().outages > 0 {
            sleep(CONNECT_TIMEOUT).await;
            return Err(failure("the connection has timed out"));
        }
        if machine.is_denied {
            return Err(Error::PermissionDenied {
                path: self.name.to_string(),
                source: "ExpiredToken".into(),
            });
        }
        while line().are_buckets_stalled {
            sleep(CONNECT_TIMEOUT).await;
        }
        Ok(bucket)
    }

    /// Runs `work` without the machine's clock error: objects get their times from the store's clock, which is right.
    fn by_true_clock<T>(&self, work: impl Future<Output = T>) -> T {
        let error_s = self.machine.state(|machine| std::mem::take(&mut machine.clock_error_s));
        let result = at_once(work.map(Ok));
        self.machine.state(|machine| machine.clock_error_s = error_s);
        result
    }
}

#[async_trait]
impl ObjectStore for Client {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        // Store a copy, because the payload may be a slice that keeps its sender's buffer alive.
        let payload = Bytes::copy_from_slice(&Bytes::from(payload)).into();
        let objects = self.travel().await?.objects_to_change();
        let result = self.by_true_clock(objects.put_opts(location, payload, options));
        self.travel().await.and(result)
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let objects = self.travel().await?.objects_to_change();
        objects.put_multipart_opts(location, options).await
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let result = self.travel().await?.answer(location, options).await;
        self.travel().await.and(result)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let client = self.clone();
        async move { Ok(client.travel().await?.objects_to_change().delete_stream(locations)) }
            .try_flatten_stream()
            .boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let client = self.clone();
        let prefix = prefix.cloned();
        let listing = async move {
            let listed = client.travel().await?.objects().list(prefix.as_ref());
            client.travel().await.and(Ok(listed))
        };
        listing.try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let result = self.travel().await?.objects().list_with_delimiter(prefix).await;
        self.travel().await.and(result)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let objects = self.travel().await?.objects_to_change();
        let result = self.by_true_clock(objects.copy_opts(from, to, options));
        self.travel().await.and(result)
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}", self.name)
    }
}
