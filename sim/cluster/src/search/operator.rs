//! The steps in which operators run commands, alone or two at once.
//!
//! A command may be killed wherever it waits, and is then repeated or not. Most commands may also be refused. A command
//! that ends with 0, however, must have the effects that `commands` lists for it. Those are checked only on a *calm*
//! cluster, one without a current or recent condition, because a command may otherwise read a replica that lags.
//!
//! A *condition* is a temporary fault. A *promise* is the protection that was asked for a tree, and the *model* says
//! which files must therefore survive a loss. `fleet.authority` is set in a cluster of `init`, and `None` in one of
//! `setup`. `insist` repeats a command while it fails transiently. The exit codes here are 4 (unavailable), 5 (problems
//! found) and 6 (partly done). The argument of `chance` is in thousandths.

use std::thread::{self, sleep};
use std::time::Duration;

use bytes::Bytes;
use cluster::config::Cluster;
use cluster::config::topology::Topology;
use fs_client::Durability;
use serde_json::Value;
use sim_engine::rng::Rnd;
use sim_machine::kernel;

use super::commands::{self, Command, Effect};
use super::model::Promise;
use super::world::World;
use super::{checks, forks};
use crate::fleet::{Fleet, REGIONS};
use crate::host::{Done, Host, command_of, eventually, items, with_json};
use crate::mount::{Mount, split};
use crate::report::{self, Checked, require};

/// After this time an operator gives a command up.
const PATIENCE: Duration = Duration::from_mins(1);
/// The time in which an effect reaches the replica that a command reads.
const PROPAGATION: Duration = Duration::from_secs(15);
/// The time in which a file reaches all replicas of a calm cluster.
const SETTLING: Duration = Duration::from_secs(2);
/// The exit code of a command that has changed nothing.
const REFUSED: u8 = 9;

/// Runs a command that may be killed at a random wait, and may then be repeated. The result is that of the last
/// attempt, with the standard error of both.
pub fn attempt(host: &Host, random: &mut Rnd, line: &str) -> Checked<Done> {
    let is_interrupted = random.chance(150);
    let scale = *random.pick(&[150, 500]);
    let turns = random.below(scale);
    let is_repeated = random.chance(600);

    let run = |turns: Option<u64>| {
        let command = host.start(line, "");
        turns.inspect(|turns| command.process.kill_after_turns(*turns));
        command.process.wait(PATIENCE);
        command.process.kill();
        command.finish()
    };

    let first = run(is_interrupted.then_some(turns))?;
    if !(is_interrupted && first.is_killed && is_repeated) {
        return Ok(first);
    }
    run(None).map(|second| Done {
        stderr: first.stderr + &second.stderr,
        ..second
    })
}

/// Asks for copies, `--sync` or `--survive` on a tree, or for copies of the directory around it.
pub fn promise(world: &mut World, random: &mut Rnd) -> Checked {
    let tree = world.tree(random);
    let first = world.region(random);
    let mut regions = world.regions.clone();
    if regions.len() < 2 {
        return Ok(());
    }
    random.shuffle(&mut regions);
    regions.sort_by_key(|region| *region != first);

    // Draw the kind of promise, and limit it to what the living regions allow.
    let survives = random.chance(500) && regions.len() >= 3 && tree == "/top";
    let count = if survives { 3 } else { *random.pick(&[2, 3, 5]) }.min(regions.len());
    let sync = if survives { 1 } else { *random.pick(&[0, 1, 1, 1, 2, 2]) }.min(count - 1);
    let names = Vec::from_iter(regions[..count].iter().map(|region| REGIONS[*region])).join(",");
    let outer = split(&tree).0.to_owned();
    let is_for_outer = sync == 0 && world.fleet.authority.is_some() && outer.len() > 1 && random.chance(600);
    let subject = if is_for_outer { outer } else { tree.clone() };
    // The draw is made on a copy, so that a seed's other choices do not depend on it.
    let option = if random.clone().chance(400) {
        "--only"
    } else {
        "--regions"
    };
    let line = if survives {
        format!("place set {tree} --survive {names}")
    } else {
        format!("data set {subject} {option} {names} --sync {sync}")
    };

    // The old promise ends as soon as the command starts. The new one counts only after an unqualified success.
    world.model.lock().withdraw(&subject);
    let done = attempt(&world.operator(), random, &line)?;
    if done.code == 0 && !done.said().contains("has a policy with --only") {
        world.model.lock().promises.insert(
            tree,
            Promise {
                subject,
                sync,
                regions: regions[..count].to_vec(),
                since: kernel::now(),
            },
        );
    }
    Ok(())
}

