//! The comparison with other file systems runs, with those that need no installation.
#![allow(clippy::unwrap_used, missing_docs)]

use std::process::{Command, Output};

fn compare(folder: &std::path::Path, options: &str) -> Output {
    Command::new("python3")
        .args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/peers/compare.py")])
        .args(["--globalfs", env!("CARGO_BIN_EXE_globalfs"), "--folder"])
        .arg(folder)
        .args(options.split(' '))
        .output()
        .unwrap()
}

#[test]
fn both_tables_have_every_file_system_and_nothing_is_left() {
    let folder = tempfile::tempdir().unwrap();
    let output = compare(folder.path(), "--only local,globalfs --scale 0.02 --runs 1 --round-trip 4 --json");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for (site, rows) in [("near", 13), ("far", 8)] {
        let table = report[site].as_object().unwrap();
        assert_eq!(table.len(), rows, "{site}");
        for (row, systems) in table {
            let figures: Vec<f64> =
                systems.as_object().unwrap().values().map(|runs| runs[0].as_f64().unwrap()).collect();
            assert!(figures.len() == 3 && figures.iter().all(|figure| *figure > 0.0), "{row}: {systems}");
        }
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn an_unknown_file_system_is_refused_with_the_known_ones() {
    let output = compare(&std::env::temp_dir(), "--only ceph");
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("choose from local, cephfs"));
}
