//! What people attach to a cluster: metrics, tools, the console, Kubernetes, and the package.

mod console;
mod csi;
mod tools;

use std::net::TcpListener;
use std::process::Command;

use test_tier::HANG;

use crate::common::cluster::run;

fn free_port() -> String {
    TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port()
        .to_string()
}

/// The answer's head and body; empty if there is none.
fn curl(arguments: &[&str]) -> String {
    let mut command = Command::new("curl");
    command
        .args(["--silent", "--include", "--noproxy", "*"])
        .args(arguments);
    String::from_utf8_lossy(&run(command, HANG).stdout).into_owned()
}
