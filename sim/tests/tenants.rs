//! A tenant's arbitrary requests: fresh seeds, and planted bugs, which must be found.
#![allow(clippy::unwrap_used)]

use std::time::SystemTime;

use clap::ValueEnum;
use sim::tenants::{Coverage, TenantBug, run};

#[test]
fn fresh_seeds_keep_a_tenant_inside_its_grant() {
    let first = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() * 1000;
    let mut all = Coverage::default();
    for seed in first..first + 100 {
        all += run(seed, None)
            .unwrap_or_else(|what| panic!("cargo run --release -p sim -- --tenants --seed {seed}  # {what}"));
    }
    let Coverage { refused, executed, across_groups, journal_entries, reads } = all;
    assert!(![refused, executed, across_groups, journal_entries, reads].contains(&0), "{all:?}");
}

#[test]
fn every_planted_bug_of_tenants_is_found() {
    for &bug in TenantBug::value_variants() {
        let seed =
            (1..=20).find(|seed| run(*seed, Some(bug)).is_err()).unwrap_or_else(|| panic!("no check sees {bug:?}"));
        assert!(run(seed, None).is_ok(), "seed {seed} fails without {bug:?}, too");
    }
}
