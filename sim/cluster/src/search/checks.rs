//! The checks of the search, made as a user would: read the files, ask `doctor`, and do what it says.
//!
//! `doctor` gives a verdict on each promise, which is *kept* if its protection exists now. Its findings (`points` in
//! its JSON) may have a *remedy*: commands to run, or advice for a person. `model` says which files are expected.
//!
//! A *loss* is the destruction of a region, of a bucket's contents, or of all servers. Of the operator's ways to run a
//! command, `run` accepts any exit code, and `insist` repeats the command while it fails transiently.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Client, Durability, Errno, Error};
use futures::FutureExt;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::values::Source;
use serde_json::{Value, json};
use sim_engine::rng::Rnd;
use sim_machine::kernel;

use super::operator::heed_warnings;
use super::world::World;
use crate::fleet::REGIONS;
use crate::host::{command_of, eventually, items, with_json};
use crate::mount::{Mount, split};
use crate::report::{self, Checked, Failure, note, require};

/// The time in which a cluster without faults must have repaired itself.
const REPAIR_TIME: Duration = Duration::from_mins(5);
/// The time in which groups must answer again.
const PATIENCE: Duration = Duration::from_secs(30);
/// After a failover, each surviving mount reads at most this many of the expected files.
const FILES_PER_OLD_MOUNT: usize = 16;

pub fn ask_doctor(world: &mut World, _: &mut Rnd) -> Checked {
    doctor(world).map(drop)
}

/// Runs `doctor`, and returns its report. From now on, the model expects the files of each promise that the report
/// calls kept to survive the next loss.
pub fn doctor(world: &World) -> Checked<Value> {
    let asked = kernel::now();
    let report = world.operator().run("doctor --json")?.json();
    for promise in items(&report["promises"]) {
        let subject = promise["subject"].as_str().unwrap_or_default();
        note(
            "doctor",
            format_args!(
                "{subject} {}: {} {}",
                promise["promise"], promise["verdict"], promise["reasons"]
            ),
        );
        if promise["verdict"] == "kept" {
            world.model.lock().confirm(subject, asked);
        }
    }
    Ok(report)
}

/// Applies `doctor`'s remedies until its verdict is "kept", or only problems for a person remain. Without faults, this
/// must happen within `REPAIR_TIME`, and each printed command must clear its finding.
pub fn follow_doctor(world: &mut World) -> Checked {
    let began = kernel::now();
    let mut tried = BTreeSet::new();
    loop {
        if !world.model.lock().losses.is_empty() {
            return_old_replicas(world)?;
        }
        let report = doctor(world)?;
        if report["verdict"] == "kept" {
            report::count("clusters that reach kept");
            return Ok(());
        }

        let is_problem = |point: &&Value| point["topic"] == "Promises" && point["severity"] == "problem";
        let problems = Vec::from_iter(items(&report["points"]).filter(is_problem));
        let is_late = kernel::now() > began + REPAIR_TIME;

        // Look for a problem whose commands can run now, without a person acting first. Each remedy is applied once.
        match problems
            .iter()
            .find(|point| point["remedy"]["commands"][0].is_string() && !advice(point).ends_with("and run"))
        {
            Some(point) if tried.insert(point.to_string()) => apply_remedy(world, point)?,
            Some(point) => require(!is_late, "a remedy does not clear its finding", point)?,
            // A problem without advice must heal by itself, also beside one that waits for a person.
            None if !problems.is_empty() && problems.iter().all(|point| !advice(point).is_empty()) => {
                report::count("clusters that need a person");
                return Ok(());
            }
            None => require(
                !is_late,
                &format!("the verdict stays {} without a fault", report["verdict"]),
                &report["promises"],
            )?,
        }
        sleep(Duration::from_secs(1) + (kernel::now() - began) / 2);
    }
}

/// Runs what `doctor` advises for regions that are permanently lost.
pub fn drop_lost_regions(world: &World) -> Checked {
    for point in items(&doctor(world)?["points"]) {
        let Some((_, line)) = advice(point).split_once("permanently lost, run `") else {
            continue;
        };
        apply_remedy(
            world,
            &json!({ "what": point["what"], "remedy": { "commands": Vec::from_iter(line.trim_end_matches("`.").split(" && ")) } }),
        )?;
    }
    Ok(())
}

