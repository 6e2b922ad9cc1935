//! What a mount knows and decides without asking anybody. Pure: the driver (`fs-client`, or the simulator) brings messages and time.
//!
//! * [`cache`]: what may be answered without asking; [`content`] and [`listings`] are parts of it.
//! * [`fill`]: what an answer or an executed update teaches the cache; [`across`] does so for updates of several groups.
//! * [`progress`]: how far each group's stream has come, and what may be answered from there.
//! * [`route`]: which replica is asked. [`window`] and [`pending`]: updates under way, and under which ids they are asked for again.

pub mod across;
pub mod cache;
pub mod content;
pub mod fill;
pub mod growing;
pub mod listings;
pub mod pending;
pub mod progress;
pub mod route;
pub mod window;
