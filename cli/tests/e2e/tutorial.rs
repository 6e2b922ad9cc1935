//! Runs the `console` blocks of `docs/tutorial.md` and compares their output with the page.
//!
//! A line that starts with `$ ` is a command, and the lines up to the next command are its stdout and stderr. Each
//! command runs in a shell of its own and must exit with 0. The first one is `globalfs up`, which picks free ports and
//! keeps running. In the expected output, `…` matches any text within a line, a line that is only `…` matches any
//! number of lines, and the width of white space does not matter.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, iter, thread};

use test_tier::HANG;

use crate::common::cluster::binary;

const PAGE: &str = include_str!("../../../docs/tutorial.md");
const WILDCARD: &str = "…";

/// A command of the page, with the output that the page shows.
struct Step<'a> {
    line_number: usize,
    command: &'a str,
    expected: Vec<&'a str>,
}

impl Step<'_> {
    fn describe(&self, problem: &str, output: &str) -> String {
        let Step {
            line_number,
            command,
            expected,
        } = self;
        let expected = expected.join("\n");
        format!("docs/tutorial.md:{line_number}: `{command}` {problem}\n--- page\n{expected}\n--- actual\n{output}")
    }

    fn assert_output(&self, output: &str) {
        assert!(
            output_matches(&self.expected, output),
            "{}",
            self.describe("printed something else", output)
        );
    }
}

fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step> = Vec::new();
    let mut in_console_block = false;
    for (index, line) in page.lines().enumerate() {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            in_console_block = language == "console";
        } else if let Some(command) = line.strip_prefix("$ ") {
            assert!(
                in_console_block,
                "docs/tutorial.md:{}: command outside a console block",
                index + 1
            );
            steps.push(Step {
                line_number: index + 1,
                command,
                expected: Vec::new(),
            });
        } else if in_console_block {
            steps
                .last_mut()
                .expect("a console block starts with a command")
                .expected
                .push(line);
        }
    }
    steps
}

fn output_matches(expected: &[&str], output: &str) -> bool {
    let normalize = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let patterns: Vec<_> = expected.iter().copied().map(normalize).collect();
    let lines: Vec<_> = output.lines().map(normalize).collect();
    lines_match(&patterns, &lines)
}

fn lines_match(patterns: &[String], lines: &[String]) -> bool {
    match patterns {
        [] => lines.is_empty(),
        [first, rest @ ..] if first == WILDCARD => (0..=lines.len()).any(|skip| lines_match(rest, &lines[skip..])),
        [first, rest @ ..] => {
            lines.first().is_some_and(|line| line_matches(first, line)) && lines_match(rest, &lines[1..])
        }
    }
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once(WILDCARD) else {
        return pattern == line;
    };
    let Some(tail) = line.strip_prefix(prefix) else {
        return false;
    };
    (0..=tail.len())
        .filter_map(|skip| tail.get(skip..))
        .any(|tail| line_matches(rest, tail))
}

/// Polls `condition`, and returns whether it became true within [`HANG`].
fn wait_until(mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + HANG;
    while !condition() {
        if Instant::now() > deadline {
            return false;
        }
        thread::sleep(Duration::from_millis(10));
    }
    true
}

/// A shell command in a process group of its own. Dropping it ends the group.
struct Job {
    child: Child,
    output: tempfile::NamedTempFile,
}

impl Job {
    fn start(script: &str, directory: &Path) -> Job {
        let output = tempfile::NamedTempFile::new().unwrap();
        let inherited_path = env::var_os("PATH").unwrap();
        let binary_directory = Path::new(binary()).parent().unwrap().to_owned();
        let path = env::join_paths(iter::once(binary_directory).chain(env::split_paths(&inherited_path))).unwrap();
        let mut shell = Command::new("bash");
        shell.args(["-c", script]).current_dir(directory).process_group(0);
        // A `GLOBALFS_CONFIG` of the caller would aim the failover at another cluster.
        shell
            .env_clear()
            .env("PATH", path)
            .env("HOME", directory)
            .env("LC_ALL", "C");
        let file = || output.as_file().try_clone().unwrap();
        let child = shell
            .stdin(Stdio::null())
            .stdout(file())
            .stderr(file())
            .spawn()
            .unwrap();
        Job { child, output }
    }

    fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.output.path()).unwrap()).into_owned()
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    fn signal_group(&self, signal: &str) {
        let _already_gone = Command::new("bash")
            .arg("-c")
            .arg(format!("kill -{signal} -{}", self.child.id()))
            .output();
    }

    /// Sends the signal of Ctrl-C, and returns whether that ended the job.
    fn interrupt(&mut self) -> bool {
        if !self.has_exited() {
            self.signal_group("INT");
        }
        wait_until(|| self.has_exited())
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if !self.interrupt() {
            self.signal_group("KILL");
            wait_until(|| self.has_exited());
        }
    }
}

/// The reader's empty directory. Dropping it detaches leftover mounts, and then removes it.
struct Workspace(tempfile::TempDir);

impl Workspace {
    fn mount_points(&self) -> Vec<PathBuf> {
        let root = self.0.path().canonicalize().unwrap();
        let table = fs::read("/proc/self/mounts").unwrap();
        let table = String::from_utf8_lossy(&table);
        let points = table
            .lines()
            .filter_map(|line| line.split(' ').nth(1))
            .map(PathBuf::from);
        points.filter(|point| point.starts_with(&root)).collect()
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        for point in self.mount_points() {
            let _already_gone = Command::new("umount")
                .args(["--internal-only", "--lazy"])
                .arg(point)
                .output();
        }
    }
}

#[test]
fn commands_print_what_the_page_shows() {
    let steps = parse_steps(PAGE);
    let (first, rest) = steps.split_first().expect("the tutorial has commands");
    assert!(
        first.command.starts_with("globalfs up") && !rest.is_empty(),
        "the tutorial starts a cluster and uses it"
    );

    let workspace = Workspace(tempfile::tempdir().unwrap());
    let mut up = Job::start(&format!("exec {}", first.command), workspace.0.path());
    wait_until(|| up.has_exited() || output_matches(&first.expected, &up.output()));
    assert!(!up.has_exited(), "{}", first.describe("exited", &up.output()));
    first.assert_output(&up.output());

    for step in rest {
        let started = Instant::now();
        let mut job = Job::start(step.command, workspace.0.path());
        assert!(
            wait_until(|| job.has_exited()),
            "{}",
            step.describe("timed out", &job.output())
        );
        let status = job.child.wait().unwrap();
        assert!(
            status.success(),
            "{}",
            step.describe(&format!("failed with {status}"), &job.output())
        );
        step.assert_output(&job.output());
        eprintln!("{:5.1} s  {}", started.elapsed().as_secs_f64(), step.command);
    }

    assert!(up.interrupt(), "Ctrl-C did not stop the cluster:\n{}", up.output());
    assert_eq!(
        workspace.mount_points(),
        Vec::<PathBuf>::new(),
        "Ctrl-C left mounts behind"
    );
}

#[test]
fn wildcards_match_only_where_they_stand() {
    assert!(output_matches(&["a  … ms", "…", "z"], "a 7.4 ms\nb\nc\nz\n"));
    assert!(output_matches(&["…", "z"], "z\n"));
    assert!(!output_matches(&["a … ms"], "a 7.4 s\n"));
    assert!(!output_matches(&["a…"], "a\nb\n"));
    assert!(!output_matches(&["…", "z"], "z\ny\n"));
    assert!(!output_matches(&["a", "b"], "a\n"));
    assert!(!output_matches(&[], "a\n"));
}
