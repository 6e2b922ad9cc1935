//! What the commands that replace and delete keep, refuse and ask.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use rustix::process::Signal;
use serde_json::{Value, json};
use test_tier::HANG;

use crate::collect::blobs;
use crate::common::cluster::{Cluster, Options, Part, Service, binary, eventually, run, run_ok};
use crate::common::files::{create, exists, names, refused, text};
use crate::history::{catch_up, failure};

const MIB: usize = 1 << 20;

/// A cluster, and commands as lines in which `@` stands for its folder.
struct Site(Cluster);

impl Site {
    fn up(regions: &[&str]) -> Site {
        Site(Cluster::up(Options::default().regions(regions)))
    }

    fn expand(&self, line: &str) -> String {
        line.replace('@', self.0.folder().to_str().unwrap())
    }

    /// The command must end with `code`, and say `words` on stderr.
    #[track_caller]
    fn ends(&self, line: &str, code: i32, words: &str) {
        let (found, message) = failure(&self.0, &Vec::from_iter(self.expand(line).split(' ')));
        assert!(found == code && message.contains(words), "{line}: {found}, {message}");
        catch_up(&self.0, &self.0.mount("us"));
    }

    #[track_caller]
    fn ok(&self, line: &str) {
        self.ends(line, 0, "");
    }

    fn json(&self, line: &str) -> Value {
        let answer = crate::history::json(&self.0, &Vec::from_iter(self.expand(line).split(' ')));
        catch_up(&self.0, &self.0.mount("us"));
        answer
    }

    /// The exit code, and whether the command has asked.
    fn on_terminal(&self, line: &str, typed: &str) -> (i32, bool) {
        let (input, mut script) = (self.0.folder().join("typed"), Command::new("script"));
        fs::write(&input, typed).unwrap();
        script.args([
            "--quiet",
            "--return",
            "--command",
            &format!("'{}' {}", binary(), self.expand(line)),
            "/dev/null",
        ]);
        script.current_dir(self.0.mount("us")).stdin(File::open(input).unwrap());
        let output = run(script, HANG);
        (
            output.status.code().unwrap(),
            String::from_utf8_lossy(&output.stdout).contains("[y/N]"),
        )
    }

    /// A path below `/us`, in the mount.
    fn at(&self, path: &str) -> PathBuf {
        self.0.path("us", "us").join(path)
    }

    fn put(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.at(path).parent().unwrap()).unwrap();
        fs::write(self.at(path), content).unwrap();
    }

    /// A further mount. The tenant `acme` can use it once it has joined.
    fn mount(&self, name: &str, options: &str) -> (PathBuf, Service) {
        let (point, mut command) = (self.0.folder().join(name), Command::new(binary()));
        fs::create_dir_all(&point).unwrap();
        command
            .args([
                "mount",
                "--foreground",
                "--region",
                "us",
                "-o",
                &format!("{options},cache_size=0"),
            ])
            .arg(&point);
        command.env("GLOBALFS_TENANTS", self.0.folder().join("tenants"));
        if !options.contains("tenant=") {
            command.arg("--config").arg(self.0.data().join("cluster.toml"));
        }
        (point, Service::of(&self.0, &name.replace('/', "-"), command))
    }

    fn join(&self, subvolume: &str) {
        self.ok(&format!("tenant create acme --write {subvolume} --root"));
        let (token, mut join) = (self.0.folder().join("token"), Command::new(binary()));
        fs::write(&token, self.0.globalfs_ok(&["tenant", "token", "acme"])).unwrap();
        join.args(["join", "--name", "one"])
            .env("GLOBALFS_TENANTS", self.0.folder().join("tenants"));
        join.stdin(File::open(token).unwrap());
        run_ok(join, HANG);
    }
}

fn shows(dir: &Path, expected: &[&str]) {
    let list = || {
        Some(Vec::from_iter(
            fs::read_dir(dir).ok()?.map(|entry| entry.unwrap().file_name()),
        ))
    };
    eventually(&format!("{} has {expected:?}", dir.display()), || {
        list().filter(|found| found.len() == expected.len() && expected.iter().all(|name| found.contains(&name.into())))
    });
}

