//! Against a real S3 server over HTTP, with faults on the line and in front.

#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use s3s::auth::SimpleAuth;
use s3s::service::{S3Service, S3ServiceBuilder};
use test_tier::HANG;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};

use crate::faulty::{Fault, Operation, with_faults};
use crate::testing::blob;
use crate::{
    BlobStore, Bucket, BucketConfig, Cache, CacheConfig, Direct, Error, ErrorClass, ListedObject, Region, StoreLimits,
    Uploader, UploaderConfig,
};

const KEY: &str = "GLOBALFSTESTKEY";
const SECRET: &str = "a secret of the tests";

/// What a server answers by itself; to everything else it answers properly.
type Rule = Arc<dyn Fn(&Request<Incoming>) -> Option<Response<s3s::Body>> + Send + Sync>;

/// A server with the buckets `data-us` and `data-eu`.
struct Server {
    address: SocketAddr,
    folder: tempfile::TempDir,
    _stop: tokio::task::JoinSet<()>,
}

impl Server {
    async fn start() -> Server {
        Server::with_rule(|_| None).await
    }

    async fn with_rule(
        rule: impl Fn(&Request<Incoming>) -> Option<Response<s3s::Body>> + Send + Sync + 'static,
    ) -> Server {
        let folder = tempfile::tempdir().unwrap();
        for bucket in ["data-us", "data-eu"] {
            std::fs::create_dir(folder.path().join(bucket)).unwrap();
        }
        let mut builder = S3ServiceBuilder::new(s3s_fs::FileSystem::new(folder.path()).unwrap());
        builder.set_auth(SimpleAuth::from_single(KEY, SECRET));
        let service = builder.build();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut stop = tokio::task::JoinSet::new();
        stop.spawn(serve(listener, service, Arc::new(rule)));
        Server {
            address,
            folder,
            _stop: stop,
        }
    }

    fn config(&self, bucket: &str) -> BucketConfig {
        self.config_at(self.address, bucket, SECRET)
    }

    fn config_at(&self, address: SocketAddr, bucket: &str, secret: &str) -> BucketConfig {
        let file = self.folder.path().join(format!("credentials-{}", secret.len()));
        std::fs::write(
            &file,
            format!("[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {secret}\n"),
        )
        .unwrap();
        BucketConfig {
            endpoint: Some(format!("http://{address}")),
            allow_http: true,
            credentials_file: Some(file),
            ..BucketConfig::new(format!("s3://{bucket}/some/prefix"))
        }
    }

    async fn bucket(&self, bucket: &str) -> Bucket {
        Bucket::open(&self.config(bucket)).await.unwrap()
    }
}

async fn serve(listener: TcpListener, service: S3Service, rule: Rule) {
    let mut connections = tokio::task::JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let (service, rule) = (service.clone(), Arc::clone(&rule));
        let answer = hyper::service::service_fn(move |request| {
            let (service, own) = (service.clone(), rule(&request));
            async move {
                match own {
                    Some(answer) => Ok(answer),
                    None => Service::call(&service, request).await,
                }
            }
        });
        connections.spawn(async move {
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), answer)
                .await;
        });
    }
}

fn answer(status: StatusCode, headers: &[(&'static str, &'static str)], body: &str) -> Option<Response<s3s::Body>> {
    let mut answer = Response::new(s3s::Body::from(Bytes::from(body.to_owned())));
    *answer.status_mut() = status;
    for (name, value) in headers {
        answer
            .headers_mut()
            .insert(*name, hyper::header::HeaderValue::from_static(value));
    }
    Some(answer)
}

fn is_bulk_deletion(request: &Request<Incoming>) -> bool {
    request.method() == Method::POST && request.uri().query().is_some_and(|query| query.starts_with("delete"))
}

fn is_put_on_trial(request: &Request<Incoming>) -> bool {
    let probe = request.uri().path().split_once("/probe/");
    request.method() == Method::PUT && probe.is_some_and(|(_, name)| name.contains('-'))
}

/// What the line to the server does.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Line {
    Good,
    /// Connections end at once.
    Refuse,
    /// Connections end after this many bytes of answers.
    CutAfter(usize),
    /// Nothing more comes after this many bytes of answers.
    StallAfter(usize),
    /// One bit is changed every so many bytes of answers.
    FlipEvery(usize),
    /// New connections carry at most 800 kB/s.
    Slow,
    /// Slow connections are no longer read.
    Deaf,
}

