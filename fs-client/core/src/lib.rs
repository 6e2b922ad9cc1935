//! A client's decisions, without I/O. The driver (`fs-client`, or the simulator) supplies connections and time.
//!
//! * [`session`]: the state of one client, and what replies and events do to it. [`group`] and [`route`] are its view
//!   of one group, [`progress`] holds its vector clock and the positions of its streams.
//!   A group's *stream* is the events by which a replica reports its progress and invalidates cached keys.
//! * [`call`]: one request over all its attempts, with [`backoff`] between them. [`pending`] and [`window`] keep the
//!   ids under which updates execute once. [`fence`] stops those whose lock has expired.
//! * [`cache`]: the answers that need no request, with [`content`] and [`listings`]. [`fill`] derives its entries from
//!   replies, and [`multi_group`] does so for updates of several groups.
//! * What to prefetch: [`streams`] within a file, [`scan`] across the files of a directory, [`walk`] of metadata.
//! * [`journal`]: updates that are answered before they are committed, under *leases* (sole rights to change inodes).
//! * [`uploads`]: which of its own blobs a client may delete. [`compaction`]: which pieces of a file to rewrite.
//! * [`copies`]: which regions a writer waits for under a policy with `sync`.
//! * [`changes`]: what differs between two past states, for diffs, the trash and the change feed.

pub mod append_only_map;
pub mod cache;
pub mod call;
pub mod changes;
pub mod compaction;
pub mod content;
pub mod copies;
pub mod fence;
pub mod fill;
pub mod generations;
pub mod group;
pub mod intents;
pub mod journal;
pub mod listings;
pub mod log_first;
pub mod multi_group;
pub mod pauses;
pub mod pending;
pub mod progress;
pub mod route;
pub mod scan;
pub mod session;
pub mod streams;
pub mod uploads;
pub mod walk;
pub mod window;
