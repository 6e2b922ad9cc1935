//! Divides a gateway's memory among its own client and those of the tenants that its keys act as.

use std::collections::BTreeSet;

use crate::keys::Key;

/// A client has buffers of about this size, however little it is given.
const SHARE_BYTES_MIN: u64 = 32 << 20;

/// The bytes for buffers and caches.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    total: u64,
    /// The share of the gateway's own client, which lasts as long as the process.
    pub own: u64,
}

pub(super) fn tenants_of(keys: &[Key]) -> BTreeSet<&str> {
    keys.iter().filter_map(|key| key.tenant.as_deref()).collect()
}

impl Memory {
    /// Gives the gateway's own client the same share as each tenant of `keys`, the keys that the gateway starts with.
    #[must_use]
    pub fn divide(total: u64, keys: &[Key]) -> Memory {
        Memory {
            total,
            own: (total / (tenants_of(keys).len() as u64 + 1)).max(SHARE_BYTES_MIN),
        }
    }

    /// The bytes for each tenant's client, if there are this many tenants.
    pub(super) fn share(self, tenants: usize) -> u64 {
        (self.total.saturating_sub(self.own) / tenants.max(1) as u64).max(SHARE_BYTES_MIN)
    }

    pub(super) fn warn_if_short(self, tenants: usize) {
        if self.own + self.share(tenants) * tenants as u64 > self.total {
            let least = (SHARE_BYTES_MIN * (tenants as u64 + 1))
                .max(self.total)
                .div_ceil(1 << 20);
            tracing::warn!(
                tenants,
                "the keys' tenants take more memory than is left for them; restart the gateway with --memory {least}MiB or more"
            );
        }
    }
}
