//! The measuring scripts run; the comparison only with those file systems that need no installation.

use std::process::{Command, Output};

use crate::common::cluster::binary;

fn measure(script: &str, folder: &std::path::Path, options: &str) -> Output {
    Command::new("python3")
        .args([
            "-B",
            &format!("{}/../benches/peers/{script}.py", env!("CARGO_MANIFEST_DIR")),
        ])
        .args(["--globalfs", binary(), "--folder"])
        .arg(folder)
        .args(options.split(' '))
        .output()
        .unwrap()
}

fn server_option() -> String {
    let server = std::path::Path::new(env!("CARGO_BIN_EXE_globalfs")).with_file_name("examples/delayed_s3");
    format!("--server {}", server.display())
}

#[test]
fn both_tables_have_every_file_system_and_nothing_is_left() {
    let folder = tempfile::tempdir().unwrap();
    let output = measure(
        "compare",
        folder.path(),
        "--only local,globalfs --scale 0.02 --runs 1 --round-trip 4 --json",
    );
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for (site, rows) in [("near", 13), ("far", 8)] {
        let table = report[site].as_object().unwrap();
        assert_eq!(table.len(), rows, "{site}");
        for (row, systems) in table {
            let figures: Vec<f64> = systems
                .as_object()
                .unwrap()
                .values()
                .map(|runs| runs[0].as_f64().unwrap())
                .collect();
            assert!(
                figures.len() == 3 && figures.iter().all(|figure| *figure > 0.0),
                "{row}: {systems}"
            );
        }
    }
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
}

#[test]
fn an_unknown_file_system_is_refused_with_the_known_ones() {
    let output = measure("compare", &std::env::temp_dir(), "--only ceph");
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("choose from local, cephfs"));
}

#[test]
fn a_blob_crosses_to_a_mirror_once_and_its_readers_notice_no_cut() {
    let folder = tempfile::tempdir().unwrap();
    let output = measure("copies", folder.path(), "--scale 0.05 --round-trip 4 --json");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let figure = |start: &str| {
        let mut figures = report["figures"].as_object().unwrap().iter();
        figures
            .find(|(name, _)| name.starts_with(start))
            .unwrap()
            .1
            .as_f64()
            .unwrap()
    };
    let counts = [
        "reads of the source's bucket per blob",
        "reads of the source's bucket by",
        "failed reads",
    ];
    assert_eq!(counts.map(figure), [1.0, 0.0, 0.0], "{report}");
}

#[test]
fn readers_of_columns_fetch_a_small_part_of_what_was_uploaded_once() {
    let folder = tempfile::tempdir().unwrap();
    let options = format!("{} --only shards --scale 0.1 --json", server_option());
    let output = measure("contents", folder.path(), &options);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let mib = |row: &str| report["rows"][row]["GlobalFS"]["mib"].as_f64().unwrap();
    // A slow request may be repeated.
    for row in ["write 3 files of 18 MiB", "read each whole"] {
        assert!((54.0..70.0).contains(&mib(row)), "{row}: {report}");
    }
    assert!(
        (1.0..4.0).contains(&mib("read the footer and one column of each")),
        "{report}"
    );
}

#[test]
fn tree_of_clones_is_compared_backed_up_and_restored() {
    let folder = tempfile::tempdir().unwrap();
    let output = measure(
        "history",
        folder.path(),
        &format!("{} --scale 0.1 --json", server_option()),
    );
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(
        report["updates"]["unlinks per second"].as_object().unwrap().len(),
        3,
        "{report}"
    );
    assert!(
        report["tree"]["restore 2,000 files, s"]["GlobalFS"].is_number(),
        "{report}"
    );
}

#[test]
fn each_kind_of_update_has_a_rate_and_three_costs() {
    let folder = tempfile::tempdir().unwrap();
    let output = measure(
        "updates",
        folder.path(),
        &format!("{} --only plain --scale 0.1 --json", server_option()),
    );
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for column in ["per second", "mount, µs", "primary, µs", "learner, µs"] {
        assert!(report["plain"]["unlink"][column].as_f64().unwrap() > 0.0, "{report}");
    }
}

#[test]
fn table_of_costs_is_one_that_the_lab_reads() {
    let folder = tempfile::tempdir().unwrap();
    let table = folder.path().join("costs.toml");
    let output = measure(
        "costs",
        folder.path(),
        &format!("{} --scale 0.1 --out {}", server_option(), table.display()),
    );
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let costs = geo_bench::costs::Calibration::load(&table).unwrap().cpu_us;
    let store = |op| costs.store_update_of(op);
    assert!(store(geo_bench::spec::Op::Create) > 0.0, "{costs:?}");
    assert!(
        (store(geo_bench::spec::Op::Chmod) - costs.store_update).abs() < 0.01,
        "{costs:?}"
    );
}

#[test]
fn longer_times_and_lower_rates_than_before_are_marked() {
    let script = r#"
import regressions as r
def samples(*figures):
    report = {"t": dict(zip(["a, s", "b, s", "c, MiB/s", "d, MiB/s", "e, MiB", "JuiceFS"], figures))}
    return {label: [figure, 0, 999] for label, figure in r.figures(report)}
rows = r.compare(r.Labels(), samples(100, 100, 100, 100, 100), samples(114, 116, 86, 200, 200, {"f, s": 1}))
print(*(row.is_slower for row in rows.values()))
"#;
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/peers");
    let output = Command::new("python3")
        .args(["-B", "-c", script])
        .current_dir(folder)
        .output()
        .unwrap();
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "False True True False\n",
        "{output:?}"
    );
}