/// A forwarder with faults between client and server.
struct Proxy {
    address: SocketAddr,
    line: Arc<Mutex<Line>>,
    _stop: tokio::task::JoinSet<()>,
}

impl Proxy {
    async fn start(server: SocketAddr) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let line = Arc::new(Mutex::new(Line::Good));
        let mut stop = tokio::task::JoinSet::new();
        stop.spawn({
            let line = Arc::clone(&line);
            async move {
                let mut connections = tokio::task::JoinSet::new();
                while let Ok((client, _)) = listener.accept().await {
                    connections.spawn(forward(client, server, Arc::clone(&line)));
                }
            }
        });
        Proxy {
            address,
            line,
            _stop: stop,
        }
    }

    fn set(&self, line: Line) {
        *self.line.lock() = line;
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, line: Arc<Mutex<Line>>) {
    if *line.lock() == Line::Refuse {
        return;
    }
    let mut server = TcpStream::connect(server).await.unwrap();
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    if matches!(*line.lock(), Line::Slow | Line::Deaf) {
        tokio::join!(
            copy_slowly(from_client, to_server, &line),
            copy_slowly(from_server, to_client, &line)
        );
        return;
    }

    let answers = async {
        // Per answer: the server sends nothing before it is asked.
        let mut buffer = vec![0; 16 << 10];
        let mut seen = 0;
        loop {
            let Ok(read @ 1..) = from_server.read(&mut buffer).await else {
                return;
            };
            let mut piece = buffer[..read].to_vec();
            match *line.lock() {
                Line::Good | Line::Slow | Line::Deaf => {}
                Line::Refuse => return,
                Line::CutAfter(limit) if seen + read > limit => piece.truncate(limit.saturating_sub(seen)),
                Line::StallAfter(limit) if seen + read > limit => piece.truncate(limit.saturating_sub(seen)),
                Line::FlipEvery(step) => {
                    let first = (seen / step + 1) * step;
                    (first..seen + read).step_by(step).for_each(|at| piece[at - seen] ^= 1);
                }
                Line::CutAfter(_) | Line::StallAfter(_) => {}
            }
            seen += read;
            if to_client.write_all(&piece).await.is_err() {
                return;
            }
            let cut = piece.len() < read;
            if cut && matches!(*line.lock(), Line::StallAfter(_)) {
                std::future::pending::<()>().await;
            }
            if cut {
                return;
            }
        }
    };
    tokio::select! {
        () = answers => {}
        _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
    }
}

async fn copy_slowly(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, line: &Mutex<Line>) {
    let mut buffer = vec![0; 16_000];
    while let Ok(read @ 1..) = from.read(&mut buffer).await
        && to.write_all(&buffer[..read]).await.is_ok()
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
        if *line.lock() == Line::Deaf {
            return std::future::pending().await;
        }
    }
}

/// No request is given up, however busy the machine is.
fn limits() -> StoreLimits {
    StoreLimits {
        deadline: HANG,
        attempt_timeout: HANG,
        stall_timeout: HANG,
        memory_bytes_max: 0,
        ..StoreLimits::default()
    }
}

/// A request that stalls is soon given up, and repeated.
fn hasty_limits() -> StoreLimits {
    StoreLimits {
        attempt_timeout: Duration::from_secs(2),
        stall_timeout: Duration::from_millis(700),
        ..limits()
    }
}

fn store(local: Region, buckets: [Bucket; 2], cache: Option<Cache>) -> BlobStore {
    BlobStore::new(local, (0..).map(Region).zip(buckets), cache, Arc::new(Direct), limits()).unwrap()
}

fn hasty_store(local: Region, buckets: [Bucket; 2]) -> BlobStore {
    BlobStore::new(
        local,
        (0..).map(Region).zip(buckets),
        None,
        Arc::new(Direct),
        hasty_limits(),
    )
    .unwrap()
}

