//! Passes the rights in a deleted subvolume on to the one that takes its place.
//!
//! A *tenant* is a team or partner whose machines may use only certain subvolumes. A `Label` is a subvolume's number.

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::Client;
use metadata::wire::access::Access;
use metadata::wire::subvolume::Label;

use super::{paths, steps_to};
use crate::access::{self, tenants_of};

/// Moves the tenants' rights from each old subvolume to its successor; the pairs are in that order. An old subvolume
/// that still exists, under whatever name, keeps its tenants.
pub(crate) async fn pass_rights(
    client: &Client,
    cluster: &Cluster,
    successors: &[(Label, Label)],
    progress: &Progress,
) -> Result {
    let before = access::read(client).await?;
    let mut successors = successors
        .iter()
        .filter(|(old, _)| tenants_of(&before, *old).next().is_some())
        .peekable();
    if successors.peek().is_none() {
        return Ok(());
    }
    let (paths, is_complete) = paths(client, cluster).await?;
    if !is_complete {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            "a group does not answer, and may have the old subvolume",
        ));
    }
    for (old, new) in successors.filter(|(old, _)| !paths.contains_key(old)) {
        let Some(path) = paths.get(new) else { continue };
        let steps = steps_to(client, path).await?;
        // The tenant's `epoch` stays, because a new one would end its running mounts. That is not needed: the old right
        // leads to nothing but history.
        let mut pass = |access: &mut Access| {
            for grant in access.tenants.values_mut().map(|tenant| &mut tenant.grant) {
                let Some(right) = grant.rights.remove(old) else {
                    continue;
                };
                grant.rights.insert(*new, right);
                grant.paths.extend(steps.iter().cloned());
            }
            Ok(())
        };
        access::change(
            client,
            cluster,
            &format!("pass the rights in subvolume {old} on to {new}"),
            &mut pass,
        )
        .await?;
        for name in tenants_of(&before, *old) {
            let path = plain(path);
            progress.notice(format!(
                "tenant {name} has its right in {path} again; mounts with subvolume={path} must be made again"
            ));
        }
    }
    Ok(())
}