#[test]
fn restored_subvolume_keeps_its_quota_tenant_and_mounts_and_the_restore_can_be_undone() {
    let site = Site::up(&["us"]);
    fs::create_dir(site.at("all")).unwrap();
    site.ok("subvolume create @/mnt/us/us/all/team --bytes 3MiB");
    site.join("/us/all/team");
    site.put("all/team/src/large", vec![1; 2 * MIB]);
    site.put("all/team/note", "good");
    site.put("all/beside", "good");
    site.ok("snapshot create @/mnt/us v1");
    let team = site.at("all/team");
    let attributes = || {
        fs::metadata(&team)
            .map(|found| (found.ino(), found.mode(), found.modified().unwrap()))
            .unwrap()
    };
    let (before, listed) = (attributes(), site.json("subvolume list")["subvolumes"][0].clone());
    let (part, _part) = site.mount("part", "tenant=acme,subvolume=/us/all/team");
    let (whole, _whole) = site.mount("whole", "tenant=acme");

    for path in ["/us/all/team", "/us/all"] {
        site.put("all/team/note", "damaged");
        site.put("all/team/new/file", "later");
        site.put("all/beside", "damaged");
        fs::set_permissions(&team, fs::Permissions::from_mode(0o777)).unwrap();
        rustix::fs::setxattr(&team, "user.later", b"", XattrFlags::empty()).unwrap();
        let undo = site.json(&format!("restore {path} --from v1 --replace"))["undo_snapshot"].clone();
        shows(&part, &["note", "src"]);
        shows(&whole.join("us/all/team"), &["note", "src"]);
        assert_eq!((attributes(), text(&part.join("note"))), (before, "good".into()));
        refused(rustix::fs::getxattr(&team, "user.later", &mut [0; 1]), Errno::NODATA);
        assert_eq!(
            text(&site.at("all/beside")),
            if path == "/us/all" { "good" } else { "damaged" }
        );
        let now = site.json("subvolume list")["subvolumes"].clone();
        assert_eq!(
            (&now[0]["id"], &now[0]["bytes_limit"], &now[1]),
            (&listed["id"], &json!(3 * MIB), &Value::Null)
        );

        site.ok(&format!("restore {path} --from {} --replace", undo.as_str().unwrap()));
        assert_eq!(names(&team), ["new", "note", "src"]);
        assert_eq!(
            (names(&site.at("")), text(&team.join("note"))),
            (vec!["all".into()], "damaged".into())
        );
    }
    fs::write(part.join("written"), "on").unwrap();
    create(&team.join("fits"), &vec![2; MIB / 2]).unwrap();
    refused(
        create(&team.join("too-much"), &vec![2; MIB]).and_then(|()| File::open(team.join("too-much"))?.sync_all()),
        Errno::DQUOT,
    );
    site.ends("sync @/mnt/us", 1, "has lost changes");

    // A source that is over the quota.
    site.ok("quota set /us/all/team --bytes 1MiB");
    fs::remove_dir_all(team.join("src")).unwrap();
    eventually("the room is free", || {
        (site.json("subvolume list")["subvolumes"][0]["bytes"].as_u64() < Some(MIB as u64)).then_some(())
    });
    site.ok("restore /us/all/team --from v1 --replace");
    assert_eq!(site.json("subvolume list")["subvolumes"][0]["bytes_limit"], MIB);

    site.ends("subvolume delete /us/all/team --recursive", 0, "tenant acme loses");
    site.ok("clone /us/all/team /us/elsewhere --from v1");
    site.ends("restore /us/all/team --from v1", 0, "tenant acme has its right");
    assert_eq!(site.json("tenant list")["tenants"][0]["write"], json!(["/us/all/team"]));
    shows(&whole.join("us/all/team"), &["note", "src"]);
    fs::remove_file(whole.join("us/all/team/note")).unwrap();

    site.0.switch_backup_off();
    site.ends("history off", 9, "snapshot delete");
    assert_eq!(site.json("snapshot list")["snapshots"].as_array().unwrap().len(), 6);
    site.ok("snapshot delete / v1");
    site.ends("history off", 0, "5 runs of --replace");
    site.ok("fsck --online");
}

#[test]
fn replacing_keeps_encryption_policies_and_mounted_directories() {
    let site = Site::up(&["us", "eu"]);
    for path in [
        "all/patients/old",
        "app/db/table",
        "app/gone/file",
        "app/log",
        "web/site/page",
    ] {
        site.put(path, vec![1; 9000]);
    }
    site.ok("snapshot create @/mnt/us v1");
    fs::remove_dir_all(site.at("all/patients")).unwrap();
    site.ok("subvolume create @/mnt/us/us/all/patients --encrypt --key-saved");
    for path in ["/us/all/patients", "/us/all"] {
        site.ends(
            &format!("restore {path} --from v1 --replace"),
            9,
            "/us/all/patients is encrypted",
        );
    }
    site.ok("copy --region us --delete globalfs:/us/all/.snapshots/v1/patients globalfs:/us/all/patients");
    site.ok("snapshot create / v2");
    site.ok("restore /us/all --from v2 --replace");
    site.put("all/patients/new", "diagnosis ".repeat(5000));
    assert_eq!(fs::read(site.at("all/patients/old")).unwrap(), [1; 9000]);
    let is_plain = |blob: &PathBuf| String::from_utf8_lossy(&fs::read(blob).unwrap_or_default()).contains("diagnosis");
    assert!(!blobs(&site.0).iter().any(is_plain));

    fs::remove_dir_all(site.at("app/gone")).unwrap();
    site.ok("data set /us/app --regions eu");
    site.ok("data set /us/app/db --regions us,eu --sync 1");
    let policies = site.json("data list --depth 4");
    site.ok("restore /us/app --from v1 --replace");
    assert!(policies.to_string().contains("/us/app/db") && exists(&site.at("app/gone/file")));
    assert_eq!(site.json("data list --depth 4"), policies);

    let (part, _part) = site.mount("part", "subdir=/us/web/site");
    fs::write(part.join("later"), "").unwrap();
    site.ok("restore /us/web --from v1 --replace");
    shows(&part, &["page"]);
}