pub fn change_data(world: &mut World, random: &mut Rnd) -> Checked {
    run_one_of(world, random, commands::ON_DATA).map(drop)
}

pub fn administer(world: &mut World, random: &mut Rnd) -> Checked {
    match random.below(12) {
        0 if world.is_calm() => change_address(world, random),
        1 if world.is_calm() && world.fleet.authority.is_none() => revoke_token(world),
        _ => run_one_of(world, random, commands::OTHERS).map(drop),
    }
}

/// A server restarts on another port, where the others must find it.
fn change_address(world: &mut World, random: &mut Rnd) -> Checked {
    let server = random.pick(&world.fleet.servers).clone();
    let address = format!("{}:{}", server.machine.address(), random.range(4401, 4499));
    let line = format!("node set {} --address {address} --listen {address}", server.name);
    let mut done = attempt(&world.operator(), random, &line)?;
    if done.code != 0 {
        done = world.operator().insist(&line)?;
    }
    let must_move_first = done.said().contains("start it there, and repeat");
    done.expect(if must_move_first { &[4] } else { &[0] })?;

    sleep(PROPAGATION);
    server.machine.halt();
    Fleet::boot(&server);
    sleep(PROPAGATION);
    if must_move_first {
        world.operator().insist(&line)?.expect(&[0])?;
    }
    checks::quorums(world, "node set")
}

/// Issues a token and revokes it. A machine must then be unable to join with it.
fn revoke_token(world: &mut World) -> Checked {
    let issued = world.operator().insist("token client --json")?.expect(&[0])?.json();
    let field = |name: &str| issued[name].as_str().unwrap_or_default();
    world
        .operator()
        .insist(&format!("token revoke {}", field("id")))?
        .expect(&[0])?;

    let host = Host::new(&world.fleet.fresh("stranger-"), world.regions[0])?;
    let joined = host
        .start(&format!("join --dir ~/globalfs --name {}", host.name), field("token"))
        .finish()?;
    require(joined.code != 0, "a machine joins with a revoked token", joined.said())
}

/// Changes the members of a group, or removes a server. No such command may cost a healthy group its quorum.
pub fn change_members(world: &mut World, random: &mut Rnd) -> Checked {
    // A server can go only where its region has others.
    let has_spares = world.fleet.servers.len() > world.regions.len();
    let choices = if random.chance(if has_spares { 650 } else { 100 }) {
        commands::ON_NODES
    } else {
        commands::ON_MEMBERS
    };
    let Some(name) = run_one_of(world, random, choices)? else {
        return Ok(());
    };
    // A primary takes a while to notice that its voters are gone.
    sleep(Duration::from_secs(8));
    checks::quorums(world, &name)
}

pub fn add_server(world: &mut World, random: &mut Rnd) -> Checked {
    let region = world.region(random);
    if world.is_calm() {
        world.fleet.add_server(region).map(drop)
    } else {
        Ok(())
    }
}

/// Gives a region a new, empty bucket with `region set`, amid whatever conditions and calls there are. The old bucket is
/// deleted once the command says that it may be.
pub fn change_bucket(world: &mut World, random: &mut Rnd) -> Checked {
    let region = world.region(random);
    let host = world.operator();
    let (bucket, options) = world.fleet.new_bucket(&host, region)?;
    let line = format!("region set {} {options} --json", REGIONS[region]);
    let mut done = attempt(&host, random, &line)?;
    // The scenario must know which bucket the region has, so this command is always finished.
    if done.code != 0 {
        heed_warnings(world, &done);
        world.heal();
        done = host.insist(&line)?;
    }

    heed_warnings(world, &done);
    if matches!(done.code, 0 | 5 | 6) {
        world.earlier_contents[region] = bucket.contents();
        let old_bucket = std::mem::replace(&mut world.fleet.buckets[region], bucket);
        if done.code == 0 {
            old_bucket.delete_blobs();
            report::count("changes of bucket");
        }
    }
    Ok(())
}

