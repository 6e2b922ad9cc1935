//! The end of a mount: what it has accepted is committed, or reported.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use rustix::mount::UnmountFlags;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::*;
use crate::common::cluster::binary;
use crate::common::files::as_user;

/// A mount in `ap` with journals, whose exit code and log the test can see.
struct Foreground {
    name: &'static str,
    point: PathBuf,
    process: Child,
}

impl Foreground {
    fn start(cluster: &Cluster, name: &'static str, options: &str) -> Foreground {
        let point = cluster.folder().join(name);
        fs::create_dir(&point).unwrap();
        let mut command = Command::new(binary());
        command.args([
            "mount",
            "-f",
            "--region",
            "ap",
            "-o",
            "durability=fsync,cache_size=0",
            "-o",
            options,
        ]);
        command
            .arg("--config")
            .arg(cluster.data().join("cluster.toml"))
            .arg(&point);
        command
            .stdout(Stdio::null())
            .stderr(File::create(point.with_extension("log")).unwrap());
        let mount = Foreground {
            name,
            process: command.spawn().unwrap(),
            point,
        };
        eventually("the mount", || {
            fs::create_dir_all(mount.is_mounted().then(|| mount.directory())?).ok()
        });
        mount
    }

    fn is_mounted(&self) -> bool {
        fs::read_to_string("/proc/self/mounts")
            .unwrap()
            .contains(&format!(" {} ", self.point.display()))
    }

    fn directory(&self) -> PathBuf {
        self.point.join("us").join(self.name)
    }

    /// Starts a program that makes directories without end.
    fn work(&self) -> Child {
        let mut command = Command::new("sh");
        // Relative paths: a lookup above the leased directory may wait for the end of a cut.
        command
            .args(["-c", "cd $0 && n=0 && while mkdir $n; do echo $n; n=$((n + 1)); done"])
            .arg(self.directory());
        command
            .stdout(File::create(self.point.with_extension("made")).unwrap())
            .process_group(0)
            .spawn()
            .unwrap()
    }

    /// The directories that the program was told it has made.
    fn made(&self) -> Vec<String> {
        text(&self.point.with_extension("made"))
            .lines()
            .map(str::to_owned)
            .collect()
    }

    /// The exit code and the messages of `globalfs umount`.
    fn umount(&self, cluster: &Cluster, options: &[&str]) -> (Option<i32>, String) {
        let output = cluster.globalfs(&[&["umount", self.point.to_str().unwrap()], options].concat());
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    }

    /// The exit code and the log of the mount's process.
    fn end(&mut self) -> (Option<i32>, String) {
        let status = eventually("the end of the mount's process", || self.process.try_wait().unwrap());
        (status.code(), self.log())
    }

    fn log(&self) -> String {
        text(&self.point.with_extension("log"))
    }

    #[track_caller]
    fn assert_reported(&self, (code, told): (Option<i32>, String), expected: i32, words: &str) {
        let names_a_path = told.contains(&format!("/us/{}/", self.name));
        assert!(
            code == Some(expected) && told.contains(words) && names_a_path,
            "{}: {code:?}: {told}",
            self.name
        );
    }
}

impl Drop for Foreground {
    fn drop(&mut self) {
        let _gone_already = self.process.kill().and_then(|()| self.process.wait());
    }
}

