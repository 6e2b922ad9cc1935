//! Machines of `globalfs setup` and `globalfs join`, each with a directory in one folder.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rustix::mount::{UnmountFlags, unmount};

use super::{answer, is_passing};
use crate::common::cluster::{binary, eventually};

/// Dropping it ends the machines, and removes the folder.
pub struct Machines {
    pub folder: PathBuf,
    running: BTreeMap<String, Child>,
}

impl Machines {
    pub fn in_folder(folder: PathBuf) -> Machines {
        Machines {
            folder,
            running: BTreeMap::new(),
        }
    }

    /// Runs `setup` or `join` for a machine, with this file of the folder as its token. Returns what it has printed
    /// before it became ready.
    pub fn start(&mut self, name: &str, arguments: &[&str], token: Option<&str>) -> String {
        self.spawn(name, arguments, token);

        eventually(&format!("{name} to be ready"), || {
            let said = fs::read_to_string(self.folder.join(format!("{name}.out"))).unwrap();
            if let Some((report, _)) = said.split_once("ready {") {
                return Some(report.to_owned());
            }

            // Both commands can be repeated.
            let status = self.running.get_mut(name).unwrap().try_wait().unwrap()?;
            assert!(is_passing(status), "{name} has ended: {status}");
            self.spawn(name, arguments, token);
            None
        })
    }

    /// Starts a client, and returns its mount point.
    pub fn mount(&mut self, name: &str, token: Option<&str>) -> PathBuf {
        let point = self.mount_point(name);
        self.start(
            name,
            &["join", "--name", name, "--mount", point.to_str().unwrap()],
            token,
        );
        point
    }

    /// What a command prints on a machine.
    pub fn ask(&self, name: &str, line: &str) -> String {
        answer(|| {
            let mut command = self.command(None);
            command
                .args(line.split_whitespace())
                .env("GLOBALFS_CONFIG", self.config(name));
            command
        })
    }

    pub fn config(&self, name: &str) -> PathBuf {
        self.folder.join(name).join("cluster.toml")
    }

    /// The program, in the folder, and with this file of it on stdin.
    pub fn command(&self, input: Option<&str>) -> Command {
        let mut command = Command::new(binary());
        command.current_dir(&self.folder).env("GLOBALFS_CACHE_SIZE", "0");
        command.stdin(input.map_or_else(Stdio::null, |name| File::open(self.folder.join(name)).unwrap().into()));
        command
    }

    fn mount_point(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.mount"))
    }

    fn log(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}.log"))
    }

    fn spawn(&mut self, name: &str, arguments: &[&str], token: Option<&str>) {
        let mut command = self.command(token);
        command.args(arguments).args(["--dir", name, "--foreground"]);
        // A server that outlived a killed test would keep its port from the next one.
        command.args(["--die-with", &std::process::id().to_string()]);
        command.stdout(File::create(self.folder.join(format!("{name}.out"))).unwrap());
        command.stderr(File::options().create(true).append(true).open(self.log(name)).unwrap());

        self.running.insert(name.to_owned(), command.spawn().unwrap());
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for (name, mut child) in std::mem::take(&mut self.running) {
            if std::thread::panicking() {
                print_end(&self.log(&name));
            }

            let _ended_already = child.kill().and_then(|()| child.wait());
            let _not_mounted = unmount(self.mount_point(&name), UnmountFlags::DETACH);
        }

        let _best_effort = fs::remove_dir_all(&self.folder);
    }
}

fn print_end(log: &Path) {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    eprintln!(
        "---- {}\n{}",
        log.display(),
        lines[lines.len().saturating_sub(30)..].join("\n")
    );
}
