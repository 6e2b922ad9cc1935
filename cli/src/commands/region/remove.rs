//! `globalfs region remove`: takes a region out of the cluster, provided that no file needs it.

use cluster::config::Cluster;
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{self, ClientOptions, topology};
use metadata::copies::COPIES_LEVEL;
use multicast::ids::GroupId;
use serde_json::json;

use super::{GRACE, fate_of, risk};
use crate::commands::data;
use crate::commands::group::operator::Operator;
use crate::commands::usage::{self, Location, Usage};
use crate::exit::Exit;
use crate::output::{say, tell};

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    name: &str,
    json: bool,
) -> Result<Exit> {
    let region = operator.cluster.region(name)?;
    let nodes: Vec<&str> =
        operator.cluster.nodes.iter().filter(|node| node.region == name).map(|node| &*node.name).collect();
    if !nodes.is_empty() {
        let problem = format!("region {name} has the nodes {}: drain and remove them first", nodes.join(", "));
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    if operator.cluster.regions.len() == 1 {
        return Err(Failure::new(ErrorKind::Conflict, format!("{name} is the cluster's last region")));
    }
    let host = operator.cluster.host_of_bucket(region);
    let is_needed = async || {
        let groups = data::groups_kept_in(operator.client, operator.cluster, region).await?.join(", ");
        let leave_out = format!("leave it out with `globalfs data set PATH --remove {name}`");
        if !groups.is_empty() {
            let problem = format!("region {name} keeps copies for the groups {groups}: {leave_out}");
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        let mut usage = usage::scan(operator, client_options, Location::Bucket(region.number)).await?;
        // With copies, other regions may have its blobs, and it may have the last copy of theirs.
        let has_copies = operator.client.level(GroupId::GLOBAL).await.map_err(connect::client_failure)? >= COPIES_LEVEL;
        if has_copies {
            let risk = risk::assess_departure(operator, client_options, region).await?;
            if !risk.policies.is_empty() {
                let named = Usage { count: risk.policies.len() as u64, paths: risk.policies, ..Usage::default() };
                let what = format!("region {name} is in the data policy of");
                return Err(named.refuse(&what, &leave_out));
            }
            let count = risk.paths.len().max(usize::from(!risk.blobs.is_empty())) as u64;
            usage = Usage { count, paths: risk.paths, ..usage };
            // A bucket that could not be listed may have the copies, so nobody must be told to delete anything.
            if let Some(problem) = risk.problems.first().filter(|_| count > 0) {
                let problem = format!("{count} files may need region {name}, but {problem}; nothing was removed");
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
        }
        let remedy = match host.lost {
            Some(_) => "copy their blobs from a backup into another region's bucket, or delete them",
            None => {
                "`globalfs data set PATH --add REGION` copies them to another region, and so does \
                 `cp -a --reflink=never FILE NEW && mv NEW FILE` on a mount there"
            }
        };
        let what = format!("region {name} has the only copy of");
        if usage.count > 0 { Err(usage.refuse(&what, remedy)) } else { Ok(()) }
    };
    let mark = async |closing: bool, removed: bool| {
        let mark = |next: &mut Topology, _| {
            let mine = next.regions.iter_mut().filter(|known| known.name == name);
            mine.for_each(|known| (known.closing, known.removed) = (closing, removed));
            next.caches.retain(|cache| !removed || cache.region != name);
            Ok(())
        };
        topology::change(operator.client, file, mark).await
    };
    let emptied = async || {
        is_needed().await?;
        mark(true, false).await?;
        if operator.shows_progress {
            tell!("its mounts are given {} s to write what they have, and to end", GRACE.as_secs());
        }
        tokio::time::sleep(GRACE).await;
        is_needed().await
    };
    if let Err(failure) = emptied().await {
        mark(false, false).await?;
        return Err(failure);
    }
    mark(false, true).await?;
    let (fate, users) = fate_of(&region.bucket, operator.cluster, &[region]);
    if json {
        say!("{}", json!({ "schema": 1, "region": name, "bucket": region.bucket, "bucket_used_by": users }));
        return Ok(Exit::Done);
    }
    say!("{name} is no region of the cluster any more; {fate}");
    for user in users.iter().filter(|_| region.lost.is_some()) {
        say!("if that bucket is lost, give {user} another: `globalfs region set {user} --bucket-of REGION`");
    }
    Ok(Exit::Done)
}
