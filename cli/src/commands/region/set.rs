//! `globalfs region set`: changes one setting of a region: its learners, cloud, access, bucket, or the bucket's keys.

use std::path::{Path, PathBuf};

use admin::operator::Operator;
use admin::region::set::{self, NewBucket, Switched};
use admin::region::shown;
use admin::revocation;
use clap::{ArgGroup, Args};
use cluster::config::{Access, Cluster, Follow, Region};
use cluster::error::Result;
use cluster::text::counted;
use fs_client::Client;
use fs_client::connect::ClientOptions;
use serde_json::{Value, json};
use setup::rotation::{self, Rotated};

use crate::args::OutputArgs;
use crate::commands::identity::report_uninformed;
use crate::exit::Exit;
use crate::output::{say, tell};

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").args(["access", "bucket", "bucket_of", "follow", "cloud"])))]
#[command(group(ArgGroup::new("any").required(true).multiple(true).args(["access", "bucket", "bucket_of", "keys", "follow", "cloud"])))]
pub struct SetArgs {
    /// The region
    region: String,
    /// The access that the region's mounts have
    #[arg(long, value_parser = super::access_parser())]
    access: Option<Access>,
    /// Give the region replicas of all groups, of no further ones, or of those that it reads
    #[arg(long, value_name = "true|false|auto")]
    follow: Option<Follow>,
    /// The region's cloud, or '' for none. Readers and replicators prefer buckets in the same cloud
    #[arg(long, value_name = "NAME")]
    cloud: Option<String>,
    /// The new bucket, as for `region add`
    #[arg(long, value_name = "URL|TABLE")]
    bucket: Option<String>,
    /// Use this other region's bucket
    #[arg(long, value_name = "REGION")]
    bucket_of: Option<String>,
    /// Give all machines of a cluster of `setup` these keys for the bucket
    #[arg(long, value_name = "FILE", conflicts_with_all = ["access", "bucket_of", "follow", "cloud"])]
    keys: Option<PathBuf>,
    /// Change the bucket even if some files cannot be copied there, and so cannot be read; or accept any endpoint in --keys
    #[arg(long, conflicts_with_all = ["access", "follow", "cloud"])]
    force: bool,
    #[command(flatten)]
    pub output: OutputArgs,
}

/// `file` is the cluster as the local `cluster.toml` describes it, which may be out of date. `operator.cluster` is the
/// same cluster with its current topology.
pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &SetArgs,
) -> Result<Exit> {
    let region = operator.cluster.region(&args.region)?;
    if let Some(follow) = args.follow {
        set::follow(operator, file, region, follow).await?;
        return Ok(show_setting(region, "follow", &json!(follow), args.output.json));
    }
    if let Some(cloud) = &args.cloud {
        set::cloud(operator.client, file, region, cloud).await?;
        return Ok(show_setting(region, "cloud", &json!(cloud), args.output.json));
    }

    match (args.access, &args.keys) {
        (None, Some(keys)) if args.bucket.is_none() => set_keys(operator, region, keys, args).await,
        (Some(access), _) => set_access(operator.client, file, region, access, args.output.json).await,
        (None, _) => set_bucket(operator, file, client_options, region, args).await,
    }
}

fn show_setting(Region { name, .. }: &Region, key: &str, value: &Value, json: bool) -> Exit {
    match json {
        true => say!("{}", json!({ "schema": 1, "region": name, key: value })),
        false => say!("region {name} has {key} = {value}"),
    }
    Exit::Done
}

async fn set_keys(operator: &Operator<'_>, region: &Region, keys: &Path, args: &SetArgs) -> Result<Exit> {
    let rotated = rotation::rotate(operator, region, keys, args.force).await?;
    let Rotated { lacking, sharing, .. } = &rotated;
    let name = &region.name;
    match args.output.json {
        true => {
            say!(
                "{}",
                json!({ "schema": 1, "region": name, "lacking": lacking, "regions_with_old_keys": sharing })
            )
        }
        false => show_rotation(name, &rotated),
    }
    Ok(exit_after(&rotated))
}

// A change of keys is only partly done while machines lack the new keys, or other regions still use the old ones.
fn exit_after(Rotated { lacking, sharing, .. }: &Rotated) -> Exit {
    if lacking.is_empty() && sharing.is_empty() {
        Exit::Done
    } else {
        Exit::Partly
    }
}