/// Mounts that are cut off with uncommitted changes. `None` if the cut met one that was not answering early, as after a
/// refused lease or a late reply.
fn cut_off_at_work() -> Option<(Cluster, [Foreground; 5])> {
    let cluster = Cluster::up(Options::default());
    let blocking = |name| Foreground::start(&cluster, name, "on_cut=block,deadline=3s");
    let [refused, forced, stopped, plain] = ["refused", "forced", "stopped", "plain"].map(blocking);
    let lost = Foreground::start(&cluster, "lost", "deadline=3s");
    // A loss is reported only once, so a user who cannot unmount must not get the report.
    let (is_answered, told) = as_user(65534, "getfattr -n system.globalfs.commit.0 $1", &lost.point);
    assert!(!is_answered && told.contains("not permitted"), "{told}");
    let all = [&refused, &forced, &stopped, &plain, &lost];
    let programs = all.map(Foreground::work);
    eventually("the programs' work", || {
        all.iter().all(|mount| mount.made().len() > 10).then_some(())
    });
    // A new mount may be refused leases for 2 s, or switch replicas, and would have nothing uncommitted at the cut.
    thread::sleep(Duration::from_secs(4));
    // Early answers go on for only a moment, so this waits for none but these mounts to know of the cut.
    cluster.globalfs_ok(&["wan", "cut", "us", "ap"]);
    let knows_the_cut = |mount: &&Foreground| mount.log().contains("emulated network changed");
    eventually("the cut", || all.iter().all(knows_the_cut).then_some(()));
    let at_the_cut = all.map(|mount| mount.made().len());
    eventually("the programs to wait", || {
        let before = all.map(Foreground::made);
        thread::sleep(Duration::from_millis(500));
        (all.map(Foreground::made) == before).then_some(())
    });
    for mut program in programs {
        let _gone_already = kill_process_group(Pid::from_child(&program), Signal::KILL);
        program.wait().unwrap();
    }
    let in_the_end = all.map(|mount| mount.made().len());
    eprintln!("directories at the cut: {at_the_cut:?}; in the end: {in_the_end:?}");
    // The reply for one directory may have been on its way.
    let went_on = at_the_cut
        .into_iter()
        .zip(in_the_end)
        .all(|(before, after)| after > before + 1);
    went_on.then_some((cluster, [refused, forced, stopped, plain, lost]))
}

#[test]
fn an_unmount_that_is_cut_off_refuses_or_reports_and_keeps_what_it_can() {
    let (cluster, [mut refused, mut forced, mut stopped, mut plain, mut lost]) = (0..20)
        .find_map(|_| cut_off_at_work())
        .expect("mounts that answer early for a moment after a cut");
    kill_process(Pid::from_child(&stopped.process), Signal::TERM).unwrap();
    eventually("umount(2)", || {
        rustix::mount::unmount(&plain.point, UnmountFlags::empty()).ok()
    });
    thread::scope(|scope| {
        scope.spawn(|| refused.assert_reported(refused.umount(&cluster, &[]), 4, "stays mounted"));
        scope.spawn(|| forced.assert_reported(forced.umount(&cluster, &["--force"]), 4, "are not committed"));
        scope.spawn(|| lost.assert_reported(lost.umount(&cluster, &[]), 1, "are lost: repeat"));
    });
    assert!(refused.is_mounted() && !forced.is_mounted() && !lost.is_mounted());
    let end = stopped.end();
    stopped.assert_reported(end, 4, "may be lost");
    assert_eq!(lost.end().0, Some(0), "the loss was reported");

    cluster.heal();
    eventually("the unmount", || {
        (refused.umount(&cluster, &[]).0 == Some(0)).then_some(())
    });
    for mount in [&mut refused, &mut forced, &mut plain] {
        assert_eq!(mount.end().0, Some(0), "{}", mount.name);
        sync(&cluster, &cluster.mount("us"));
        let there = names(&cluster.path("us", "us").join(mount.name));
        assert!(
            mount.made().iter().all(|name| there.contains(name)),
            "{}: {there:?}",
            mount.name
        );
    }
}

/// The helpers and a device that users may open exist only in the script's own mount namespace.
#[test]
fn mount_and_umount_work_for_root_and_for_users_in_a_container() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "bash",
        "-c",
        include_str!("system_tools.sh"),
        "system_tools.sh",
        binary(),
    ]);
    command
        .arg(cluster.data())
        .arg(cluster.mount("us"))
        .current_dir(cluster.folder());
    run_ok(command, HANG);
}
