//! Lookups, listings and changes of names.

mod borders;
mod catch_up;
mod dirs;
pub(super) mod entries;
pub(super) mod facts;
mod listing;
mod nameless;
mod newest;
mod orphans;
mod prefetch;
pub(super) mod publish;
mod records;
mod removals;
mod sorted;
mod units;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use metadata::wire::registry::Registry;
use metadata::wire::types::InodeId;
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Fs;
use crate::config::ClientConfig;
use orphans::UnlinkedInodes;

pub use dirs::Directory;
pub(super) use dirs::PAGE_ENTRIES;
pub use entries::{CreateOutcome, NewEntry};
pub use publish::Condition;
pub use records::Recorded;
pub use sorted::Named;
pub(crate) use units::UnitRule;

/// Lookups, listings and changes of names.
#[derive(Clone, Copy)]
pub struct Names<'a> {
    fs: &'a Arc<Fs>,
    state: &'a State,
}

/// The state of [`Names`], which no other part can reach.
pub(super) struct State {
    unlinked: Arc<Mutex<UnlinkedInodes>>,
    removals: removals::Removals,
    walks: newest::Walks,
    catch_ups: newest::CatchUps,
    prefetcher: prefetch::Prefetcher,
    /// The rules of `globalfs place auto`, by the directory that each applies to.
    unit_rules: Mutex<BTreeMap<InodeId, UnitRule>>,
    /// The groups that hold trees with `--survive`.
    surviving_groups: Mutex<BTreeSet<GroupId>>,
    /// The registry of intents, as this mount last read it from the global group.
    pub(super) registry: Mutex<Arc<Registry>>,
}

impl State {
    pub(super) fn new(config: &ClientConfig) -> State {
        State {
            unlinked: Arc::default(),
            removals: removals::Removals::default(),
            walks: newest::Walks::default(),
            catch_ups: newest::CatchUps::default(),
            prefetcher: prefetch::Prefetcher::new(&config.limits, config.settings.prefetch),
            unit_rules: Mutex::default(),
            surviving_groups: Mutex::default(),
            registry: Mutex::default(),
        }
    }

    /// To be called when a journal or a failover loses updates: a file whose removal is lost can be opened again.
    pub(super) fn on_loss(&self) -> impl Fn() + Send + Sync + use<> {
        let unlinked = self.unlinked.clone();
        move || *unlinked.lock() = UnlinkedInodes::default()
    }
}

/// Starts the background tasks, which run until `ended` closes.
pub(super) fn spawn(fs: &Arc<Fs>, ended: watch::Receiver<()>) {
    orphans::spawn_releaser(fs, ended);
}

impl Fs {
    /// Lookups, listings and changes of names.
    pub fn names(self: &Arc<Self>) -> Names<'_> {
        Names {
            fs: self,
            state: &self.names,
        }
    }
}
