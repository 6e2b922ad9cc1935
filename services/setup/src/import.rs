//! Runs an import, and makes its source's keys available to every machine that reads the imported files.
//!
//! In a cluster of `setup` they become a secret, which travels like the keys of a region's bucket. In any other cluster
//! the topology only names their file, and the operator must put that on each machine.

use std::path::PathBuf;

use admin::import::{self, Plan, Prepared, Report};
use admin::operator::Operator;
use admin::source;
use cluster::config::{Cluster, home};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::plain_path;
use datastore::BucketConfig;
use metadata::wire::sources::SourceState;

use crate::candidate::Candidate;
use crate::secrets;

/// Imports. `own_region` is that of the operator's client.
pub async fn run(operator: &Operator<'_>, mut plan: Plan, own_region: &str) -> Result<Report> {
    let Operator { client, cluster, progress, .. } = *operator;
    let Some(file) = plan.access.credentials_file.clone() else {
        let prepared = import::prepare(operator, &plan, own_region).await?;
        check_replacement(cluster, &plan, &prepared, |known| *known == prepared.bucket)?;
        return import::run(operator, &plan, &prepared).await;
    };
    if cluster.roster.is_none() && file.metadata().is_ok_and(|found| !found.is_file()) {
        let problem = format!("--keys: all machines will read {} again, so it must be a file", plain_path(&file));
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }

    // The keys may come from a pipe, so they are read only once.
    plan.access.url = plan.url.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
    let candidate = Candidate::read(plan.access)?;
    plan.access = candidate.config.clone();
    let mut prepared = import::prepare(operator, &plan, own_region).await?;

    if cluster.roster.is_none() {
        let file = file.canonicalize().or_kind_with(ErrorKind::Config, || plain_path(&file))?;
        if !cluster.sources.contains_key(&prepared.name) {
            progress.notice(format!("every node and mount needs the keys in {}", plain_path(&file)));
        }
        let is_same_file = |known: &PathBuf| known.canonicalize().is_ok_and(|known| known == file);
        let has_keys = |known: &BucketConfig| known.credentials_file.as_ref().is_some_and(is_same_file);
        check_replacement(cluster, &plan, &prepared, |known| {
            has_keys(known) && known.profile == prepared.bucket.profile
        })?;
        prepared.bucket.credentials_file = Some(file);
    } else if let (bucket, Some(secret)) = candidate.shared(home::source_keys(&prepared.name))
        && !plan.is_dry_run
    {
        // Unchanged keys must not outdate the saved recovery file at each repetition.
        let is_known = std::fs::read(cluster.home().0.join(&secret.path)).is_ok_and(|known| known == secret.bytes)
            && cluster.roster.iter().any(|roster| roster.secrets.contains_key(&secret.path));
        check_replacement(cluster, &plan, &prepared, |known| is_known && known.credentials_file.is_some())?;
        if !is_known {
            // Keys replace those of their path at once, before the source is registered.
            let version = |cluster: &Cluster| cluster.roster.as_ref()?.secrets.get(&secret.path).copied();
            if version(&source::newest_cluster(operator).await?) != version(cluster) {
                return Err(source::changed_meanwhile(&prepared.name));
            }
            secrets::publish(client, cluster, secret, progress).await?;
        }
        prepared.bucket = bucket;
    }
    import::run(operator, &plan, &prepared).await
}

/// Fails if the import would change a source's credentials without being asked to. The new ones were tried only on this
/// import's objects, and the files of earlier imports would be read with them too.
fn check_replacement(
    cluster: &Cluster,
    plan: &Plan,
    prepared: &Prepared,
    has_same_keys: impl FnOnce(&BucketConfig) -> bool,
) -> Result {
    let known = cluster.sources.get(&prepared.name).filter(|known| known.state != SourceState::Removed);
    if plan.replaces_keys || known.is_none_or(|known| has_same_keys(&known.bucket)) {
        return Ok(());
    }
    let problem = format!(
        "the files of source {} are read with other credentials: leave these out, give them a source of their own with \
         --name, or pass --replace-keys if they can read all its objects",
        prepared.name
    );
    Err(Failure::new(ErrorKind::Conflict, problem))
}
