//! Reads of file contents.

pub(super) mod content;
mod warmup;

use std::sync::Arc;

use super::Fs;

/// Reads of file contents.
#[derive(Clone, Copy)]
pub struct Reads<'a> {
    fs: &'a Arc<Fs>,
    state: &'a State,
}

/// The state of [`Reads`], which no other part can reach.
#[derive(Default)]
pub(super) struct State {
    missed: content::FailedFetches,
}

impl Fs {
    /// Reads of file contents.
    pub fn reads(self: &Arc<Self>) -> Reads<'_> {
        Reads { fs: self, state: &self.reads }
    }
}
