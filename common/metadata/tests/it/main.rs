//! The crate from outside: operations on several groups, a naive model beside them, and the encodings.
#![allow(clippy::unwrap_used)]

mod collect;
mod compaction;
mod copies;
mod families;
mod history;
mod holders;
mod imports;
mod journal;
mod large_files;
mod model;
mod publish;
mod registry;
mod repairs;
mod room;
mod sources;
mod store;
mod subvolumes;
mod support;
mod wire;
