//! The console: a page that shows the cluster, served by a node. It can change nothing.

mod timeline;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use admin::history::{self, snapshots};
use admin::place::advise;
use admin::subvolume;
use bytes::Bytes;
use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use cluster::text::without_secrets;
use fs_client::Client;
use fs_client::connect::members::Members;
use fs_client::connect::renewal::{CertificateWatcher, Stamps};
use fs_client::connect::{self, ClientOptions};
use health::status::imports::SourceList;
use health::{explain, status};
use serde_json::{Value, json};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout};

use crate::http::{Identities, Page, Server};
use timeline::{Timeline, Totals};

const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between queries to the cluster, however many pages are open.
const STATUS_LASTS: Duration = Duration::from_secs(1);
const SEARCH_LASTS: Duration = Duration::from_secs(10);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(8);
/// The search depth for placed directories, and the maximum number of them whose costs are shown.
const PLACEMENTS_DEPTH: usize = 3;
const COSTS_MAX: usize = 100;

const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("index.html")),
    ("/console.css", "text/css; charset=utf-8", include_str!("console.css")),
    (
        "/console.js",
        "text/javascript; charset=utf-8",
        include_str!("console.js"),
    ),
    (
        "/elements.js",
        "text/javascript; charset=utf-8",
        include_str!("elements.js"),
    ),
    (
        "/pictures.js",
        "text/javascript; charset=utf-8",
        include_str!("pictures.js"),
    ),
    ("/views.js", "text/javascript; charset=utf-8", include_str!("views.js")),
];

/// A cached JSON document, with the time at which it was made.
type Kept = Mutex<Option<(Instant, Bytes)>>;

/// The names of the nodes and groups that a client knows, and the certificates that it has.
type MadeFor = (Vec<String>, Stamps);

struct Console {
    node: Node,
    cluster: watch::Receiver<Cluster>,
    client: Mutex<Option<(MadeFor, Client)>>,
    documents: Documents,
}

#[derive(Default)]
struct Documents {
    status: Kept,
    doctor: Kept,
    placements: Kept,
    traffic: Kept,
    subvolumes: Kept,
    snapshots: Kept,
    sources: Kept,
    caches: Kept,
    timeline: RefCell<Timeline>,
}

/// Serves the console until the process ends, and returns its URL. Beyond loopback a browser needs a certificate.
pub fn serve(server: Server, node: Node, cluster: watch::Receiver<Cluster>) -> Result<String> {
    let (is_local, present, name) = (server.address.ip().is_loopback(), cluster.clone(), node.name.clone());
    let url = format!("{}://{}/", if is_local { "http" } else { "https" }, server.address);
    // Read for each connection, so that renewals and revocations count at once.
    let identities: Identities = Box::new(move || present.borrow().identity(net::Role::Node, &name));
    server.serve((!is_local).then_some(identities), move || {
        let console = Rc::new(Console {
            node,
            cluster,
            client: Mutex::default(),
            documents: Documents::default(),
        });
        tokio::task::spawn_local(console.clone().sample());
        async move |path: &str| console.page(path).await
    })?;
    Ok(url)
}

impl Console {
    async fn page(&self, path: &str) -> Option<Page> {
        let kept = &self.documents;
        let document = match path {
            "/status.json" => {
                self.kept(&kept.status, STATUS_LASTS, async |client, cluster| {
                    self.status(client, cluster).await
                })
                .await
            }
            "/doctor.json" => self.kept(&kept.doctor, STATUS_LASTS, doctor).await,
            "/placements.json" => self.kept(&kept.placements, SEARCH_LASTS, placements).await,
            "/traffic.json" => self.kept(&kept.traffic, SEARCH_LASTS, traffic).await,
            "/subvolumes.json" => self.kept(&kept.subvolumes, SEARCH_LASTS, subvolumes).await,
            "/snapshots.json" => self.kept(&kept.snapshots, SEARCH_LASTS, snapshots).await,
            "/sources.json" => self.kept(&kept.sources, STATUS_LASTS, sources).await,
            "/caches.json" => {
                self.kept(&kept.caches, SEARCH_LASTS, async |_, cluster| {
                    self.caches(cluster).await
                })
                .await
            }
            "/timeline.json" => serde_json::to_vec(&kept.timeline).ok()?.into(),
            _ => {
                return FILES
                    .iter()
                    .find(|(name, ..)| *name == path)
                    .map(|(_, kind, text)| (*kind, Bytes::from(*text)));
            }
        };
        Some(("application/json", document))
    }

    /// Runs whether or not a page is open, so that one that is opened after an incident shows it.
    async fn sample(self: Rc<Self>) {
        loop {
            let (next, cluster) = (Instant::now() + timeline::INTERVAL, self.cluster.borrow().clone());
            if let Ok(client) = self.client(&cluster).await {
                let nodes = status::ask(&client, &cluster, NODE_TIMEOUT * 2).await;
                let totals = nodes
                    .iter()
                    .flat_map(|node| &node.answer)
                    .map(|status| (status.name.clone(), Totals::of(status)));
                let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                self.documents
                    .timeline
                    .borrow_mut()
                    .add(now.as_secs(), totals.collect());
            }
            tokio::time::sleep_until(next).await;
        }
    }

