//! `globalfs profile`: which operations, paths and processes cost a mount's time, live or from an access log.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::text::plain;
use cluster::units::TimeSpan;
use fs_client::activity::{ACCESSES_ATTRIBUTE, ATTRIBUTE_BYTES_MAX, Access, WATCH_LASTS};
use fs_fuse::mounts;
use indicatif::{HumanBytes, ProgressBar};
use serde::Serialize;
use serde_json::json;

use super::{observe, service};
use crate::exit::Exit;
use crate::output::{CLEAR, Table, say, say_all};

/// Further paths or processes are counted together.
const KEYS_MAX: usize = 200_000;
const REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs profile /mnt/globalfs                         live, until Ctrl-C
  globalfs profile /mnt/globalfs --for 30s --depth 2     by the first two names of each path
  globalfs profile --log /var/log/globalfs-access.log    what a mount with -o access_log=FILE has written

Times are from the kernel's request to the mount's reply. What the kernel answers from its own caches is not counted. \
Only root and the mount's owner may watch it.")]
pub struct ProfileArgs {
    /// A mount point, or any path in the mount
    #[arg(required_unless_present = "log")]
    mount: Option<PathBuf>,
    /// Read this access log instead; - is the standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["mount", "time"])]
    log: Option<PathBuf>,
    /// End after so long
    #[arg(long = "for", value_name = "TIME")]
    time: Option<TimeSpan>,
    /// Count paths by their first N names
    #[arg(long, value_name = "N")]
    depth: Option<usize>,
    /// Rows in each table
    #[arg(long, value_name = "N", default_value_t = 10)]
    rows: usize,
    /// Print one JSON object at the end
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Default, Serialize)]
struct Cost {
    name: String,
    count: u64,
    seconds: f64,
    seconds_max: f64,
    bytes: u64,
    errors: u64,
}

#[derive(Default)]
struct Profile {
    /// By operation, path and process.
    costs: [BTreeMap<String, Cost>; 3],
    last_number: Option<u64>,
    /// Accesses that the mount dropped before they were read.
    missed: u64,
    /// How often this command stood still for so long that the mount stopped recording.
    pauses: u64,
    /// Lines that are no accesses.
    unreadable: u64,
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
        let Profile { missed, pauses, unreadable, .. } = profile;
        let document = json!({
            "schema": 1, "operations": operations, "paths": paths, "processes": processes,
            "missed": missed, "pauses": pauses, "unreadable": unreadable,
        });
        say!("{document}");
    } else {
        say_all(&profile.render(args.rows));
    }
    Ok(Exit::Done)
}

fn read_log(profile: &mut Profile, log: &Path, args: &ProfileArgs) -> anyhow::Result<()> {
    if log == Path::new("-") {
        profile.add_lines(std::io::stdin().lock(), args.depth)?;
    } else {
        let file = File::open(log)?;
        let bar = if args.json { ProgressBar::hidden() } else { ProgressBar::new(file.metadata()?.len()) };
        profile.add_lines(BufReader::new(bar.wrap_read(file)), args.depth)?;
        bar.finish_and_clear();
    }
    let problem = "no line of it is an access: it must be uncompressed UTF-8, as a mount with access_log= writes it";
    anyhow::ensure!(profile.last_number.is_some() || profile.unreadable == 0, problem);
    Ok(())
}

