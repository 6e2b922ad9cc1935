//! End-to-end tests of the `globalfs` binary. They are one program, because each would compile and link `common` again.
#![allow(clippy::unwrap_used, missing_docs)]

mod causal;
mod chaos;
mod collect;
mod commands;
mod common;
mod conformance;
mod copies;
mod crash;
mod cut;
mod damage;
mod failover;
mod fsck;
mod journal;
mod members;
mod multi_group;
mod options;
mod orphans;
mod peers;
mod posix;
mod real_input;
mod released;
mod restart;
mod security;
mod up;
mod watch;
