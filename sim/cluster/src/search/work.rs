//! The applications' workload: calls that create, overwrite, rename, link, upload and remove files through mounts.
//!
//! A step starts its calls on threads of their own and returns, so the calls are still under way during the faults and
//! commands that follow. A call that succeeds is recorded in the model, which then expects its file. A call that fails
//! is no failure of the run, unless a function here says otherwise.
//!
//! A tree's *promise* is the protection that was asked for it, and its *policy* names the regions that get copies. The
//! *focus* is the region and the tree that a run chooses most often. The argument of `chance` is in thousandths.

use std::sync::Arc;
use std::thread::{self, sleep};
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Condition, OpenOptions};
use parking_lot::Mutex;
use sim_engine::rng::Rnd;
use sim_machine::kernel;

use super::model::{Call, Model};
use super::world::World;
use crate::host::eventually;
use crate::mount::{Mount, content, split};
use crate::report::{self, Checked, note, require};

/// A file of this size is stored inline, in the metadata.
const INLINE_BYTES: usize = 200;
/// A file of this size is stored in a blob.
const BLOB_BYTES: usize = 6000;
/// An upload of this size has an inode before it has a name.
const LARGE_BYTES: usize = 1100 << 10;
/// The mixtures of file sizes. A run draws one mixture, and then each new file's size from it.
pub const MIXTURES: [&[usize]; 3] = [&[INLINE_BYTES], &[BLOB_BYTES], &[INLINE_BYTES, BLOB_BYTES, BLOB_BYTES]];
/// `import` creates its files on at most this many threads.
const IMPORTERS: usize = 32;
/// The number of files in one series of `unpack`.
const UNPACKED_FILES: usize = 24;

/// A planned call, after which `path` is to have `content`.
struct Change {
    mount: Mount,
    model: Arc<Mutex<Model>>,
    call: Call,
    /// What the call does to the file, such as `renamed`. Used in the timeline and in failures.
    origin: &'static str,
    path: String,
    content: Bytes,
}

impl Change {
    fn new(world: &World, random: &mut Rnd, origin: &'static str, path: String, content: Bytes) -> Change {
        Change {
            mount: if random.chance(400) {
                mount_in_focus(world, random)
            } else {
                random.pick(&world.mounts).clone()
            },
            model: world.model.clone(),
            call: world.model.lock().begin_call(),
            origin,
            path,
            content,
        }
    }

    fn of_new_file(world: &World, random: &mut Rnd, origin: &'static str, tree: &str) -> Change {
        let path = new_path(random, tree);
        let content = content(&path, *random.pick(world.sizes));
        Change::new(world, random, origin, path, content)
    }

    /// Runs `work` on a new thread, and records the file in the model if `work` succeeds.
    fn start(self, world: &mut World, work: impl FnOnce(&Change) -> fs_client::Result<()> + Send + 'static) -> Checked {
        let Change { origin, path, .. } = &self;
        note(
            &self.mount.host.name,
            format_args!("{path} is being {origin}, {} bytes", self.content.len()),
        );
        world.calls.push(thread::Builder::new().spawn(move || {
            let Change { origin, path, .. } = &self;
            match work(&self) {
                Ok(()) => {
                    note(&self.mount.host.name, format_args!("{path} is {origin} and synced"));
                    self.acknowledge();
                }
                Err(error) => note(&self.mount.host.name, format_args!("{path} is not {origin}: {error}")),
            }
        })?);
        Ok(())
    }

    fn acknowledge(&self) {
        report::count(format!("files {}", self.origin));
        self.model
            .lock()
            .acknowledge(self.call, &self.path, self.origin, self.content.clone());
    }
}

/// A mount in a region that `World::region` draws, which is most often the focus.
fn mount_in_focus(world: &World, random: &mut Rnd) -> Mount {
    let region = world.region(random);
    world
        .mounts
        .iter()
        .find(|mount| mount.host.region == region)
        .unwrap_or(&world.mounts[0])
        .clone()
}

fn new_path(random: &mut Rnd, tree: &str) -> String {
    format!("{tree}/{:010x}", random.below(1 << 40))
}

/// Draws an expected file that has its policy and on which no call works, from the directories that `is_in` accepts.
/// Returns its path and content.
fn settled_file(world: &World, random: &mut Rnd, is_in: impl Fn(&str) -> bool) -> Option<(String, Bytes)> {
    let model = world.model.lock();
    let (path, file) = random.choose(
        model
            .files
            .iter()
            .filter(|(path, file)| file.contents.len() == 1 && !file.may_lack_policy && is_in(split(path).0)),
    )?;
    Some((path.clone(), file.contents[0].clone()))
}

