//! A simulated machine with its directory, and the `globalfs` command lines that run on it.
//!
//! Each command is a simulated process that calls the program's real entry point. All times here are virtual.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::LazyLock;
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;
use sim_machine::kernel::{self, Ending, Machine, Process};

use crate::report::{self, Checked, Failure, note, require};

/// No command takes this long unless it hangs.
pub const HANG: Duration = Duration::from_mins(10);
/// The exit codes with which the manual says to repeat a command: unavailable, partly done, timed out.
const TRANSIENT: [u8; 3] = [4, 6, 8];
/// `Host::insist` runs a command at most this many times.
const ATTEMPTS: usize = 5;

static COMMANDS: LazyLock<clap::Command> = LazyLock::new(globalfs::command_tree);

/// The parent of the directories of all machines.
pub fn root() -> &'static Path {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| std::env::temp_dir().join("machines"));
    &ROOT
}

/// Repeats a check with growing pauses until it passes or `time` is over. Returns the last result.
pub fn eventually<T>(time: Duration, mut check: impl FnMut() -> Checked<T>) -> Checked<T> {
    let began = kernel::now();
    loop {
        match check() {
            Err(_) if kernel::now() < began + time => sleep(Duration::from_secs(1) + (kernel::now() - began) / 3),
            result => return result,
        }
    }
}

/// A simulated machine that runs a server, mounts or an operator's commands.
#[derive(Clone, PartialEq)]
pub struct Host {
    pub name: String,
    pub region: usize,
    pub machine: Machine,
    /// The real directory that stands in for the machine's disk.
    folder: PathBuf,
}

impl Host {
    pub fn new(name: &str, region: usize) -> Checked<Host> {
        let machine = Machine::new(name, region);
        let folder = root().join(machine.address().to_string());
        fs::create_dir_all(&folder)?;
        machine.state(|machine| machine.folder = folder.clone());
        Ok(Host {
            name: name.into(),
            region,
            machine,
            folder,
        })
    }