/// Lowers the model's expectations by what a command has reported. It may weaken a promise if it says so.
pub fn heed_warnings(world: &World, done: &Done) {
    let report = done.json();
    for subject in items(&report["ended_promises"]).filter_map(Value::as_str) {
        world.model.lock().withdraw_subject(subject);
    }
    // A command that was killed or has failed prints no report, but may have warned and acted before.
    let warnings = ["breaks the promise", "ends the promise", "ends that promise"];
    if report.is_null() && warnings.iter().any(|words| done.stderr.contains(words)) {
        world.model.lock().withdraw("/");
    }
    world.model.lock().has_broken_promise |= done.said().contains("breaks the promise");
    world.model.lock().has_pinned_group |= done.said().contains("leave the members of group");

    // A drain says this if the region's other servers cannot take its replica over.
    if done.said().contains("has no learner of group global") {
        world.model.lock().has_shrunk_global = true;
    }

    // `node remove --lost` does not wait for another server of the region to catch up.
    if done.said().contains("has the only replica of group") {
        world.model.lock().lose_replica();
    }
    world.model.lock().has_shrunk_global |= done.said().contains("has the only replica of group global");
}

/// The values of the placeholders for one operator.
struct Arguments([(&'static str, String); 6]);

impl Arguments {
    /// Operators with successive values of `turn` name different regions and local nodes.
    fn draw(world: &World, random: &mut Rnd, home: usize, tree: &str, turn: usize) -> Arguments {
        let servers = &world.fleet.servers;
        let local = servers
            .iter()
            .filter(|host| host.region == home)
            .cycle()
            .nth(turn)
            .unwrap_or(&servers[0]);
        Arguments([
            ("{home}", REGIONS[home].into()),
            ("{tree}", tree.into()),
            ("{region}", REGIONS[world.regions[turn % world.regions.len()]].into()),
            ("{node}", random.pick(servers).name.clone()),
            ("{local}", local.name.clone()),
            ("{name}", format!("n{}", random.below(1_000_000))),
        ])
    }

    fn fill(&self, text: &str) -> String {
        self.0.iter().fold(text.into(), |text, (placeholder, value)| {
            text.replace(placeholder, value)
        })
    }
}

/// Draws a command, has one or two operators run it at once, and checks its effects. Returns the command's name if it
/// has ended with 0 for an operator, and the cluster is calm.
fn run_one_of(world: &mut World, random: &mut Rnd, choices: &[Command]) -> Checked<Option<String>> {
    let command = random.pick(choices);
    let name = command_of(command.lines[command.lines.len() - 1]);
    let home = world.region(random);
    let tree = world.tree(random);
    let first = random.index(60);
    let operators = Vec::from_iter(
        (0..*random.pick(&[1, 2, 2, 2])).map(|number| Arguments::draw(world, random, home, &tree, first + number)),
    );

    for effect in command.effects {
        if let Effect::Weakens(path) = effect {
            world.model.lock().withdraw(&operators[0].fill(path));
        }
    }
    // A command may read a replica that lags. Its copy must have only older files, and only if the cluster was calm.
    let was_calm = world.is_calm();
    let originals = world.model.lock().settled_files(&tree, SETTLING);

    let results: Checked<Vec<Done>> = thread::scope(|scope| {
        let world = &*world;
        let threads = Vec::from_iter(operators.iter().map(|arguments| {
            let mut random = Rnd::new(random.next(), 0);
            scope.spawn(move || run_lines(world, &mut random, command.lines, arguments))
        }));
        threads
            .into_iter()
            .map(|thread| thread.join().expect("an operator only waits for commands"))
            .collect()
    });
    let results = results?;

    let is_observable = world.is_calm() && !(command.is_contested && operators.len() > 1);
    for (arguments, done) in operators.iter().zip(&results) {
        for effect in command.effects {
            match effect {
                // The planner gives a region that reads the group another learner, and the command says so.
                Effect::Lacks(..) if done.stderr.contains("again when it reads there") => {}
                Effect::Shows(..) | Effect::Lacks(..) if done.code == 0 && is_observable => {
                    check_listing(world, &name, *effect, arguments).unwrap_or_else(report::fail)
                }
                Effect::Copies(copy) if done.code == 0 && was_calm => {
                    check_copy(world, &name, &originals, &arguments.fill(copy)).unwrap_or_else(report::fail)
                }
                Effect::ShrinksGlobal => world.model.lock().has_shrunk_global = true,
                Effect::RemovesNode if done.code == 0 || is_removed_anyway(world, done, &arguments.fill("{local}")) => {
                    drop(world.halt_servers(|host| host.name == arguments.fill("{local}")))
                }
                Effect::LosesUpdates if matches!(done.code, 0 | 6) || done.is_killed => outlive_recovery(world)?,
                _ => {}
            }
        }
    }
    require(!world.fleet.servers.is_empty(), "the last server is removed", &name)?;
    Ok((results.iter().any(|done| done.code == 0) && world.is_calm()).then_some(name))
}

/// Goes on after a `group recover`, whose old voters come back. Its operator has accepted the loss of any update until
/// they have heard of it, so only later files are expected.
fn outlive_recovery(world: &mut World) -> Checked {
    world.model.lock().withdraw("/");
    world.heal();
    sleep(forks::NOTICING);
    world.await_calls();
    world.model.lock().begin_loss("a recovery");
    world.model.lock().end_losses();
    report::count("recoveries outlived");
    checks::return_old_replicas(world)
}

/// Whether a `node remove` that did not end with 0 has taken effect, judged by the topologies that servers have saved.
/// It may have committed before it was killed or lost its connection.
fn is_removed_anyway(world: &World, done: &Done, node: &str) -> bool {
    if !done.outcome.contains("node remove") || done.code == REFUSED {
        return false;
    }

    sleep(PROPAGATION);
    let mut entries = world
        .fleet
        .servers
        .iter()
        .filter_map(saved_topology)
        .flat_map(|topology| topology.nodes);
    entries.any(|entry| entry.removed && entry.name == node)
}

/// The topology on a server's disk.
pub fn saved_topology(host: &Host) -> Option<Topology> {
    let cluster = Cluster::load(&host.config()).ok()?;
    Some(Topology::load(&cluster.node(&host.name).ok()?.data))
}

/// Runs the lines in order. Returns the result of the first that fails, or else that of the last.
fn run_lines(world: &World, random: &mut Rnd, lines: &[&str], arguments: &Arguments) -> Checked<Done> {
    let done = attempt(&world.operator(), random, &with_json(&arguments.fill(lines[0])))?;
    heed_warnings(world, &done);
    if done.code != 0 || lines.len() == 1 {
        Ok(done)
    } else {
        run_lines(world, random, &lines[1..], arguments)
    }
}

/// Checks that the directory `copy`, which the command `name` has made, has each of `originals`.
fn check_copy(world: &World, name: &str, originals: &[(String, Bytes)], copy: &str) -> Checked {
    let reader = Mount::start(&world.mounts[0].host, Durability::Call)?;
    reader.catch_up()?;
    for (path, content) in originals {
        let copied = format!("{copy}/{}", split(path).1);
        let read = reader.read(&copied);
        require(
            read.as_ref().is_ok_and(|read| read == content),
            &format!("`{name}` ends with 0, and its copy lacks a file"),
            format!("{copied}: {:?}", read.err()),
        )?;
        report::count("copies compared");
        // `copy` writes the bytes anew, in its own region. The other commands keep the original's blobs.
        if name != "copy" {
            world.model.lock().note_origin(&copied, content);
        }
    }
    reader.process.kill();
    Ok(())
}

/// Checks that an effect `Shows` or `Lacks` of the command `name` holds within `PROPAGATION`.
fn check_listing(world: &World, name: &str, effect: Effect, arguments: &Arguments) -> Checked {
    let (Effect::Shows(listing, wanted) | Effect::Lacks(listing, wanted)) = effect else {
        return Ok(());
    };
    let wanted = arguments.fill(wanted);
    let has_words = |line: &str, wanted: &str| {
        let mut words = line.split([' ', ',', ';']);
        wanted
            .split(' ')
            .all(|wanted| words.any(|word| word == wanted || word.strip_prefix('/') == Some(wanted)))
    };

    report::count("effects checked");
    eventually(PROPAGATION, || {
        let listed = world.operator().run(&arguments.fill(listing))?;
        let wanted = if listing.starts_with("data list") {
            as_inherited(&wanted, &listed.stdout)
        } else {
            wanted.clone()
        };
        // A region that a directory has only from the volume must not pass for its own.
        let own_regions = listed.stdout.replace(" (volume)", "(volume)");
        let is_right = own_regions.lines().any(|line| has_words(line, &wanted)) == matches!(effect, Effect::Shows(..));
        require(
            is_right,
            &format!("`{name}` ends with 0, and has not done what it said"),
            format!("{wanted:?} in\n{}", listed.said()),
        )
    })
}

/// Replaces the path in `wanted`, which has the form `PATH REGION`, with the nearest path at or above it in `listing`.
/// `data list` omits a directory that has its parent's policy.
fn as_inherited(wanted: &str, listing: &str) -> String {
    let Some((path, region)) = wanted.split_once(' ') else {
        return wanted.into();
    };
    let listed = listing.lines().filter_map(|line| line.split_whitespace().next());
    let nearest = listed
        .filter(|above| std::path::Path::new(path).starts_with(above))
        .max_by_key(|above| above.len());
    format!("{} {region}", nearest.unwrap_or(path))
}
