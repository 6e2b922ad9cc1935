//! Decides whether an entry of the target (the *copy*) is up to date with its entry of the source (the *original*).
//!
//! No file content is read: size and times decide whether the contents count as equal. If they do, other differences
//! are corrected in place where that is safe, and otherwise by copying the file again.

use std::io;

use metadata::wire::acl;

use crate::tree::{CAPABILITIES, Dir, Entry, Kind, Owner, SET_ID_BITS, Xattrs, value_of};

const READ_AND_RUN_BITS: u16 = 0o555;

/// What must be written to bring a copy up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    Nothing,
    /// Only mode or xattrs differ, and they can be changed in place.
    Attributes,
    /// The entry must be copied, and replaces what has its name.
    Content,
}

/// A directory, and an entry in it.
type Side<'a> = (&'a Dir, &'a Entry);

/// Compares an original with its copy. Most errors give [`Need::Content`], so that the attempt to copy reports them.
pub async fn need((from, original): Side<'_>, (into, copy): Side<'_>) -> Need {
    if copy.kind != original.kind
        || (copy.size != original.size && !copy.is_directory())
        || !into.is_as_new(copy, original)
        || !into.is_of_version(copy, original).await
    {
        return Need::Content;
    }

    // An object in a bucket has no owner, mode or xattrs to compare.
    let (Some(present), Some(owner)) = (copy.owner, original.owner) else {
        return Need::Nothing;
    };
    let wanted = into.owner_for(present, owner, original.kind);
    let nothing_if = |is_equal| if is_equal { Need::Nothing } else { Need::Content };
    if original.kind == Kind::Symlink {
        let texts = tokio::try_join!(into.read_link(copy), from.read_link(original));
        return nothing_if(present == wanted && texts.is_ok_and(|(old, new)| old == new));
    }

    match tokio::try_join!(into.xattrs(copy), from.xattrs(original)) {
        Ok((old, mut new)) => {
            new.retain(|(name, _)| into.can_set(name));
            let old = old.into_iter().filter(|(name, _)| into.can_set(name)).collect();
            match of_attributes((present, &old), (wanted, &new)) {
                // The file's other names would change too, and may be outside the target.
                Need::Attributes if copy.shared.is_some() => Need::Content,
                need => need,
            }
        }
        // If this user may not read the xattrs, owner and mode alone decide.
        Err(error) => nothing_if(present == wanted && error.kind() == io::ErrorKind::PermissionDenied),
    }
}

/// Decides for a copy whose size and time match. The pairs hold its present attributes and those that it should have.
///
/// Anybody who can write to the target can forge a size and a time. Content that was recognized only by those must
/// therefore gain neither privileges nor further readers: in such a case the file is copied again.
fn of_attributes((present, old): (Owner, &Xattrs), (wanted, new): (Owner, &Xattrs)) -> Need {
    if (present, old) == (wanted, new) {
        return Need::Nothing;
    }
    let is_privileged = wanted.mode & SET_ID_BITS != 0 || value_of(new, CAPABILITIES).is_some();
    let may_gain_readers = (present.uid, present.gid) != (wanted.uid, wanted.gid)
        || wanted.mode & !present.mode & READ_AND_RUN_BITS != 0
        || value_of(old, acl::ACCESS) != value_of(new, acl::ACCESS);
    if is_privileged || may_gain_readers {
        Need::Content
    } else {
        Need::Attributes
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn change(old: (u32, u16, &[&'static [u8]]), new: (u32, u16, &[&'static [u8]])) -> Need {
        let [old, new] = [old, new].map(|(uid, mode, names)| {
            let xattrs: Xattrs = names
                .iter()
                .map(|name| (Bytes::from_static(name), Bytes::new()))
                .collect();
            (Owner { uid, gid: 0, mode }, xattrs)
        });
        of_attributes((old.0, &old.1), (new.0, &new.1))
    }

    #[test]
    fn harmless_changes_are_made_in_place() {
        assert_eq!(
            change((0, 0o4755, &[CAPABILITIES]), (0, 0o4755, &[CAPABILITIES])),
            Need::Nothing
        );
        assert_eq!(change((0, 0o4755, &[CAPABILITIES]), (0, 0o700, &[])), Need::Attributes);
        assert_eq!(change((0, 0o444, &[]), (0, 0o644, &[b"user.note"])), Need::Attributes);
    }

    #[test]
    fn privileges_and_readers_need_a_new_file() {
        assert_eq!(change((0, 0o755, &[]), (0, 0o2755, &[])), Need::Content);
        assert_eq!(change((0, 0o4755, &[]), (0, 0o4755, &[b"user.note"])), Need::Content);
        assert_eq!(change((0, 0o755, &[]), (0, 0o755, &[CAPABILITIES])), Need::Content);
        assert_eq!(change((0, 0o600, &[]), (0, 0o604, &[])), Need::Content);
        assert_eq!(change((0, 0o600, &[]), (1, 0o600, &[])), Need::Content);
        assert_eq!(change((0, 0o640, &[acl::ACCESS]), (0, 0o640, &[])), Need::Content);
    }
}
