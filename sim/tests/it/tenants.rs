//! A tenant's arbitrary requests: fresh seeds, and planted bugs, which must be found.

use clap::ValueEnum;
use sim::tenants::{TenantBug, run};

use crate::support::{find_planted_bugs, play_fresh_seeds, search_with};

#[test]
fn fresh_seeds_keep_a_tenant_inside_its_grant() {
    play_fresh_seeds("tenants", |seed| run(seed, None));
}

#[test]
fn every_planted_bug_of_tenants_is_found() {
    find_planted_bugs("tenants", TenantBug::value_variants(), 20, search_with(run));
}
