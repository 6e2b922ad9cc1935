//! Imports from three sources, beside all other steps of a simulated run with random faults. A *source* is a foreign
//! bucket whose objects become files; to *adopt* it is to copy them into the cluster's own buckets. The *model* is the
//! run's record of what each file should contain. `chance` takes thousandths.
//!
//! The owner of `archive` only adds objects. Their files join the model, so applications rename, link and overwrite them
//! like any others. Once `source adopt` has succeeded, the owner deletes all objects, and the files must still read.
//!
//! The owner of `live` overwrites and deletes objects at any time, also during an import. A read of such a file may
//! fail, but must never return anything other than one whole version of its object.
//!
//! The third is a [lake](super::lake), whose files users change too.

use std::collections::BTreeMap;
use std::thread::{self, sleep};
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Durability, FileKind};
use sim_engine::rng::Rnd;
use sim_machine::cloud::Bucket;

use super::lake::Lake;
use super::operator::attempt;
use super::world::World;
use crate::fleet::REGIONS;
use crate::mount::{Mount, content};
use crate::report::{self, Checked, note, require};

/// The sources' region. No fault affects it, because it is none of the cluster's.
const ELSEWHERE: usize = REGIONS.len();
const LIVE_TARGET: &str = "/live";
/// The keys among which the owner of `live` chooses.
const LIVE_KEYS: u64 = 6;
/// All versions have this size, so that only their ETags tell them apart.
const OBJECT_BYTES: usize = 6000;

/// The sources, and what their owners have done.
pub struct Imports {
    archive: Bucket,
    live: Bucket,
    lake: Lake,
    /// The contents that each key of `live` has had, and whether the last is still there.
    versions: BTreeMap<String, (Vec<Bytes>, bool)>,
}

impl Imports {
    pub fn new(random: &mut Rnd) -> Imports {
        let archive = Bucket::create("archive", ELSEWHERE);
        Imports {
            archive,
            live: Bucket::create("live", ELSEWHERE),
            lake: Lake::new(ELSEWHERE, random.chance(300)),
            versions: BTreeMap::new(),
        }
    }

    /// Makes one random import or adoption. It is called after each step of a run that has imports.
    pub fn go_on(&mut self, world: &mut World, random: &mut Rnd) -> Checked {
        if world.is_over {
            return Ok(());
        }
        match random.below(8) {
            0 | 1 => self.import_archive(world, random),
            2 | 3 => self.import_live(world, random),
            4 => self.adopt_archive(world, random),
            _ => self.lake.go_on(world, random),
        }
    }

    fn import_archive(&self, world: &World, random: &mut Rnd) -> Checked {
        let tree = world.tree(random);
        let folder = random.below(1 << 40);
        let names = Vec::from_iter((0..4).map(|_| format!("{:010x}", random.below(1 << 40))));
        for name in &names {
            self.archive
                .put(&format!("{folder}/{name}"), content(name, OBJECT_BYTES));
        }

        // An import does not wait for the copies that a tree's policy asks for.
        let mut call = world.model.lock().begin_call();
        call.obeys_policy = false;
        if import(world, random, &format!("s3://archive/{folder} {tree}"))? != 0 {
            return Ok(());
        }

        let mut model = world.model.lock();
        for name in &names {
            let path = format!("{tree}/{name}");
            model.acknowledge(call, &path, "imported", content(name, OBJECT_BYTES));
            model.files.entry(path).and_modify(|file| file.may_lack_policy = false);
            report::count("files imported");
        }
        Ok(())
    }

    fn adopt_archive(&self, world: &World, random: &mut Rnd) -> Checked {
        let command = *random.pick(&["adopt", "adopt", "remove"]);
        if attempt(&world.operator(), random, &format!("source {command} archive"))?.code == 0 {
            note("archive", "its owner deletes all objects");
            self.archive.reset_to(&Default::default());
            report::count("sources deleted after their adoption");
        }
        if random.chance(500) {
            attempt(&world.operator(), random, "source remove archive").map(drop)
        } else {
            Ok(())
        }
    }

    fn import_live(&mut self, world: &World, random: &mut Rnd) -> Checked {
        let line = format!("s3://live {LIVE_TARGET} --delete --yes");
        let is_disturbed = random.chance(500);
        // The world is calm when all faults have ended and the cluster has had the time to recover.
        let was_calm = world.is_calm();
        let owner_random = &mut Rnd::new(random.next(), 0);
        self.change_live(owner_random);

        let code = thread::scope(|scope| {
            if is_disturbed {
                scope.spawn(|| self.change_live(owner_random));
            }
            import(world, random, &line)
        })?;
        self.check_live(world, code == 0 && was_calm && !is_disturbed)
    }

    fn change_live(&mut self, random: &mut Rnd) {
        for _ in 0..4 {
            sleep(Duration::from_millis(random.below(200)));
            let key = format!("{}/object", random.below(LIVE_KEYS));
            let (contents, exists) = self.versions.entry(key.clone()).or_default();
            *exists = random.chance(750);
            if *exists {
                let version = content(&format!("{key} {}", contents.len()), OBJECT_BYTES);
                contents.push(version.clone());
                self.live.put(&key, version);
            } else {
                self.live.delete(&key);
            }
        }
    }

    /// Reads the files of `live`. With `is_current`, they must be exactly its present objects.
    fn check_live(&self, world: &World, is_current: bool) -> Checked {
        // Under a fault, a mount may take very long to fail.
        if !world.is_calm() {
            return Ok(());
        }
        let Ok(reader) = Mount::start(&world.mounts[0].host, Durability::Call) else {
            return Ok(());
        };
        let listed = reader.catch_up().and_then(|()| reader.walk(LIVE_TARGET));
        let is_current = is_current && listed.is_ok();

        let mut found = BTreeMap::new();
        for (path, _) in listed.into_iter().flatten().filter(|(_, kind)| *kind == FileKind::File) {
            let key = path[LIVE_TARGET.len() + 1..].to_owned();
            let read = reader.read(&path).ok();
            let is_version = |read| {
                self.versions
                    .get(&key)
                    .is_some_and(|(contents, _)| contents.contains(read))
            };
            require(
                read.as_ref().is_none_or(is_version),
                "an imported file has bytes of no version",
                &path,
            )?;
            report::count(if read.is_some() {
                "imported files read"
            } else {
                "reads of changed objects refused"
            });
            found.insert(key, read);
        }
        reader.process.kill();

        let present = self.versions.iter().filter(|(_, (_, exists))| *exists);
        let present = BTreeMap::from_iter(present.map(|(key, (contents, _))| (key.clone(), contents.last().cloned())));
        let detail = format!("files {:?}, objects {:?}", found.keys(), present.keys());
        require(
            !is_current || found == present,
            "`import` ends with 0, and its target differs",
            detail,
        )
    }
}

/// Runs an import that may be killed, and returns its exit code.
fn import(world: &World, random: &mut Rnd, arguments: &str) -> Checked<u8> {
    let region = REGIONS[world.region(random)];
    Ok(attempt(
        &world.operator(),
        random,
        &format!("import {arguments} --anonymous --region {region}"),
    )?
    .code)
}
