//! The actions of the table of promises: the commands and calls that might break a promise.
//!
//! An action's name begins with its command, if it has one, and a comma separates the variant. `coverage` relies on
//! that. `Cell::expand` explains the placeholders, such as `{target}`.

use fs_client::{Durability, OpenOptions};
use sim_machine::cloud::Contents;

use super::bench::{AP, Bench, EU, PATIENCE, US};
use super::cell::{Cell, Place};
use crate::host::eventually;
use crate::mount::{self, Mount};
use crate::report::{Checked, require};

/// A mount uploads this much of a file without waiting for its close.
const BLOB_BYTES: usize = 4 << 20;

pub struct Action {
    pub name: &'static str,
    /// Runs once, before the cells of an action on trees.
    pub(super) prepare: fn(&Bench) -> Checked,
    pub(super) run: fn(&mut Cell) -> Checked,
    /// Whether the action is also played with a kill at each of its steps.
    pub(super) is_interrupted: bool,
}

/// An action that always runs to its end.
const fn whole(name: &'static str, run: fn(&mut Cell) -> Checked) -> Action {
    Action {
        name,
        prepare: |_| Ok(()),
        run,
        is_interrupted: false,
    }
}

/// An action that runs to its end, and is also killed at each of its steps.
const fn interrupted(name: &'static str, run: fn(&mut Cell) -> Checked) -> Action {
    Action {
        is_interrupted: true,
        ..whole(name, run)
    }
}

/// The actions on one directory. Each cell runs its action on its own tree.
pub const ON_TREES: &[Action] = &[
    interrupted("place set", |cell| cell.run("place set {target} --group us")),
    interrupted("place set, without a move", |cell| {
        cell.run("place set {target} --group us --no-move")
    }),
    Action {
        prepare: |bench| bench.create_surviving_group("eu,ap,us"),
        ..interrupted("place set, to survive", |cell| {
            cell.run("place set {target} --survive eu,ap,us")
        })
    },
    interrupted("place auto", |cell| cell.run("place auto {target}")),
    interrupted("data set", |cell| cell.run("data set {target} --regions us")),
    interrupted("data set, none", |cell| cell.run("data set {target} --none")),
    interrupted("data set, remove", |cell| cell.run("data set {target} --remove eu")),
    interrupted("data set, add", |cell| cell.run("data set {target} --add ap")),
    interrupted("compact", |cell| cell.run("compact {target}")),
    interrupted("clone", |cell| cell.run("clone {source} {target}/cloned")),
    interrupted("clone, a file", |cell| cell.run("clone {foreign} {target}/cloned")),
    interrupted("clone, over it", |cell| {
        cell.run("clone {counterpart} {target} --replace")
    }),
    interrupted("restore", |cell| cell.run("restore {target} --from before --replace")),
    interrupted("subvolume delete", |cell| {
        cell.run("subvolume delete {target} --recursive")
    }),
    interrupted("subvolume rekey", |cell| cell.run("subvolume rekey {target}")),
    interrupted("quota repair", |cell| cell.run("quota repair {target}")),
    interrupted("copy", |cell| {
        cell.run("copy globalfs:{counterpart} globalfs:{target} --delete --region us")
    }),
    // Without the tree there is no promise that an interruption could break.
    whole("restore, after rm -r", remove_and_restore),
    whole("mount, mv into it", |cell| move_in(cell, "{source}", "{target}/{name}")),
    whole("mount, mv of a file into it", |cell| {
        move_in(cell, "{foreign}", "{target}/moved")
    }),
    whole("mount, mv of a file through a journal", move_in_by_journal),
    whole("mount, ln into it", |cell| {
        cell.attempt(
            cell.bench
                .mount
                .link(&cell.expand("{foreign}"), &cell.expand("{target}/foreign")),
        )
    }),
    whole("mount, mv below a region", move_away),
    whole("gateway, delete and put", empty_by_s3),
    whole("gateway, copy", |cell| {
        cell.bench
            .gateway
            .copy(&cell.expand("{foreign}"), &cell.expand("{target}/copied"))
    }),
    whole("gateway, multipart", upload_in_parts),
];

/// The actions that affect the whole cluster. Each runs once for all cells.
pub const ON_CLUSTERS: &[Action] = &[
    interrupted("data set, on the root", |cell| cell.run("data set / --none")),
    whole("data trim", |cell| cell.run("data trim")),
    whole("group remove-learner", |cell| cell.run("group remove-learner us eu-1")),
    whole("group remove-voter", |cell| {
        cell.run("group remove-voter us-eu-ap ap-1")
    }),
    interrupted("group move", |cell| cell.run("group move us-eu-ap --to us")),
    interrupted("group replace", |cell| cell.run("group replace us us-1 ap-1")),
    interrupted("node drain", |cell| cell.run("node drain eu-1 --shrink")),
    whole("region set, to share a bucket", |cell| {
        cell.run("region set eu --bucket-of us")
    }),
    interrupted("region set", change_bucket),
    whole("group add-voter", add_second_voter_in_us),
    whole("nobody, while a bucket is replaced", replace_bucket),
    whole("doctor, after a bucket was emptied", empty_bucket),
    whole("purge", purge),
];

fn remove_and_restore(cell: &mut Cell) -> Checked {
    cell.attempt(cell.bench.mount.remove_all(&cell.target()))?;
    cell.run("restore {target} --from before --replace")
}

fn move_in(cell: &mut Cell, from: &str, to: &str) -> Checked {
    cell.attempt(cell.bench.mount.move_to(&cell.expand(from), &cell.expand(to)))
}

