//! `globalfs region set`.

use admin::operator::Operator;
use admin::region::set::{self, NewBucket, Switched};
use admin::region::shown;
use clap::{ArgGroup, Args};
use cluster::config::{Access, Cluster, Region};
use cluster::error::Result;
use fs_client::Client;
use fs_client::connect::ClientOptions;
use serde_json::json;

use crate::exit::Exit;
use crate::output::say;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).args(["access", "bucket", "bucket_of"])))]
pub struct SetArgs {
    /// The region
    region: String,
    /// The access that the region's mounts have
    #[arg(long, value_parser = super::access_parser())]
    access: Option<Access>,
    /// The new bucket, as for `region add`
    #[arg(long, value_name = "URL|TABLE")]
    bucket: Option<String>,
    /// Use this other region's bucket
    #[arg(long, value_name = "REGION")]
    bucket_of: Option<String>,
    /// Change the bucket even if some files cannot be copied there, and so cannot be read
    #[arg(long, conflicts_with = "access")]
    force: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    pub json: bool,
}

pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    args: &SetArgs,
) -> Result<Exit> {
    let region = operator.cluster.region(&args.region)?;
    match args.access {
        Some(access) => set_access(operator.client, file, region, access, args.json).await,
        None => set_bucket(operator, file, client_options, region, args).await,
    }
}

async fn set_access(client: &Client, file: &Cluster, region: &Region, access: Access, json: bool) -> Result<Exit> {
    set::access(client, file, region, access).await?;
    let name = &region.name;
    match (json, access) {
        (true, _) => say!("{}", json!({ "schema": 1, "region": name, "access": access })),
        (false, Access::Read) => {
            say!("{name} is a read-only mirror; remount its mounts, so that they need no sessions")
        }
        (false, Access::Write) => say!("{name} may write; mounts that began read-only must be remounted"),
    }
    Ok(Exit::Done)
}

async fn set_bucket(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    region: &Region,
    args: &SetArgs,
) -> Result<Exit> {
    let new = NewBucket { bucket: args.bucket.as_deref(), bucket_of: args.bucket_of.as_deref(), is_forced: args.force };
    let Switched { regions: names, bucket, copied, requested, fate } =
        set::bucket(operator, file, client_options, region, &new).await?;
    let name = &region.name;
    if args.json {
        say!(
            "{}",
            json!({
                "schema": 1, "region": name, "regions": names, "bucket": bucket, "copied_blobs": copied,
                "requested_blobs": requested,
            })
        );
        return Ok(Exit::Done);
    }
    say!("the bucket of {} is {}; {} blobs were copied there", names.join(", "), shown(&bucket), copied);
    if requested > 0 {
        say!("replicators copy {requested} more: `globalfs data status --wait` returns when that is done");
    }
    if let Some(fate) = fate {
        say!("{fate}");
        say!("keep a new copy of {} with the key file: a restore needs the new bucket", file.file.display());
        say!(
            "mounts that are cut off or of an older release still write to the old bucket: remount them, then repeat \
             this command"
        );
    }
    Ok(Exit::Done)
}
