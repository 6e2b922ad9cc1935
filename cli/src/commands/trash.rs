//! `globalfs trash`: lists what was removed or replaced within the *window* of history, the recent time of which every
//! second is kept. All of that can be restored.

use std::path::PathBuf;

use admin::history::changes::{self, Trashed};
use clap::{Args, Subcommand};
use cluster::error::Result;
use cluster::text::escaped;
use fs_client::FileKind;
use fs_client::bookmark::{format_time, parse_time};
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::history::Common;
use super::subvolume::run_as_anybody_at;
use super::watch::type_name;
use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{Table, tell};
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs trash list /mnt/globalfs/eu --since 2h

The trash is the window of history: see `globalfs history on`.")]
pub struct TrashArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List what was removed or replaced, the newest first
    #[command(after_help = "Examples:
  globalfs trash list /mnt/globalfs/eu --since 2h
  globalfs restore /mnt/globalfs/eu/app --at 2027-01-05T11:59:00Z      with the time that it shows")]
    List {
        /// A path in a mount, or an absolute path in the volume; it need not exist any more
        path: PathBuf,
        /// Only the part of the window since this time or age
        #[arg(long, value_name = "TIME", value_parser = parse_time)]
        since: Option<u32>,
    },
}

/// Prints the trash.
pub fn run(globals: &Globals, args: &TrashArgs) -> Result<Exit> {
    let Action::List { path, since } = &args.action;
    // Connects, also as a tenant, and prints either the JSON or the text that the closure returns.
    run_as_anybody_at(globals, &args.common, path, async |client, cluster, path| {
        let (all, silent) = changes::trash(client, cluster, path, *since, &on_terminal(!args.common.json)).await?;
        for group in &silent {
            tell!(
                "globalfs: group {group} did not answer: what was removed there is not listed, and what was moved there may be"
            );
        }
        let text = if all.is_empty() && !silent.is_empty() {
            "no removal is known\n".into()
        } else {
            table(&all)
        };
        Ok((
            json!({ "trash": all.iter().map(as_json).collect::<Vec<_>>(), "unreachable_groups": silent }),
            text,
        ))
    })
}

// The time to pass to `restore --at`: the last second at whose beginning the file or tree was whole.
fn time(one: &Trashed) -> String {
    format_time(i64::from(one.second) * 1_000_000_000)
}

fn as_json(one: &Trashed) -> Value {
    json!({
        "path": format!("/{}", escaped(&one.path)), "type": type_name(one.file_kind), "restore_at": time(one),
        "entries": one.entries, "bytes": one.bytes,
    })
}

fn table(all: &[Trashed]) -> String {
    if all.is_empty() {
        return "nothing was removed\n".into();
    }
    let mut table = Table::new(["RESTORE --at", "ENTRIES", "SIZE", "PATH"]).right(&[1, 2]);
    for one in all {
        let path = format!(
            "/{}{}",
            escaped(&one.path),
            if one.file_kind == FileKind::Directory { "/" } else { "" }
        );
        table.row(vec![
            time(one),
            one.entries.to_string(),
            HumanBytes(one.bytes).to_string(),
            path,
        ]);
    }
    table.render()
}
