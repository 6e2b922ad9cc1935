//! What the commands that run a daemon share: the tie to a supervising parent, the ready line and the exit codes.

use std::io::Write;
use std::sync::Arc;

use clap::Args;
use cluster::error::Result;
use daemons::program::{self, Program};

use crate::exit::Exit;
use crate::progress;

/// Options that the supervisor gives to its children.
#[derive(Debug, Default, Args)]
pub struct Parent {
    /// Exit when the parent process, which must have this ID, exits
    #[arg(long, hide = true, value_name = "PID")]
    die_with: Option<i32>,
}

impl Parent {
    /// Ties this process to its parent, if the option is given.
    pub fn bind(&self) -> Result {
        self.die_with.map_or(Ok(()), program::bind_to_parent)
    }
}

/// Connects a daemon to this program's streams and exit codes.
pub fn program() -> Program {
    Program {
        progress: progress::on_terminal(false),
        on_ready: Arc::new(print_ready),
        exit_code: |kind| Exit::from(kind) as i32,
        error_kind: |code| Exit::from_code(code).and_then(Exit::kind),
    }
}

/// A closed stdout is not an error: the daemon may outlive its reader.
fn print_ready(line: &str) {
    let mut stdout = std::io::stdout().lock();
    let _ = writeln!(stdout, "{line}").and_then(|()| stdout.flush());
}
