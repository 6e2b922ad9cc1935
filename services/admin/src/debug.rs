//! Writes one archive for a bug report: the configuration, the output of status commands, and logs.
//!
//! The archive is meant for others, so it must contain no key. It therefore takes only listed files, logs and command
//! outputs, and each text passes through `without_secrets`.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, OrKind, Result};
use cluster::progress::Progress;
use cluster::text::without_secrets;
use flate2::Compression;
use flate2::write::GzEncoder;
use fs_client::activity::MountReport;
use fs_fuse::mounts::MountEntry;
use serde_json::json;

/// Only the end of a longer log is included.
const LOG_BYTES_MAX: u64 = 4 << 20;
const COMMANDS: [&str; 8] = [
    "version",
    "status",
    "status --json",
    "region list --json",
    "group list",
    "upgrade status",
    "data status --deadline 3s",
    "identity list",
];
const SYSTEM_FILES: [&str; 5] = [
    "/proc/version",
    "/proc/meminfo",
    "/proc/loadavg",
    "/proc/net/snmp",
    "/etc/os-release",
];

/// The archive's name, and the inputs that only the caller knows.
pub struct Plan {
    /// The archive, which must not exist. By default it is named after the time.
    pub output: Option<PathBuf>,
    /// This machine's mounts with their totals.
    pub mounts: Vec<(MountEntry, anyhow::Result<MountReport>)>,
    /// The places where mounts log by default. Those that do not exist are left out.
    pub mount_logs: Vec<PathBuf>,
    /// Further logs.
    pub logs: Vec<PathBuf>,
}

/// A written archive.
pub struct Archive {
    /// Its path.
    pub path: PathBuf,
    /// The names of the files in it.
    pub parts: Vec<String>,
}

/// Writes the archive. A part that cannot be read contains its error instead. The running program must be `globalfs`,
/// because the archive includes the output of its subcommands.
pub fn write(cluster: &Cluster, plan: Plan, progress: &Progress) -> Result<Archive> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let path = plan
        .output
        .clone()
        .unwrap_or_else(|| format!("globalfs-debug-{now}.tar.gz").into());
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    let file = file.or_kind_with(ErrorKind::InvalidInput, || format!("--output {}", path.display()))?;
    let parts = gather(cluster, plan, progress);
    let write = || {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, text) in &parts {
            let (mut header, text) = (tar::Header::new_gnu(), without_secrets(text));
            header.set_size(text.len() as u64);
            header.set_mode(0o600);
            header.set_mtime(now);
            archive.append_data(&mut header, format!("globalfs-debug/{name}"), text.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()
    };
    write().with_context(|| path.display().to_string())?;
    Ok(Archive {
        path,
        parts: parts.into_iter().map(|(name, _)| name).collect(),
    })
}

/// Collects the archive's files, each as its name and its text.
fn gather(cluster: &Cluster, plan: Plan, progress: &Progress) -> Vec<(String, String)> {
    // The file is parsed and printed again to drop its comments, in which people keep old secrets.
    let settings = fs::read_to_string(&cluster.file)
        .ok()
        .and_then(|text| text.trim_start_matches('\u{feff}').parse::<toml::Table>().ok());
    let mut parts = vec![("cluster.toml".to_owned(), settings.unwrap_or_default().to_string())];
    let counter = progress.count("commands");
    counter.set_total(COMMANDS.len() as u64);
    // Each command waits for nodes that are down, so the commands run concurrently.
    std::thread::scope(|scope| {
        let run = |words: &str| {
            let text = output_of(
                Command::new("/proc/self/exe")
                    .arg("--config")
                    .arg(&cluster.file)
                    .args(words.split(' ')),
            );
            counter.advance(1);
            (format!("{}.txt", words.replace(" --", " ").replace(' ', "-")), text)
        };
        parts.extend(
            COMMANDS
                .map(|words| scope.spawn(move || run(words)))
                .into_iter()
                .flat_map(|thread| thread.join()),
        );
    });
    drop(counter);
    let mounts = plan.mounts.into_iter().map(|(entry, report)| {
        let report = report.map_or_else(|error| json!(error.to_string()), |report| json!(report));
        json!({
            "point": entry.point.display().to_string(), "source": entry.source.to_string_lossy(), "report": report,
        })
    });
    parts.push((
        "mounts.json".into(),
        format!("{:#}\n", json!(mounts.collect::<Vec<_>>())),
    ));
    parts.push((
        "system.txt".into(),
        SYSTEM_FILES
            .map(|path| format!("==> {path}\n{}\n", end_of(Path::new(path))))
            .concat(),
    ));
    let journal = [
        "--unit",
        "globalfs-*",
        "--lines",
        "20000",
        "--no-pager",
        "--output",
        "short-iso-precise",
    ];
    parts.push((
        "journal.txt".into(),
        output_of(Command::new("journalctl").args(journal)),
    ));
    // `globalfs up` keeps its logs in the directory `log` beside the configuration.
    let of_up = fs::read_dir(cluster.file.with_file_name("log"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    let logs = of_up
        .chain(plan.mount_logs)
        .filter(|path| path.is_file() && path.extension().is_some_and(|end| end == "log"));
    for (number, log) in logs.chain(plan.logs).enumerate() {
        parts.push((
            format!(
                "logs/{number}-{}",
                log.file_name().unwrap_or_default().to_string_lossy()
            ),
            end_of(&log),
        ));
    }
    parts
}

fn output_of(command: &mut Command) -> String {
    match command.stdin(Stdio::null()).output() {
        Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
        Err(error) => format!("cannot run the command: {error}\n"),
    }
}

fn end_of(path: &Path) -> String {
    let read = || {
        let (mut file, mut bytes) = (File::open(path)?, Vec::new());
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(LOG_BYTES_MAX)))?;
        file.take(LOG_BYTES_MAX)
            .read_to_end(&mut bytes)
            .map(|_| String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_else(|error| format!("cannot read the file: {error}\n"))
}
