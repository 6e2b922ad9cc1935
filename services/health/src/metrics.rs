//! Writes the Prometheus text format. All values come from reports that exist anyway, so no metrics are registered or
//! stored. Each name gets the prefix `globalfs_`.

use std::fmt::Write;

use net::latency::{BOUNDS_US, Reading};

/// One labelled value of a metric.
pub struct Sample {
    /// The labels, as [`labels`] writes them.
    pub labels: String,
    /// The value.
    pub value: f64,
}

impl Sample {
    /// A sample with these label names and values.
    pub fn new(pairs: &[(&str, &str)], value: f64) -> Sample {
        Sample {
            labels: labels(pairs),
            value,
        }
    }
}

/// Appends a gauge, or a counter if the name ends in `_total`.
pub fn put(text: &mut String, name: &str, help: &str, samples: impl IntoIterator<Item = Sample>) {
    head(
        text,
        name,
        help,
        if name.ends_with("_total") { "counter" } else { "gauge" },
    );
    for Sample { labels, value } in samples {
        line(text, name, &labels, value);
    }
}

/// Appends a histogram of seconds, with one series for each value of the label `op`.
pub fn put_histogram<'a>(
    text: &mut String,
    name: &str,
    help: &str,
    all: impl IntoIterator<Item = (&'a String, &'a Reading)>,
) {
    head(text, name, help, "histogram");
    for (op, reading) in all {
        let bounds = BOUNDS_US
            .iter()
            .map(|us| (*us as f64 / 1e6).to_string())
            .chain(["+Inf".to_owned()]);
        let mut below = 0;
        for (bound, count) in bounds.zip(&reading.buckets) {
            below += count;
            line(
                text,
                &format!("{name}_bucket"),
                &labels(&[("op", op), ("le", &bound)]),
                below as f64,
            );
        }
        line(text, &format!("{name}_sum"), &labels(&[("op", op)]), reading.seconds);
        line(
            text,
            &format!("{name}_count"),
            &labels(&[("op", op)]),
            reading.count as f64,
        );
    }
}

fn head(text: &mut String, name: &str, help: &str, kind: &str) {
    // Writing to a string cannot fail.
    let _ = writeln!(text, "# HELP globalfs_{name} {help}\n# TYPE globalfs_{name} {kind}");
}

fn line(text: &mut String, name: &str, labels: &str, value: f64) {
    let _ = writeln!(text, "globalfs_{name}{{{labels}}} {value}");
}

/// Writes label names and values as they appear between the braces.
pub fn labels(pairs: &[(&str, &str)]) -> String {
    let escaped = |value: &str| value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    pairs
        .iter()
        .map(|(name, value)| format!("{name}=\"{}\"", escaped(value)))
        .collect::<Vec<_>>()
        .join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_escaped_as_the_format_wants() {
        assert_eq!(labels(&[("a", "b"), ("c", "x\"y\\z\n")]), r#"a="b",c="x\"y\\z\n""#);
        let mut text = String::new();
        put(&mut text, "up", "Whether", [Sample::new(&[("group", "us")], 2.5)]);
        let expected = "# HELP globalfs_up Whether\n# TYPE globalfs_up gauge\nglobalfs_up{group=\"us\"} 2.5\n";
        assert_eq!(text, expected);
    }
}
