//! Shows the progress of a service on stderr.

use cluster::progress::{Event, Progress};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

use crate::output::tell;

/// Prints notices. With `has_bar` it also draws each count as a bar, if stderr is a terminal.
pub fn on_terminal(has_bar: bool) -> Progress {
    let bar = Mutex::new(ProgressBar::hidden());
    Progress::new(move |event| {
        let mut bar = bar.lock();
        match event {
            Event::Begin(unit) if has_bar => *bar = new_bar(unit),
            Event::Begin(_) => {}
            Event::Subject(subject) => bar.set_message(subject.to_owned()),
            Event::Total(total) => bar.set_length(total),
            Event::Done(done) => bar.set_position(done),
            Event::Advance(count) => bar.inc(count),
            Event::End => bar.finish_and_clear(),
            Event::Notice(text) => bar.suspend(|| tell!("{text}")),
        }
    })
}

fn new_bar(unit: &str) -> ProgressBar {
    let template = format!("{{spinner}} {{msg}} {{bar:30}} {{pos}}/{{len}} {unit}, {{eta}} left");
    let style = ProgressStyle::with_template(&template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(0).with_style(style)
}
