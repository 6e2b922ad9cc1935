//! Scenarios of data policies, and of the regions in which contents end.

use std::thread::sleep;
use std::time::Duration;

use fs_client::Durability;
use serde_json::Value;

use crate::fleet::Fleet;
use crate::host::items;
use crate::mount::{self, Features, Mount};
use crate::report::{Checked, note, require};

/// Enough files for a mount to take them for a series.
const SERIES_FILES: usize = 24;
/// Too large for the metadata, and small enough for the log.
const FILE_BYTES: usize = 6000;
/// How many more turns each command gets than the one before, until it is killed.
const KILL_STEP: usize = 3;

/// Both commands read the volume's policy before either has changed it.
pub fn two_additions_at_once() -> Checked {
    const ADDED: [&str; 2] = ["eu", "ap"];
    let fleet = Fleet::init(3, "")?;
    let operator = fleet.operator();

    let commands = ADDED.map(|region| operator.start(&format!("data set / --add {region} --no-check"), ""));
    for command in commands {
        command.finish()?.expect(&[0])?;
    }

    let listed = operator.must("data list --json")?.json();
    require(
        listed["volume"] == Value::from(ADDED.to_vec()),
        "`data set` ends with 0, and has not done what it said",
        &listed,
    )
}

/// A node uploads the files that a dead mount has left in the log. The policy does not name the writer's region.
pub fn logged_files_of_dead_mount() -> Checked {
    let mut fleet = Fleet::set_up(&[1, 1], "", false)?;
    let client = fleet.add_client(1)?;
    let operator = fleet.operator();
    operator.must("data set / --regions us")?;
    operator.must("data log-first anywhere")?;
    let features = Features {
        log_first: true,
        shares_cache: false,
    };
    let mount = Mount::start_with(&client, Durability::Call, features)?;
    mount.make_directories("/eu/series")?;

    let mut path = String::new();
    for number in 0..SERIES_FILES {
        path = format!("/eu/series/{number}");
        mount.create(&path, mount::content(&path, FILE_BYTES))?;
    }
    mount.process.kill();
    note(&client.name, "the mount is killed");
    sleep(Duration::from_secs(1));

    let question = format!("info {path} --json");
    let logged = operator.must(&question)?.json();
    require(
        logged["pieces"][0]["kind"] == "inline",
        "the scenario has missed the log",
        &logged,
    )?;

    sleep(Duration::from_mins(1));
    let uploaded = operator.must(&question)?.json();
    require(
        items(&uploaded["pieces"][0]["stored_in"]).any(|region| region == "eu"),
        "a file is not stored in its writer's region",
        &uploaded,
    )
}

/// Kills `data set --only` at one point after the other, each time in a tree of its own. Wherever it has changed the
/// tree's top, the nodes must finish it, also for the blobs that the files already have.
pub fn killed_only() -> Checked {
    let mut fleet = Fleet::set_up(&[1, 1], "", true)?;
    let client = fleet.add_client(0)?;
    let operator = fleet.operator();
    let mount = Mount::start(&client, Durability::Call)?;

    for turns in (0..).step_by(KILL_STEP) {
        let tree = format!("/us/{turns}");
        let file = format!("{tree}/file");
        mount.make_directories(&tree)?;
        mount.create(&file, mount::content(&file, FILE_BYTES))?;

        let command = operator.start(&format!("data set {tree} --only us"), "");
        command.process.kill_after_turns(turns);
        if !command.finish()?.is_killed {
            break;
        }
    }

    sleep(Duration::from_mins(2));
    let report = operator.run("doctor --json")?.json();
    let mut trees = Vec::new();
    for promise in items(&report["promises"]).filter(|promise| promise["promise"] == "has copies in us only") {
        let tree = promise["subject"].as_str().unwrap_or_default();
        // Only a command takes the volume's regions from a top, so `doctor` asks to repeat it there.
        let has_begun = mount
            .at(tree, async |client, path| client.policy(&path).await)?
            .skips_volume;
        require(
            (promise["verdict"] == "kept") == has_begun,
            "the nodes do not finish an interrupted --only",
            promise,
        )?;
        if has_begun {
            trees.push(tree);
        }
    }

    require(trees.len() > 2, "the scenario has missed the walk", &report)?;
    for tree in trees {
        let is_blamed = items(&report["points"])
            .any(|point| point["severity"] == "problem" && point["what"].to_string().contains(&format!("{tree} ")));
        require(!is_blamed, "a kept promise counts as a problem", tree)?;

        let file = operator.must(&format!("info {tree}/file --json"))?.json();
        require(
            file["pieces"][0]["stored_in"] == Value::from(vec!["us"]),
            "a file of --only keeps the volume's regions",
            &file,
        )?;
    }
    Ok(())
}
