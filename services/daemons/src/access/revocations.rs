//! Keeps a failover from giving tenants rights back.
//!
//! A failover may drop the last changes of the access document, and both sides of a cut may have changed it. Neither
//! side's document may then replace the other's: that would undo the other's revocations.
//!
//! So a node remembers what each change has taken away, and takes that from every later document too. This needs no
//! order between the histories, because each revocation names a random value that never comes back: the hash of a secret,
//! a tenant's epoch, or the generation of a key. What a dropped change has *added* is lost like any other update.

use std::collections::{BTreeMap, VecDeque};

use metadata::wire::access::{Access, Owners, Right, SecretHash, Tenant};
use metadata::wire::subvolume::Label;
use serde::{Deserialize, Serialize};

/// The oldest are forgotten beyond this number, which is more than one document has machines and tokens.
const REVOCATIONS_MAX: usize = 1 << 15;

/// What the changes that a node has seen have taken away, the oldest first.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Revocations(VecDeque<Revocation>);

#[derive(Serialize, Deserialize)]
enum Revocation {
    /// A machine or a token is gone.
    Secret { tenant: String, hash: SecretHash },
    /// The tenant has lost rights, which has ended this epoch.
    Rights {
        tenant: String,
        epoch: u64,
        /// What is left of each right that was reduced.
        left: BTreeMap<Label, Option<Right>>,
        /// The owners of its files, if they have changed.
        owners: Option<Owners>,
    },
    /// The subvolume has got another key than that of this generation.
    Key { label: Label, generation: u64 },
}

impl Revocations {
    /// Remembers what `old` grants and `new` does not. Returns false if there is nothing.
    pub(super) fn note(&mut self, old: &Access, new: &Access) -> bool {
        let known_count = self.0.len();
        for (name, tenant) in &old.tenants {
            self.note_tenant(name, tenant, new.tenants.get(name));
        }
        for (label, generation) in &new.generations {
            let old_generation = generation_of(old, *label);
            if old_generation != *generation {
                self.0.push_back(Revocation::Key {
                    label: *label,
                    generation: old_generation,
                });
            }
        }

        let has_grown = self.0.len() > known_count;
        self.0.drain(..self.0.len().saturating_sub(REVOCATIONS_MAX));
        has_grown
    }

    fn note_tenant(&mut self, name: &str, old: &Tenant, new: Option<&Tenant>) {
        for hash in old.machines.keys().chain(old.tokens.keys()) {
            let is_kept = new.is_some_and(|new| new.machines.contains_key(hash) || new.tokens.contains_key(hash));
            if !is_kept {
                self.0.push_back(Revocation::Secret {
                    tenant: name.into(),
                    hash: *hash,
                });
            }
        }

        // A deleted tenant may come back, but without its machines and tokens it opens nothing.
        let Some(new) = new else { return };
        if new.epoch == old.epoch {
            return;
        }
        let mut left = BTreeMap::new();
        for (label, right) in &old.grant.rights {
            let new_right = new.grant.rights.get(label).copied();
            if new_right < Some(*right) {
                left.insert(*label, new_right);
            }
        }
        let owners = if new.grant.owners == old.grant.owners {
            None
        } else {
            Some(new.grant.owners)
        };
        self.0.push_back(Revocation::Rights {
            tenant: name.into(),
            epoch: old.epoch,
            left,
            owners,
        });
    }

    /// Takes all that is remembered away from a document. `draw` gives the new epochs and generations.
    pub(super) fn apply(&self, access: &mut Access, mut draw: impl FnMut() -> u64) {
        // Once a document lacks one change of a tenant's rights, it also lacks the later ones.
        let mut outdated_tenants = Vec::new();
        for revocation in &self.0 {
            match revocation {
                Revocation::Secret { tenant, hash } => {
                    if let Some(tenant) = access.tenants.get_mut(tenant) {
                        tenant.machines.remove(hash);
                        tenant.tokens.remove(hash);
                    }
                }
                Revocation::Rights {
                    tenant: name,
                    epoch,
                    left,
                    owners,
                } => {
                    if let Some(tenant) = access.tenants.get_mut(name)
                        && (tenant.epoch == *epoch || outdated_tenants.contains(&name))
                    {
                        reduce(tenant, left, *owners);
                        tenant.epoch = draw();
                        outdated_tenants.push(name);
                    }
                }
                Revocation::Key { label, generation } => {
                    if generation_of(access, *label) == *generation {
                        access.generations.insert(*label, draw());
                    }
                }
            }
        }
    }
}