/// Waits for a condition, or repeats a trial that a busy machine can spoil.
async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !condition().await {
        assert!(begun.elapsed() < HANG, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn s3_put_get_list_delete() {
    let server = Server::start().await;
    let store = store(
        Region(0),
        [server.bucket("data-us").await, server.bucket("data-eu").await],
        None,
    );
    let blobs: Vec<_> = (0..20)
        .map(|sequence| blob(0, sequence, 1 + 10_000 * sequence as usize))
        .collect();
    for (blob, data) in &blobs {
        assert_eq!(store.put(blob.id, data.clone()).await.unwrap(), blob.crc32c);
        assert_eq!(store.get(blob, 0..blob.len_bytes).await.unwrap(), data);
    }
    let (first, data) = &blobs[1];
    store.put(first.id, data.clone()).await.unwrap();
    let error = store.put(first.id, data.slice(1..)).await.unwrap_err();
    assert!(matches!(error, Error::Conflict { .. }), "{error}");
    assert_eq!(store.get(first, 5000..5010).await.unwrap(), data[5000..5010]);
    let mut listed: Vec<_> = store
        .list(Region(0), None)
        .map(|listed| match listed.unwrap() {
            ListedObject::Blob { id, len_bytes, .. } => (id, len_bytes),
            ListedObject::Foreign { path } => panic!("{path}"),
        })
        .collect()
        .await;
    listed.sort_unstable();
    let expected: Vec<_> = blobs
        .iter()
        .map(|(blob, _)| (blob.id, u64::from(blob.len_bytes)))
        .collect();
    assert_eq!(listed, expected);
    assert_eq!(store.list(Region(1), None).count().await, 0);
    let (gone, kept) = blobs.split_at(12);
    let ids: Vec<_> = gone.iter().map(|(blob, _)| blob.id).collect();
    assert!(store.delete(&ids).await.is_empty());
    assert!(store.delete(&ids).await.is_empty(), "again");
    let error = store.get(first, 0..1).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Missing, "{error}");
    assert_eq!(store.list(Region(0), None).count().await, kept.len());
}

#[tokio::test]
async fn s3_large_blobs_in_parallel_and_across_regions() {
    let server = Server::start().await;
    let buckets = [server.bucket("data-us").await, server.bucket("data-eu").await];
    let folder = tempfile::tempdir().unwrap();
    let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
    let us = store(Region(0), buckets.clone(), None);
    let eu = store(Region(1), buckets, Some(cache));
    let blobs: Vec<_> = (0..6).map(|sequence| blob(0, sequence, 4 << 20)).collect();
    let puts = blobs.iter().map(|(blob, data)| us.put(blob.id, data.clone()));
    futures::future::try_join_all(puts).await.unwrap();
    let gets = blobs.iter().map(|(blob, _)| eu.get(blob, 1000..2_000_000));
    for (got, (_, data)) in futures::future::try_join_all(gets).await.unwrap().iter().zip(&blobs) {
        assert_eq!(got, &data[1000..2_000_000]);
    }
    drop(server);
    for (blob, data) in &blobs {
        assert_eq!(
            eu.get(blob, 2_000_000..4 << 20).await.unwrap(),
            data[2_000_000..],
            "from the cache"
        );
    }
}

#[tokio::test]
async fn s3_unusable_bucket_is_a_clear_error() {
    let server = Server::start().await;
    let wrong = server.config_at(server.address, "data-us", "wrong secret");
    let error = Bucket::open(&wrong).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Caller);
    let text = error.to_string();
    assert!(
        text.contains("s3://data-us/some/prefix") && text.contains("write to it"),
        "{text}"
    );
    assert!(
        text.contains("SignatureDoesNotMatch") && text.contains("check the credentials"),
        "{text}"
    );
    assert!(
        !text.contains("wrong secret") && !format!("{error:?}").contains("wrong secret"),
        "{error:?}"
    );
    let error = Bucket::open(&server.config("x")).await.unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("InvalidBucketName") && text.contains("create the bucket"),
        "{text}"
    );
    let proxy = Proxy::start(server.address).await;
    proxy.set(Line::Refuse);
    let error = Bucket::open(&server.config_at(proxy.address, "data-us", SECRET))
        .await
        .unwrap_err();
    assert_eq!(error.class(), ErrorClass::Retry);
    assert!(
        error.to_string().contains("check that the server is running"),
        "{error}"
    );
    let anonymous = BucketConfig {
        anonymous: true,
        credentials_file: None,
        ..server.config("data-us")
    };
    let error = Bucket::open(&anonymous).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Caller, "{error}");
}