#[test]
fn tenant_gets_other_files_only_if_its_subvolume_is_named() {
    let site = Site::up(&["us"]);
    fs::create_dir(site.at("all")).unwrap();
    site.ok("subvolume create @/mnt/us/us/all/team --encrypt --key-saved");
    site.put("all/team/theirs", vec![1; 9000]);
    site.ok("snapshot create @/mnt/us v1");
    site.ok("subvolume delete /us/all/team --recursive");
    site.ok("subvolume create /us/all/team --bytes 1MiB");
    site.ok("tenant create acme --write /us/all/team");
    let rights = || site.json("tenant list")["tenants"][0]["write"].clone();

    site.ends(
        "restore /us/all/team --from v1 --replace",
        0,
        "tenant acme gets the files of another subvolume",
    );
    let new = &site.json("subvolume list")["subvolumes"][0];
    assert_eq!(
        (&new["encrypted"], &new["bytes_limit"], rights()),
        (&json!(true), &json!(MIB), json!(["/us/all/team"]))
    );
    site.ends(
        "restore /us/all --from v1 --replace",
        0,
        "tenant acme loses subvolume /us/all/team",
    );
    assert_eq!(rights(), json!([new["id"].to_string()]));
}

#[test]
fn killed_restore_is_completed_by_the_next_which_lowers_the_quota_again() {
    let site = Site(Cluster::with(
        Options::default().regions(&["us", "eu"]),
        &[("session", "\"10s\"")],
    ));
    site.ok("subvolume create /us/team --inodes 2000");
    site.put("team/far/file", "good");
    site.ok("place set @/mnt/us/us/team/far --group eu");
    site.ok("snapshot create @/mnt/us v1");
    fs::remove_dir_all(site.at("team/far")).unwrap();
    site.put("team/later", "");
    // The copy cannot be finished without this node.
    let far = site.0.process(&Part::Node("eu-1".into()));
    far.signal(Signal::STOP);
    let mut restore = Command::new(binary());
    restore
        .arg("restore")
        .arg(site.at("team"))
        .args(["--from", "v1", "--replace"])
        .stdin(Stdio::null());
    let mut restore = restore.spawn().unwrap();
    eventually("the copy has begun", || {
        (names(&site.at("team")).len() == 2).then_some(())
    });
    restore.kill().unwrap();
    restore.wait().unwrap();
    far.signal(Signal::CONT);
    let limit = || {
        site.json("subvolume list")["subvolumes"][0]["inodes_limit"]
            .as_u64()
            .unwrap()
    };
    assert!(limit() > 2000);
    site.ok("restore /us/team --from v1 --replace");
    assert_eq!(
        (limit(), names(&site.at("")), names(&site.at("team"))),
        (2000, vec!["team".into()], vec!["far".into()])
    );
    assert_eq!(text(&site.at("team/far/file")), "good");
}