/// Starts a random mix of calls. This follows every step, because applications wait for no operator and no fault.
pub fn start_calls(world: &mut World, random: &mut Rnd) -> Checked {
    for work in [relocate, overwrite, upload, upload, create] {
        if random.chance(650) {
            work(world, random)?;
        }
    }
    if random.chance(200) {
        link_as_older_release(world, random)
    } else {
        Ok(())
    }
}

/// Links a file into another tree without giving it that tree's policy. Such a file has the tree's promise only once
/// `doctor` has called the promise kept.
fn link_as_older_release(world: &mut World, random: &mut Rnd) -> Checked {
    let tree = world.tree(random);
    let Some((old, content)) = settled_file(world, random, |directory| directory != tree) else {
        return Ok(());
    };
    world.model.lock().files.remove(&old);

    let path = new_path(random, &tree);
    world.model.lock().bare_links.push(path.clone());
    world.model.lock().earlier_names.insert(path.clone(), old.clone());
    let mut change = Change::new(world, random, "linked by an older release", path, content);
    change.call.obeys_policy = false;
    change.start(world, move |Change { mount, path, .. }| {
        mount.link_without_policy(&old, path)?;
        mount.sync(path)
    })
}

/// Starts to create two files in each tree.
pub fn create(world: &mut World, random: &mut Rnd) -> Checked {
    for tree in [world.trees.clone(), world.trees.clone()].concat() {
        Change::of_new_file(world, random, "created", &tree).start(world, |change| {
            change.mount.create(&change.path, change.content.clone())
        })?;
    }
    Ok(())
}

/// One program creates small files one after the other, so its mount commits most of them to the log first.
pub fn unpack(world: &mut World, random: &mut Rnd) -> Checked {
    let tree = world.tree(random);
    let mount = mount_in_focus(world, random);
    let changes = new_files(world, random, &mount, &tree, UNPACKED_FILES);
    world
        .model
        .lock()
        .writers
        .extend(changes.iter().map(|change| (change.content.clone(), mount.host.region)));

    note(
        &mount.host.name,
        format_args!("unpacks {UNPACKED_FILES} files into {tree}"),
    );
    let is_abandoned = random.chance(250);
    let job = move || {
        if is_abandoned {
            create_and_vanish(&mount, changes)
        } else {
            create_in_turn(&changes)
        }
    };
    world.calls.push(thread::Builder::new().spawn(job)?);
    Ok(())
}

/// Creates the files through a mount of their own, and kills that mount right after the last file. The nodes must
/// upload what is left in the log.
fn create_and_vanish(template: &Mount, changes: Vec<Change>) {
    let Ok(mount) = template.start_again(&template.host) else {
        return;
    };
    create_in_turn(&Vec::from_iter(changes.into_iter().map(|change| Change {
        mount: mount.clone(),
        ..change
    })));
    mount.process.kill();
    note(&mount.host.name, "the mount of that job is killed");
}

/// After a failover, every tree with a promise must take writes without a further command.
pub fn write_promised_trees(world: &World) -> Checked {
    let trees = world.model.lock().writable_trees();
    let Some(mount) = world.mounts.iter().find(|mount| mount.process.ending().is_none()) else {
        return Ok(());
    };
    for tree in trees.iter().filter(|tree| mount.walk(tree).is_ok()) {
        eventually(Duration::from_secs(45), || {
            let path = format!("{tree}/{:010}", kernel::now().as_millis());
            let call = world.model.lock().begin_call();
            let content = content(&path, BLOB_BYTES);
            let created = mount.create(&path, content.clone());
            require(
                created.is_ok(),
                "a tree takes no writes after a failover",
                format!("{path}: {created:?}"),
            )?;

            world.model.lock().acknowledge(call, &path, "created", content);
            report::count("writes after a failover");
            Ok(())
        })?;
    }
    Ok(())
}

fn overwrite(world: &mut World, random: &mut Rnd) -> Checked {
    let tree = world.tree(random);
    let Some((path, old)) = settled_file(world, random, |directory| directory == tree) else {
        return Ok(());
    };
    // A large overwrite is not atomic.
    if old.len() == LARGE_BYTES {
        return Ok(());
    }
    let new = content(&new_path(random, &path), old.len());
    world.model.lock().begin_overwrite(&path, new.clone());
    Change::new(world, random, "overwritten", path, new).start(world, |change| {
        change
            .mount
            .write(&change.path, OpenOptions::write_only(), change.content.clone())
    })
}

