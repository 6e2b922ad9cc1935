//! The random search: draws a cluster and a sequence of steps from a seed, plays them, and checks what users can see.
//!
//! A *step* is an operator's command, a *condition* (a temporary fault) or a *disaster* (a loss of data). After each
//! step, applications begin calls on files, and the next step does not wait for them. No step scripts a whole failure
//! scenario: scenarios arise from how steps and calls overlap. At the end all conditions are lifted. The cluster must
//! then repair itself or say what it needs, and must have every file that `model` expects.
//!
//! Each step has a stream of random numbers of its own. Leaving a step out, as `--shrink` does, or changing the product
//! therefore leaves the random numbers of the other steps as they were.

mod checks;
pub mod commands;
mod conditions;
pub mod forks;
mod imports;
mod lake;
pub mod ledger;
mod losses;
mod model;
mod operator;
mod restore;
mod sharing;
mod work;
mod world;

use std::thread::sleep;
use std::time::Duration;

use sim_engine::rng::Rnd;

use self::imports::Imports;
use self::world::World;
use crate::mount::Features;
use crate::report::{Checked, note};

/// The stream of random numbers that chooses the steps.
const PLAN_STREAM: u64 = 0;
/// The stream that shapes the cluster.
const WORLD_STREAM: u64 = 1;
/// The stream of step 0. The later steps take the following numbers.
const FIRST_STEP_STREAM: u64 = 2;
/// The stream that decides whether mounts use `log_first`: they commit small new files to the log, and upload them
/// afterwards. Its number is beyond those of all steps.
const LOG_FIRST_STREAM: u64 = 1000;
/// The stream that decides whether a run has imports.
const IMPORTS_STREAM: u64 = 1001;
/// Imports from a foreign bucket go on after every step, and so have no number of their own. This one lets `--steps`
/// and `--shrink` include them or leave them out like a step.
const IMPORTS_STEP: usize = 100;
/// The stream that decides whether the mounts of a run share their caches.
const SHARING_STREAM: u64 = 1002;
/// As `IMPORTS_STEP`, for the shared caches.
const SHARING_STEP: usize = 101;
/// The stream of the step in `forks`.
const FORK_STREAM: u64 = 1003;
/// As `IMPORTS_STEP`, for that step. It needs a whole cluster, and so follows the final checks.
const FORK_STEP: usize = 102;

type Step = fn(&mut World, &mut Rnd) -> Checked;

/// The ordinary steps, each with its weight in the draw.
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

/// The lags that are drawn shortly before a disaster, so that they are likely to be still under way when it comes.
const BEFORE_DISASTER: &[(u64, Step)] = &[(3, conditions::delay_learners), (1, conditions::delay_copies)];

/// The steps that end a round, each with its weight.
const DISASTERS: &[(u64, Step)] = &[
    (10, losses::lose_regions),
    (4, losses::damage_bucket),
    (1, losses::lose_disk),
    (3, restore::restore),
];

/// The steps of a seed: the first files, then one or two rounds of routine steps that each end with a disaster.
fn plan(seed: u64) -> Vec<Step> {
    let random = &mut Rnd::new(seed, PLAN_STREAM);
    // Each seed scales the weights anew. A run with many steps of a few kinds reaches states that an even mixture does
    // not.
    let routine = Vec::from_iter(
        ROUTINE
            .iter()
            .map(|(weight, step)| (weight * random.pick(&[0, 1, 1, 3]), *step)),
    );

    let mut steps: Vec<Step> = vec![work::create];
    // A tree gets its promise either before all faults, or amid them and just before each disaster.
    let is_promised_early = random.chance(500);
    steps.extend(is_promised_early.then_some(operator::promise as Step));
    for _ in 0..*random.pick(&[1, 1, 1, 1, 2]) {
        for _ in 0..random.range(1, 6) {
            steps.push(weighted(random, &routine));
        }
        for _ in 0..random.range(0, 2) {
            steps.push(weighted(random, BEFORE_DISASTER));
        }
        steps.extend((!is_promised_early).then_some(operator::promise as Step));
        steps.push(weighted(random, DISASTERS));
    }
    steps
}

/// Draws a step with a probability in proportion to its weight.
fn weighted(random: &mut Rnd, choices: &[(u64, Step)]) -> Step {
    random
        .choose(choices.iter().flat_map(|(weight, step)| (0..*weight).map(|_| *step)))
        .unwrap_or(work::create)
}

/// The numbers of all steps of a seed.
pub fn all_steps(seed: u64) -> Vec<usize> {
    (0..plan(seed).len())
        .chain([IMPORTS_STEP, SHARING_STEP, FORK_STEP])
        .collect()
}

/// Plays all steps of a seed, or only the `chosen` ones. The argument of `chance` is in thousandths.
pub fn play(seed: u64, chosen: Option<&[usize]>) -> Checked {
    let log_first_random = &mut Rnd::new(seed, LOG_FIRST_STREAM);
    let log_first = log_first_random.chance(350);
    let is_chosen = |number| chosen.is_none_or(|chosen| chosen.contains(&number));
    let shares_cache = Rnd::new(seed, SHARING_STREAM).chance(350) && is_chosen(SHARING_STEP);
    let mut world = World::found(
        &mut Rnd::new(seed, WORLD_STREAM),
        Features {
            log_first,
            shares_cache,
        },
    )?;
    // Otherwise the groups withhold most files from their logs, and the mounts must upload those.
    if log_first && log_first_random.chance(800) {
        world.operator().must("data log-first anywhere")?;
    }
    let imports_random = &mut Rnd::new(seed, IMPORTS_STREAM);
    let has_imports = imports_random.chance(350) && is_chosen(IMPORTS_STEP);
    let mut imports = if has_imports {
        Some(Imports::new(imports_random))
    } else {
        None
    };

    for (number, step) in plan(seed).into_iter().enumerate() {
        if is_chosen(number) && !world.is_over {
            note("", format_args!("---- step {number}"));
            let random = &mut Rnd::new(seed, FIRST_STEP_STREAM + number as u64);
            let pause = Duration::from_millis(*random.pick(&[50, 500, 1000, 1500]));
            step(&mut world, random)?;
            work::start_calls(&mut world, random)?;
            if log_first {
                work::unpack(&mut world, random)?;
            }
            if let Some(imports) = &mut imports {
                imports.go_on(&mut world, random)?;
            }
            if shares_cache {
                sharing::read_together(&mut world, random)?;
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
    checks::origins(&world)?;
    checks::volume_policy(&world)?;
    if shares_cache {
        sharing::read_without_faults(&world)?;
    }

    if is_chosen(FORK_STEP) {
        note("", format_args!("---- step {FORK_STEP}"));
        forks::begin_new_history(&mut world, &mut Rnd::new(seed, FORK_STREAM))?;
    }
    Ok(())
}
