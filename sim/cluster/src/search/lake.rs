//! A *lake* is an imported bucket that its owner and the cluster's users both change. The *model* is the run's record of
//! what each file should contain. `chance` takes thousandths.
//!
//! The owner adds, overwrites and deletes objects. Users edit, truncate, copy, rename, link, remove and protect their
//! files. Imports are repeated, or the nodes follow the lake. Whatever the order:
//!
//! - What a user has changed and synced joins the model, and must outlive its object.
//! - A name that a user has removed or moved stays away.
//! - The rights that a user has set survive each replacement.
//! - The other files show their objects after an import, and always have the bytes of one version. If the lake keeps
//!   versions, they can always be read.
//!
//! No policy protects the lake's directory, so a loss may undo any update there. After one, the lake gets a new folder.
//! The owner never uses a deleted key again, because that would rightly be a new file.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fs_client::{Condition, Durability, Errno, Error, OpenOptions};
use metadata::wire::op::SetAttr;
use sim_engine::rng::Rnd;
use sim_machine::cloud::Bucket;

use super::operator::attempt;
use super::world::World;
use crate::fleet::REGIONS;
use crate::host::eventually;
use crate::mount::{Mount, content, split};
use crate::report::{self, Checked, note, require};

const OBJECT_BYTES: usize = 6000;
const TRUNCATED_BYTES: usize = 2500;
const APPENDED: &[u8] = b"a user's line\n";
/// The owner that users give to the files that they protect.
const PRIVATE_UID: u32 = 77;
const PRIVATE_MODE: u16 = 0o600;
/// The time that the nodes of a calm cluster get to show a change of a followed lake.
const FOLLOW_PATIENCE: Duration = Duration::from_secs(90);

/// The bucket, and what is known of its present folder.
pub struct Lake {
    bucket: Bucket,
    has_versions: bool,
    /// The folder's name, which is the number of losses before it.
    folder: usize,
    /// By the last component of their keys.
    objects: BTreeMap<usize, Object>,
    /// An import with `--follow` has succeeded for this folder.
    is_followed: bool,
}

#[derive(Default)]
struct Object {
    /// Its contents so far, the newest last.
    versions: Vec<Bytes>,
    is_deleted: bool,
    name: Name,
}

/// What users have done to an object's name in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Name {
    #[default]
    Untouched,
    /// It has the private owner and mode, and still shows its object.
    Private,
    /// It was removed or moved.
    Away,
    /// The file is a user's, and only the model has claims on it. Also the state after a call whose effect is unknown.
    Taken,
}

#[derive(Clone, Copy, Debug)]
enum Act {
    Append,
    Truncate,
    Copy,
    Rename,
    Link,
    Remove,
    Protect,
}

impl Lake {
    pub fn new(region: usize, has_versions: bool) -> Lake {
        let bucket = Bucket::create("lake", region);
        if has_versions {
            bucket.keep_versions();
        }
        Lake {
            bucket,
            has_versions,
            folder: 0,
            objects: BTreeMap::new(),
            is_followed: false,
        }
    }

    /// One round: an import, some acts of users, changes of the owner, and another import.
    pub fn go_on(&mut self, world: &World, random: &mut Rnd) -> Checked {
        let losses = world.model.lock().losses.len();
        if losses != self.folder {
            self.folder = losses;
            self.objects.clear();
            self.is_followed = false;
        }
        if self.is_followed && random.chance(200) {
            // Even a command that is killed may have ended the following.
            self.is_followed = false;
            attempt(&world.operator(), random, "source unfollow lake")?;
        }
        for _ in 0..4 {
            self.overwrite(self.objects.len());
        }
        self.import(world, random)?;

        for _ in 0..4 {
            let number = random.index(self.objects.len());
            self.act_as_user(world, random, number)?;
            // Right after the user, so that a copy which comes too late finds nothing.
            self.act_as_owner(random, number);
        }
        let number = random.index(self.objects.len());
        self.act_as_owner(random, number);

        let was_calm = world.is_calm();
        let is_current = !self.is_followed && self.import(world, random)? && was_calm;
        self.check(world, is_current)
    }

    fn key(&self, number: usize) -> String {
        format!("{}/{number}", self.folder)
    }

    fn directory(&self) -> String {
        format!("/lake-{}", self.folder)
    }

    fn path(&self, number: usize) -> String {
        format!("{}/{number}", self.directory())
    }

