//! Terminal output: aligned tables, and colours on terminals only.
//!
//! `say!` and `say_all` print results on stdout, and `tell!` prints messages on stderr. None of them fails or panics.
//! The first error on stdout is saved, and `crate::run` reports it when the command has ended.

use std::fmt;
use std::io::{self, ErrorKind, IsTerminal, Write};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

static COLORED: AtomicBool = AtomicBool::new(false);
/// The first error from writing to stdout.
static WRITE_ERROR: Mutex<Option<io::Error>> = Mutex::new(None);

/// The warning that `up` and `bench` print in a development build, where timings mislead. `None` in a release build.
pub const DEV_BUILD_NOTE: Option<&str> = if cfg!(dev_build) {
    Some("this is a development build: for measurements, use the release build, as in `./x up --release`")
} else {
    None
};

/// Prints a line on stdout. Unlike `println!` it does not panic on a write error, but saves that for `write_error`.
macro_rules! say {
    ($($words:tt)*) => { $crate::output::answer(format_args!("{}\n", format_args!($($words)*))) };
}

/// Prints a line on stderr, ignoring errors such as a closed pipe or a full disk.
macro_rules! tell {
    ($($words:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr().lock(), $($words)*);
    }};
}

pub(crate) use {say, tell};

/// Prints text on stdout without adding a newline.
pub fn say_all(text: &str) {
    answer(format_args!("{text}"));
}

/// Writes to stdout and remembers the first error.
pub fn answer(text: fmt::Arguments<'_>) {
    let mut stdout = io::stdout().lock();
    note(stdout.write_fmt(text).and_then(|()| stdout.flush()));
}

/// Takes the first error from writing to stdout. A closed pipe (`globalfs status | head`) does not count.
pub fn write_error() -> Option<io::Error> {
    WRITE_ERROR.lock().ok()?.take()
}

/// Set once any write to stdout has failed, also because the pipe is closed.
static IS_UNREAD: AtomicBool = AtomicBool::new(false);

/// False once writing to stdout has failed, so that a command that would run forever can stop.
pub fn is_read() -> bool {
    !IS_UNREAD.load(Ordering::Relaxed)
}

/// Records the failure of a write to stdout.
fn note(written: io::Result<()>) {
    let Err(error) = written else { return };
    IS_UNREAD.store(true, Ordering::Relaxed);
    if error.kind() != ErrorKind::BrokenPipe
        && let Ok(mut write_error) = WRITE_ERROR.lock()
    {
        write_error.get_or_insert(error);
    }
}

/// Decides once whether output is coloured.
pub fn init(no_color: bool) {
    let refused = no_color || std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let terminal = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
    COLORED.store(!refused && terminal, Ordering::Relaxed);
}

/// Whether output is coloured.
pub fn colored() -> bool {
    COLORED.load(Ordering::Relaxed)
}

/// Clears a terminal.
pub const CLEAR: &str = "\x1b[H\x1b[J";

/// Styles an error.
pub fn red(text: &str) -> String {
    paint("31", text)
}

/// Styles a healthy state.
pub fn green(text: &str) -> String {
    paint("32", text)
}

/// Styles a degraded state.
pub fn yellow(text: &str) -> String {
    paint("33", text)
}

/// Styles a heading.
pub fn bold(text: &str) -> String {
    paint("1", text)
}

/// Wraps `text` in the ANSI style with the SGR parameter `code`, if output is coloured.
fn paint(code: &str, text: &str) -> String {
    if colored() {
        format!("\x1b[{code}m{text}\x1b[0m")
    } else {
        text.into()
    }
}

/// A table; the first row is its heading.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Vec<String>>,
    /// The columns that are aligned to the right, counted from 0.
    right: Vec<usize>,
}

impl Table {
    /// A table with this heading.
    pub fn new<const N: usize>(heading: [&str; N]) -> Self {
        Table {
            rows: vec![heading.map(bold).to_vec()],
            right: Vec::new(),
        }
    }

    /// As [`Table::new`], for a number of columns that is not known beforehand.
    pub fn with_heading(heading: Vec<String>) -> Self {
        Table {
            rows: vec![heading.iter().map(|cell| bold(cell)).collect()],
            right: Vec::new(),
        }
    }

    /// Aligns these columns to the right, as numbers need.
    #[must_use]
    pub fn right(mut self, columns: &[usize]) -> Self {
        self.right = columns.to_vec();
        self
    }

    /// Adds a row.
    pub fn row(&mut self, cells: Vec<String>) {
        self.rows.push(cells);
    }

    /// Renders the table, with two spaces between columns.
    pub fn render(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let widths: Vec<usize> = (0..columns)
            .map(|at| {
                self.rows
                    .iter()
                    .filter_map(|row| row.get(at))
                    .map(|cell| width(cell))
                    .max()
                    .unwrap_or(0)
            })
            .collect();

        let mut lines = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (at, cell) in row.iter().enumerate() {
                let pad = " ".repeat(widths[at] - width(cell));
                let gap = if at == 0 { "" } else { "  " };
                match self.right.contains(&at) {
                    true => line.push_str(&format!("{gap}{pad}{cell}")),
                    false => line.push_str(&format!("{gap}{cell}{pad}")),
                }
            }
            lines.push_str(line.trim_end());
            lines.push('\n');
        }
        lines
    }
}

/// The width on the screen, excluding colour codes.
fn width(cell: &str) -> usize {
    let mut width = 0;
    // True within a colour code, which runs from ESC to `m`.
    let mut escaped = false;
    for c in cell.chars() {
        match (escaped, c) {
            (false, '\x1b') => escaped = true,
            (false, _) => width += 1,
            (true, 'm') => escaped = false,
            (true, _) => {}
        }
    }
    width
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_aligns_and_ignores_colours() {
        let mut table = Table::new(["name", "ops/s"]).right(&[1]);
        table.row(vec!["\x1b[31mx\x1b[0m".into(), "12".into()]);
        assert_eq!(table.render(), "name  ops/s\n\x1b[31mx\x1b[0m        12\n");
    }
}
