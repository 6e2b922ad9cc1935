//! A mount's own bucket at its start: wrong, new or down.

use std::fs;
use std::path::PathBuf;

use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::{BLOB, await_copies, blobs, write};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create, text};

/// A background mount on a machine of its own.
struct Attempt {
    code: Option<i32>,
    said: String,
    point: PathBuf,
    log: PathBuf,
}

fn mount(cluster: &Cluster, name: &str, region: &str, edit: impl Fn(String) -> String) -> Attempt {
    let machine = cluster.machine(name, &[&format!("client.{region}")]);
    fs::write(machine.config(), edit(text(&machine.config()))).unwrap();
    let (point, log) = (cluster.folder().join(name), cluster.log(name));
    fs::create_dir(&point).unwrap();
    let option = format!("log={}", log.display());
    let output = machine.globalfs(&["mount", "--region", region, "-o", &option, point.to_str().unwrap()]);
    Attempt {
        code: output.status.code(),
        said: String::from_utf8_lossy(&output.stderr).into_owned(),
        point,
        log,
    }
}

impl Attempt {
    fn is_refused(&self, reason: &str) {
        assert!(
            self.code == Some(3) && self.said.contains(reason),
            "{:?}: {}",
            self.code,
            self.said
        );
    }

    fn warns(&self, warning: &str) {
        assert!(
            self.code == Some(0) && self.said.contains(warning),
            "{:?}: {}",
            self.code,
            self.said
        );
        let is_logged = || fs::read_to_string(&self.log).ok()?.contains(warning).then_some(());
        eventually("the warning in the log", is_logged);
    }
}

#[test]
fn a_mount_refuses_a_wrong_bucket_warns_of_a_new_one_and_does_without_its_own_if_there_are_copies() {
    let cluster = Cluster::up(Options::default().separate());
    let old = write(&cluster, "us/old", BLOB);
    let [us, eu, ap, typo] = ["us", "eu", "ap", "typo"].map(|name| cluster.bucket(name));
    let instead_of_us = |other: &PathBuf| {
        let (from, to) = (us.display().to_string(), other.display().to_string());
        move |file: String| file.replace(&from, &to)
    };
    mount(&cluster, "typo", "us", instead_of_us(&typo)).is_refused("but the cluster has");
    assert_eq!(fs::read_dir(&typo).unwrap().count(), 0);
    mount(&cluster, "swapped", "us", instead_of_us(&eu)).is_refused("but the cluster has");
    // The same bucket by another path.
    fs::copy(us.join("globalfs-bucket"), typo.join("globalfs-bucket")).unwrap();
    let alias = mount(&cluster, "alias", "us", instead_of_us(&typo));
    assert!(
        alias.code == Some(0) && !alias.said.contains("bucket"),
        "{}",
        alias.said
    );

    fs::remove_file(ap.join("globalfs-bucket")).unwrap();
    mount(&cluster, "new", "ap", |file| file.replace(", create = true", "")).warns("treated as new");

    // A file in the folder's place keeps the nodes from creating it again.
    let aside = cluster.folder().join("aside");
    fs::write(&aside, "").unwrap();
    let exchange = || renameat_with(CWD, &us, CWD, &aside, RenameFlags::EXCHANGE).unwrap();
    let (take_away, bring_back) = (exchange, exchange);
    take_away();
    mount(&cluster, "uncopied", "us", |file| file).is_refused("bucket of region \"us\"");
    bring_back();
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "us,eu"]);
    await_copies(&cluster);
    take_away();
    let copied = mount(&cluster, "copied", "us", |file| file);
    copied.warns("until the bucket of region \"us\" works again");
    assert!(fs::read(copied.point.join("us/old")).unwrap() == old);
    let content = Random::fresh().bytes(BLOB);
    create(&copied.point.join("us/diverted"), &content).unwrap();
    assert_eq!(blobs(&cluster, "eu").len(), 2);
    assert!(create(&copied.point.join("eu/no policy"), &content).is_err());
    bring_back();
    eventually("a write to the region's own bucket", || {
        // A failed write leaves its name.
        fs::remove_file(copied.point.join("eu/no policy")).unwrap();
        create(&copied.point.join("eu/no policy"), &content).ok()
    });
}
