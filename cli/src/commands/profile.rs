//! `globalfs profile`: which operations, paths and processes cost a mount's time, live or from an access log.

use std::fs::File;
use std::io::{BufReader, IsTerminal};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use admin::profile::{Cost, Profile};
use anyhow::Context;
use clap::Args;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use daemons::mount::observe;
use fs_client::activity::{ACCESSES_ATTRIBUTE, ATTRIBUTE_BYTES_MAX};
use fs_fuse::mounts;
use indicatif::{HumanBytes, ProgressBar};
use serde_json::json;

use crate::exit::Exit;
use crate::output::{CLEAR, Table, say, say_all};

const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs profile /mnt/globalfs                         live, until Ctrl-C
  globalfs profile /mnt/globalfs --for 30s --depth 2     by the first two components of each path
  globalfs profile --log /var/log/globalfs-access.log    the log of a mount with -o access_log=FILE

Times are from the kernel's request to the mount's reply. Requests that the kernel answers from its own caches are \
not counted. Only root and the mount's owner may watch it.")]
pub struct ProfileArgs {
    /// A mount point, or any path in the mount
    #[arg(required_unless_present = "log")]
    mount: Option<PathBuf>,
    /// Read this access log instead; - is the standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["mount", "time"])]
    log: Option<PathBuf>,
    /// Stop after this time
    #[arg(long = "for", value_name = "TIME")]
    time: Option<TimeSpan>,
    /// Group paths by their first N components
    #[arg(long, value_name = "N")]
    depth: Option<usize>,
    /// Rows in each table
    #[arg(long, value_name = "N", default_value_t = 10)]
    rows: usize,
    /// Print one JSON object at the end
    #[arg(long)]
    json: bool,
}

/// Reads the log, or watches the mount.
pub fn run(args: &ProfileArgs) -> Result<Exit> {
    let mut profile = Profile::default();
    match (&args.log, &args.mount) {
        (Some(log), _) => read_log(&mut profile, log, args)
            .or_kind_with(ErrorKind::InvalidInput, || format!("--log {}", log.display()))?,
        (None, path) => {
            process::runtime()?.block_on(watch(&mut profile, path.as_deref().unwrap_or(Path::new(".")), args))?
        }
    }

    if args.json {
        let [operations, paths, processes] = profile.costliest(args.rows);
        let Profile {
            missed,
            pauses,
            unreadable,
            ..
        } = profile;
        let document = json!({
            "schema": 1, "operations": operations, "paths": paths, "processes": processes,
            "missed": missed, "pauses": pauses, "unreadable": unreadable,
        });
        say!("{document}");
    } else {
        say_all(&render(&profile, args.rows));
    }
    Ok(Exit::Done)
}

fn read_log(profile: &mut Profile, log: &Path, args: &ProfileArgs) -> anyhow::Result<()> {
    if log == Path::new("-") {
        profile.add_lines(std::io::stdin().lock(), args.depth)?;
    } else {
        let file = File::open(log)?;
        let bar = if args.json {
            ProgressBar::hidden()
        } else {
            ProgressBar::new(file.metadata()?.len())
        };
        profile.add_lines(BufReader::new(bar.wrap_read(file)), args.depth)?;
        bar.finish_and_clear();
    }
    profile.check_log()
}

// Polls the mount for its latest requests, which it supplies as the value of an extended attribute.
async fn watch(profile: &mut Profile, path: &Path, args: &ProfileArgs) -> Result {
    let entry = mounts::holding(path)?;
    let point = entry
        .ok_or_else(|| {
            Failure::new(
                ErrorKind::InvalidInput,
                format!("{} is not in a GlobalFS mount", path.display()),
            )
        })?
        .point;

    // `after` is the mount's position at the end of the previous answer, and is appended to the attribute's name.
    let (mut signals, mut after) = (process::signals()?, String::new());
    let (began, mut drawn, is_live) = (
        Instant::now(),
        Instant::now(),
        !args.json && std::io::stdout().is_terminal(),
    );
    let mut asked = began;
    loop {
        let is_last = signals.try_recv().is_ok() || args.time.is_some_and(|time| began.elapsed() >= time.0);
        let value = observe::attribute(&point, &format!("{ACCESSES_ATTRIBUTE}{after}"))
            .with_context(|| point.display().to_string())?;
        let since_last_poll = std::mem::replace(&mut asked, Instant::now()).elapsed();
        after = profile.add_batch(&value, since_last_poll, args.depth)?;

        if is_live && (is_last || drawn.elapsed() >= REDRAW_INTERVAL) {
            say_all(&format!(
                "{CLEAR}{}",
                if is_last {
                    String::new()
                } else {
                    render(profile, args.rows)
                }
            ));
            drawn = Instant::now();
        }
        if is_last {
            return Ok(());
        }

        // After a large answer more requests may be waiting, so the next poll follows at once.
        if value.len() < ATTRIBUTE_BYTES_MAX / 2 {
            tokio::time::sleep(observe::POLL_INTERVAL).await;
        }
    }
}

fn render(profile: &Profile, rows: usize) -> String {
    let ms = |seconds: f64| format!("{:.3}", seconds * 1e3);
    let table = |(title, costs): (&str, Vec<Cost>)| {
        let mut table = Table::new([
            "total ms",
            "requests",
            "mean ms",
            "longest ms",
            "bytes",
            "errors",
            title,
        ])
        .right(&[0, 1, 2, 3, 4, 5]);
        for Cost {
            name,
            count,
            seconds,
            seconds_max,
            bytes,
            errors,
        } in costs
        {
            let (mean, bytes) = (ms(seconds / count as f64), HumanBytes(bytes).to_string());
            table.row(vec![
                ms(seconds),
                count.to_string(),
                mean,
                ms(seconds_max),
                bytes,
                errors.to_string(),
                plain(&name),
            ]);
        }
        table.render()
    };

    let tables: Vec<String> = ["operation", "path", "process"]
        .into_iter()
        .zip(profile.costliest(rows))
        .map(table)
        .collect();
    let mut text = tables.join("\n");
    for (count, what) in [
        (profile.missed, "requests came too fast to be counted"),
        (
            profile.pauses,
            "times this command was paused, and requests were not counted",
        ),
        (profile.unreadable, "lines are not access records"),
    ] {
        text.extend((count > 0).then(|| format!("\n{count} {what}\n")));
    }

    if let Some(seconds) = profile.far_change_seconds() {
        text.push_str(&format!(
            "\nCreating, renaming or removing a name takes {:.0} ms, as if the directory lived in another region. \
             `globalfs explain PATH` shows where it lives.\nIf it is far, move it here with `globalfs place set`, or \
             mount with `-o durability=fsync`, under which such calls need not wait.\n",
            seconds * 1e3
        ));
    }
    text
}
