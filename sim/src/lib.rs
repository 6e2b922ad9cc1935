//! The fault simulator. It runs whole clusters of the shipped cores in virtual time on one thread, and injects faults
//! of every kind. Checkers outside the cores judge the results.
//!
//! A run is a function of its seed. [`run::run`] plays one.

pub mod buckets;
mod cached_answers;
pub mod campaign;
pub mod checks;
mod client;
mod client_bugs;
mod client_links;
mod clients;
mod clock;
mod clones;
mod copies;
mod corrupted_replies;
mod damage;
mod directory;
mod disaster;
mod disk;
mod executor;
mod expiry;
mod faults;
pub mod journals;
pub mod layout;
mod network;
mod nodes;
mod operator;
pub mod options;
pub mod outage;
pub mod planted;
mod replica;
mod row_store;
pub mod run;
mod task_queue;
pub mod tenants;
mod trace;
mod view;
mod workload;
mod world;

use sim_engine::rng;
pub use workload::OpKind;
