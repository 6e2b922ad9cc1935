//! The console: a page that shows the cluster, served by a node. It can change nothing.

use std::time::Duration;

use admin::{explain, status};
use bytes::Bytes;
use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use cluster::text::without_secrets;
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::renewal::{CertificateWatcher, Stamps};
use fs_client::connect::{self, ClientOptions};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::http::{Identities, Page, Server};

const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between queries to the cluster, however many pages are open.
const STATUS_LASTS: Duration = Duration::from_secs(1);
const PLACEMENTS_LAST: Duration = Duration::from_secs(10);
const PLACEMENTS_TIMEOUT: Duration = Duration::from_secs(8);
/// The search depth for placed directories, and the maximum number of them whose costs are shown.
const PLACEMENTS_DEPTH: usize = 3;
const COSTS_MAX: usize = 100;

const FILES: [(&str, &str, &str); 3] = [
    ("/", "text/html; charset=utf-8", include_str!("index.html")),
    ("/console.css", "text/css; charset=utf-8", include_str!("console.css")),
    ("/console.js", "text/javascript; charset=utf-8", include_str!("console.js")),
];

/// A document with the time at which it was made.
type Kept = Mutex<Option<(Instant, Bytes)>>;

/// The names of the nodes and groups that a client knows, and the certificates that it has.
type MadeFor = (Vec<String>, Stamps);

struct Console {
    node: Node,
    cluster: watch::Receiver<Cluster>,
    client: Mutex<Option<(MadeFor, Client)>>,
    status: Kept,
    placements: Kept,
}

/// Serves the console until the process ends, and returns its URL. Beyond loopback a browser needs a certificate.
pub fn serve(server: Server, node: Node, cluster: watch::Receiver<Cluster>) -> Result<String> {
    let (is_local, present, name) = (server.address.ip().is_loopback(), cluster.clone(), node.name.clone());
    let url = format!("{}://{}/", if is_local { "http" } else { "https" }, server.address);
    // Read for each connection, so that renewals and revocations count at once.
    let identities: Identities = Box::new(move || present.borrow().identity(net::Role::Node, &name));
    server.serve((!is_local).then_some(identities), move || {
        let console =
            Console { node, cluster, client: Mutex::default(), status: Kept::default(), placements: Kept::default() };
        async move |path: &str| console.page(path).await
    })?;
    Ok(url)
}

impl Console {
    async fn page(&self, path: &str) -> Option<Page> {
        let document = match path {
            "/status.json" => {
                self.kept(&self.status, STATUS_LASTS, async |client, cluster| self.status(client, cluster).await).await
            }
            "/placements.json" => self.kept(&self.placements, PLACEMENTS_LAST, placements).await,
            _ => {
                return FILES
                    .iter()
                    .find(|(name, ..)| *name == path)
                    .map(|(_, kind, text)| (*kind, Bytes::from(*text)));
            }
        };
        Some(("application/json", document))
    }

    async fn kept(&self, kept: &Kept, lasts: Duration, make: impl AsyncFnOnce(&Client, &Cluster) -> Value) -> Bytes {
        let mut kept = kept.lock().await;
        if let Some((_, document)) = kept.as_ref().filter(|(made, _)| made.elapsed() < lasts) {
            return document.clone();
        }
        let cluster = self.cluster.borrow().clone();
        let document = match self.client(&cluster).await {
            Ok(client) => make(&client, &cluster).await,
            Err(failure) => json!({ "problem": failure.message() }),
        };
        kept.insert((Instant::now(), document.to_string().into())).1.clone()
    }

    async fn client(&self, cluster: &Cluster) -> Result<Client> {
        let nodes = cluster.nodes.iter().map(|node| format!("{} {}", node.name, node.address));
        let names: Vec<String> = nodes.chain(cluster.groups.iter().map(|group| group.name.clone())).collect();
        let made_for = (names, CertificateWatcher::watch(cluster, net::Role::Node, &self.node.name).stamps());
        let mut kept = self.client.lock().await;
        if let Some((_, outdated)) = kept.take_if(|(known, _)| *known != made_for) {
            let _ = outdated.close().await;
        }
        if let Some((_, client)) = &*kept {
            return Ok(client.clone());
        }
        // An emulated cut must not hide nodes from the operator.
        let options =
            ClientOptions { emulated: false, ..ClientOptions::of_node(&self.node, "console", NODE_TIMEOUT * 2) };
        Ok(kept.insert((made_for, connect::connect(cluster, &options)?)).1.clone())
    }

    async fn status(&self, client: &Client, cluster: &Cluster) -> Value {
        let mut status = status::document(client, cluster, NODE_TIMEOUT).await;
        let bucket = |region: &Region| {
            json!({
                "region": region.name, "number": region.number, "url": without_secrets(&region.bucket.url),
            })
        };
        status["buckets"] = cluster.regions.iter().map(bucket).collect();
        status["session_ms"] = json!(cluster.timeouts.session.as_millis() as u64);
        status["served_by"] = json!(self.node.name);
        status
    }
}

async fn placements(client: &Client, cluster: &Cluster) -> Value {
    let find = async {
        let (members, mut rows) = (Members::ask(client, cluster).await, Vec::new());
        for placed in client.placements(PLACEMENTS_DEPTH).await? {
            // The costs are those of a file inside.
            let inside = format!("{}/.console", placed.path.trim_end_matches('/'));
            let facts = if rows.len() < COSTS_MAX { client.explain(&inside).await.ok() } else { None };
            let costs = facts.map(|facts| explain::document(cluster, &inside, facts, members.clone()));
            rows.push(json!({ "path": placed.path, "group": cluster.group_name(placed.placement), "costs": costs }));
        }
        Ok::<_, fs_client::Error>(rows)
    };
    match timeout(PLACEMENTS_TIMEOUT, find).await {
        Ok(Ok(rows)) => json!({ "placements": rows, "depth": PLACEMENTS_DEPTH }),
        Ok(Err(error)) => json!({ "problem": error.to_string() }),
        Err(_) => json!({ "problem": "the search for placements timed out: use `globalfs place list`" }),
    }
}
