//! An S3 server on loopback.

use std::fs;
use std::path::{Path, PathBuf};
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

/// An S3 server with one bucket.
pub struct Cloud {
    /// As `region add --bucket` takes it.
    pub table: String,
    pub folder: PathBuf,
    pub state: Arc<State>,
    _runtime: Runtime,
}

#[derive(Default)]
pub struct State {
    pub blob_reads: AtomicUsize,
    pub is_full: AtomicBool,
}

impl Cloud {
    /// Its objects and its keys are in `folder`.
    pub fn start(folder: &Path, name: &str) -> Cloud {
        let (root, keys) = (folder.join(name), folder.join(format!("{name}.keys")));
        let (key, secret) = (name.to_uppercase(), format!("secret-of-{name}"));
        fs::create_dir_all(root.join("data")).unwrap();
        fs::write(
            &keys,
            format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n"),
        )
        .unwrap();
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
                state
                    .blob_reads
                    .fetch_add(is_for_blob(Method::GET).into(), Ordering::Relaxed);
                let is_backup = request.method() == Method::PUT && request.uri().path().contains("/meta/");
                if (is_backup || is_for_blob(Method::PUT)) && state.is_full.load(Ordering::Relaxed) {
                    let body = "<Error><Code>QuotaExceeded</Code><Message>the bucket is full</Message></Error>";
                    return Ok(Response::builder()
                        .status(StatusCode::FORBIDDEN)
                        .body(body.to_owned().into())
                        .unwrap());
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
        Cloud {
            table,
            folder: root.join("data"),
            state,
            _runtime: runtime,
        }
    }
}