fn show_rotation(
    name: &str,
    Rotated {
        lacking,
        sharing,
        is_repetition,
    }: &Rotated,
) {
    match (lacking.is_empty(), sharing.is_empty()) {
        (true, true) if *is_repetition => {
            say!("{name} had these keys already, and all machines use them; only earlier ones can be deleted")
        }
        (true, true) => say!("all machines have the new keys of {name}; the old ones can be deleted"),
        (true, false) => say!("all machines have the new keys of {name}"),
        (false, _) => say!(
            "these machines still lack the new keys of {name}: {}\nthose that have joined fetch them when they next reach a server",
            lacking.join(", ")
        ),
    }
    for other in sharing {
        say!("keep the old keys: region {other} uses them until `globalfs region set {other} --keys FILE`");
    }
}

async fn set_access(client: &Client, file: &Cluster, region: &Region, access: Access, json: bool) -> Result<Exit> {
    set::access(client, file, region, access).await?;
    let name = &region.name;
    let mut uninformed = Vec::new();
    if access == Access::Read {
        uninformed = revocation::await_regions(client, file).await?;
    }
    match (json, access) {
        (true, _) => say!(
            "{}",
            json!({ "schema": 1, "region": name, "access": access, "uninformed": uninformed })
        ),
        (false, Access::Read) => {
            say!("{name} is a read-only mirror; remount its mounts, so that they need no sessions");
            if file.enrolment.is_some() {
                say!("any server that has joined in {name} keeps all keys, and an operator's rights");
            }
        }
        (false, Access::Write) => say!("{name} may write; mounts that began read-only must be remounted"),
    }
    Ok(report_uninformed(&uninformed))
}

async fn set_bucket(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    region: &Region,
    args: &SetArgs,
) -> Result<Exit> {
    // A bucket of `--bucket` is prepared first. `rotated` is set if only its keys change, and the bucket stays.
    let prepared = match &args.bucket {
        Some(bucket) => Some(rotation::prepare_bucket(operator, region, bucket, args.keys.as_deref()).await?),
        None => None,
    };
    let (bucket, rotated) = prepared.unzip();
    let rotated = rotated.flatten();
    let mut exit = rotated.as_ref().map_or(Exit::Done, exit_after);

    let new = NewBucket {
        bucket: bucket.as_deref(),
        bucket_of: args.bucket_of.as_deref(),
        is_forced: args.force,
    };
    let Switched {
        regions: names,
        bucket,
        copied,
        requested,
        fate: old_bucket_fate,
        is_untraceable,
    } = set::bucket(operator, file, client_options, region, &new).await?;
    if is_untraceable {
        tell!(
            "globalfs: no earlier bucket could be told of the change, so a restore with your saved files would bring \
             back the state from before it: save them again now, and destroy the old copies"
        );
        exit = Exit::Partly;
    }
    let name = &region.name;
    if args.output.json {
        say!(
            "{}",
            json!({
                "schema": 1, "region": name, "regions": names, "bucket": bucket, "copied_blobs": copied,
                "requested_blobs": requested, "lacking": rotated.as_ref().map(|rotated| &rotated.lacking),
                "regions_with_old_keys": rotated.as_ref().map(|rotated| &rotated.sharing),
                "ended_promises": operator.progress.ended_promises(),
            })
        );
        return Ok(exit);
    }

    if let Some(rotated) = &rotated {
        show_rotation(name, rotated);
    }
    say!(
        "the bucket of {} is {}; {} copied there",
        names.join(", "),
        shown(&bucket),
        counted(copied, "blob")
    );
    if requested > 0 {
        say!("replicators copy {requested} more: `globalfs data status --wait` returns when that is done");
    }
    // A sentence on whether the old bucket may be deleted. `None` if the bucket has stayed the same.
    if let Some(sentence) = old_bucket_fate {
        say!("{sentence}");
        match file.enrolment {
            Some(_) => say!(
                "save {} again: a restore needs the new bucket",
                setup::recovery::path(file).display()
            ),
            None => {
                say!(
                    "keep a new copy of {} with the key file: a restore needs the new bucket",
                    file.file.display()
                )
            }
        }
    }
    Ok(exit)
}
