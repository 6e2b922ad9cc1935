//! Jobs whose mounts share their caches, beside all other steps of a simulated run with random faults.
//!
//! A job starts a few mounts in one region, which read the same files while one of them is killed. Faults may make a
//! read fail, but it must end, and must never return another file's bytes.

use std::thread;

use bytes::Bytes;
use parking_lot::Mutex;
use sim_engine::rng::Rnd;

use super::model::Model;
use super::world::World;
use crate::mount::Mount;
use crate::report::{self, Checked, Failure, note, require};

const MOUNTS: usize = 3;
const FILES: usize = 6;

/// Starts a job in the background, in four calls out of ten. It is called after each step of a run whose mounts share
/// their caches.
pub fn read_together(world: &mut World, random: &mut Rnd) -> Checked {
    if world.is_over || random.chance(600) {
        return Ok(());
    }

    let template = random.pick(&world.mounts).clone();
    let files = Vec::from_iter((0..FILES).filter_map(|_| first_version(world, random)));
    // A turn is one occasion on which the simulated scheduler runs a thread of the process.
    let turns_until_kill = random.below(400);
    note(
        &template.host.name,
        format_args!("{MOUNTS} further mounts read {} files", files.len()),
    );

    let model = world.model.clone();
    world.calls.push(thread::Builder::new().spawn(move || {
        let mounts = Vec::from_iter((0..MOUNTS).filter_map(|_| template.start_again(&template.host).ok()));
        if let Some(first) = mounts.first() {
            first.process.kill_after_turns(turns_until_kill);
        }
        thread::scope(|scope| {
            for mount in &mounts {
                scope.spawn(|| {
                    files
                        .iter()
                        .for_each(|(path, content)| read(&model, mount, path, content))
                });
            }
        });
        for mount in mounts {
            mount.process.kill();
        }
    })?);
    Ok(())
}

/// Without faults, every read through shared caches must succeed.
pub fn read_without_faults(world: &World) -> Checked {
    let files = world.model.lock().files.clone();
    let template = &world.mounts[0];
    for _ in 0..MOUNTS {
        // The mounts stay, so that each later one finds the blobs at its peers.
        let mount = template.start_again(&template.host)?;
        let _an_earlier_failure = mount.catch_up();
        for (path, file) in files.iter().take(FILES) {
            let read = mount.read(path);
            let is_right = read.as_ref().is_ok_and(|content| file.contents.contains(content));
            require(
                is_right,
                "a mount that shares its cache fails to read",
                format!("{path}: {:?}", read.err()),
            )?;
            report::count("files read through shared caches");
        }
    }
    Ok(())
}

/// Draws a file that still has the name and the content with which it was made, and returns both.
fn first_version(world: &World, random: &mut Rnd) -> Option<(String, Bytes)> {
    let model = world.model.lock();
    let is_first = |origin: &str| ["created", "uploaded", "imported"].contains(&origin);
    let (path, file) = random.choose(model.files.iter().filter(|(_, file)| is_first(file.origin)))?;
    Some((path.clone(), file.contents.first()?.clone()))
}

fn read(model: &Mutex<Model>, mount: &Mount, path: &str, first: &Bytes) {
    let Ok(found) = mount.read(path) else { return };
    // A lost region may leave the file empty.
    if found == first || found.is_empty() || is_later_content(&model.lock(), &found, path) {
        report::count("files read through shared caches");
    } else {
        report::fail(Failure::new(
            "a mount that shares its cache reads wrong bytes",
            path.to_owned(),
        ));
    }
}

/// Whether these bytes are from an overwrite of the file, which names the path that it has used. That may be a link's.
fn is_later_content(model: &Model, found: &[u8], path: &str) -> bool {
    let text = String::from_utf8_lossy(found);
    let label = text.lines().next().unwrap_or_default();
    let written_path = label.rsplit_once('/').map(|(written_path, _)| written_path);
    let mut names = std::iter::successors(written_path, |name| model.earlier_names.get(*name).map(String::as_str));
    names.any(|name| name == path)
}
