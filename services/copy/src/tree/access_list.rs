//! POSIX access ACLs in their xattr encoding: a version of 4 bytes, then entries of 8. An entry has a tag of 2 bytes,
//! permissions of 2 and an id of 4, all little-endian.

use bytes::Bytes;

const VERSION: [u8; 4] = 2u32.to_le_bytes();
const OWNER: u8 = 0x01;
const OWNING_GROUP: u8 = 0x04;
const OTHERS: u8 = 0x20;

/// The ACL that is equivalent to this mode. Setting it removes any other ACL. Its entries have the undefined id, -1.
pub fn of_mode(mode: u16) -> Bytes {
    let entries = [(OWNER, mode >> 6), (OWNING_GROUP, mode >> 3), (OTHERS, mode)];
    let entries = entries
        .into_iter()
        .flat_map(|(tag, bits)| [tag, 0, (bits & 7) as u8, 0, 0xff, 0xff, 0xff, 0xff]);
    VERSION.into_iter().chain(entries).collect()
}

/// The mode for a copy that cannot be given the ACL `list`. In a file with an ACL, the mode's group bits are the ACL's
/// mask, which may exceed the rights of the owning group. They are reduced to those rights.
pub fn mode_without(list: &[u8], mode: u16) -> u16 {
    let mut entries = list.get(VERSION.len()..).unwrap_or_default().chunks(8);
    let group = entries
        .find(|entry| entry[0] == OWNING_GROUP)
        .and_then(|entry| entry.get(2));
    mode & (!0o070 | (u16::from(group.copied().unwrap_or(0)) << 3))
}