    pub fn address(&self) -> String {
        format!("{}:4400", self.machine.address())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub fn config(&self) -> PathBuf {
        self.path("globalfs/cluster.toml")
    }

    /// Copies the named files from the directory `globalfs` of `from` into that of this machine.
    pub fn receive(&self, from: &Host, names: &[&str]) -> Checked {
        fs::create_dir_all(self.path("globalfs/tls"))?;
        for name in names {
            fs::copy(from.path("globalfs").join(name), self.path("globalfs").join(name))?;
        }
        Ok(())
    }

    /// Starts `globalfs` with the arguments in `line`, split as by a shell, and with `input` as its standard input. An
    /// argument that begins with `~/` is a path in the machine's directory.
    pub fn start(&self, line: &str, input: &str) -> Running {
        let line = line.trim_start_matches("globalfs ");
        note(&self.name, format_args!("$ globalfs {line}"));
        let words = shlex::split(line).expect("a command line has balanced quotes");
        let expand = |word: &String| {
            word.strip_prefix("~/")
                .map_or(word.into(), |name| self.path(name).into())
        };

        let mut arguments: Vec<OsString> = vec!["globalfs".into(), "--config".into(), self.config().into()];
        arguments.extend(words.iter().map(expand));
        let process = self.machine.start(input, move || {
            let exit = globalfs::run(&arguments);
            // `ExitCode` does not reveal its number, so compare it with each byte.
            (0..=u8::MAX)
                .find(|code| ExitCode::from(*code) == exit)
                .expect("an exit code is a byte")
        });
        Running {
            host: self.name.clone(),
            command: command_of(line),
            process,
        }
    }

    /// Runs a command to its end, whatever its exit code.
    pub fn run(&self, line: &str) -> Checked<Done> {
        self.start(line, "").finish()
    }

    /// Runs a command that must succeed.
    pub fn must(&self, line: &str) -> Checked<Done> {
        self.run(line)?.expect(&[0])
    }

    /// Runs a command, and repeats it a few times while its exit code is transient. The caller checks the last code.
    pub fn insist(&self, line: &str) -> Checked<Done> {
        self.insist_until(line, |_| false)
    }

    /// As [`Host::insist`], but a result that `is_final` is not repeated, whatever its code.
    pub fn insist_until(&self, line: &str, is_final: impl Fn(&Done) -> bool) -> Checked<Done> {
        for _ in 1..ATTEMPTS {
            match self.run(line)? {
                done if TRANSIENT.contains(&done.code) && !is_final(&done) => sleep(Duration::from_secs(3)),
                done => return Ok(done),
            }
        }
        self.run(line)
    }
}

/// The words of a line that name its command, such as `data set`.
pub fn command_of(line: &str) -> String {
    let mut command = &*COMMANDS;
    let is_subcommand = |word: &&str| command.find_subcommand(word).map(|found| command = found).is_some();
    Vec::from_iter(line.split([' ', ',']).take_while(is_subcommand)).join(" ")
}

/// The line with `--json`, if its command has that option.
pub fn with_json(line: &str) -> String {
    let name = command_of(line.trim_start_matches("globalfs "));
    let mut command = &*COMMANDS;
    let mut has_option = false;
    for word in name.split(' ') {
        command = command.find_subcommand(word).unwrap_or(command);
        has_option |= command.get_arguments().any(|option| option.get_long() == Some("json"));
    }
    if has_option && !line.contains("--json") {
        format!("{line} --json")
    } else {
        line.to_owned()
    }
}

/// A command or server that has been started.
pub struct Running {
    host: String,
    /// The command's name without its arguments, such as `data set`.
    command: String,
    pub process: Process,
}

impl Running {
    /// Waits for the command's end, and adds its outcome to the timeline. Fails if the command hangs or its line does
    /// not parse, but accepts any exit code.
    pub fn finish(&self) -> Checked<Done> {
        let ending = self.process.wait(HANG);
        let kernel::Output { stdout, stderr } = self.process.output();
        let ending = ending.ok_or_else(|| Failure::new(format!("`{}` hangs", self.command), &stderr))?;

        let outcome = match ending {
            Ending::Exited(code) => format!("`{}` ends with {code}", self.command),
            Ending::Killed => format!("`{}` is killed", self.command),
        };
        note(&self.host, &outcome);
        report::quote(&stdout);
        report::quote(&stderr);
        report::count(&outcome);
        require(
            !stderr.contains("For more information, try '--help'"),
            "a command line is invalid",
            &stderr,
        )?;
        Ok(Done {
            outcome,
            code: ending.code(),
            is_killed: ending == Ending::Killed,
            stdout,
            stderr,
        })
    }

    /// Waits until a server prints that it is ready. Returns false if the server ends instead.
    pub fn becomes_ready(&self) -> Checked<bool> {
        let until = kernel::now() + HANG;
        while !self
            .process
            .output()
            .stdout
            .lines()
            .any(|line| line.starts_with("ready "))
        {
            if self.process.wait(Duration::from_millis(100)).is_some() || kernel::now() > until {
                return self.finish().map(|_| false);
            }
        }
        note(&self.host, "is ready");
        Ok(true)
    }

    pub fn await_ready(&self) -> Checked {
        require(
            self.becomes_ready()?,
            &format!("a server of `{}` does not start", self.command),
            self.process.output().stderr,
        )
    }
}

/// A command that has ended.
pub struct Done {
    /// Such as "`data set` ends with 9".
    pub outcome: String,
    pub code: u8,
    pub is_killed: bool,
    pub stdout: String,
    pub stderr: String,
}

impl Done {
    /// Fails unless the exit code is among `codes`.
    pub fn expect(self, codes: &[u8]) -> Checked<Done> {
        require(codes.contains(&self.code), &self.outcome, self.said())?;
        Ok(self)
    }

    /// All that the command has printed: its standard error, then its standard output.
    pub fn said(&self) -> String {
        format!("{}{}", self.stderr, self.stdout)
    }

    /// The standard output as JSON, or `Null` if it does not parse.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_default()
    }
}

/// The elements of a JSON array. Any other value has none.
pub fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
