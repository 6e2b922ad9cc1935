//! The start of a tenant's client: a node tells it its session and its rights.
//!
//! Tenants' rights are in the versioned *access document*, and a node may have an outdated version. So all nodes are
//! asked repeatedly, and an answer counts only if no denial came from a newer version. The first such welcome admits
//! the client. A denial becomes final after `NOTICE_TIME`.

use std::sync::Arc;
use std::time::Duration;

use cluster::config::Cluster;
use cluster::config::tenant::{SECRET_FILE, load_secret};
use cluster::error::{ErrorKind, Failure, Result};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use metadata::wire::access::{Denial, Introduction, Secret};
use net::Endpoint;
use tokio::time::{Instant, sleep, timeout_at};

use crate::session::link::open_channel;
use crate::tenancy::{Answer, Tenancy, introduce};
use crate::{ClientConfig, NodeInfo};

/// Nodes hear of a new token or machine within this time, so a denial counts only afterwards.
const NOTICE_TIME: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(200);

/// Completes the configuration if `cluster` is a tenant's. Without a `token`, the machine's own secret is used.
pub fn admitted<'a>(
    cluster: &'a Cluster,
    config: ClientConfig,
    endpoint: &'a Endpoint,
    token: Option<Secret>,
) -> BoxFuture<'a, Result<ClientConfig>> {
    Box::pin(async move {
        let Some(name) = &cluster.tenant else { return Ok(config) };
        let secret = token.map_or_else(|| load_secret(&cluster.tls.join(SECRET_FILE)), Ok)?;
        let introduction = Introduction {
            secret,
            nonce: config.handover.session(),
        };
        let ask = |node: NodeInfo, pause| async move {
            sleep(pause).await;
            (ask_once(endpoint, &node, introduction).await, node)
        };
        let mut answers: FuturesUnordered<_> = config
            .nodes
            .iter()
            .map(|node| ask(node.clone(), Duration::ZERO))
            .collect();
        let (mut until, mut denied, mut problem) = (Instant::now() + config.timeouts.deadline, None, String::new());
        while let Ok(Some((answer, node))) = timeout_at(until, answers.next()).await {
            match answer {
                Ok((version, Ok(welcome))) if denied.is_none_or(|(newest, _)| version >= newest) => {
                    let tenancy = Tenancy::new(name, introduction, (version, welcome), config.limits.cache_entries_max);
                    return Ok(ClientConfig {
                        tenancy: Some(Arc::new(tenancy)),
                        ..config
                    });
                }
                // A denial with version 0 is ignored: a node that has just started has no document.
                Ok((version @ 1.., Err(denial))) if denied.is_none_or(|(newest, _)| version >= newest) => {
                    (denied, until) = (Some((version, denial)), until.min(Instant::now() + NOTICE_TIME));
                }
                Ok(_) => {}
                Err(error) => problem = format!(" ({}: {error})", node.name),
            }
            answers.push(ask(node, PAUSE));
        }
        Err(match denied {
            Some((_, denial)) => {
                let kind = if denial == Denial::Busy {
                    ErrorKind::Unavailable
                } else {
                    ErrorKind::NotPermitted
                };
                Failure::new(kind, format!("tenant {name}: {denial}"))
            }
            None => Failure::new(
                ErrorKind::Unavailable,
                format!(
                    "tenant {name}: no node answers{problem}; check that UDP passes to the nodes' ports. If the \
                     cluster was restored or its authority replaced, run `globalfs join` with a new token"
                ),
            ),
        })
    })
}

/// Closes the connection also if the question is dropped, because it counts against the tenant's limit.
struct Closing(net::Connection);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.close("done");
    }
}

async fn ask_once(endpoint: &Endpoint, node: &NodeInfo, introduction: Introduction) -> net::Result<Answer> {
    let (sender, mut receiver, connection) = open_channel(endpoint, node).await?;
    let _closing = Closing(connection);
    introduce(introduction, &sender, &mut receiver).await
}
