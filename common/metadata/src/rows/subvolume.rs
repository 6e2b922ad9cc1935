//! Reads and rebuilds the accounts of [subvolumes](crate::wire::subvolume).
//!
//! A subvolume is a tree with its own quota, and its *label* is its number. Each group has an *account* with its usage
//! and its *share* of that quota; the *ledger* in the global group issues the shares. An *undecided* inode has lost its
//! last name, and stays until the group knows which sessions have it open.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use crate::error::Error;
use crate::rows::store::{Store, StoreMut};
use crate::rows::{self, DeferredDelete, keys};
use crate::wire::subvolume::{ACCOUNTS_MAX, Account, Amount, Label, Ledger, SubvolumeStatus};
use crate::wire::types::{Attr, InodeId};
use crate::wire::values::InodeRow;

/// At most this many removed inodes are examined for [`SubvolumeStatus::is_freeing`].
const UNDECIDED_MAX: usize = 256;

/// Reads a group's rows of a subvolume.
pub fn status(store: &dyn Store, label: Label) -> Result<SubvolumeStatus, Error> {
    let account: Option<Account> = rows::read(store, &keys::account(label))?;
    let undecided = if account.is_some() {
        store.scan(&[keys::UNDECIDED], &[], UNDECIDED_MAX)?
    } else {
        Vec::new()
    };
    let mut is_freeing = false;
    for ino in undecided.iter().filter_map(|(key, _)| keys::number_at(key, 1)) {
        let is_own = |row: InodeRow| row.attr.label() == label;
        is_freeing = is_freeing || rows::read(store, &keys::inode(InodeId(ino)))?.is_some_and(is_own);
    }
    Ok(SubvolumeStatus {
        account,
        ledger: rows::read(store, &keys::ledger(label))?,
        is_freeing,
    })
}

/// Up to [`ACCOUNTS_MAX`] of a group's accounts, from a label on.
pub fn accounts(store: &dyn Store, from: Label) -> Result<Vec<(Label, Account)>, Error> {
    let page = store.scan(&[keys::ACCOUNT], &keys::account(from), ACCOUNTS_MAX)?;
    page.iter()
        .map(|(key, value)| Ok((keys::label_of(key)?, rows::decode(key, value)?)))
        .collect()
}

/// Rebuilds a group's accounts from its inodes, and voids all shares. If that is done to **all** groups, in states that
/// have each inode once, the next [`Rebalance`](crate::wire::subvolume::Rebalance) of a subvolume issues its quota
/// anew.
pub fn recount(store: &mut dyn StoreMut) -> Result<(), Error> {
    let mut accounts: BTreeMap<Vec<u8>, Account> = BTreeMap::new();
    for_each_row(store, keys::ACCOUNT, |key, _: Account| {
        _ = accounts.insert(key, Account::default())
    })?;
    let mut count = |attr: &Attr, inodes| {
        if attr.label().is_subvolume() {
            accounts.entry(keys::account(attr.label())).or_default().add(
                attr,
                Amount {
                    inodes,
                    ..Amount::of(attr)
                },
            );
        }
    };
    for_each_row(store, keys::INODE, |_, row: InodeRow| count(&row.attr, 1))?;
    for_each_row(store, keys::DEFERRED_DELETE, |_, deferred| {
        if let DeferredDelete::Inode(row) = deferred {
            count(&row.attr, 0);
        }
    })?;
    let mut new: Vec<_> = accounts
        .into_iter()
        .map(|(key, account)| (key, rows::encode(&account)))
        .collect();
    for_each_row(store, keys::LEDGER, |key, Ledger { version, quota, .. }| {
        new.push((
            key,
            rows::encode(&Ledger {
                version,
                quota,
                ..Ledger::default()
            }),
        ));
    })?;
    new.into_iter().try_for_each(|(key, value)| store.put(key, value))
}

fn for_each_row<T: DeserializeOwned>(
    store: &dyn Store,
    kind: u8,
    mut see: impl FnMut(Vec<u8>, T),
) -> Result<(), Error> {
    let mut from = Vec::new();
    loop {
        let page = store.scan(&[kind], &from, 1024)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        from = [last.as_slice(), &[0]].concat();
        for (key, value) in page {
            let row = rows::decode(&key, &value)?;
            see(key, row);
        }
    }
}