async fn watch(profile: &mut Profile, path: &Path, args: &ProfileArgs) -> Result {
    let entry = mounts::holding(path)?;
    let point = entry
        .ok_or_else(|| Failure::new(ErrorKind::InvalidInput, format!("{} is in no mount of GlobalFS", path.display())))?
        .point;
    let (mut signals, mut after) = (service::signals()?, String::new());
    let (began, mut drawn, is_live) = (Instant::now(), Instant::now(), !args.json && std::io::stdout().is_terminal());
    let mut asked = began;
    loop {
        let is_last = signals.try_recv().is_ok() || args.time.is_some_and(|time| began.elapsed() >= time.0);
        let value = observe::attribute(&point, &format!("{ACCESSES_ATTRIBUTE}{after}"))
            .with_context(|| point.display().to_string())?;
        profile.pauses += u64::from(std::mem::replace(&mut asked, Instant::now()).elapsed() > WATCH_LASTS);
        let (number, lines) = value.split_at(value.iter().position(|byte| *byte == b'\n').unwrap_or(0));
        after = String::from_utf8_lossy(number).into_owned();
        profile.add_lines(lines, args.depth)?;
        if is_live && (is_last || drawn.elapsed() >= REDRAW_INTERVAL) {
            say_all(&format!("{CLEAR}{}", if is_last { String::new() } else { profile.render(args.rows) }));
            drawn = Instant::now();
        }
        if is_last {
            return Ok(());
        }
        if value.len() < ATTRIBUTE_BYTES_MAX / 2 {
            tokio::time::sleep(observe::POLL_INTERVAL).await;
        }
    }
}

impl Profile {
    fn add_lines(&mut self, mut lines: impl BufRead, depth: Option<usize>) -> anyhow::Result<()> {
        let mut line = Vec::new();
        while (&mut lines).take(ATTRIBUTE_BYTES_MAX as u64).read_until(b'\n', &mut line)? > 0 {
            let text = line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&line).trim_ascii();
            match serde_json::from_slice(text) {
                Ok(access) => self.add(&access, depth),
                Err(_) => self.unreadable += u64::from(!text.is_empty()),
            }
            line.clear();
        }
        Ok(())
    }

    fn add(&mut self, access: &Access, depth: Option<usize>) {
        // A new mount begins at 1 again.
        let gap = self
            .last_number
            .replace(access.number)
            .map_or(0, |last| access.number.saturating_sub(last).saturating_sub(1));
        self.missed = self.missed.saturating_add(gap);
        let end = depth
            .and_then(|depth| access.path.match_indices('/').nth(depth))
            .map_or(access.path.len(), |(at, _)| at.max(1));
        let process = if access.process.is_empty() { "(kernel)" } else { &access.process };
        for (costs, key) in self.costs.iter_mut().zip([access.op.as_str(), &access.path[..end], process]) {
            let key = if costs.len() < KEYS_MAX || costs.contains_key(key) { key } else { "(others)" };
            let cost = costs.entry(key.into()).or_default();
            cost.count += 1;
            cost.seconds += access.seconds;
            cost.seconds_max = cost.seconds_max.max(access.seconds);
            cost.bytes = cost.bytes.saturating_add(access.bytes);
            cost.errors += u64::from(access.errno != 0);
        }
    }

    fn costliest(&self, rows: usize) -> [Vec<Cost>; 3] {
        self.costs.each_ref().map(|costs| {
            let mut all: Vec<_> = costs.iter().collect();
            all.sort_by(|one, other| other.1.seconds.total_cmp(&one.1.seconds));
            all.into_iter().take(rows).map(|(name, cost)| Cost { name: name.clone(), ..cost.clone() }).collect()
        })
    }

    fn render(&self, rows: usize) -> String {
        let ms = |seconds: f64| format!("{:.3}", seconds * 1e3);
        let table = |(title, costs): (&str, Vec<Cost>)| {
            let mut table = Table::new(["total ms", "requests", "mean ms", "longest ms", "bytes", "errors", title])
                .right(&[0, 1, 2, 3, 4, 5]);
            for Cost { name, count, seconds, seconds_max, bytes, errors } in costs {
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
        let tables: Vec<String> =
            ["operation", "path", "process"].into_iter().zip(self.costliest(rows)).map(table).collect();
        let mut text = tables.join("\n");
        for (count, what) in [
            (self.missed, "requests came too fast to be counted"),
            (self.pauses, "times this command stood still, and requests went uncounted"),
            (self.unreadable, "lines are no accesses"),
        ] {
            text.extend((count > 0).then(|| format!("\n{count} {what}\n")));
        }
        text
    }
}
