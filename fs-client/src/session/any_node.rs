//! Requests that any node can answer, whichever groups it hosts.

use std::time::{Duration, Instant};

use client_core::session::Expect;
use metadata::wire::protocol::{Reply, Request};
use multicast::ids::GroupId;

use super::Engine;
use crate::error::{Error, Result};

/// The pause after all nodes were asked in vain.
const PAUSE: Duration = Duration::from_millis(100);

impl Engine {
    /// Asks one node after the other, the nearest first, until one answers or the deadline has passed. Fails with
    /// [`Error::Refused`] if all nodes that answer refuse.
    pub(super) async fn ask_any(&self, request: Request) -> Result<Reply> {
        let (began, mut why) = (Instant::now(), String::new());
        let deadline = began + self.config.patience();
        while Instant::now() < deadline {
            self.check_admitted()?;
            let (mut links, mut refusal, mut may_pass) = (self.links.all(), None, false);
            links.sort_by_cached_key(|link| {
                (
                    !link.may_be_up(),
                    link.node.region != self.config.region,
                    link.rtt().unwrap_or(Duration::MAX),
                )
            });
            for link in links {
                let until = deadline.min(Instant::now() + self.config.timeouts.attempt);
                match link.call(request.clone(), Expect::Other, until).await {
                    Ok(Reply::Invalid(why)) => {
                        refusal = refusal.or(Some(Error::Refused {
                            node: link.node.name.clone(),
                            why,
                        }))
                    }
                    Ok(Reply::Unavailable { why: reason, .. }) => (why, may_pass) = (reason, true),
                    Ok(reply) => return Ok(reply),
                    Err(failure) => why = failure.to_string(),
                }
            }

            // A refusal is final only if no node is temporarily unavailable: such a node may yet grant the request.
            refusal.filter(|_| !may_pass).map_or(Ok(()), Err)?;
            tokio::time::sleep(PAUSE).await;
        }
        Err(Error::Timeout {
            group: GroupId::GLOBAL,
            elapsed_ms: began.elapsed().as_millis() as u64,
            why,
        })
    }
}
