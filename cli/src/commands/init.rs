//! `globalfs init`: a new cluster's configuration, authority and certificates.

use std::path::PathBuf;

use admin::init::{self, Layout};
use clap::Args;
use cluster::config::{Follow, template};
use cluster::error::Result;
use serde_json::json;

use crate::args::OutputArgs;
use crate::args::list_item;
use crate::exit::Exit;
use crate::output::{say, tell};

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs init /etc/globalfs
  globalfs init ./cluster --regions us,eu --nodes-per-region 3
  globalfs init ./cluster --listen 10.0.0.1 --listen 10.0.1.1 --listen 10.0.2.1 --port 4400
  globalfs init ./cluster --nodes-per-region 3 --listen '{node}.example.com' --bucket 's3://my-bucket-{region}'

Then check the addresses and buckets in cluster.toml, copy it with tls/ca.crt and each machine's own certificate \
and key to the machines, and tls/content.keys to the nodes. Run `globalfs node` and `globalfs mount` there.

The cluster is the same as that of `globalfs setup`, with history and the backup. Only its machines get their \
certificates from you instead of joining with tokens, so no server needs the authority's key.")]
pub struct InitArgs {
    /// The directory to write to; created if missing
    dir: PathBuf,
    /// The cluster's name
    #[arg(long, default_value = "globalfs")]
    name: String,
    /// Names of the regions, in their order
    #[arg(long, value_delimiter = ',', value_parser = list_item, default_value = "us,eu,ap", value_name = "NAMES")]
    regions: Vec<String>,
    /// Nodes in each region
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=99))]
    nodes_per_region: u16,
    /// A host on which nodes listen; given once for all regions, once for each, or once for each node. {region} and
    /// {node} stand for their names
    #[arg(long, default_value = "127.0.0.1", value_name = "HOST")]
    listen: Vec<String>,
    /// A bucket, as for `region add`; given once for each region, or once with {region} in it
    #[arg(long, value_name = "URL|TABLE")]
    bucket: Vec<String>,
    /// The first node's port; the following nodes of one host count up from it
    #[arg(long, default_value_t = 4400, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Give the regions no learners of other regions' groups: less traffic between regions, slower reads from afar
    #[arg(long)]
    no_follow: bool,
    /// Encrypt the contents of all files, which are then lost without tls/content.keys
    #[arg(long)]
    encrypt: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// Writes the files and prints the next steps.
pub fn run(args: &InitArgs) -> Result<Exit> {
    let plan = init::plan(&Layout {
        name: args.name.clone(),
        regions: args.regions.clone(),
        nodes_per_region: args.nodes_per_region,
        hosts: args.listen.clone(),
        buckets: args.bucket.clone(),
        port: args.port,
        follow: if args.no_follow { Follow::Nothing } else { Follow::Auto },
    })?;
    // `false`: the nodes are not marked for their first start, so each needs `--found` then.
    let cluster = if args.encrypt {
        init::create_encrypted(&args.dir, &plan)?
    } else {
        init::create(&args.dir, &plan, false)?
    };

    if args.encrypt {
        tell!("globalfs: {}", admin::access::keys::warning(&cluster));
    }
    if plan
        .buckets
        .iter()
        .any(|bucket| !bucket.allow_http && bucket.endpoint.iter().any(|url| url.starts_with("http://")))
    {
        tell!("globalfs: nodes and mounts refuse an http:// endpoint: add `allow_http = true` in cluster.toml");
    }

    if args.output.json {
        let nodes: Vec<_> = cluster.nodes.iter().map(|node| &node.name).collect();
        say!(
            "{}",
            json!({ "schema": 1, "config": cluster.file, "tls": cluster.tls, "nodes": nodes })
        );
        return Ok(Exit::Done);
    }

    say!("{}", cluster.file.display());
    say!("certificates are in {}; keep ca.key secret", cluster.tls.display());
    if !plan.is_on_one_machine() && plan.buckets.is_empty() {
        say!("before mounting, edit cluster.toml to give each region a bucket that all machines can reach, such as");
        say!("  bucket = {}", template::EXAMPLE_S3);
    }

    let single = cluster
        .groups
        .iter()
        .filter(|group| group.voters.len() == 1)
        .map(|group| group.name.as_str());
    let single = single.collect::<Vec<_>>().join(", ");
    if !single.is_empty() {
        say!(
            "these groups have a single voter, and stop if its node fails: {single}; --nodes-per-region 3 gives them \
             three"
        );
    }

    say!(
        "give every node {}, and keep a copy away from them and the buckets: the backup is lost without it",
        cluster.key_file().display()
    );
    let name = &cluster.nodes[0].name;
    say!(
        "next, the first time on each machine: globalfs node --config {} --name {name} --found",
        cluster.file.display()
    );
    say!(
        "once the nodes run: globalfs place apply --config {}",
        cluster.file.display()
    );
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use cluster::config::Cluster;
    use cluster::error::ErrorKind;
    use datastore::BucketConfig;

    use super::*;
    use crate::find;

    fn init(dir: &Path, options: &[&str]) -> Result<Cluster> {
        let command = InitArgs::augment_args(clap::Command::new("init"));
        let matches = command.get_matches_from([&["init", dir.to_str().unwrap(), "--regions=us,eu"], options].concat());
        run(&clap::FromArgMatches::from_arg_matches(&matches).unwrap())?;
        Cluster::load(&dir.join(find::FILE_NAME))
    }

    #[test]
    fn hosts_and_buckets_are_listed_or_follow_a_pattern() {
        let folder = tempfile::tempdir().unwrap();
        let addresses = |cluster: &Cluster| {
            cluster
                .nodes
                .iter()
                .map(|node| node.address.clone())
                .collect::<Vec<_>>()
        };
        let bucket = r#"--bucket={ url = "s3://b", endpoint = "https://{region}.test", path_style = false }"#;
        let cluster = init(
            &folder.path().join("a"),
            &["--nodes-per-region=2", "--listen={node}.test", bucket],
        )
        .unwrap();
        assert_eq!(
            addresses(&cluster),
            ["us-1.test:4400", "us-2.test:4400", "eu-1.test:4400", "eu-2.test:4400"]
        );
        let (endpoint, path_style) = (Some("https://eu.test".into()), Some(false));
        assert_eq!(
            cluster.regions[1].bucket,
            BucketConfig {
                endpoint,
                path_style,
                ..BucketConfig::new("s3://b")
            }
        );

        let listed = [
            "--listen=a",
            "--listen=b",
            "--listen=b",
            "--listen=c",
            "--bucket=/x",
            "--bucket=/y\"z",
        ];
        let cluster = init(
            &folder.path().join("b"),
            &[&["--nodes-per-region=2"], &listed[..]].concat(),
        )
        .unwrap();
        assert_eq!(addresses(&cluster), ["a:4400", "b:4400", "b:4401", "c:4400"]);
        assert_eq!(cluster.regions[1].bucket.url, "/y\"z");

        for wrong in [&listed[..3], &["--bucket=s3://same"], &["--bucket={ {region}"]] {
            assert_eq!(
                init(&folder.path().join("c"), wrong).unwrap_err().kind,
                ErrorKind::InvalidInput
            );
            assert!(!folder.path().join("c").exists());
        }
    }
}
