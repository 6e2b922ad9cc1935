//! Draws a cluster and its bad days from a seed.
//!
//! No step tells a story. Each is a command, a condition or a loss, with calls of applications after it, and the
//! stories are in how those overlap. Each step has a stream of random numbers of its own: leaving one out, or changing the
//! product, leaves the choices of the others as they were.

mod checks;
pub mod commands;
mod conditions;
mod losses;
mod model;
mod operator;
mod restore;
mod work;
mod world;

use std::thread::sleep;
use std::time::Duration;

use sim_engine::rng::Rnd;

use self::world::World;
use crate::report::{Checked, note};

const PLAN_STREAM: u64 = 0;
const WORLD_STREAM: u64 = 1;
const FIRST_STEP_STREAM: u64 = 2;
/// Beyond those of all steps.
const LOG_FIRST_STREAM: u64 = 1000;

type Step = fn(&mut World, &mut Rnd) -> Checked;

/// What happens on any day, with its weight.
const ROUTINE: &[(u64, Step)] = &[
    (1, work::remove),
    (1, work::crash_mount),
    (2, operator::promise),
    (7, operator::change_data),
    (6, operator::change_members),
    (4, operator::administer),
    (1, operator::change_bucket),
    (1, operator::add_server),
    (4, conditions::delay_learners),
    (2, conditions::delay_copies),
    (2, conditions::delay_mount),
    (4, conditions::silence_server),
    (1, conditions::cut_regions),
    (1, conditions::slow_disk),
    (1, conditions::set_clock),
    (1, conditions::fail_bucket),
    (1, conditions::expire_keys),
    (2, conditions::let_time_pass),
    (1, checks::ask_doctor),
];

/// What is most likely to be still under way when a disaster comes.
const UNREST: &[(u64, Step)] = &[(3, conditions::delay_learners), (1, conditions::delay_copies)];

/// What ends a round of those.
const DISASTERS: &[(u64, Step)] =
    &[(10, losses::lose_regions), (4, losses::damage_bucket), (1, losses::lose_disk), (3, restore::restore)];

fn plan(seed: u64) -> Vec<Step> {
    let random = &mut Rnd::new(seed, PLAN_STREAM);
    // A run that has much of a few things reaches states that an even mixture does not.
    let routine = Vec::from_iter(ROUTINE.iter().map(|(weight, step)| (weight * random.pick(&[0, 1, 1, 3]), *step)));

    let mut steps: Vec<Step> = vec![work::create];
    // A tree gets its promise before its bad days, or amid them.
    let is_promised_early = random.chance(500);
    steps.extend(is_promised_early.then_some(operator::promise as Step));
    for _ in 0..*random.pick(&[1, 1, 1, 1, 2]) {
        for _ in 0..random.range(1, 6) {
            steps.push(weighted(random, &routine));
        }
        for _ in 0..random.range(0, 2) {
            steps.push(weighted(random, UNREST));
        }
        steps.extend((!is_promised_early).then_some(operator::promise as Step));
        steps.push(weighted(random, DISASTERS));
    }
    steps
}

fn weighted(random: &mut Rnd, choices: &[(u64, Step)]) -> Step {
    random.choose(choices.iter().flat_map(|(weight, step)| (0..*weight).map(|_| *step))).unwrap_or(work::create)
}

pub fn step_count(seed: u64) -> usize {
    plan(seed).len()
}

/// Plays all steps of a seed, or only the `chosen` ones.
pub fn play(seed: u64, chosen: Option<&[usize]>) -> Checked {
    let log_first = Rnd::new(seed, LOG_FIRST_STREAM).chance(350);
    let mut world = World::found(&mut Rnd::new(seed, WORLD_STREAM), log_first)?;
    for (number, step) in plan(seed).into_iter().enumerate() {
        if chosen.is_none_or(|chosen| chosen.contains(&number)) && !world.is_over {
            note("", format_args!("---- step {number}"));
            let random = &mut Rnd::new(seed, FIRST_STEP_STREAM + number as u64);
            let pause = Duration::from_millis(*random.pick(&[50, 500, 1000, 1500]));
            step(&mut world, random)?;
            work::carry_on(&mut world, random)?;
            if log_first {
                work::unpack(&mut world, random)?;
            }
            sleep(pause);
        }
    }
    if world.is_over {
        return Ok(());
    }

    note("", "---- the end");
    world.heal();
    checks::follow_doctor(&mut world)?;
    checks::read_files(&mut world)?;
    checks::origins(&world)
}
