//! The clock for leases. A lease keeps running out at the peers while this machine is suspended, so its clock must
//! count that time too.

use std::time::Duration;

use nix::time::ClockId;

/// Time since boot. Unlike [`std::time::Instant`], it includes suspension.
pub fn since_boot() -> Duration {
    // Through the C library, like the standard clocks, because that is where the simulator supplies its time.
    ClockId::CLOCK_BOOTTIME
        .now()
        .expect("Linux has had this clock since 2.6.39")
        .into()
}
