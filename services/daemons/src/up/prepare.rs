//! Creates or loads the embedded cluster, and checks that it can start.

use std::fs;

use admin::init;
use anyhow::Context;
use cluster::config::template::Plan;
use cluster::config::{Cluster, Follow};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::BucketConfig;
use fs_client::connect;
use fs_fuse::mounts;
use net::wan::{self, Matrix};

use super::UpPlan;
use crate::supervise::layout::Layout;

const REGIONS_DEFAULT: &str = "us,eu,ap";

/// Loads the cluster of the data directory, or creates one.
pub fn cluster(layout: &Layout, plan: &UpPlan) -> Result<Cluster> {
    let file = layout.config();
    init::finish(&layout.data)?;
    if !file.exists() {
        let regions = plan
            .regions
            .clone()
            .unwrap_or_else(|| REGIONS_DEFAULT.split(',').map(str::to_owned).collect());
        if let Some(wanted) = plan.wan.as_deref() {
            matrix(wanted, &regions)?;
        }
        let template = init::plan_of_one_machine(&regions, plan.nodes_per_region.unwrap_or(1))?;
        let follow = if plan.no_follow { Follow::Nothing } else { Follow::Auto };
        // `true` marks the nodes for their first start. Otherwise their empty disks would count as lost ones.
        return init::create(&layout.data, &Plan { follow, ..template }, true);
    }
    let mut cluster = Cluster::load(&file)?;
    // The bucket of a region that `region add` has made is only in the topology.
    let added = cluster.clone().with_saved_topology();
    for region in cluster
        .regions
        .iter_mut()
        .filter(|region| region.bucket.url == BucketConfig::UNCHOSEN)
    {
        if let Ok(added) = added.region(&region.name) {
            *region = added.clone();
        }
    }
    let known = cluster.region_names();
    let conflict = |option: &str, has: String| {
        let problem = format!(
            "{} has {has}; {option} is for new clusters: choose another --data",
            file.display()
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    };
    if plan.regions.as_ref().is_some_and(|regions| *regions != known) {
        return conflict("--regions", format!("the regions {}", known.join(",")));
    }
    let per_region = |name: &String| cluster.nodes.iter().filter(|node| node.region == *name).count();
    if plan
        .nodes_per_region
        .is_some_and(|wanted| known.iter().any(|name| per_region(name) != usize::from(wanted)))
    {
        return conflict("--nodes-per-region", format!("{} nodes", cluster.nodes.len()));
    }
    if plan.no_follow
        && added
            .regions
            .iter()
            .any(|region| region.follow != Some(Follow::Nothing))
    {
        return conflict("--no-follow", "regions without `follow = false`".into());
    }
    Ok(cluster)
}

/// The distances that `--wan` asks for.
fn matrix(wanted: &str, regions: &[String]) -> Result<Matrix> {
    let matrix = match wanted {
        "none" => Matrix::flat(regions),
        name => Matrix::load(name, regions),
    };
    matrix.or_kind_with(ErrorKind::InvalidInput, || "--wan")
}

/// Writes the description of the emulated network: a new one, or the old one with its cut links restored.
pub fn emulate(cluster: &Cluster, wanted: Option<&str>, progress: &Progress) -> Result {
    let Some(file) = &cluster.wan else {
        return match wanted {
            None | Some("none") => Ok(()),
            Some(_) => Err(Failure::new(
                ErrorKind::Config,
                format!("{}: --wan needs a [wan] section", cluster.file.display()),
            )),
        };
    };
    let regions = cluster.region_names();
    let mut matrix = match wanted {
        Some(name) => matrix(name, &regions)?,
        None if file.exists() => wan::read_file(file).or_kind_with(ErrorKind::Config, || "emulated network")?,
        None => matrix("none", &regions)?,
    };
    matrix.include(&regions).or_kind(ErrorKind::Config)?;
    if wanted.is_none() && !matrix.cuts().is_empty() {
        progress.warn(format!("restoring the links that were cut: {:?}", matrix.cuts()));
        matrix.heal();
    }
    wan::write_file(file, &matrix).or_kind(ErrorKind::Config)
}

/// Checks FUSE, buckets, certificates and mount points before any child starts.
pub async fn check(layout: &Layout, cluster: &Cluster) -> Result {
    if let Err(error) = fs::OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        let exit = if error.kind() == std::io::ErrorKind::PermissionDenied {
            ErrorKind::NotPermitted
        } else {
            ErrorKind::Unavailable
        };
        return Err(anyhow::Error::from(error).context("cannot open /dev/fuse, which mounts need")).or_kind(exit);
    }
    for region in &cluster.regions {
        connect::open_bucket(cluster, region).await?;
        cluster.identity(net::Role::Client, &region.name)?;
        let point = layout.mount_point(&region.name);
        if let Some(entry) = mounts::mounted_at(&point)? {
            let problem = format!(
                "mount point {}: {} is mounted there already",
                point.display(),
                entry.fs_type
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        fs::create_dir_all(&point).with_context(|| format!("mount point {}", point.display()))?;
        if !mounts::is_empty(&point).with_context(|| format!("mount point {}", point.display()))? {
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("mount point {} is not empty", point.display()),
            ));
        }
    }
    for node in &cluster.nodes {
        cluster.identity(net::Role::Node, &node.name)?;
    }
    Ok(())
}
