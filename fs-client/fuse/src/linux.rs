//! Checks for features that the mount relies on, and that old Linux kernels lack without reporting an error.

use std::path::Path;

use cluster::error::{ErrorKind, Failure, Result};

use crate::mounts;

/// Fails unless the mount has `nosymfollow`: mount(2) ignores flags that it does not know. Sends the mount no request.
pub fn check_nosymfollow(point: &Path) -> Result<()> {
    let entry = mounts::table()?.into_iter().rfind(|entry| entry.point == point);
    if entry.is_some_and(|entry| entry.flags.split(',').any(|flag| flag == "nosymfollow")) {
        return Ok(());
    }

    let problem = format!(
        "this kernel ignores nosymfollow on {}: use Linux 5.10 or newer",
        point.display()
    );
    Err(Failure::new(ErrorKind::Config, problem))
}

/// A warning for kernels before 5.8, which may apply a reply that was under way when its inode was invalidated, and so
/// keep outdated attributes. `release` is the kernel's release as uname(2) reports it.
pub(crate) fn invalidation_warning(release: &str) -> Option<String> {
    let version = release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok());
    version.lt([5, 8]).then(|| {
        format!(
            "Linux {release} may keep outdated attributes, and show zeros at the end of a file that grows on another \
             mount. Use Linux 5.8 or newer"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_kernels_get_a_warning() {
        let releases = ["4.18.0-553.el8", "5.4.0-42-generic", "5.8-rc1", "5.10.0", "6.1.0+"];
        assert_eq!(
            releases.map(|release| invalidation_warning(release).is_some()),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn mount_that_follows_links_is_refused() {
        assert!(check_nosymfollow(Path::new("/proc")).is_err_and(|failure| failure.message().contains("5.10")));
    }
}