/// Renames or links some files into another tree.
fn relocate(world: &mut World, random: &mut Rnd) -> Checked {
    let tree = world.tree(random);
    for _ in 0..random.range(2, 5) {
        let Some((old, content)) = settled_file(world, random, |directory| directory != tree) else {
            break;
        };

        // The file is expected again, under its new path, once the call has succeeded.
        world.model.lock().files.remove(&old);
        let new = format!("{}-{}", new_path(random, &tree), &split(&old).1[..10]);
        world.model.lock().earlier_names.insert(new.clone(), old.clone());

        let is_link = random.chance(300);
        Change::new(world, random, if is_link { "linked" } else { "renamed" }, new, content).start(
            world,
            move |Change { mount, path, .. }| {
                if is_link {
                    mount.link(&old, path)?
                } else {
                    mount.rename(&old, path)?
                }
                mount.sync(path)
            },
        )?;
    }
    Ok(())
}

/// Uploads a whole file as a slow sender would, through the calls with which the gateway and `copy` publish files.
fn upload(world: &mut World, random: &mut Rnd) -> Checked {
    let tree = world.tree(random);
    let time = Duration::from_millis(random.below(8000));
    let mut change = Change::of_new_file(world, random, "uploaded", &tree);
    if change.content.len() == BLOB_BYTES && random.chance(600) {
        change.content = content(&change.path, LARGE_BYTES);
    }
    change.start(world, move |change| {
        let content = change.content.clone();
        change.mount.at(&change.path, |client, path| async move {
            let mut file = client.new_file(&path, 0o644).await?;
            file.write(&content).await?;
            tokio::time::sleep(time).await;
            file.publish(Condition::Always).await.map(drop)
        })
    })
}

pub fn remove(world: &mut World, random: &mut Rnd) -> Checked {
    let Some((path, _)) = settled_file(world, random, |_| true) else {
        return Ok(());
    };
    world.model.lock().files.remove(&path);
    let mount = random.pick(&world.mounts).clone();
    world.calls.push(thread::Builder::new().spawn(move || {
        note(
            &mount.host.name,
            format_args!("removes {path}: {:?}", mount.remove_all(&path)),
        )
    })?);
    Ok(())
}

/// Creates many files through one mount, and waits for them. Partway through, it saves the buckets' contents as their
/// provider's own backup would, so that a later rollback loses the remaining files' blobs.
pub fn import(world: &mut World, random: &mut Rnd) {
    let tree = world.tree(random);
    let mount = mount_in_focus(world, random);
    let changes = new_files(world, random, &mount, &tree, 300);
    let (before, after) = changes.split_at(random.range(100, 280) as usize);

    note(
        &mount.host.name,
        format_args!(
            "creates {} files in {tree}; the buckets are saved after {}",
            changes.len(),
            before.len()
        ),
    );
    create_all(before);
    sleep(Duration::from_secs(2));
    world.earlier_contents = world.fleet.buckets.iter().map(|bucket| bucket.contents()).collect();
    create_all(after);
}

/// Plans the creation of `count` files in one tree through one mount.
fn new_files(world: &World, random: &mut Rnd, mount: &Mount, tree: &str, count: usize) -> Vec<Change> {
    let new = |_| {
        let path = new_path(random, tree);
        let content = content(&path, BLOB_BYTES);
        Change {
            mount: mount.clone(),
            ..Change::new(world, random, "created", path, content)
        }
    };
    Vec::from_iter((0..count).map(new))
}

fn create_all(changes: &[Change]) {
    thread::scope(|scope| {
        for share in changes.chunks(changes.len() / IMPORTERS + 1) {
            scope.spawn(move || create_in_turn(share));
        }
    });
}

/// Creates the files one after the other, and stops at the first failure.
fn create_in_turn(changes: &[Change]) {
    let is_created = |change: &&Change| change.mount.create(&change.path, change.content.clone()).is_ok();
    changes.iter().take_while(is_created).for_each(Change::acknowledge);
}

/// Kills a mount wherever it waits, and starts another if it can.
pub fn crash_mount(world: &mut World, random: &mut Rnd) -> Checked {
    let at = random.index(world.mounts.len());
    world.mounts[at].process.kill_after_turns(random.below(60));
    create(world, random)?;

    let old = &mut world.mounts[at];
    old.process.wait(Duration::from_secs(5));
    old.process.kill();
    note(&old.host.name, "its mount is killed");
    if let Ok(new) = old.start_again(&old.host) {
        *old = new;
    }
    Ok(())
}
