//! The operator's permission for small new files to pass through the logs of regions that no policy names.

use cluster::config::Cluster;
use cluster::error::Result;
use fs_client::Client;
use fs_client::connect::topology;

use crate::revocation;

/// Whether the cluster has that permission.
pub async fn is_allowed_anywhere(client: &Client) -> Result<bool> {
    Ok(topology::fetch(client).await?.logs_first_anywhere)
}

/// Gives or withdraws it. Returns the regions that a withdrawal has not reached.
pub async fn set(client: &Client, cluster: &Cluster, is_anywhere: bool) -> Result<Vec<String>> {
    let file = Cluster::load(&cluster.file)?;
    topology::change(client, &file, |next, _| {
        next.logs_first_anywhere = is_anywhere;
        Ok(())
    })
    .await?;

    if is_anywhere {
        return Ok(Vec::new());
    }
    revocation::await_regions(client, &file).await
}
