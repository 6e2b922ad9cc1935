//! Loads arbitrary rows as the ordering's state. They may be refused, but neither loading nor reading may panic.
#![no_main]

use libfuzzer_sys::fuzz_target;
use multicast::OrderState;
use multicast::ids::GroupId;

fuzz_target!(|rows: Vec<(Vec<u8>, Vec<u8>)>| {
    if let Ok(state) = OrderState::load(GroupId(1), rows) {
        let _ = (
            state.applied(),
            state.clock(),
            state.sessions().count(),
            state.changing_locks().count(),
        );
    }
});
