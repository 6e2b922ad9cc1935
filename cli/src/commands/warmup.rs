//! `globalfs warmup`: loads files into a mount's cache or its region's cache nodes, checks them there, or evicts them.

use std::path::PathBuf;

use admin::warmup::{self, Report};
use clap::Args;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::counted;
use datastore::Warm;
use indicatif::HumanBytes;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::progress::on_terminal;

/// Problems that the text shows.
const PROBLEMS_SHOWN: usize = 10;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs warmup /mnt/globalfs/datasets/imagenet
  globalfs warmup /mnt/globalfs/models/*.safetensors --check
  find /mnt/globalfs/logs -mtime +30 -type f | globalfs warmup --from-list - --evict

The mount uses its region's cache nodes if there are any, else its own disk cache. After loading, the command checks \
again, because a cache that is too small evicts the files that were loaded first. Exit code 6 if not everything is \
cached then, or something could not be done; 5 if --check finds that not everything is.")]
pub struct WarmupArgs {
    /// Files and directories in a mount
    #[arg(required_unless_present = "from_list")]
    paths: Vec<PathBuf>,
    /// Read additional paths from this file, one per line; - is the standard input
    #[arg(long, value_name = "FILE")]
    from_list: Option<PathBuf>,
    /// Only report how much is cached
    #[arg(long)]
    check: bool,
    /// Remove the files' blobs from the cache
    #[arg(long, conflicts_with = "check")]
    evict: bool,
    /// Number of files to process in parallel
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    #[command(flatten)]
    output: OutputArgs,
}

/// Walks the paths and acts on their files.
pub fn run(args: &WarmupArgs) -> Result<Exit> {
    let mut paths = args.paths.clone();
    if let Some(list) = &args.from_list {
        paths.append(
            &mut warmup::read_list(list)
                .or_kind_with(ErrorKind::InvalidInput, || format!("--from-list {}", list.display()))?,
        );
    }
    let action = if args.evict {
        Warm::Evict
    } else if args.check {
        Warm::Check
    } else {
        Warm::Load
    };

    // With `--evict`, `cached` counts the evicted bytes.
    let Report {
        files,
        bytes,
        cached,
        problems,
    } = warmup::run(&paths, action, args.threads, &on_terminal(!args.output.json))?;
    if args.output.json {
        let key = if args.evict { "evicted_bytes" } else { "cached_bytes" };
        say!(
            "{}",
            json!({ "schema": 1, "files": files, "bytes": bytes, key: cached, "problems": problems })
        );
    } else {
        let share = if bytes == 0 {
            100
        } else {
            u128::from(cached) * 100 / u128::from(bytes)
        };
        let verb = if args.evict { "were evicted" } else { "are cached" };
        say!(
            "{} of {} in {} {verb} ({share} %)",
            HumanBytes(cached),
            HumanBytes(bytes),
            counted(files, "file")
        );
        for problem in problems.iter().take(PROBLEMS_SHOWN) {
            tell!("globalfs: {problem}");
        }
    }

    match action {
        _ if !problems.is_empty() => Ok(Exit::Partly),
        Warm::Load if cached < bytes => Err(Failure::new(
            ErrorKind::Incomplete,
            "the cache is too small for these files, and has already evicted some of them",
        )),
        Warm::Check if cached < bytes => Ok(Exit::Problems),
        Warm::Load | Warm::Check | Warm::Evict => Ok(Exit::Done),
    }
}