#[tokio::test]
async fn s3_behind_a_bad_line_never_gives_wrong_data() {
    let server = Server::start().await;
    let proxy = Proxy::start(server.address).await;
    let own = Bucket::configure(&server.config_at(proxy.address, "data-eu", SECRET)).unwrap();
    let writer = store(
        Region(0),
        [server.bucket("data-us").await, server.bucket("data-eu").await],
        None,
    );
    let copier = store(
        Region(1),
        [server.bucket("data-us").await, server.bucket("data-eu").await],
        None,
    );
    let (blob, data) = blob(0, 1, 300_000);
    writer.put(blob.id, data.clone()).await.unwrap();
    copier.put(blob.id, data.clone()).await.unwrap();
    let lines = [
        Line::Refuse,
        Line::CutAfter(100),
        Line::CutAfter(150_000),
        Line::StallAfter(150_000),
        Line::FlipEvery(50_000),
    ];
    for line in lines {
        proxy.set(line);
        // A new one each time: no connection and no opinion of the bucket is left from before.
        let own = Bucket::configure(&server.config_at(proxy.address, "data-eu", SECRET)).unwrap();
        let reader = hasty_store(Region(1), [server.bucket("data-us").await, own.clone()]);
        let got = reader.get(&blob, 10..299_990).await;
        assert_eq!(got.unwrap(), data[10..299_990], "{line:?}: the origin's bucket helps");
        let short = StoreLimits {
            deadline: Duration::from_secs(1),
            ..hasty_limits()
        };
        let alone = BlobStore::new(Region(1), [(Region(1), own)], None, Arc::new(Direct), short).unwrap();
        let corrupt = matches!(line, Line::FlipEvery(_));
        // The deadline may pass before the damaged bytes have come.
        until("the damage is noticed", async || {
            let error = alone.get(&blob, 10..299_990).await.unwrap_err();
            assert!(corrupt || error.class() != ErrorClass::Corrupt, "{line:?}: {error}");
            assert!(error.to_string().contains("s3://data-eu/some/prefix"), "{error}");
            !corrupt || error.class() == ErrorClass::Corrupt
        })
        .await;
        proxy.set(Line::Good);
        let healed = async {
            loop {
                if let Ok(got) = alone.get(&blob, 10..299_990).await {
                    break got;
                }
            }
        };
        let healed = tokio::time::timeout(HANG, healed).await;
        assert_eq!(healed.unwrap(), data[10..299_990], "{line:?}: it recovers by itself");
    }
    proxy.set(Line::Refuse);
    let alone = BlobStore::new(Region(1), [(Region(1), own)], None, Arc::new(Direct), limits()).unwrap();
    let (late, data) = crate::testing::blob(1, 2, 100_000);
    let put = tokio::spawn({
        let (alone, data) = (alone.clone(), data.clone());
        async move { alone.put(late.id, data).await }
    });
    until("the put is refused repeatedly", async || {
        alone.status()[0].traffic.failures >= 4
    })
    .await;
    proxy.set(Line::Good);
    put.await.unwrap().unwrap();
    assert_eq!(alone.get(&late, 0..100_000).await.unwrap(), data);
}

#[tokio::test]
async fn s3_transfer_outlasts_the_deadline_only_while_it_moves() {
    until("slow transfers end without a failure", transfers_on_a_slow_line).await;
}

