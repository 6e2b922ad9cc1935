//! `globalfs watch`: prints the changes of a tree in order (its *feed*). `snapshot diff` prints its changes alike.
//!
//! The feed comes in *batches*, each from one consistent state to the next. A *cursor* is a position in it. The cursor
//! file is saved only after its batch has been printed, so a restart may repeat changes but never skips any.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::text::escaped;
use cluster::units::TimeSpan;
use fs_client::connect::{ClientOptions, path_failure};
use fs_client::{Change, ChangeBatch, ChangeKind, Client, Cursor, Errno, Error, ErrorClass, FileKind};
use serde_json::{Value, json};

use crate::args::Globals;
use crate::exit::Exit;
use crate::output::{is_read, say_all, tell};
use crate::target::Target;
use crate::tool;

/// The pause before a feed that has failed is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs watch /mnt/globalfs/eu/app
  globalfs watch /mnt/globalfs/incoming --cursor incoming.cursor --json-lines

It reports what any mount in any region changes, and needs history. Exit code 9 if the cursor has left its window.")]
pub struct WatchArgs {
    /// A file or directory in a mount, or an absolute path in the volume
    path: PathBuf,
    /// Continue from the cursor in this file if it exists, and keep it up to date
    #[arg(long, value_name = "FILE")]
    cursor: Option<PathBuf>,
    /// Continue from this cursor, which --json-lines has printed
    #[arg(long, value_name = "CURSOR", conflicts_with = "cursor")]
    after: Option<Cursor>,
    /// Print one JSON object per change, and one at the end of each batch
    #[arg(long)]
    json_lines: bool,
    /// How long to wait for nodes before saying so
    #[arg(long, value_name = "TIME", default_value = "30s")]
    deadline: TimeSpan,
}

/// Prints changes until a signal arrives.
pub fn run(globals: &Globals, args: &WatchArgs) -> Result<Exit> {
    let cursor = args.cursor.as_deref().map(load).transpose()?.flatten().or(args.after);
    let target = Target::find(globals, &args.path)?;
    let options = ClientOptions::read_only(&target.cluster, target.region.as_deref(), args.deadline.0)?;
    process::runtime()?.block_on(tool::with_any_client(&target.cluster, &options, async |client| {
        let mut signals = process::signals()?;
        // Waits until this client's replica has the path, which the mount may just have created.
        target.await_seen(client).await;
        // Refuses `link/`, because symbolic links are not followed in a path of the volume.
        if let Ok(found) = client.stat(&target.path).await {
            admin::history::clone::check_slash(&target.as_meant, &found)?;
        }

        // Printing a batch and saving its cursor do not yield, so no signal comes between them.
        tokio::select! {
            ended = follow(client, &target.path, cursor, args) => ended,
            _ = signals.recv() => Ok(Exit::Done),
        }
    }))
}

async fn follow(client: &Client, path: &str, cursor: Option<Cursor>, args: &WatchArgs) -> Result<Exit> {
    let mut feed = client.watch(path, cursor).await.map_err(|error| explain(path, error))?;
    let save = |cursor: Cursor| args.cursor.as_deref().map_or(Ok(()), |file| save(file, cursor));
    save(feed.cursor())?;
    tell!("watching {}", escaped(path.as_bytes()));

    loop {
        match feed.next().await {
            Ok(batch) => {
                say_all(&if args.json_lines {
                    json_lines(&batch)
                } else {
                    lines(&batch.changes)
                });
                if !is_read() {
                    return Ok(Exit::Done);
                }
                save(batch.cursor)?;
            }
            Err(error) if !matches!(error, Error::Posix(_)) && error.class() == ErrorClass::Retry => {
                tell!("globalfs: the feed waits: {error}");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Err(error) => return Err(explain(path, error)),
        }
    }
}

// Turns the error numbers of a feed into messages.
fn explain(path: &str, error: Error) -> Failure {
    let (kind, problem) = match error {
        Error::Posix(Errno::EOPNOTSUPP) => (ErrorKind::Conflict, "the feed needs history: run `globalfs history on`"),
        Error::Posix(Errno::EINVAL) => (ErrorKind::InvalidInput, "the cursor is from another path or cluster"),
        Error::Posix(Errno::ESTALE) => (
            ErrorKind::Conflict,
            "the cursor has left the window of history, so changes would be missed: watch without it, and scan the tree",
        ),
        error => return path_failure(path, error),
    };
    Failure::new(kind, format!("{path}: {problem}"))
}

// Reads a cursor file. `None` if it is missing or empty.
fn load(file: &Path) -> Result<Option<Cursor>> {
    let about = || format!("cursor file {}", file.display());
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        // As `mktemp` leaves it.
        Ok(text) if text.is_empty() => Ok(None),
        text => text
            .or_kind_with(ErrorKind::InvalidInput, about)?
            .parse()
            .map(Some)
            .or_kind_with(ErrorKind::InvalidInput, about),
    }
}

// Replaces the cursor file atomically.
fn save(file: &Path, cursor: Cursor) -> Result {
    let mut unfinished = file.as_os_str().to_owned();
    unfinished.push(".new");
    std::path::absolute(file)
        .and_then(|file| net::replace_file(&file, unfinished.as_ref(), format!("{cursor}\n").as_bytes(), None))
        .or_kind_with(ErrorKind::Other, || format!("cursor file {}", file.display()))
}

// One line for each change, with the cursor that resumes after it, and a last line for the batch unless it is empty.
fn json_lines(batch: &ChangeBatch) -> String {
    let mut text = String::new();
    for (at, change) in batch.changes.iter().enumerate() {
        let mut object = as_json(change);
        object["cursor"] = batch.cursor_after(at + 1).to_string().into();
        text += &format!("{object}\n");
    }
    if !text.is_empty() {
        let end = json!({ "change": "batch", "cursor": batch.cursor.to_string(), "token": batch.token.to_string() });
        text += &format!("{end}\n");
    }
    text
}

/// One line for each change.
pub fn lines(changes: &[Change]) -> String {
    let line = |change: &Change| {
        let slash = if change.file_kind == FileKind::Directory {
            "/"
        } else {
            ""
        };
        let from = match &change.kind {
            ChangeKind::Renamed { from } => format!("{}{slash} -> ", shown(from)),
            _ => String::new(),
        };
        format!("{:<10}  {from}{}{slash}\n", word(&change.kind), shown(&change.path))
    };
    changes.iter().map(line).collect()
}

/// A change for programs.
pub fn as_json(change: &Change) -> Value {
    let mut object =
        json!({ "change": word(&change.kind), "path": shown(&change.path), "type": type_name(change.file_kind) });
    if let ChangeKind::Renamed { from } = &change.kind {
        object["from"] = shown(from).into();
    }
    object
}

/// The type of a file, for programs.
pub fn type_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        _ => "special",
    }
}

// Formats a change's path, which is relative to the watched path and is empty for that itself.
fn shown(path: &[u8]) -> String {
    if path.is_empty() { ".".into() } else { escaped(path) }
}

fn word(kind: &ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Removed => "removed",
        ChangeKind::Renamed { .. } => "renamed",
        ChangeKind::Created => "created",
        ChangeKind::Content => "content",
        _ => "attributes",
    }
}