/// Writes a file and moves it into the target, through the mount with `durability=fsync`.
fn move_in_by_journal(cell: &mut Cell) -> Checked {
    let journal = &cell.bench.journal;
    let draft = cell.expand("{source}/draft");
    journal.catch_up()?;
    cell.write(journal, &draft)?;
    cell.attempt(journal.move_to(&draft, &cell.expand("{target}/draft")))?;
    Ok(journal.catch_up()?)
}

/// Moves the target below `/us`. The promise must follow the tree.
fn move_away(cell: &mut Cell) -> Checked {
    let new = cell.expand("/us/moved-{name}");
    cell.attempt(cell.bench.mount.move_to(&cell.target(), &new))?;
    if !cell.is_refused && cell.place != Place::Child {
        cell.tree = cell.tree.replacen(&cell.target(), &new, 1);
    }
    // What has left an encrypted tree is stored in plain text, so the buckets may now have these contents.
    cell.secrets.clear();
    Ok(())
}

/// Deletes the tree's only file and the target through the gateway, and then puts a new file into the tree.
fn empty_by_s3(cell: &mut Cell) -> Checked {
    let gateway = &cell.bench.gateway;
    gateway.delete(&cell.expand("{tree}/child/old"))?;
    gateway.delete(&cell.expand("{target}/"))?;

    let next = cell.expand("{tree}/child/next");
    gateway.put(&next, cell.content(&next))
}

/// Under a synchronous promise, even a part of an unfinished upload must have its second copy when it is acknowledged.
fn upload_in_parts(cell: &mut Cell) -> Checked {
    let path = cell.expand("{target}/parts");
    let content = cell.content(&path);
    cell.bench.gateway.put_in_parts(&path, content.clone(), || {
        let is_promised = cell.kind.waits_for_copies() && cell.place != Place::Parent;
        require(
            !is_promised || cell.bench.stored(&[EU, AP]).contains(&content),
            "an acknowledged part has one copy",
            &path,
        )
    })
}

/// Gives the group that must survive the loss of any region a second voter in `us`.
fn add_second_voter_in_us(cell: &mut Cell) -> Checked {
    let node = cell.bench.fleet.lock().add_server(US)?;
    cell.run(&format!("group add-voter us-eu-ap {}", node.name))
}

fn change_bucket(cell: &mut Cell) -> Checked {
    let bench = cell.bench;
    let (bucket, options) = bench.fleet.lock().new_bucket(&bench.operator, EU)?;
    cell.run(&format!("region set eu {options}"))?;
    if !bench.operator.must("region list")?.stdout.contains("s3://data-eu") {
        bench.fleet.lock().buckets[EU] = bucket;
    }
    Ok(())
}

/// Replaces the bucket of `eu` with an empty one. No command runs, but a new mount in `eu` connects and closes.
fn replace_bucket(cell: &mut Cell) -> Checked {
    let mut fleet = cell.bench.fleet.lock();
    fleet.buckets[EU].reset_to(&Contents::default());

    let visitor = Mount::start(&fleet.add_client(EU)?, Durability::Call)?;
    visitor.catch_up()?;
    Ok(visitor.call(|client| client.close())?)
}

/// Deletes all blobs of `eu`. `doctor` must report a problem.
fn empty_bucket(cell: &mut Cell) -> Checked {
    cell.bench.fleet.lock().buckets[EU].delete_blobs();
    cell.bench.operator.run("doctor")?.expect(&[5]).map(drop)
}

/// Checks that `purge` deletes blobs that were uploaded but never committed, by a live writer and by a killed one. The
/// killed writer's blob may go only with `--discard-uploads`, because that writer might merely be paused.
fn purge(cell: &mut Cell) -> Checked {
    let bench = cell.bench;
    let path = cell.expand("{tree}/secret");
    let upload = |mount: &Mount| -> Checked<_> {
        let content = mount::content(&mount.host.name, BLOB_BYTES + 1);
        let secret = content.slice(..BLOB_BYTES);
        let file = mount.at(&path, |client, path| async move {
            let file = client.open(&path, OpenOptions::write_only().create(0o644)).await?;
            file.write_at(0, &content).await.map(|()| file)
        })?;
        eventually(PATIENCE, || {
            require(bench.stored(&[EU]).contains(&secret), "an upload gets no copy", &path)
        })?;
        Ok((file, secret))
    };
    bench.operator.must("snapshot delete / before")?;
    // `purge` refuses to wait for the default window, a day.
    bench.operator.must("history on --window 1m")?;

    let (file, truncated) = upload(&bench.mount)?;
    bench.mount.call(|_| async {
        file.set_len(0).await?;
        file.close().await
    })?;

    let killed_writer = Mount::start(&bench.fleet.lock().add_client(US)?, Durability::Call)?;
    let (file, abandoned) = upload(&killed_writer)?;
    killed_writer.process.kill();
    // A killed process closes nothing.
    std::mem::forget(file);
    bench.mount.remove_all(&path)?;

    let refusal = bench.operator.run("purge")?.expect(&[6])?.stderr;
    require(
        refusal.contains("--discard-uploads"),
        "`purge` does not name its option",
        refusal,
    )?;
    require(
        bench.stored(&[US]).contains(&abandoned),
        "`purge` takes the upload of a writer that may only be paused",
        &path,
    )?;

    bench.operator.must("purge --discard-uploads")?;
    let left = bench.stored(&[US, EU, AP]);
    require(
        !left.contains(&truncated) && !left.contains(&abandoned),
        "`purge` leaves a secret",
        &path,
    )
}
