//! The Container Storage Interface (CSI) driver for Kubernetes. It has no state, and serves no file itself: volumes are
//! bind mounts of directories in a mount that another process serves. So the driver can restart at any time.

mod controller;
mod messages;
mod publishing;
mod volumes;

use std::convert::Infallible;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use hyper::body::Incoming;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::net::UnixListener;
use tonic::Status;
use tonic::body::Body;

use self::messages::{Capabilities, Capability, Empty, Enumerated, NodeInfo, PluginInfo};
use self::volumes::Volumes;
use crate::program::Program;

const DRIVER: &str = "csi.globalfs.io";

/// The settings of the driver.
pub struct Plan {
    /// The socket to listen on, as `unix://PATH` or as a path.
    pub endpoint: String,
    /// The mount point of the file system.
    pub mount: PathBuf,
    /// This machine's name in Kubernetes; by default its host name.
    pub node_id: Option<String>,
}

struct Driver {
    node_id: String,
    volumes: Volumes,
}

/// Fails unless the mount answers.
pub fn check(mount: &Path, program: &Program) -> Result {
    Volumes::new(mount, program.error_kind)
        .live_mount()
        .map(drop)
        .map_err(|away| Failure::new(ErrorKind::Unavailable, away.message()))
}

/// Serves until a signal arrives.
pub fn run(plan: &Plan, program: &Program) -> Result {
    let socket = Path::new(plan.endpoint.strip_prefix("unix://").unwrap_or(&plan.endpoint));
    if !socket.is_absolute() {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "--endpoint must be a socket, such as unix:///csi/csi.sock",
        ));
    }
    let node_id = plan
        .node_id
        .clone()
        .unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned());
    let (driver, runtime) = (
        Arc::new(Driver {
            node_id,
            volumes: Volumes::new(&plan.mount, program.error_kind),
        }),
        process::runtime()?,
    );
    let served = runtime.block_on(async {
        let mut signals = process::signals()?;
        // An earlier driver may have left its socket behind.
        if socket
            .symlink_metadata()
            .is_ok_and(|found| found.file_type().is_socket())
        {
            let _ = std::fs::remove_file(socket);
        }
        let listener = UnixListener::bind(socket)
            .or_kind_with(ErrorKind::Conflict, || format!("--endpoint {}", socket.display()))?;
        program.announce(&json!({ "csi": DRIVER, "endpoint": plan.endpoint, "pid": std::process::id() }));
        loop {
            let (stream, _) = tokio::select! {
                accepted = listener.accept() => accepted.or_kind(ErrorKind::Other)?,
                _ = signals.recv() => return Ok(()),
            };
            let driver = driver.clone();
            let answer = hyper::service::service_fn(move |request| route(driver.clone(), request));
            tokio::spawn(
                hyper::server::conn::http2::Builder::new(TokioExecutor::new())
                    .serve_connection(TokioIo::new(stream), answer),
            );
        }
    });
    // A call may hang in the mount, so the shutdown waits for none. Kubernetes repeats unanswered calls.
    runtime.shutdown_background();
    served
}

async fn route(driver: Arc<Driver>, request: Request<Incoming>) -> std::result::Result<Response<Body>, Infallible> {
    let method = request
        .uri()
        .path()
        .strip_prefix("/csi.v1.")
        .unwrap_or_default()
        .to_owned();
    Ok(match method.as_str() {
        "Identity/GetPluginInfo" => {
            unary(driver, request, |_, _: Empty| {
                Ok(PluginInfo {
                    name: DRIVER.into(),
                    vendor_version: env!("CARGO_PKG_VERSION").into(),
                })
            })
            .await
        }
        // `CONTROLLER_SERVICE`, and expansion `ONLINE`.
        "Identity/GetPluginCapabilities" => unary(driver, request, |_, _: Empty| Ok(capabilities(&[1], Some(1)))).await,
        // `CREATE_DELETE_VOLUME`, `CREATE_DELETE_SNAPSHOT`, `CLONE_VOLUME` and `EXPAND_VOLUME`.
        "Controller/ControllerGetCapabilities" => {
            unary(driver, request, |_, _: Empty| Ok(capabilities(&[1, 5, 7, 9], None))).await
        }
        // `GET_VOLUME_STATS`.
        "Node/NodeGetCapabilities" => unary(driver, request, |_, _: Empty| Ok(capabilities(&[2], None))).await,
        "Identity/Probe" => {
            unary(driver, request, |driver, _: Empty| {
                driver
                    .volumes
                    .live_mount()
                    .map(|_| Empty {})
                    .map_err(|away| Status::failed_precondition(away.message()))
            })
            .await
        }
        "Node/NodeGetInfo" => {
            unary(driver, request, |driver, _: Empty| {
                Ok(NodeInfo {
                    node_id: driver.node_id.clone(),
                })
            })
            .await
        }
        "Controller/CreateVolume" => unary(driver, request, |driver, asked| driver.volumes.create(&asked)).await,
        "Controller/DeleteVolume" => unary(driver, request, |driver, asked| driver.volumes.delete(&asked)).await,
        "Controller/ValidateVolumeCapabilities" => {
            unary(driver, request, |driver, asked| driver.volumes.validate(asked)).await
        }
        "Controller/ControllerExpandVolume" => {
            unary(driver, request, |driver, asked| driver.volumes.expand(&asked)).await
        }
        "Controller/CreateSnapshot" => {
            unary(driver, request, |driver, asked| driver.volumes.create_snapshot(&asked)).await
        }
        "Controller/DeleteSnapshot" => {
            unary(driver, request, |driver, asked| driver.volumes.delete_snapshot(&asked)).await
        }
        "Node/NodeGetVolumeStats" => unary(driver, request, |driver, asked| driver.volumes.stats(&asked)).await,
        "Node/NodePublishVolume" => unary(driver, request, |driver, asked| driver.volumes.publish(&asked)).await,
        "Node/NodeUnpublishVolume" => unary(driver, request, |driver, asked| driver.volumes.unpublish(&asked)).await,
        _ => Status::unimplemented(format!("GlobalFS does not support {method}")).into_http(),
    })
}

/// Builds a list of capabilities from the numbers of the specification's enumerations, which the callers name.
fn capabilities(services: &[i32], expansion: Option<i32>) -> Capabilities {
    let services = services.iter().map(|&value| Capability {
        service: Some(Enumerated { value }),
        volume_expansion: None,
    });
    let expansion = expansion.map(|value| Capability {
        service: None,
        volume_expansion: Some(Enumerated { value }),
    });
    Capabilities {
        capabilities: services.chain(expansion).collect(),
    }
}

/// Decodes a call, and runs `work`, which may block.
async fn unary<Asked, Answer>(
    driver: Arc<Driver>,
    request: Request<Incoming>,
    work: fn(&Driver, Asked) -> std::result::Result<Answer, Status>,
) -> Response<Body>
where
    Asked: prost::Message + Default + 'static,
    Answer: prost::Message + 'static,
{
    let method = request.uri().path().to_owned();
    let service = tower::service_fn(move |asked: tonic::Request<Asked>| {
        let (driver, method) = (driver.clone(), method.clone());
        async move {
            let done = tokio::task::spawn_blocking(move || work(&driver, asked.into_inner())).await;
            let answer = done.unwrap_or_else(|error| Err(Status::internal(error.to_string())));
            answer
                .map(tonic::Response::new)
                .inspect_err(|status| tracing::warn!(method, problem = status.message(), "a CSI call failed"))
        }
    });
    tonic::server::Grpc::new(tonic_prost::ProstCodec::<Answer, Asked>::default())
        .unary(service, request)
        .await
}
