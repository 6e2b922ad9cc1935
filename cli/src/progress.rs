//! Shows the progress of a service on stderr, and asks the user before the service destroys something.
//!
//! The crates in `services/` print nothing themselves. They send events to a `Progress` callback, which is made here.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::{Event, Progress};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

use crate::output::{say, tell};

/// Keeps the spinner turning during a long step.
const TICK_INTERVAL: Duration = Duration::from_millis(200);

/// The option of a command that may ask before it destroys something.
#[derive(Debug, Args)]
pub struct Consent {
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

impl Consent {
    /// As [`on_terminal`]. It asks only where somebody can read the question and answer it, so scripts need no `--yes`.
    pub fn progress(&self, has_bar: bool) -> Progress {
        let progress = on_terminal(has_bar);
        if self.yes || !can_ask() {
            return progress;
        }
        progress.asking(ask)
    }

    /// For a question whose answer no program can guess: without a terminal, the command needs `--yes`.
    pub fn strict_progress(&self, has_bar: bool) -> Progress {
        if self.yes || can_ask() {
            return self.progress(has_bar);
        }
        on_terminal(has_bar).asking(|| {
            let problem = "nothing was changed: check that, and repeat the command with --yes";
            Err(Failure::new(ErrorKind::Conflict, problem))
        })
    }
}

fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn ask() -> Result {
    let mut answer = String::new();
    let read = write!(io::stderr(), "Go on? [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    if read.is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        Ok(())
    } else {
        Err(Failure::new(ErrorKind::Interrupted, "nothing was changed"))
    }
}

/// Prints notices, warnings and output. With `has_bar` it also prints steps and, on a terminal, draws counts as bars.
pub fn on_terminal(has_bar: bool) -> Progress {
    // The current bar. It stays hidden until a count begins, and always without `has_bar`.
    let bar = Mutex::new(ProgressBar::hidden());
    Progress::new(move |event| {
        let mut bar = bar.lock();
        match event {
            Event::Begin(unit) if has_bar => *bar = new_bar(unit),
            Event::Subject(subject) => bar.set_message(subject.to_owned()),
            Event::Total(total) => bar.set_length(total),
            Event::Done(done) => bar.set_position(done),
            Event::Advance(count) => bar.inc(count),
            Event::End => bar.finish_and_clear(),
            Event::Notice(text) => bar.suspend(|| tell!("{text}")),
            Event::Warning(text) => bar.suspend(|| tell!("globalfs: {text}")),
            Event::Step(text) if has_bar => bar.suspend(|| tell!("{text}")),
            Event::Output(text) => bar.suspend(|| say!("{text}")),
            Event::Begin(_) | Event::Step(_) => {}
        }
    })
}

fn new_bar(unit: &str) -> ProgressBar {
    let amount = match unit {
        "bytes" => "{bytes}/{total_bytes}, {bytes_per_sec}".to_owned(),
        _ => format!("{{pos}}/{{len}} {unit}"),
    };
    let template = format!("{{spinner}} {{msg}} {{bar:30}} {amount}, {{eta}} left");
    let style = ProgressStyle::with_template(&template).unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(0).with_style(style);
    if !bar.is_hidden() {
        bar.enable_steady_tick(TICK_INTERVAL);
    }
    bar
}