/// Gives up what a force has left behind in the living regions, wherever `status` asks for that.
pub fn return_old_replicas(world: &World) -> Checked {
    let status = world.operator().run("status")?.said();
    for region in world.regions.iter().map(|region| REGIONS[*region]) {
        if !status.contains(&format!("`globalfs region return {region}` to list them")) {
            continue;
        }
        let done = world
            .operator()
            .insist(&format!("region return {region} --discard --yes"))?;
        // The nodes discard a replica by themselves if it has nothing to save.
        if !done.stderr.contains("none of its nodes answers with an old replica") {
            done.expect(&[0])?;
            report::count("returns of old replicas");
        }
    }
    Ok(())
}

/// After a region's return, the servers restore every promise and finish their moves without a command.
pub fn heals_alone(world: &World) -> Checked {
    eventually(REPAIR_TIME, || {
        let report = doctor(world)?;
        let is_open =
            |point: &&Value| point["severity"] == "problem" || point["what"].to_string().contains("moving group");
        let mut open = Vec::from_iter(items(&report["points"]).filter(is_open));
        // No return brings back an object that the lake's owner has deleted, and no copy of it can be made.
        if report["has_unreadable_imports"] == true {
            let status = world.operator().run("data status")?.said();
            let failures = Vec::from_iter(status.lines().filter(|line| line.contains(" lacks blob ")));
            let blames_source = !failures.is_empty() && failures.iter().all(|line| line.contains("(imported)"));
            let is_failing_copy = |point: &Value| point["what"].to_string().contains("copies of group");
            open.retain(|point| point["topic"] != "Imported files" && !(blames_source && is_failing_copy(point)));
        }
        let mut is_kept = report["verdict"] == "kept";
        if let Some(tree) = tree_with_bare_link(world, &report) {
            let mut promises = items(&report["promises"]);
            is_kept = promises.all(|promise| promise["verdict"] == "kept" || promise["subject"] == tree);
            open.retain(|point| !point["what"].to_string().contains(&format!("the promise for {tree} ")));
        }
        let open = Vec::from_iter(open.into_iter().map(|point| &point["what"]));
        require(
            is_kept && open.is_empty(),
            "a cluster does not heal after a return",
            format!("{open:?} {}", report["promises"]),
        )
    })?;
    report::count("clusters that heal after a return");
    Ok(())
}

/// The surviving tree for which `doctor` blames a link of the search's own across its border. Only a person can remove
/// that, and it may have executed after the promise was last seen kept.
fn tree_with_bare_link<'a>(world: &World, report: &'a Value) -> Option<&'a str> {
    let links = world.model.lock().bare_links.clone();
    for promise in items(&report["promises"]).filter(|promise| promise["promise"] == "outlives any region") {
        let reasons = promise["reasons"].to_string();
        if links
            .iter()
            .any(|path| reasons.contains(&format!("entries such as {path} ")))
        {
            return promise["subject"].as_str();
        }
    }
    None
}

/// What a person must do or decide about a finding. If the text ends with "and run", the remedy's commands work only
/// afterwards.
fn advice(point: &Value) -> &str {
    point["remedy"]["advice"].as_str().unwrap_or_default()
}

/// Runs the commands of a finding's remedy, each of which must succeed, and may end only the promises that it names.
fn apply_remedy(world: &World, point: &Value) -> Checked {
    note("doctor", &point["what"]);
    for line in items(&point["remedy"]["commands"]).filter_map(Value::as_str) {
        let mut done = world.operator().insist(&with_json(line))?;
        heed_warnings(world, &done);
        // An interrupted command may have become impossible, so `doctor` also offers to give it up.
        if done.code != 0
            && let Some(other) = advice(point).split('`').find(|part| part.contains("--forget"))
        {
            done = world.operator().insist(other)?;
            // The nodes may have finished the interrupted command since `doctor` reported it.
            if done.stderr.contains("neither an unfinished command") && !doctor(world)?.to_string().contains(other) {
                return Ok(());
            }
        }
        require(
            done.code == 0,
            &format!("a remedy fails: {}", done.outcome),
            format!("{line}: {}", done.stderr),
        )?;
        report::count(format!(
            "remedies by `{}`",
            command_of(line.trim_start_matches("globalfs "))
        ));
    }
    Ok(())
}

