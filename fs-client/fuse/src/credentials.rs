//! Whether a caller may keep a set-group-id bit when it sets an ACL, according to `/proc`.
//!
//! Linux clears that bit unless the caller is in the file's group or has `CAP_FSETID`. The kernel would pass its
//! decision on with `FUSE_SETXATTR_EXT`, but the `fuser` crate then refuses every ACL from an owner outside the file's
//! group, with or without that bit.

use std::fs::read_to_string;

use metadata::wire::types::{Attr, FileKind};
use rustix::thread::CapabilitySet;

/// True if the thread is in the inode's group or has `CAP_FSETID` over it. If that is unknown, only a directory keeps
/// the bit, because there it grants no privilege.
pub(super) fn may_keep_set_group_id(thread: u32, attr: &Attr) -> bool {
    let known = Credentials::of(thread).and_then(|caller| caller.is_member_or_capable(attr.gid));
    known.unwrap_or(attr.kind == FileKind::Directory)
}

struct Credentials {
    /// As in `proc_pid_status(5)`, with the ids of the mount's user namespace.
    status: String,
    /// As in `user_namespaces(7)`, if the thread's namespace maps other ids than the mount's.
    gid_map: Option<String>,
}

impl Credentials {
    fn of(thread: u32) -> Option<Credentials> {
        // The thread's name need not be UTF-8.
        let status = String::from_utf8_lossy(&std::fs::read(format!("/proc/{thread}/status")).ok()?).into_owned();
        let own_map = read_to_string("/proc/self/gid_map").ok();
        let gid_map = read_to_string(format!("/proc/{thread}/gid_map")).ok();
        Some(Credentials {
            status,
            gid_map: gid_map.filter(|map| Some(map) != own_map.as_ref()),
        })
    }

    fn field(&self, name: &str) -> Option<&str> {
        self.status
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .map(str::trim)
    }

    /// Whether the thread is in the group `gid` or has `CAP_FSETID` over it; `None` if `/proc` cannot tell.
    fn is_member_or_capable(&self, gid: u32) -> Option<bool> {
        // The kernel's NFS server acts with its client's credentials, which `/proc` does not show.
        if self.field("Kthread:") == Some("1") {
            return None;
        }
        // The line has the real, effective, saved and file system group ids, in this order.
        let file_system_gid = numbers(self.field("Gid:")?).nth(3);
        if file_system_gid
            .into_iter()
            .chain(numbers(self.field("Groups:")?))
            .any(|group| group == gid)
        {
            return Some(true);
        }
        // Capabilities do not cover a group outside the namespace, unless an ID-mapped mount translates it.
        if self
            .gid_map
            .as_ref()
            .is_some_and(|map| !map.lines().any(|line| maps(line, gid)))
        {
            return None;
        }
        let effective = CapabilitySet::from_bits_retain(u64::from_str_radix(self.field("CapEff:")?, 16).ok()?);
        Some(effective.contains(CapabilitySet::FSETID))
    }
}

fn numbers(text: &str) -> impl Iterator<Item = u32> {
    text.split_whitespace().map_while(|word| word.parse().ok())
}

/// True if this line of a `gid_map` covers a group of the mount's namespace.
fn maps(line: &str, gid: u32) -> bool {
    // A line has the first id inside the thread's namespace, the first id outside it, and the length of the range.
    let mut outside = numbers(line).skip(1);
    outside
        .next()
        .zip(outside.next())
        .is_some_and(|(first, count)| gid >= first && gid - first < count)
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::{InodeId, NodeRef};
    use multicast::ids::GroupId;

    use super::*;

    const ROOT: &str = "Gid:\t0\t0\t0\t0\nGroups:\t \nKthread:\t0\nCapEff:\t000001ffffffffff\n";

    #[test]
    fn capability_counts_only_for_groups_of_the_callers_namespace() {
        let gid_map = Some("         0     100000       1000\n".into());
        let contained = Credentials {
            status: ROOT.into(),
            gid_map,
        };
        let answers = [99_999, 100_000, 100_999, 101_000].map(|gid| contained.is_member_or_capable(gid));
        assert_eq!(answers, [None, Some(true), Some(true), None]);
    }

    #[test]
    fn credentials_of_a_kernel_thread_are_not_its_callers() {
        let server = Credentials {
            status: ROOT.replace("Kthread:\t0", "Kthread:\t1"),
            gid_map: None,
        };
        assert_eq!(server.is_member_or_capable(0), None);
    }

    #[test]
    fn invisible_caller_keeps_the_bit_only_on_a_directory() {
        let attr = |kind| {
            Attr::blank(NodeRef {
                ino: InodeId(5),
                kind,
                home: GroupId::GLOBAL,
            })
        };
        assert!(may_keep_set_group_id(0, &attr(FileKind::Directory)));
        assert!(!may_keep_set_group_id(0, &attr(FileKind::File)));
    }
}
