//! Starts a mount as a background process.
//!
//! The command must not return before the mount works, and must report why it does not. So the parent waits for the
//! child's *ready line*: the word `ready` and a JSON object, on its stdout.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context;
use cluster::error::{ErrorKind, Failure, Result};

use crate::program::{INSTALLED_VARIABLE, Program, READY, installed_path};

/// How long the parent waits for a background mount beyond the `deadline` that `start` is given.
const START_GRACE: Duration = Duration::from_secs(15);

/// Starts the background process and waits for its ready line. If the process exits instead, the error has its last
/// message, and the kind that its exit code stands for.
pub fn start(mut command: Command, deadline: Duration, program: &Program) -> Result {
    let timeout = deadline + START_GRACE;
    let mut child = command
        .env(INSTALLED_VARIABLE, installed_path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .context("starting the mount's process")?;
    let stdout = child.stdout.take().context("no pipe to the mount's process")?;
    let (sender, line) = std::sync::mpsc::sync_channel(1);
    // A read from a pipe has no timeout, so another thread does it.
    std::thread::spawn(move || {
        let mut line = String::new();
        let read = BufReader::new(stdout.take(64 << 10)).read_line(&mut line);
        let _ = sender.send(read.map(|_| line));
    });
    match line.recv_timeout(timeout) {
        Ok(Ok(line)) if line.starts_with(READY) => {
            for warning in warnings(&line) {
                program.progress.warn(warning);
            }
            Ok(())
        }
        Err(_) => {
            let _ = child.kill();
            let _ = child.wait();
            Err(Failure::new(
                ErrorKind::TimedOut,
                format!("no answer from the mount's process within {timeout:?}"),
            ))
        }
        Ok(_) => {
            let mut last_error = String::new();
            if let Some(stderr) = child.stderr.take() {
                let _ = stderr.take(64 << 10).read_to_string(&mut last_error);
            }
            let status = child.wait().context("waiting for the mount's process")?;
            let last = last_error
                .trim_end()
                .lines()
                .last()
                .unwrap_or("the mount's process exited without a message")
                .trim_start_matches("globalfs: ");
            let kind = status.code().and_then(program.error_kind);
            Err(Failure::new(kind.unwrap_or(ErrorKind::Other), last))
        }
    }
}

/// Extracts the warnings from the ready line.
fn warnings(ready: &str) -> Vec<String> {
    let details = ready.trim_start_matches(READY).trim();
    let details: serde_json::Value = serde_json::from_str(details).unwrap_or_default();
    let warnings = details["warnings"].as_array().into_iter().flatten();
    warnings
        .filter_map(|warning| warning.as_str().map(str::to_owned))
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn warnings_are_read_from_the_line_that_says_ready() {
        let line = format!("{} {}\n", READY, json!({ "pid": 7, "warnings": ["one", "two"] }));
        assert_eq!(warnings(&line), ["one", "two"]);
        assert!(warnings("ready {}").is_empty() && warnings("ready").is_empty());
    }
}