/// Checks, after `command` has succeeded, that every group that still has a replica has a primary. A group that has
/// lost all its replicas ends the run without a failure, because only the backup has its data.
pub fn quorums(world: &mut World, command: &str) -> Checked {
    eventually(PATIENCE, || {
        let listed = world.operator().run("group list --json")?.json();
        require(
            listed["groups"][0].is_object(),
            &format!("`{command}` succeeds, and leaves no node that answers"),
            &listed,
        )?;
        for group in items(&listed["groups"]) {
            // A new replica is no member until its log arrives, and so has no state from which the group could
            // continue.
            let has_no_log = |member: &Value| member["role"] == "none" || member["state"] == "down";
            let is_lost = items(&group["members"]).all(has_no_log) && !world.model.lock().losses.is_empty();
            world.is_over |= is_lost;
            let is_led = items(&group["members"]).any(|member| member["state"] == "primary");
            require(
                is_led || is_lost,
                &format!("`{command}` succeeds, and leaves a group without a primary"),
                group,
            )?;
        }
        Ok(())
    })
}

/// Reads every expected file through a new mount, once all calls have returned.
pub fn read_files(world: &mut World) -> Checked {
    world.await_calls();
    let files = world.model.lock().files.clone();
    let losses = world.model.lock().losses.clone();
    if files.is_empty() {
        return Ok(());
    }

    let reader = eventually(PATIENCE, || Mount::start(&world.mounts[0].host, Durability::Call))?;
    // An error is ignored here: if a group does not answer, the reads of its files fail and report that.
    let _ = eventually(PATIENCE, || Ok(reader.catch_up()?));
    let symptoms = reader.call(|client| {
        let reads = files
            .clone()
            .into_iter()
            .map(|(path, file)| symptom(client, path, file.contents));
        futures::future::join_all(reads).map(Ok)
    })?;
    reader.process.kill();
    note(
        &reader.host.name,
        format_args!("has tried all {} expected files", files.len()),
    );

    let after = if losses.is_empty() {
        "no loss".into()
    } else {
        losses.join(" and ")
    };
    let mut damage: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for ((path, file), symptom) in files.iter().zip(symptoms) {
        match symptom {
            Some(symptom) => {
                let kind = format!(
                    "after {after}, a file {symptom} that was {} {}",
                    file.origin,
                    file.reason.describe()
                );
                damage.entry(kind).or_default().push(path);
            }
            None if file.has_outlived_loss => report::count("files read after a loss"),
            None => report::count("files read"),
        }
    }

    // Report one failure for each kind of damage. The last is returned, so that it ends the scenario.
    let mut failures = Vec::from_iter(
        damage
            .into_iter()
            .map(|(kind, paths)| Failure::new(kind, format!("{}, of {} such files", paths[0], paths.len()))),
    );
    let last = failures.pop();
    failures.into_iter().for_each(report::fail);
    last.map_or(Ok(()), Err)
}

/// Checks the mounts that ran during a failover. They may have seen updates that are now lost, and must recover without
/// a remount.
pub fn read_through_old_mounts(world: &World) -> Checked {
    let files = world.model.lock().files.clone();
    for mount in world.mounts.iter().filter(|mount| mount.process.ending().is_none()) {
        eventually(PATIENCE, || {
            let caught_up = mount.call(|client| async { Ok(client.fs().names().catch_up().await?) });
            // An error is only noted, because catching up also reports an earlier write that has failed.
            note(&mount.host.name, format_args!("catches up: {caught_up:?}"));
            for tree in &world.trees {
                let listed = mount.walk(tree).map(drop);
                let is_answered = matches!(listed, Ok(()) | Err(Error::Posix(Errno::ENOENT)));
                require(
                    is_answered,
                    "a mount does not recover from a failover",
                    format!("{}: {tree}: {listed:?}", mount.host.name),
                )?;
            }
            files.iter().take(FILES_PER_OLD_MOUNT).try_for_each(|(path, file)| {
                let is_right = mount.read(path).is_ok_and(|read| file.contents.contains(&read));
                require(
                    is_right,
                    "an old mount misreads a file after a failover",
                    format!("{}: {path}", mount.host.name),
                )
            })
        })?;
    }
    Ok(())
}