    fn overwrite(&mut self, number: usize) {
        let key = self.key(number);
        let versions = &mut self.objects.entry(number).or_default().versions;
        let version = content(&format!("lake {key} {}", versions.len()), OBJECT_BYTES);
        versions.push(version.clone());
        self.bucket.put(&key, version);
    }

    fn act_as_owner(&mut self, random: &mut Rnd, number: usize) {
        let key = self.key(number);
        let Some(object) = self.objects.get_mut(&number).filter(|object| !object.is_deleted) else {
            return;
        };
        // The first object stays, because an empty listing deletes no files.
        if random.chance(350) && number > 0 {
            note("lake", format_args!("its owner deletes {key}"));
            object.is_deleted = true;
            self.bucket.delete(&key);
        } else {
            note("lake", format_args!("its owner overwrites {key}"));
            self.overwrite(number);
        }
    }

    /// Runs an import that may be killed. True if nothing has failed; the files that it has kept for users do not matter.
    fn import(&mut self, world: &World, random: &mut Rnd) -> Checked<bool> {
        let region = REGIONS[world.region(random)];
        let follows = random.chance(200);
        let option = if follows {
            "--follow=5s"
        } else {
            *random.pick(&["", "--no-metadata", "--no-copies"])
        };
        let line = format!(
            "import s3://lake/{} {} --delete --yes --json --anonymous --region {region} {option}",
            self.folder,
            self.directory()
        );
        let has_succeeded = attempt(&world.operator(), random, &line)?.json()["failed"] == 0;
        self.is_followed |= follows && has_succeeded;
        Ok(has_succeeded)
    }

    fn act_as_user(&mut self, world: &World, random: &mut Rnd, number: usize) -> Checked {
        let mount = random.pick(&world.mounts);
        let act = *random.pick(&[
            Act::Append,
            Act::Truncate,
            Act::Copy,
            Act::Rename,
            Act::Link,
            Act::Remove,
            Act::Protect,
        ]);
        let path = self.path(number);
        let new_path = format!("{}/{:010x}", world.tree(random), random.below(1 << 40));
        let Some(object) = self.objects.get_mut(&number).filter(|object| object.shows_in_cluster()) else {
            return Ok(());
        };
        if mount.catch_up().and_then(|()| mount.walk(&path)).is_err() {
            return Ok(());
        }

        // Only what `doctor` says of it later raises the file's protection.
        let mut call = world.model.lock().begin_call();
        call.obeys_policy = false;
        let done = act.perform(mount, &path, &new_path);
        note(
            &mount.host.name,
            format_args!("{act:?} of {path} (new name {new_path}): {done:?}"),
        );
        object.name = match act {
            Act::Copy => object.name,
            Act::Rename | Act::Remove if done.is_ok() => Name::Away,
            Act::Protect if done.is_ok() => Name::Private,
            _ => Name::Taken,
        };
        if done.is_err() {
            return Ok(());
        }

        report::count(format!("acts on imported files: {act:?}"));
        let own_path = match act {
            Act::Append | Act::Truncate => path,
            Act::Copy | Act::Rename | Act::Link => new_path,
            Act::Remove | Act::Protect => return Ok(()),
        };
        // The file had one of the object's versions. Only a read tells which.
        let mut contents = Vec::from_iter(object.versions.iter().map(|version| act.applied_to(version)));
        if let Ok(read) = mount.read(&own_path) {
            require(contents.contains(&read), "a changed import has wrong bytes", &own_path)?;
            contents = vec![read];
        }
        let mut model = world.model.lock();
        model.acknowledge(call, &own_path, "made from an import", contents[0].clone());
        model.files.entry(own_path).and_modify(|file| file.contents = contents);
        Ok(())
    }

    /// Compares the directory with the lake. With `is_current`, an import has ended since the lake's last change.
    fn check(&self, world: &World, is_current: bool) -> Checked {
        // Under a fault, a mount may take very long to fail.
        if !world.is_calm() {
            return Ok(());
        }
        let Ok(reader) = Mount::start(&world.mounts[0].host, Durability::Call) else {
            return Ok(());
        };
        // Other checks judge a cluster that does not answer.
        let is_answered = reader.catch_up().and_then(|()| reader.walk(&self.directory())).is_ok();
        let mut checked = Ok(());
        if is_answered {
            checked = self.check_files(&reader, is_current);
        }
        if is_answered && checked.is_ok() && self.is_followed {
            checked = eventually(FOLLOW_PATIENCE, || {
                reader.catch_up()?;
                self.check_files(&reader, true)
            });
            report::count("followed lakes compared");
        }
        reader.process.kill();
        checked
    }