    /// Returns the cached document if it is younger than `lasts`, and otherwise makes and caches a new one. The lock is
    /// held meanwhile, so concurrent requests share one query. A failure is cached too, as a `problem`.
    async fn kept(
        &self,
        kept: &Kept,
        lasts: Duration,
        make: impl AsyncFnOnce(&Client, &Cluster) -> Result<Value>,
    ) -> Bytes {
        let mut kept = kept.lock().await;
        if let Some((_, document)) = kept.as_ref().filter(|(made, _)| made.elapsed() < lasts) {
            return document.clone();
        }
        let cluster = self.cluster.borrow().clone();
        let document = match timeout(SEARCH_TIMEOUT, async {
            make(&self.client(&cluster).await?, &cluster).await
        })
        .await
        {
            Ok(made) => made.unwrap_or_else(|failure| json!({ "problem": failure.message() })),
            Err(_) => json!({ "problem": format!("the cluster has not answered within {SEARCH_TIMEOUT:?}") }),
        };
        kept.insert((Instant::now(), document.to_string().into())).1.clone()
    }

    /// The console's client. It is replaced when the nodes, the groups or the certificates have changed.
    async fn client(&self, cluster: &Cluster) -> Result<Client> {
        let nodes = cluster
            .nodes
            .iter()
            .map(|node| format!("{} {}", node.name, node.address));
        let names: Vec<String> = nodes
            .chain(cluster.groups.iter().map(|group| group.name.clone()))
            .collect();
        let made_for = (
            names,
            CertificateWatcher::watch(cluster, net::Role::Node, &self.node.name).stamps(),
        );
        let mut kept = self.client.lock().await;
        if let Some((_, outdated)) = kept.take_if(|(known, _)| *known != made_for) {
            let _ = outdated.close().await;
        }
        if let Some((_, client)) = &*kept {
            return Ok(client.clone());
        }
        Ok(kept
            .insert((made_for, connect::connect(cluster, &self.options())?))
            .1
            .clone())
    }

    fn options(&self) -> ClientOptions {
        // An emulated cut must not hide nodes from the operator.
        ClientOptions {
            emulated: false,
            ..ClientOptions::of_node(&self.node, "console", NODE_TIMEOUT * 2)
        }
    }

    async fn status(&self, client: &Client, cluster: &Cluster) -> Result<Value> {
        let mut status = health::promises::status_document(client, cluster, NODE_TIMEOUT).await;
        let bucket = |Region {
                          name, number, bucket, ..
                      }: &Region| {
            let (url, endpoint) = (
                without_secrets(&bucket.url),
                bucket.endpoint.as_deref().map(without_secrets),
            );
            json!({ "region": name, "number": number, "url": url, "endpoint": endpoint })
        };
        status["buckets"] = cluster.regions.iter().map(bucket).collect();
        status["session_ms"] = json!(cluster.timeouts.session.as_millis() as u64);
        status["served_by"] = json!(self.node.name);
        Ok(status)
    }

    async fn caches(&self, cluster: &Cluster) -> Result<Value> {
        let answers = crate::cache::usage(cluster, &self.options()).await?;
        let rows = cluster.caches.iter().zip(answers).map(|(cache, usage)| {
            json!({ "name": cache.name, "region": cache.region, "address": cache.address, "usage": usage.ok() })
        });
        Ok(json!({ "caches": Vec::from_iter(rows) }))
    }
}

/// An open page must cause no requests to the buckets, so this uses the nodes' last probes: `false` asks for no new
/// ones.
async fn doctor(client: &Client, cluster: &Cluster) -> Result<Value> {
    Ok(json!(health::doctor::examine(client, cluster, false).await?))
}

async fn subvolumes(client: &Client, cluster: &Cluster) -> Result<Value> {
    let (subvolumes, silent) = subvolume::list(client, cluster).await?;
    Ok(json!({ "subvolumes": subvolumes, "silent_groups": silent }))
}

async fn snapshots(client: &Client, cluster: &Cluster) -> Result<Value> {
    Ok(json!({ "snapshots": snapshots::list(client).await?, "history": history::status(client, cluster).await? }))
}

async fn sources(client: &Client, cluster: &Cluster) -> Result<Value> {
    Ok(json!(SourceList::ask(client, cluster, NODE_TIMEOUT * 2).await))
}

async fn traffic(client: &Client, cluster: &Cluster) -> Result<Value> {
    // Counting a tree's inodes for every open page would be a load of its own.
    let plan = advise::Plan {
        period: Duration::from_secs(3600),
        saving_min: Duration::from_secs(1),
        estimates: false,
    };
    let mut document = json!(advise::report(client, cluster, plan).await?);
    document["notable_seconds"] = advise::NOTABLE_SAVING.as_secs().into();
    Ok(document)
}

async fn placements(client: &Client, cluster: &Cluster) -> Result<Value> {
    let (members, mut rows) = (Members::ask(client, cluster).await, Vec::new());
    for placed in client
        .placements(PLACEMENTS_DEPTH)
        .await
        .map_err(connect::client_failure)?
    {
        // The costs are those of a file inside.
        let inside = format!("{}/.console", placed.path.trim_end_matches('/'));
        let facts = if rows.len() < COSTS_MAX {
            client.explain(&inside).await.ok()
        } else {
            None
        };
        let costs = facts.map(|facts| explain::document(cluster, &inside, facts, members.clone()));
        rows.push(json!({ "path": placed.path, "group": cluster.group_name(placed.placement), "costs": costs }));
    }
    Ok(json!({ "placements": rows, "depth": PLACEMENTS_DEPTH }))
}
