//! The crate from outside: scripted cases, seeded simulation and exhaustive exploration.
#![allow(clippy::unwrap_used)]

mod absurd;
mod codec;
mod cost;
mod durability;
mod economy;
mod exhaustive;
mod explore;
mod founding;
mod hardening;
mod harness;
mod levels;
mod members;
mod outages;
mod pitfalls;
mod progress;
mod simulation;
