//! `globalfs completion`.

use clap::{Args, Command};
use clap_complete::Shell;
use cluster::error::Result;

use crate::exit::Exit;
use crate::output::say_all;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs completion bash > /etc/bash_completion.d/globalfs
  globalfs completion zsh > ~/.zfunc/_globalfs
  globalfs completion fish > ~/.config/fish/completions/globalfs.fish")]
pub struct CompletionArgs {
    /// The shell
    #[arg(value_enum)]
    shell: Shell,
}

/// Writes the script to stdout.
pub fn run(args: &CompletionArgs, mut command: Command) -> Result<Exit> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "globalfs", &mut script);
    say_all(&String::from_utf8_lossy(&script));
    Ok(Exit::Done)
}