/// False if a transfer that should move has failed, as it does when the machine stalls for a whole deadline.
async fn transfers_on_a_slow_line() -> bool {
    let server = Server::start().await;
    let proxy = Proxy::start(server.address).await;
    proxy.set(Line::Slow);
    let bucket = Bucket::open(&server.config_at(proxy.address, "data-us", SECRET))
        .await
        .unwrap();
    let limits = StoreLimits {
        deadline: Duration::from_secs(4),
        fetch_bytes_max: 0,
        memory_bytes_max: 0,
        ..StoreLimits::default()
    };
    let store = BlobStore::new(Region(0), [(Region(0), bucket)], None, Arc::new(Direct), limits).unwrap();

    // The budgets hold only the large blob, so the small one waits for it.
    let blobs = [blob(0, 1, 4 << 20), blob(0, 2, 100_000)];
    let config = UploaderConfig {
        buffer_bytes_max: 0,
        unsubmitted_bytes: None,
        parallel_max: 2,
        submit_deadline: Duration::from_secs(4),
    };
    let uploader = Uploader::new(store.clone(), config);
    for (blob, data) in &blobs {
        if uploader.submit(blob.id, data.clone()).await.is_err() {
            return false;
        }
    }
    if uploader.flush(&[blobs[0].0.id, blobs[1].0.id]).await.is_err() {
        return false;
    }

    let gets = blobs
        .iter()
        .map(async |(blob, data)| store.get(blob, 0..blob.len_bytes).await.map(|got| assert!(got == data)));
    if futures::future::try_join_all(gets).await.is_err() || store.status()[0].traffic.failures > 0 {
        return false;
    }

    // The kernel takes much of this blob too, but gets rid of none. Its own timeout would be another error.
    let (blob, data) = blob(0, 3, 4 << 20);
    proxy.set(Line::Deaf);
    let error = store.put(blob.id, data).await.unwrap_err();
    assert!(error.to_string().contains("no answer"), "{error}");
    true
}

#[tokio::test]
async fn s3_with_a_faulty_store_in_front_falls_back() {
    let server = Server::start().await;
    // Not checked, so it counts as a server that may store less than it was sent.
    let (own, faults) = with_faults(&Bucket::configure(&server.config("data-eu")).unwrap());
    let us = store(
        Region(0),
        [server.bucket("data-us").await, server.bucket("data-eu").await],
        None,
    );
    let eu = hasty_store(Region(1), [server.bucket("data-us").await, own]);
    for (sequence, fault) in (0..).zip([
        Fault::Fail,
        Fault::Lose,
        Fault::Truncate,
        Fault::Cut,
        Fault::Flip,
        Fault::Grow,
        Fault::Stall,
        Fault::Delay(2 * HANG),
        Fault::Deny,
    ]) {
        let (blob, data) = blob(0, sequence, 50_000);
        us.put(blob.id, data.clone()).await.unwrap();
        eu.put(blob.id, data.clone()).await.unwrap();
        faults.always(Operation::Get, Some(fault));
        assert_eq!(eu.get(&blob, 1..49_999).await.unwrap(), data[1..49_999], "{fault:?}");
        faults.heal();
    }
    for (sequence, fault) in (100..).zip([Fault::Fail, Fault::LoseAnswer, Fault::Truncate]) {
        let (blob, data) = blob(1, sequence, 50_000);
        faults.next(Operation::Put, [Some(fault)]);
        eu.put(blob.id, data.clone()).await.unwrap();
        assert_eq!(us.get(&blob, 0..50_000).await.unwrap(), data, "{fault:?}");
    }
    let (blob, _) = blob(1, 200, 10);
    let other = Bytes::from_static(b"0123456789");
    faults.next(Operation::Put, [Some(Fault::Deny), Some(Fault::Deny)]);
    eu.put(blob.id, other).await.unwrap();
}

#[tokio::test]
async fn s3_bucket_in_another_region_is_found_by_its_answers() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let server = Server::with_rule(move |request| {
        let signed = request
            .headers()
            .get("authorization")
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let is_right = signed.contains("/eu-central-1/s3/");
        seen.lock().push(is_right);
        // As S3 does: without a place to go to.
        let told = [("x-amz-bucket-region", "eu-central-1")];
        if is_right {
            None
        } else {
            answer(StatusCode::MOVED_PERMANENTLY, &told, "")
        }
    })
    .await;
    let bucket = server.bucket("data-eu").await;
    let store = store(Region(1), [server.bucket("data-us").await, bucket], None);
    let (blob, data) = blob(1, 1, 1000);
    store.put(blob.id, data.clone()).await.unwrap();
    assert_eq!(store.get(&blob, 0..1000).await.unwrap(), data);
    let wrong = requests.lock().iter().filter(|is_right| !**is_right).count();
    assert_eq!(wrong, 2, "one for each bucket");

    let config = server.config("data-eu");
    assert_eq!(
        Bucket::configure(&config)
            .unwrap()
            .list_named("blobs")
            .await
            .unwrap()
            .len(),
        1,
        "a listing comes first"
    );
    assert_eq!(
        crate::ForeignBucket::open(&config)
            .unwrap()
            .list("blobs")
            .await
            .unwrap()
            .1
            .len(),
        1
    );
}

