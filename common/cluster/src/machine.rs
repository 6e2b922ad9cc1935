//! The memory of this machine or container, by which defaults are sized.

use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use crate::units::ByteSize;

/// The memory divided by `divisor`, rounded down to whole MiB, and clamped to between `least` and `most` bytes.
pub(crate) fn memory_share(divisor: u64, least: u64, most: u64) -> ByteSize {
    static BYTES: LazyLock<u64> = LazyLock::new(|| {
        let system = rustix::system::sysinfo();
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let installed = system.totalram.saturating_mul(system.mem_unit.into());
        cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))
            .unwrap_or(u64::MAX)
            .min(installed)
    });
    ByteSize(((*BYTES / divisor) >> 20 << 20).clamp(least, most))
}

/// The lowest memory limit of this process's cgroups and their ancestors, in bytes. `groups` is the text of
/// `/proc/self/cgroup`, and `mount` is where the cgroups are mounted. See `cgroups(7)`.
fn cgroup_limit(groups: &str, mount: &Path) -> Option<u64> {
    let limit = |line: &str| {
        // A line is `ID:CONTROLLERS:/PATH`. It has no controllers in version 2 of cgroups.
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (top, files) = match controllers {
            "" => (mount.to_owned(), &["memory.max", "memory.high"][..]),
            "memory" => (mount.join("memory"), &["memory.limit_in_bytes"][..]),
            _ => return None,
        };
        let directories = Path::new(group).ancestors().map(|group| top.join(group));
        let paths = directories.flat_map(|directory| files.iter().map(move |file| directory.join(file)));
        paths
            .filter_map(|path| fs::read_to_string(path).ok()?.trim().parse().ok())
            .min()
    };
    groups.lines().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn lowest_limit_of_all_ancestors_holds() {
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("a/memory.max", "700\n"),
            ("a/b/memory.max", "max\n"),
            ("a/c/memory.high", "600\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
        ] {
            let file = mount.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, limit).unwrap();
        }
        let limit = |groups| cgroup_limit(groups, mount.path());
        assert_eq!(limit("0::/a/b\n"), Some(700));
        assert_eq!(limit("0::/a/c\n"), Some(600));
        assert_eq!(limit("0::/\n"), None);
        // A container of version 1 sees its own group at the top.
        assert_eq!(limit("5:cpu:/a\n4:memory:/docker/1\n"), Some(500));
    }
}