    fn check_files(&self, reader: &Mount, is_current: bool) -> Checked {
        for (number, object) in self.objects.iter().filter(|(_, object)| object.name != Name::Taken) {
            let path = self.path(*number);
            let attr = match reader.at(&path, |client, path| async move { client.stat(&path).await }) {
                Ok(attr) => attr,
                Err(Error::Posix(Errno::ENOENT)) => {
                    let is_due =
                        object.shows_in_cluster() && !object.is_deleted && (is_current || object.name == Name::Private);
                    require(!is_due, "an object of the lake has no file", &path)?;
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            require(object.name != Name::Away, "an import brings back a removed file", &path)?;
            if object.name == Name::Private {
                let is_private = attr.mode == PRIVATE_MODE && attr.uid == PRIVATE_UID;
                require(is_private, "an import takes a file's rights away", &path)?;
                report::count("rights of imported files compared");
            }

            let read = reader.read(&path);
            let detail = format!("{path}: {:?}", read.as_ref().map(Bytes::len));
            // A follower may have replaced or deleted the file since its lookup.
            let has_vanished = matches!(read, Err(Error::Posix(Errno::ENOENT | Errno::ESTALE)));
            require(
                read.is_ok() || has_vanished || !self.has_versions,
                "a file of a lake with versions cannot be read",
                &detail,
            )?;
            let read = read.ok();
            let is_version = read.as_ref().is_none_or(|read| object.versions.contains(read));
            require(is_version, "an imported file has bytes of no version", &detail)?;
            if is_current {
                let is_newest = !object.is_deleted && read.as_ref() == object.versions.last();
                require(is_newest, "a file does not show the lake after an import", &detail)?;
                report::count("files of a lake found current");
            }
        }
        Ok(())
    }
}

impl Object {
    /// Whether imports are to keep its file in step with it.
    fn shows_in_cluster(&self) -> bool {
        matches!(self.name, Name::Untouched | Name::Private)
    }
}

impl Act {
    /// Does it to the file at `path`, and syncs.
    fn perform(self, mount: &Mount, path: &str, new_path: &str) -> fs_client::Result<()> {
        match self {
            Act::Append | Act::Truncate | Act::Protect => self.change_in_place(mount, path),
            Act::Copy => {
                let new_path = new_path.to_owned();
                mount.at(path, |client, path| async move {
                    let mut copy = client.new_file(&new_path, 0o644).await?;
                    copy.append(&client.reader(&path).await?).await?;
                    copy.publish(Condition::Absent).await.map(drop)
                })
            }
            Act::Rename => mount.rename(path, new_path).and_then(|()| mount.sync(new_path)),
            Act::Link => mount.link(path, new_path).and_then(|()| mount.sync(new_path)),
            Act::Remove => {
                mount.at(path, |client, path| async move { client.remove(&path).await })?;
                mount.at(split(path).0, |client, directory| async move {
                    let directory = client.stat(&directory).await?;
                    Ok(client.fs().writes().sync_dir(directory.ino).await?)
                })
            }
        }
    }

    /// Fails with `ESTALE` if an import has replaced the file between its opening and the change. As after any rename
    /// over an open file, the change has then gone to a file without a name.
    fn change_in_place(self, mount: &Mount, path: &str) -> fs_client::Result<()> {
        mount.at(path, |client, path| async move {
            let file = client.open(&path, OpenOptions::write_only()).await?;
            match self {
                Act::Append => file.write_at(OBJECT_BYTES as u64, APPENDED).await?,
                Act::Truncate => file.set_len(TRUNCATED_BYTES as u64).await?,
                _ => {
                    let rights = SetAttr {
                        mode: Some(PRIVATE_MODE),
                        uid: Some(PRIVATE_UID),
                        ..SetAttr::default()
                    };
                    client.fs().attrs().set_attr(file.stat().await?.node(), rights).await?;
                }
            }
            file.sync().await?;
            let has_name = file.stat().await?.nlink > 0;
            file.close().await?;
            if has_name { Ok(()) } else { Err(Errno::ESTALE.into()) }
        })
    }

    /// The content of the user's file, if the imported one had this version.
    fn applied_to(self, version: &Bytes) -> Bytes {
        match self {
            Act::Append => [version, APPENDED].concat().into(),
            Act::Truncate => version.slice(..TRUNCATED_BYTES),
            Act::Copy | Act::Rename | Act::Link | Act::Remove | Act::Protect => version.clone(),
        }
    }
}
