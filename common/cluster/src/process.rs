//! Prepares a process for talking to a cluster.

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;

use crate::error::Result;

/// The runtime for any command that talks to nodes.
pub fn runtime() -> Result<Runtime> {
    allow_open_files();
    Ok(net::runtime("globalfs").context("starting the runtime")?)
}

/// Raises the limit on open files to the hard limit: logs, tables and caches may exceed the soft one.
fn allow_open_files() {
    let allowed = getrlimit(Resource::Nofile);
    if allowed.current != allowed.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: allowed.maximum, ..allowed })
    {
        tracing::warn!(%error, allowed = allowed.current, "cannot raise the limit on open files; use `ulimit -n`");
    }
}