#[tokio::test]
async fn s3_listing_of_named_objects_outlasts_a_busy_server() {
    let is_busy = Arc::new(Mutex::new(false));
    let once = Arc::clone(&is_busy);
    let rule =
        move |_: &_| answer(StatusCode::SERVICE_UNAVAILABLE, &[], "").filter(|_| std::mem::take(&mut *once.lock()));
    let server = Server::with_rule(rule).await;
    let bucket = server.bucket("data-eu").await;
    bucket.put_named("meta/one", "x".into()).await.unwrap();
    *is_busy.lock() = true;
    assert_eq!(bucket.list_named("meta").await.unwrap(), [("meta/one".to_owned(), 1)]);
    assert!(!*is_busy.lock());
}

#[tokio::test]
async fn s3_credentials_are_read_again_when_their_file_changes() {
    let server = Server::start().await;
    let config = server.config("data-eu");
    let eu = store(
        Region(1),
        [server.bucket("data-us").await, Bucket::open(&config).await.unwrap()],
        None,
    );
    let (first, data) = blob(1, 1, 1000);
    eu.put(first.id, data).await.unwrap();
    let file = config.credentials_file.unwrap();
    let good = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, good.replace(SECRET, "an old secret")).unwrap();
    tokio::time::sleep(Duration::from_millis(1200)).await;
    // What is written while the keys are wrong waits for the right ones.
    let (second, data) = blob(1, 2, 1000);
    let put = tokio::spawn({
        let (eu, data) = (eu.clone(), data.clone());
        async move { eu.put(second.id, data).await }
    });
    let is_refused = async || {
        eu.status()[1]
            .last_failure
            .as_ref()
            .is_some_and(|why| why.contains("SignatureDoesNotMatch"))
    };
    until("the wrong keys are refused", is_refused).await;
    // Half written: the keys that it had go on.
    std::fs::write(&file, "[default]\naws_access").unwrap();
    tokio::time::sleep(Duration::from_millis(1200)).await;
    assert!(!put.is_finished());
    std::fs::write(&file, good).unwrap();
    put.await.unwrap().unwrap();
    assert_eq!(eu.get(&second, 0..1000).await.unwrap(), data);
}

#[tokio::test]
async fn s3_server_that_deletes_one_object_at_a_time_is_asked_so() {
    let asked = Arc::new(std::sync::atomic::AtomicU32::new(0));
    let counter = Arc::clone(&asked);
    let server = Server::with_rule(move |request| {
        is_bulk_deletion(request).then(|| {
            counter.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            answer(
                StatusCode::NOT_IMPLEMENTED,
                &[],
                "<Error><Code>NotImplemented</Code></Error>",
            )
        })?
    })
    .await;
    let store = store(
        Region(0),
        [server.bucket("data-us").await, server.bucket("data-eu").await],
        None,
    );
    assert_eq!(
        asked.load(std::sync::atomic::Ordering::Relaxed),
        0,
        "opening it deletes one object"
    );
    for round in 0..2 {
        let blobs: Vec<_> = (0..40).map(|sequence| blob(0, round * 100 + sequence, 10)).collect();
        for (blob, data) in &blobs {
            store.put(blob.id, data.clone()).await.unwrap();
        }
        let ids: Vec<_> = blobs.iter().map(|(blob, _)| blob.id).collect();
        assert!(store.delete(&ids).await.is_empty());
        assert_eq!(store.list(Region(0), None).count().await, 0);
    }
    assert_eq!(
        asked.load(std::sync::atomic::Ordering::Relaxed),
        2,
        "once in each bucket"
    );
}

#[tokio::test]
async fn s3_denied_deletion_is_distinguished_from_a_failed_one() {
    let blobs: Vec<_> = (0..2).map(|sequence| blob(0, sequence, 10)).collect();
    let refused: String = blobs
        .iter()
        .map(|(blob, _)| {
            format!(
                "<Error><Key>some/prefix/{}</Key><Code>AccessDenied</Code><Message>No</Message></Error>",
                blob.id.object_path()
            )
        })
        .collect();
    let refused = format!("<DeleteResult>{refused}</DeleteResult>");
    let server = Server::with_rule(move |request| {
        // S3 answers so with a status that says that all is well.
        is_bulk_deletion(request).then(|| answer(StatusCode::OK, &[], &refused))?
    })
    .await;
    let us = server.bucket("data-us").await;
    let store = BlobStore::new(Region(0), [(Region(0), us)], None, Arc::new(Direct), limits()).unwrap();
    let ids: Vec<_> = blobs.iter().map(|(blob, _)| blob.id).collect();
    let path = |id: &crate::BlobId| object_store::path::Path::from(id.object_path());
    let (place, paths) = (server.bucket("data-us").await, ids.iter().map(path).collect());
    let failure = place.delete_all(paths).await.unwrap_err();
    assert_eq!(failure.kind.class(), ErrorClass::Caller, "{}", failure.reason);
    assert!(store.delete(&ids).await.is_empty(), "one by one it is allowed here");
}

