//! Connects to a node by its host name. Only some of the name's addresses may work, so the attempts start one after the
//! other with a short delay, and the first to succeed wins ("Happy Eyeballs", RFC 8305).

use std::{collections::VecDeque, io, net::SocketAddr, time::Duration};

use tokio::task::JoinSet;

use crate::{Connection, Endpoint, Error, Result};

/// The head start of each address over the next.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// All attempts begin within this time, because some callers wait only twice as long.
const DELAYS_MAX: Duration = Duration::from_secs(1);

impl Endpoint {
    /// As [`Endpoint::connect`], to whichever address of `host:port` answers first.
    pub async fn dial(&self, address: &str, node: &str) -> Result<Connection> {
        self.connect_any(&self.resolve(address).await?, node).await
    }

    /// The addresses of `host:port` that this socket can reach: at least one.
    pub(crate) async fn resolve(&self, address: &str) -> Result<Vec<SocketAddr>> {
        let failed = |source| Error::Resolve {
            address: address.into(),
            source,
        };
        let local = self.local_addr();

        let found = tokio::net::lookup_host(address).await.map_err(failed)?;
        let usable: Vec<_> = found.filter(|found| local.is_ipv6() || found.is_ipv4()).collect();
        if usable.is_empty() {
            let problem =
                format!("it has no IPv4 address, and this process is bound to {local}; add one, or listen on [::]");
            return Err(failed(io::Error::new(io::ErrorKind::NotFound, problem)));
        }

        Ok(usable)
    }

    /// As [`Endpoint::connect`], to whichever address answers first. If all fail, the error is the earliest, because a
    /// refusal says more than silence.
    pub async fn connect_any(&self, addresses: &[SocketAddr], node: &str) -> Result<Connection> {
        if let [only] = addresses {
            return self.connect(*only, node).await;
        }

        let delay = ATTEMPT_DELAY.min(DELAYS_MAX / addresses.len().max(1) as u32);
        let mut untried: VecDeque<_> = addresses.iter().copied().collect();
        let mut attempts = JoinSet::new();
        let mut earliest = None;

        loop {
            if let Some(address) = untried.pop_front() {
                let endpoint = self.clone();
                let node = node.to_owned();
                attempts.spawn(async move { endpoint.connect(address, &node).await });
            }

            tokio::select! {
                ended = attempts.join_next() => match ended {
                    Some(Ok(Ok(connection))) => return Ok(connection),
                    Some(Ok(Err(error))) => earliest = earliest.or(Some(error)),
                    Some(Err(error)) => return Err(Error::Lost(error.to_string())),
                    None => return Err(earliest.unwrap_or_else(|| Error::Invalid(format!("{node} has no address")))),
                },
                () = tokio::time::sleep(delay), if !untried.is_empty() => {}
            }
        }
    }
}
