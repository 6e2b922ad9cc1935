//! Runs an import, and makes its source's keys available to every machine that reads the imported files. The *source*
//! is the foreign bucket whose objects become files, and its *keys* are the credentials for it.
//!
//! A cluster that was made by `globalfs setup` has a *roster*, the list of its machines. There the keys become a
//! *secret*, a file that the cluster hands to its machines like the keys of a region's bucket. In any other cluster the
//! topology only names their file, and the operator must put that on each machine.

use std::path::PathBuf;

use admin::import::{self, Plan, Prepared, Report};
use admin::operator::Operator;
use admin::source;
use cluster::config::{Cluster, home};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use cluster::text::plain_path;
use datastore::BucketConfig;
use metadata::wire::sources::SourceState;

use crate::candidate::Candidate;
use crate::secrets;

/// Runs the import of `plan`. `own_region` is the region of the operator's client.
pub async fn run(operator: &Operator<'_>, mut plan: Plan, own_region: &str) -> Result<Report> {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    let Some(file) = plan.access.credentials_file.clone() else {
        warn_of_keys_in_shell(&plan, progress);
        let prepared = import::prepare(operator, &plan, own_region).await?;
        check_replacement(cluster, &plan, &prepared, |known| *known == prepared.bucket)?;
        return import::run(operator, &plan, &prepared).await;
    };
    if cluster.token_roster().is_none() && file.metadata().is_ok_and(|found| !found.is_file()) {
        let problem = format!(
            "--keys: all machines will read {} again, so it must be a file",
            plain_path(&file)
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }

    // The keys may come from a pipe, so they are read only once, into `candidate`. Its URL is cut down to
    // `scheme://bucket`.
    plan.access.url = plan.url.splitn(4, '/').take(3).collect::<Vec<_>>().join("/");
    let candidate = Candidate::read(plan.access)?;
    plan.access = candidate.config.clone();
    let keys = candidate.for_service().keys.unwrap_or_default().to_lowercase();
    if keys.contains("session_token") {
        progress.warn(
            "these keys have a session token, and the files cannot be read once it has expired: use lasting keys or \
             --machine-role, or renew them in time with --replace-keys",
        );
    }
    let mut prepared = import::prepare(operator, &plan, own_region).await?;

    if cluster.token_roster().is_none() {
        let file = file
            .canonicalize()
            .or_kind_with(ErrorKind::Config, || plain_path(&file))?;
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
        // Publishing a secret outdates the operator's saved recovery file, which has the keys for a restore. So a
        // repeated import does not publish unchanged keys.
        let is_known = std::fs::read(cluster.home().0.join(&secret.path)).is_ok_and(|known| known == secret.bytes)
            && cluster
                .roster
                .iter()
                .any(|roster| roster.secrets.contains_key(&secret.path));
        check_replacement(cluster, &plan, &prepared, |known| {
            is_known && known.credentials_file.is_some()
        })?;
        if !is_known {
            // Published keys replace those of their path at once, before the source is registered. So first check that
            // no other command has changed them meanwhile.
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
    let known = cluster
        .sources
        .get(&prepared.name)
        .filter(|known| known.state != SourceState::Removed);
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

/// Keys in the environment come before a machine's role, so the trial of the access would say nothing about that.
fn warn_of_keys_in_shell(plan: &Plan, progress: &Progress) {
    let variables: &[&str] = match plan.url.split_once("://") {
        _ if plan.access.credentials.is_none() => &[],
        Some(("s3", _)) => &["AWS_ACCESS_KEY_ID"],
        Some(("az", _)) => &["AZURE_STORAGE_ACCOUNT_KEY", "AZURE_CLIENT_SECRET"],
        _ => &["GOOGLE_APPLICATION_CREDENTIALS", "GOOGLE_SERVICE_ACCOUNT"],
    };
    for variable in variables {
        if std::env::var_os(variable).is_some() {
            progress.warn(format!("the source is tried with {variable}, and not with this machine's role: unset it, unless all machines have it"));
        }
    }
}
