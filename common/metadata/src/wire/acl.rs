//! POSIX access control lists (acl(5)), in the form in which the kernel hands them over as extended attributes.
//!
//! The kernel of each mount enforces them. The file system's duties are done here, atomically with the operation: mode
//! bits and ACL agree after either changes, and a new inode inherits its directory's default ACL.

use crate::wire::outcome::Errno;

/// The xattr name of an inode's access ACL.
pub const ACCESS: &[u8] = b"system.posix_acl_access";
/// The xattr name of a directory's default ACL, which new children inherit.
pub const DEFAULT: &[u8] = b"system.posix_acl_default";
/// Longest value that the kernel reads back: a page.
pub const BYTES_MAX: usize = 4096;

/// An encoded ACL begins with this version of Linux's format.
const VERSION: [u8; 4] = 2_u32.to_le_bytes();
/// An encoded entry has a tag (2 bytes), permissions (2) and a user or group id (4), all little-endian.
const ENTRY_BYTES: usize = 8;
/// An entry's subject, in the order in which entries are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tag {
    Owner,
    User,
    OwningGroup,
    Group,
    Mask,
    Other,
}

/// Each tag with its number in Linux's format.
const TAGS: [(Tag, u16); 6] = [
    (Tag::Owner, 0x01),
    (Tag::User, 0x02),
    (Tag::OwningGroup, 0x04),
    (Tag::Group, 0x08),
    (Tag::Mask, 0x10),
    (Tag::Other, 0x20),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry {
    tag: Tag,
    permissions: u16,
    id: u32,
}

/// A valid ACL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Acl(Vec<Entry>);

/// The mode and ACLs that a new inode inherits from its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InheritedAcls {
    /// Its permissions.
    pub(crate) mode: u16,
    /// Its ACLs, as xattr names and values.
    pub(crate) lists: Vec<(&'static [u8], Vec<u8>)>,
}

/// The permission bits of an encoded list that says no more than a mode.
#[must_use]
pub fn as_mode(value: &[u8]) -> Option<u16> {
    Acl::decode(value).ok().filter(Acl::is_mode).map(|list| list.mode())
}

/// Whether an encoded access ACL grants all `wanted` bits of `rwx` to a user other than the owner, as in acl(5).
/// `is_member` says whether the user is in a group. An invalid ACL grants nothing.
#[must_use]
pub fn permits(value: &[u8], uid: u32, is_member: impl Fn(u32) -> bool, owning_gid: u32, wanted: u16) -> bool {
    let Ok(Acl(entries)) = Acl::decode(value) else {
        return false;
    };
    let grants = |entry: &Entry| entry.permissions & wanted == wanted;
    let is_unmasked = entries.iter().filter(|entry| entry.tag == Tag::Mask).all(grants);
    if let Some(own) = entries.iter().find(|entry| entry.tag == Tag::User && entry.id == uid) {
        return grants(own) && is_unmasked;
    }
    let mut groups = entries.iter().filter(|entry| match entry.tag {
        Tag::OwningGroup => is_member(owning_gid),
        Tag::Group => is_member(entry.id),
        Tag::Owner | Tag::User | Tag::Mask | Tag::Other => false,
    });
    if groups.clone().next().is_some() {
        return groups.any(grants) && is_unmasked;
    }
    entries.iter().any(|entry| entry.tag == Tag::Other && grants(entry))
}

impl Acl {
    /// Reads an extended attribute's value.
    pub(crate) fn decode(value: &[u8]) -> Result<Acl, Errno> {
        let entries = value.strip_prefix(&VERSION).ok_or(Errno::NotSupported)?;
        let (entries, incomplete) = entries.as_chunks::<ENTRY_BYTES>();
        if !incomplete.is_empty() || value.len() > BYTES_MAX {
            return Err(Errno::Invalid);
        }
        let entries = entries.iter().map(|bytes| {
            let half = |at: usize| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
            let (tag, _) = TAGS.into_iter().find(|(_, number)| *number == half(0))?;
            let id = u32::from(half(4)) | u32::from(half(6)) << 16;
            (half(2) <= 0o7).then_some(Entry {
                tag,
                permissions: half(2),
                id,
            })
        });
        let list = Acl(entries.collect::<Option<Vec<Entry>>>().ok_or(Errno::Invalid)?);
        if list.is_valid() { Ok(list) } else { Err(Errno::Invalid) }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut value = VERSION.to_vec();
        for entry in &self.0 {
            let number = TAGS
                .iter()
                .find(|(tag, _)| *tag == entry.tag)
                .map_or(0, |(_, number)| *number);
            value.extend_from_slice(&number.to_le_bytes());
            value.extend_from_slice(&entry.permissions.to_le_bytes());
            value.extend_from_slice(&entry.id.to_le_bytes());
        }
        value
    }

    /// True if the entries are sorted, each required one occurs once, and there is a mask if a user or group is named.
    fn is_valid(&self) -> bool {
        let count = |tag| self.0.iter().filter(|entry| entry.tag == tag).count();
        let is_named = count(Tag::User) + count(Tag::Group) > 0;
        self.0.is_sorted_by_key(|entry| entry.tag)
            && [Tag::Owner, Tag::OwningGroup, Tag::Other]
                .into_iter()
                .all(|tag| count(tag) == 1)
            && (count(Tag::Mask) == 1 || count(Tag::Mask) == 0 && !is_named)
    }

    /// The entry that the mode's bits for the group stand for.
    fn group_tag(&self) -> Tag {
        if self.0.iter().any(|entry| entry.tag == Tag::Mask) {
            Tag::Mask
        } else {
            Tag::OwningGroup
        }
    }

    fn permissions(&self, tag: Tag) -> u16 {
        self.0
            .iter()
            .find(|entry| entry.tag == tag)
            .map_or(0, |entry| entry.permissions)
    }

    /// The permission bits that correspond to this ACL.
    pub(crate) fn mode(&self) -> u16 {
        self.permissions(Tag::Owner) << 6 | self.permissions(self.group_tag()) << 3 | self.permissions(Tag::Other)
    }

    /// True if the mode bits alone express this ACL.
    pub(crate) fn is_mode(&self) -> bool {
        // Only the three required entries are there: owner, owning group and others.
        self.0.len() == 3
    }

    /// Updates the ACL for a chmod(2).
    pub(crate) fn set_mode(&mut self, mode: u16) {
        let group = self.group_tag();
        for entry in &mut self.0 {
            match entry.tag {
                Tag::Owner => entry.permissions = mode >> 6 & 0o7,
                Tag::Other => entry.permissions = mode & 0o7,
                tag if tag == group => entry.permissions = mode >> 3 & 0o7,
                _ => {}
            }
        }
    }

    /// Applies this default ACL to an inode that is created with `mode`.
    pub(crate) fn inherit(&self, mode: u16, is_directory: bool) -> InheritedAcls {
        let mut access = self.clone();
        access.set_mode(self.mode() & mode);
        let mut lists = Vec::new();
        if !access.is_mode() {
            lists.push((ACCESS, access.encode()));
        }
        if is_directory {
            lists.push((DEFAULT, self.encode()));
        }
        InheritedAcls {
            mode: mode & !0o777 | access.mode(),
            lists,
        }
    }
}

/// A list as `setfacl` would write it, for tests: permissions of the owner, of user 1234 if named, the owning group,
/// the mask if there is one, others.
#[cfg(test)]
pub(crate) fn list(owner: u16, user: Option<u16>, group: u16, mask: Option<u16>, other: u16) -> Vec<u8> {
    let entry = |tag, permissions| Entry {
        tag,
        permissions,
        id: u32::MAX,
    };
    let mut entries = vec![entry(Tag::Owner, owner)];
    entries.extend(user.map(|user| Entry {
        id: 1234,
        ..entry(Tag::User, user)
    }));
    entries.push(entry(Tag::OwningGroup, group));
    entries.extend(mask.map(|mask| entry(Tag::Mask, mask)));
    entries.push(entry(Tag::Other, other));
    Acl(entries).encode()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    /// `setfacl -m u:1234:r` of a file with mode 640, as Linux writes it.
    const LINUX: &[u8] = b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x04\0\xd2\x04\0\0\x04\0\x04\0\xff\xff\xff\xff\
                           \x10\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

    #[test]
    fn list_of_the_kernel_is_read_and_written_back() {
        let acl = Acl::decode(LINUX).unwrap();
        assert_eq!((acl.mode(), acl.is_mode()), (0o640, false));
        assert_eq!(
            (acl.encode(), list(6, Some(4), 4, Some(4), 0)),
            (LINUX.to_vec(), LINUX.to_vec())
        );
    }

    #[test]
    fn lists_that_make_no_sense_are_refused() {
        let refused = |value: &[u8]| Acl::decode(value).unwrap_err();
        assert_eq!(refused(b""), Errno::NotSupported);
        assert_eq!(refused(&LINUX[..LINUX.len() - 1]), Errno::Invalid);
        assert_eq!(
            refused(&LINUX[..LINUX.len() - 8]),
            Errno::Invalid,
            "nothing about others"
        );
        assert_eq!(refused(&list(6, Some(4), 4, None, 0)), Errno::Invalid, "no mask");
        assert_eq!(
            refused(&list(8, None, 4, None, 0)),
            Errno::Invalid,
            "no such permission"
        );
        let turned: Vec<u8> = [&LINUX[..4], &LINUX[12..20], &LINUX[4..12], &LINUX[20..]].concat();
        assert_eq!(refused(&turned), Errno::Invalid, "out of order");
    }

    #[test]
    fn mode_changes_the_mask_if_there_is_one() {
        let mut acl = Acl::decode(LINUX).unwrap();
        acl.set_mode(0o751);
        assert_eq!((acl.mode(), acl.encode()), (0o751, list(7, Some(4), 4, Some(5), 1)));
        let mut plain = Acl::decode(&list(6, None, 4, None, 0)).unwrap();
        plain.set_mode(0o751);
        assert_eq!((plain.is_mode(), plain.encode()), (true, list(7, None, 5, None, 1)));
    }

    #[test]
    fn new_inodes_take_over_what_they_ask_for_of_the_default_list() {
        let default = Acl::decode(&list(7, Some(7), 5, Some(7), 0)).unwrap();
        let file = default.inherit(0o4666, false);
        assert_eq!(
            (file.mode, file.lists),
            (0o4660, vec![(ACCESS, list(6, Some(7), 5, Some(6), 0))])
        );
        let directory = default.inherit(0o777, true);
        let lists = vec![(ACCESS, default.encode()), (DEFAULT, default.encode())];
        assert_eq!((directory.mode, directory.lists), (0o770, lists));
        let plain = Acl::decode(&list(7, None, 5, None, 0)).unwrap();
        assert_eq!(
            plain.inherit(0o666, false),
            InheritedAcls {
                mode: 0o640,
                lists: vec![]
            }
        );
    }

    proptest! {
        #[test]
        fn strangers_bytes_never_panic(value in proptest::collection::vec(any::<u8>(), 0..64), mode: u16) {
            let versioned: Vec<u8> = VERSION.into_iter().chain(value.iter().copied()).collect();
            for value in [value, versioned] {
                if let Ok(mut acl) = Acl::decode(&value) {
                    prop_assert_eq!(acl.encode(), value);
                    acl.set_mode(mode);
                    prop_assert_eq!(acl.mode(), mode & 0o777);
                }
            }
        }
    }
}
