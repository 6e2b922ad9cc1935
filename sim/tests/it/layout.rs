//! The planner of a cluster's layout.

use sim::layout::run;

/// The full tier's seeds take 20 CPU minutes. As several tests they run side by side, and fall into different slices of CI.
const PARTS: usize = 8;

fn play(part: u64) {
    let seeds = (part..test_tier::pick(200, 10_000)).step_by(PARTS);
    let failures = seeds.filter_map(|seed| Some((seed, run(seed, true).err()?)));
    assert_eq!(Vec::from_iter(failures.take(5)), []);
}

macro_rules! parts {
    ($($name:ident = $part:literal),*) => {
        const _: () = assert!([$($part),*].len() == super::PARTS, "each seed must be in a part");
        $(
            #[test]
            fn $name() {
                super::play($part);
            }
        )*
    };
}

mod planner_weakens_no_group_and_reaches_the_layout {
    parts!(
        part_0 = 0,
        part_1 = 1,
        part_2 = 2,
        part_3 = 3,
        part_4 = 4,
        part_5 = 5,
        part_6 = 6,
        part_7 = 7
    );
}

#[test]
fn deposed_planner_does_harm_without_the_check_of_versions() {
    assert!((0..2000).any(|seed| run(seed, false).is_err() && run(seed, true).is_ok()));
}