#[tokio::test]
async fn s3_bucket_that_keeps_versions_is_noticed() {
    for (version, keeps) in [("3sL4kqtJlcpXroDTDmJ+rmSpXd3dIbrHY", true), ("null", false)] {
        let server = Server::with_rule(move |request| {
            let told = [("etag", "\"1\""), ("x-amz-version-id", version)];
            (request.method() == Method::PUT).then(|| answer(StatusCode::OK, &told, ""))?
        })
        .await;
        let bucket = Bucket::configure(&server.config("data-us")).unwrap();
        assert!(!bucket.keeps_versions());
        bucket
            .put_new(&object_store::path::Path::from("x"), Bytes::new())
            .await
            .unwrap();
        assert_eq!(bucket.keeps_versions(), keeps);
    }
}

#[tokio::test]
async fn s3_serves_verified_blocks_or_else_whole_blobs() {
    let (blob, data) = blob(0, 1, 1 << 20);
    for (ignores_ranges, requests, bytes) in [(false, 2, 2 << 16), (true, 3, 2 << 20)] {
        let whole = data.clone();
        let server = Server::with_rule(move |request| {
            let is_ignored = ignores_ranges && request.headers().contains_key("range");
            is_ignored.then(|| Response::new(s3s::Body::from(whole.clone())))
        })
        .await;
        let open = async || {
            store(
                Region(0),
                [server.bucket("data-us").await, server.bucket("data-eu").await],
                None,
            )
        };
        open().await.put(blob.id, data.clone()).await.unwrap();
        let reader = open().await;
        for at in [70_000, 900_000] {
            assert_eq!(
                reader.get_scattered(&blob, at..at + 10).await.unwrap(),
                data[at as usize..][..10]
            );
        }
        let traffic = reader.status()[0].traffic;
        assert_eq!(
            (traffic.requests, traffic.read_bytes),
            (requests, bytes),
            "ignores ranges: {ignores_ranges}"
        );
    }
}

#[tokio::test]
async fn s3_trial_of_checksums_outlasts_throttling_and_writes_no_key_twice() {
    let names = Mutex::new(std::collections::BTreeSet::new());
    let server = Server::with_rule(move |request| {
        let mut names = names.lock();
        let is_throttled =
            request.method() == Method::PUT && (!names.insert(request.uri().to_string()) || names.len() == 2);
        is_throttled.then(|| answer(StatusCode::TOO_MANY_REQUESTS, &[], ""))?
    })
    .await;
    assert_eq!(
        server.bucket("data-us").await.capabilities.checks_uploads.get(),
        Some(&true)
    );
}

#[tokio::test]
async fn s3_put_needs_no_head_if_the_server_checks_bodies() {
    for checks_bodies in [true, false] {
        let heads = Arc::new(std::sync::atomic::AtomicU32::new(0));
        let counter = Arc::clone(&heads);
        let server = Server::with_rule(move |request| {
            counter.fetch_add(
                (request.method() == Method::HEAD).into(),
                std::sync::atomic::Ordering::Relaxed,
            );
            (is_put_on_trial(request) && !checks_bodies).then(|| answer(StatusCode::OK, &[("etag", "\"1\"")], ""))?
        })
        .await;
        let store = store(
            Region(0),
            [server.bucket("data-us").await, server.bucket("data-eu").await],
            None,
        );
        let (blob, data) = blob(0, 1, 1000);
        store.put(blob.id, data).await.unwrap();
        assert_eq!(
            heads.load(std::sync::atomic::Ordering::Relaxed),
            u32::from(!checks_bodies)
        );
    }
}
