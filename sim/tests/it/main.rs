//! The simulations under fresh seeds and with planted bugs. They are one program, so that it is linked once.
#![allow(clippy::unwrap_used)]

mod buckets;
mod clones;
mod journals;
mod layout;
mod seeds;
mod support;
mod survival;
mod tenants;
