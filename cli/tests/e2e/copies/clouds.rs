//! One metadata service, and two S3 servers with keys of their own.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use hyper::body::Incoming;
use hyper::service::{Service, service_fn};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use s3s::auth::SimpleAuth;
use s3s::service::S3ServiceBuilder;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use super::{BLOB, PATIENCE, await_copies, blobs_in, json, total};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create, exists};

/// An S3 server with one bucket.
struct Cloud {
    /// As `region add --bucket` takes it.
    table: String,
    folder: PathBuf,
    state: Arc<State>,
    _runtime: Runtime,
}

#[derive(Default)]
struct State {
    blob_reads: AtomicUsize,
    is_full: AtomicBool,
}

impl Cloud {
    fn start(cluster: &Cluster, name: &str) -> Cloud {
        let (root, keys) = (cluster.folder().join(name), cluster.folder().join(format!("{name}.keys")));
        let (key, secret) = (name.to_uppercase(), format!("secret-of-{name}"));
        fs::create_dir_all(root.join("data")).unwrap();
        fs::write(&keys, format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n")).unwrap();
        let mut builder = S3ServiceBuilder::new(s3s_fs::FileSystem::new(&root).unwrap());
        builder.set_auth(SimpleAuth::from_single(key, secret));
        let (s3, state, runtime) = (builder.build(), Arc::<State>::default(), Runtime::new().unwrap());
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let shared = state.clone();
        let answer = service_fn(move |request: Request<Incoming>| {
            let (s3, state) = (s3.clone(), shared.clone());
            async move {
                let is_for_blob = |method| request.method() == method && request.uri().path().contains("/blobs/");
                state.blob_reads.fetch_add(is_for_blob(Method::GET).into(), Ordering::Relaxed);
                if is_for_blob(Method::PUT) && state.is_full.load(Ordering::Relaxed) {
                    let body = "<Error><Code>QuotaExceeded</Code><Message>the bucket is full</Message></Error>";
                    return Ok(Response::builder().status(StatusCode::FORBIDDEN).body(body.to_owned().into()).unwrap());
                }
                Service::call(&s3, request).await
            }
        });
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), answer.clone()),
                );
            }
        });
        let table = format!(
            "{{ url = \"s3://data\", endpoint = \"http://{address}\", allow_http = true, credentials_file = {keys:?} }}"
        );
        Cloud { table, folder: root.join("data"), state, _runtime: runtime }
    }
}

#[test]
fn each_client_writes_to_its_own_cloud_and_reads_the_other_at_once() {
    let cluster = Cluster::up(Options::wan("none").separate());
    let [(east, in_east), (west, in_west)] = ["east", "west"].map(|name| {
        let cloud = Cloud::start(&cluster, name);
        cluster.globalfs_ok(&["region", "add", name, "--bucket", &cloud.table, "--no-follow"]);
        cluster.globalfs_ok(&["identity", "issue", name]);
        let mount = cluster.second_mount(name, &["-o", "consistency=close-to-open"]);
        (cloud, mount.join("us"))
    });
    let [one, two, three] = [0; 3].map(|_| Random::fresh().bytes(BLOB));
    create(&in_east.join("one"), &one).unwrap();
    create(&in_west.join("two"), &two).unwrap();
    eventually(PATIENCE, "the name", || exists(&in_east.join("two")).then_some(()));
    assert!(fs::read(in_west.join("one")).unwrap() == one && fs::read(in_east.join("two")).unwrap() == two);
    let (of_east, of_west) = (blobs_in(&east.folder), blobs_in(&west.folder));
    assert!(of_east.len() == 1 && of_west.len() == 1 && of_east != of_west, "{of_east:?} {of_west:?}");

    west.state.is_full.store(true, Ordering::Relaxed);
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "east,west", "--no-check"]);
    let (code, status) = json(&cluster, "data status --wait");
    let failure = &status["failures"][0];
    assert!(code == Some(5) && failure["files"][0] == "/us/one", "{status}");
    assert!(failure["reason"].as_str().unwrap().contains("QuotaExceeded"), "{status}");
    west.state.is_full.store(false, Ordering::Relaxed);
    eventually(PATIENCE, "the second attempt", || {
        (total(&json(&cluster, "data status").1, "missing") == 0).then_some(())
    });

    let reads = || east.state.blob_reads.load(Ordering::Relaxed);
    let before = reads();
    create(&in_east.join("three"), &three).unwrap();
    await_copies(&cluster);
    assert_eq!((blobs_in(&west.folder).len(), blobs_in(&west.folder)), (3, blobs_in(&east.folder)));
    assert!(fs::read(in_west.join("three")).unwrap() == three);
    assert_eq!(reads() - before, 1, "the blob leaves its cloud once, for the copy");
    assert_eq!(json(&cluster, "data scrub east west --content").0, Some(0));
}