/// What is wrong with a file, in words for a failure's kind. `None` if the file has one of `contents`.
async fn symptom(client: &Client, path: String, contents: Vec<Bytes>) -> Option<&'static str> {
    match client.read_file(&path).await {
        Ok(read) if contents.contains(&read) => None,
        Ok(_) => Some("has other bytes"),
        Err(Error::Posix(Errno::ENOENT)) => Some("is gone"),
        Err(_) if client.stat(&path).await.is_ok() => Some("lacks its contents"),
        Err(_) => Some("is out of reach"),
    }
}

/// Checks the files whose bytes were committed to the log first and uploaded afterwards. Each must have its blob in its
/// writer's region, as after a direct upload, whether the mount or a node has uploaded it.
pub fn origins(world: &World) -> Checked {
    let expected = world.model.lock().expected_origins();
    if expected.is_empty() {
        return Ok(());
    }

    let reader = eventually(PATIENCE, || Mount::start(&world.mounts[0].host, Durability::Call))?;
    let paths = expected.iter().map(|(path, _)| path.clone());
    let found = reader.call(|client| futures::future::join_all(paths.map(|path| origin_of(client, path))).map(Ok))?;
    reader.process.kill();

    for ((path, writer), origin) in expected.iter().zip(found) {
        let Some(origin) = origin else { continue };
        require(origin == *writer, "a file is not stored in its writer's region", path)?;
        report::count("origins checked");
    }
    Ok(())
}

/// The region of a file's first blob. `None` if the file is lost, or has no blob.
async fn origin_of(client: &Client, path: String) -> Option<usize> {
    let node = client.stat(&path).await.ok()?.node();
    let answer = client
        .query(
            node.home,
            ReadOp::Layout {
                ino: node.ino,
                offset: 0,
            },
        )
        .await;
    let Ok(Ok(ReadAnswer::Layout(layout))) = answer else {
        return None;
    };
    let Source::Blob(range) = &layout.pieces.first()?.source else {
        return None;
    };
    Some(range.blob.id.origin.into())
}

/// Checks that no file has left the volume's regions out unless its directory has. Renames, links and interrupted commands
/// all change that choice, and a file that keeps it outside a tree of `--only` lacks copies that nobody asks for.
pub fn volume_policy(world: &World) -> Checked {
    // A mount mends its link before the call returns. A link that was sent without one has to wait for the steward.
    if world.model.lock().bare_links.is_empty() {
        check_volume_policy(world)
    } else {
        eventually(PATIENCE, || check_volume_policy(world))
    }
}

fn check_volume_policy(world: &World) -> Checked {
    let paths = Vec::from_iter(world.model.lock().files.keys().cloned());
    if paths.is_empty() {
        return Ok(());
    }

    let reader = eventually(PATIENCE, || Mount::start(&world.mounts[0].host, Durability::Call))?;
    let choices = paths.iter().cloned();
    let found =
        reader.call(|client| futures::future::join_all(choices.map(|path| choices_at(client, path))).map(Ok))?;
    reader.process.kill();

    for (path, choices) in paths.iter().zip(found) {
        let Some(choices) = choices.filter(|choices| choices.file_skips_volume) else {
            continue;
        };
        require(
            choices.directory_skips_volume,
            "a file outside a tree of --only lacks the volume's policy",
            path,
        )?;
        report::count("files of --only checked");
    }
    Ok(())
}

struct Choices {
    file_skips_volume: bool,
    directory_skips_volume: bool,
}

/// `None` if the file is out of reach, which `read_files` judges.
async fn choices_at(client: &Client, path: String) -> Option<Choices> {
    Some(Choices {
        file_skips_volume: client.policy(&path).await.ok()?.skips_volume,
        directory_skips_volume: client.policy(split(&path).0).await.ok()?.skips_volume,
    })
}
