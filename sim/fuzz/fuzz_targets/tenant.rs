//! Any bytes as a tenant's requests to a node, separated by `~`, with the checks of `sim --tenants`.
#![no_main]

use std::sync::LazyLock;

use sim::tenants::World;

static START: LazyLock<World> = LazyLock::new(|| World::new(None).unwrap());

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut world = START.clone();
    data.split(|byte| *byte == b'~')
        .for_each(|request| world.send(request).unwrap());
});
