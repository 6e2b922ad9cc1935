//! The simulator from outside, because each simulation needs a process.
#![allow(clippy::unwrap_used)]

mod fresh;
mod regressions;
mod replay;
mod table;

use std::process::{Command, Output};

use serde_json::Value;

fn simulator(line: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_sim-cluster"))
        .args(shlex::split(line).unwrap())
        .output()
        .unwrap()
}

/// One object for each cluster.
fn play(line: &str) -> Vec<Value> {
    let output = simulator(&format!("{line} --json"));
    let played = Vec::from_iter(
        serde_json::Deserializer::from_slice(&output.stdout)
            .into_iter()
            .map(Result::unwrap),
    );
    let has_passed = played.iter().all(|cluster| failures(cluster).is_empty());
    assert_eq!(
        output.status.code(),
        Some(if has_passed { 0 } else { 10 }),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    played
}

fn failures(cluster: &Value) -> Vec<&str> {
    cluster["report"]["failures"]
        .as_array()
        .unwrap()
        .iter()
        .map(|failure| failure["kind"].as_str().unwrap())
        .collect()
}