fn generation_of(access: &Access, label: Label) -> u64 {
    access.generations.get(&label).copied().unwrap_or(0)
}

fn reduce(tenant: &mut Tenant, left: &BTreeMap<Label, Option<Right>>, owners: Option<Owners>) {
    let grant = &mut tenant.grant;
    for (label, right) in left {
        let present = grant.rights.remove(label);
        if let Some(lesser) = present.min(*right) {
            grant.rights.insert(*label, lesser);
        }
    }
    grant.owners = owners.unwrap_or(grant.owners);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const DRAWN: u64 = 99;

    fn machine(number: u8) -> (SecretHash, String) {
        (SecretHash([number; 32]), format!("gpu-{number}"))
    }

    fn founded() -> Access {
        let mut tenant = Tenant {
            epoch: 1,
            machines: [machine(1), machine(2)].into(),
            ..Tenant::default()
        };
        tenant.grant.rights = [(Label(1), Right::Write), (Label(2), Right::Write)].into();
        Access {
            tenants: [("acme".into(), tenant)].into(),
            ..Access::default()
        }
    }

    fn acme(access: &mut Access) -> &mut Tenant {
        access.tenants.get_mut("acme").unwrap()
    }

    /// Makes the changes one after the other, as a node sees them.
    fn seen(changes: &[fn(&mut Access)]) -> (Revocations, Access) {
        let mut revocations = Revocations::default();
        let mut access = founded();
        for change in changes {
            let old = access.clone();
            change(&mut access);
            revocations.note(&old, &access);
        }
        (revocations, access)
    }

    fn read_only(access: &mut Access) {
        acme(access).grant.rights.insert(Label(1), Right::Read);
        acme(access).epoch = 2;
    }

    fn without_second(access: &mut Access) {
        acme(access).grant.rights.remove(&Label(2));
        acme(access).epoch = 3;
    }

    #[test]
    fn other_history_loses_what_was_revoked_and_keeps_its_additions() {
        let (revocations, _) = seen(&[
            |access| _ = acme(access).machines.remove(&machine(1).0),
            read_only,
            without_second,
            |access| _ = access.generations.insert(Label(1), 7),
        ]);
        let mut other = founded();
        acme(&mut other).machines.extend([machine(3)]);
        acme(&mut other).grant.rights.insert(Label(3), Right::Write);

        revocations.apply(&mut other, || DRAWN);
        assert_eq!(acme(&mut other).machines, [machine(2), machine(3)].into());
        assert_eq!(
            acme(&mut other).grant.rights,
            [(Label(1), Right::Read), (Label(3), Right::Write)].into()
        );
        assert_eq!(acme(&mut other).epoch, DRAWN);
        assert_eq!(other.generations, [(Label(1), DRAWN)].into());

        let merged = other.clone();
        revocations.apply(&mut other, || unreachable!());
        assert_eq!(other, merged);
    }

    #[test]
    fn own_history_keeps_what_was_granted_again() {
        let (revocations, mut access) = seen(&[
            read_only,
            |access| _ = acme(access).grant.rights.insert(Label(1), Right::Write),
            |access| access.tenants.clear(),
            |access| _ = access.tenants.insert("acme".into(), Tenant::default()),
        ]);
        let before = access.clone();
        revocations.apply(&mut access, || unreachable!());
        assert_eq!(access, before);
    }

    #[test]
    fn deleted_tenant_comes_back_without_machines() {
        let (revocations, _) = seen(&[read_only, |access| access.tenants.clear()]);
        let mut other = founded();
        revocations.apply(&mut other, || DRAWN);
        assert!(acme(&mut other).machines.is_empty());
    }
}
