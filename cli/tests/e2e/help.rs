//! How the command line guides its user: manual pages, completions, defaults and questions.

use std::fs;
use std::process::Command;

use serde_json::Value;
use test_tier::HANG;

use crate::common::cluster::{Cluster, Options, binary, run, run_ok};

fn globalfs(arguments: &[&str]) -> String {
    let mut command = Command::new(binary());
    command.args(arguments);
    run_ok(command, HANG)
}

/// `--help` hides the commands from clap, in order to list them in groups.
#[test]
fn manual_pages_and_completions_have_the_commands() {
    let folder = tempfile::tempdir().unwrap();
    globalfs(&["man", folder.path().to_str().unwrap()]);
    assert!(
        fs::read_to_string(folder.path().join("globalfs.1"))
            .unwrap()
            .contains("globalfs\\-history(1)")
    );
    assert!(
        fs::read_to_string(folder.path().join("globalfs-history-off.1"))
            .unwrap()
            .contains("whole volume")
    );
    for shell in ["zsh", "fish"] {
        assert!(
            globalfs(&["completion", shell]).contains("Unmount the volume"),
            "{shell}"
        );
    }
}

#[test]
fn history_off_asks_only_on_a_terminal() {
    let cluster = Cluster::up(Options::default().regions(&["us"]));
    cluster.switch_backup_off();
    let json = |line: &str| -> Value {
        serde_json::from_str(&cluster.globalfs_ok(&line.split(' ').chain(["--json"]).collect::<Vec<_>>())).unwrap()
    };
    // In the mount and without a path or a configuration, as a person would type it.
    let on_terminal = |options: &str, typed: &str| {
        let (input, mut script) = (cluster.folder().join("typed"), Command::new("script"));
        fs::write(&input, typed).unwrap();
        script.args([
            "--quiet",
            "--return",
            "--command",
            &format!("'{}' history off {options}", binary()),
            "/dev/null",
        ]);
        script
            .current_dir(cluster.mount("us"))
            .stdin(fs::File::open(input).unwrap());
        let output = run(script, HANG);
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains("whole volume"), "{said}");
        (output.status.code().unwrap(), said.contains("[y/N]"))
    };
    for (options, typed, code, asks) in [
        ("", "\n", 130, true),
        ("", "no\n", 130, true),
        ("", "y\n", 0, true),
        ("--yes", "", 0, false),
    ] {
        assert_eq!(json("history on")["on"], true);
        assert_eq!(on_terminal(options, typed), (code, asks), "{options} {typed:?}");
        assert_eq!(json("history status")["on"], code != 0, "{options} {typed:?}");
    }
    json("history on");
    json("subvolume create /us/team");
    assert_eq!(json("subvolume list")["subvolumes"][0]["path"], "/us/team");
    assert_eq!(json("snapshot list")["snapshots"], Value::Array(Vec::new()));
    assert_eq!(json("history off")["on"], false);
}