#[test]
fn paths_mean_what_they_mean_to_the_kernel() {
    let site = Site::up(&["us"]);
    site.put("app/blue/f", "good");
    site.put("report", "report");
    symlink("app/blue", site.at("current")).unwrap();
    site.ok("snapshot create @/mnt/us v1");
    site.ok("clone @/mnt/us/us/current/ @/mnt/us/us/test");
    site.ok("clone @/mnt/us/us/current @/mnt/us/us/link");
    assert!(!site.at("test").is_symlink() && site.at("link").is_symlink());
    site.put("app/blue/f", "damaged");
    site.ok("restore @/mnt/us/us/current/ --from v1 --replace");
    assert!(site.at("current").is_symlink() && text(&site.at("current/f")) == "good");
    for line in [
        "clone /us/current/ /us/other",
        "clone /us/test /us/current/ --replace",
        "watch /us/current/",
        "copy globalfs:/us/current/ @/out",
    ] {
        site.ends(line, 2, "symbolic link");
    }
    site.ends(
        "clone @/mnt/us/us/report @/mnt/us/us/test/ --replace",
        2,
        "add the copy's name",
    );
    assert_eq!(names(&site.at("test")), ["f"]);

    let mut watch = Command::new(binary());
    let mut watch = watch
        .arg("watch")
        .arg(site.at("current/"))
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let said = std::io::BufRead::lines(std::io::BufReader::new(watch.stderr.take().unwrap())).next();
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert_eq!(said.unwrap().unwrap(), "watching /us/app/blue");

    let (_, _strict) = site.mount("strict", "nosymfollow");
    for line in [
        "clone @/strict/us/current/f @/strict/us/other --from v1",
        "restore @/strict/us/current/ --from v1 --replace",
        "copy @/strict/us/test @/strict/us/current --delete",
    ] {
        site.ends(line, 2, "nosymfollow");
    }
    site.ok("clone @/strict/us/current @/strict/us/other");
}

#[test]
fn copy_deletes_neither_its_source_nor_buckets_mounts_or_subvolumes() {
    let site = Site::up(&["us"]);
    site.put("app/src/f", "precious");
    symlink(site.at("app/src"), site.0.folder().join("outside")).unwrap();
    let (_, _second) = site.mount("machine/second", "nodev");
    site.ends(
        "copy @/outside/ globalfs:/us/app --delete",
        2,
        "would delete the source",
    );
    site.ends(
        "copy globalfs:/us/app/src @/machine --delete",
        2,
        "would delete the source",
    );
    site.ends(
        "copy @/mnt/us/us/app/src @/machine/second/us/app --delete",
        2,
        "would delete the source",
    );
    site.ends("copy @/machine globalfs:/us/backup", 2, "choose a target outside");
    site.ok("copy @/machine globalfs:/us/backup --exclude /second");
    site.ok("copy globalfs:/us/app/src @/machine --delete --exclude second");

    fs::create_dir(site.0.folder().join("empty")).unwrap();
    site.ends("copy @/empty @/machine --delete", 6, "mount point");
    site.ok("subvolume create /us/backup/team");
    site.put("backup/team/f", "precious");
    site.ends("copy @/empty globalfs:/us/backup --delete", 6, "subvolume delete");
    assert_eq!(
        ["app/src/f", "backup/team/f"].map(|path| text(&site.at(path))),
        ["precious"; 2]
    );

    fs::create_dir_all(site.0.folder().join("disk/sa")).unwrap();
    site.ok("region add sa --bucket @/disk/sa");
    site.ends("copy @/empty @/disk --delete", 2, "region sa keeps its blobs");
}

#[test]
fn settings_keep_what_is_not_named_and_losses_are_asked_about_on_a_terminal() {
    let site = Site::up(&["us"]);
    let window = |line| site.json(line)["window_seconds"].as_u64().unwrap();
    assert_eq!(["history on --window 1m", "history on"].map(window), [60, 86_400]);
    assert_eq!(["history on --window 30d", "history on"].map(window), [30 * 86_400; 2]);
    site.ok("snapshot schedule / --keep hourly=24,daily=30");
    let schedule = json!({ "hourly": 24, "daily": 30, "weekly": 4 });
    assert_eq!(site.json("snapshot schedule /us --keep weekly=4")["schedule"], schedule);

    site.put("all/file", "");
    fs::create_dir(site.at("empty")).unwrap();
    site.ok("subvolume create @/mnt/us/us/all/team");
    site.put("all/team/file", "");
    for line in [
        "history on us --window 1m",
        "snapshot schedule us --keep daily=7",
        "snapshot schedule us --off",
        "subvolume delete us/all/team --recursive",
        "clone us/empty us/all --replace",
        "clone us/all/file us/all --replace",
        "copy us/empty us/all/team --delete",
    ] {
        assert_eq!(site.on_terminal(line, "n\n"), (130, true), "{line}");
    }
    let status = site.json("history status");
    assert_eq!(
        (&status["window_seconds"], &status["schedule"]),
        (&json!(30 * 86_400), &schedule)
    );
    assert!(exists(&site.at("all/team/file")));
    assert_eq!(
        site.on_terminal("clone us/all/file us/all/team/file --replace", ""),
        (0, false)
    );
    assert_eq!(
        site.on_terminal("subvolume delete us/all/team --recursive", "y\n"),
        (0, true)
    );
    assert_eq!(
        site.on_terminal("snapshot schedule us --keep daily=0 --yes", ""),
        (0, false)
    );
    site.ends("history on /us --window 1m", 0, "goes from 30d to 1m");
}
