//! Diffs, the trash and the change feed, on machines that share no files.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::thread::sleep;
use std::time::Duration;

use fs_client::{ChangeKind, Client, ConnectOptions, Errno, User};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_tier::HANG;

use crate::common::cluster::{Cluster, Options, Part, eventually};
use crate::common::files::{create, text};
use crate::common::tree::summary;
use crate::history::{catch_up, failure, json};

/// `globalfs watch` on a machine with a region's certificate.
struct Watcher(Child, Receiver<Value>);

impl Watcher {
    fn start(cluster: &Cluster, arguments: &[&str]) -> Watcher {
        let arguments = [&["watch", "/eu/app", "--json-lines", "--deadline", "2s"], arguments].concat();
        // The short deadline also limits the start.
        let (mut child, notices) = eventually("the watcher to start", || {
            let mut command = cluster.machine("watcher", &["client.us"]).command(&arguments);
            let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            let mut notices = BufReader::new(child.stderr.take().unwrap())
                .lines()
                .map_while(Result::ok);
            let first = notices.next().unwrap();
            if first == "watching /eu/app" {
                return Some((child, notices));
            }

            assert!(first.starts_with("globalfs: "), "{first}");
            assert_eq!(child.wait().unwrap().code(), Some(4), "{first}");
            None
        });

        std::thread::spawn(move || notices.for_each(|line| eprintln!("{line}")));
        let ((sender, lines), output) = (channel(), BufReader::new(child.stdout.take().unwrap()));
        let parse = |line: String| serde_json::from_str(&line).unwrap();
        std::thread::spawn(move || {
            output
                .lines()
                .map_while(Result::ok)
                .try_for_each(|line| sender.send(parse(line)))
        });
        Watcher(child, lines)
    }

    /// The next changes, each in words and with its cursor.
    fn take(&self, count: usize) -> (Vec<String>, Vec<String>) {
        let lines = std::iter::repeat_with(|| self.1.recv_timeout(HANG).unwrap());
        let word = |line: &Value, key: &str| line[key].as_str().unwrap().to_owned();
        let changes = lines.filter(|line| line["change"] != "batch").take(count);
        changes
            .map(|line| {
                (
                    format!("{} {}", word(&line, "change"), word(&line, "path")),
                    word(&line, "cursor"),
                )
            })
            .unzip()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

#[test]
fn diff_and_trash_name_what_happened_and_the_trash_gives_the_time_to_restore() {
    let cluster = Cluster::up(Options::default().separate());
    let (app, far) = (cluster.path("eu", "eu/app"), cluster.path("eu", "us/far"));
    for dir in [app.join("src/deep"), app.join("docs"), far.clone()] {
        fs::create_dir_all(dir).unwrap();
    }
    for file in ["src/deep/a", "src/b", "docs/c", "edited", "mode", "moved", "same"] {
        fs::write(app.join(file), file).unwrap();
    }
    fs::write(far.join("guest"), "guest").unwrap();
    cluster.globalfs_ok(&["snapshot", "create", "/", "v1"]);
    let source = summary(&app.join("src"));
    sleep(Duration::from_secs(2));
    fs::write(app.join("edited"), "new").unwrap();
    fs::set_permissions(app.join("mode"), Permissions::from_mode(0o600)).unwrap();
    fs::rename(app.join("moved"), app.join("docs/moved")).unwrap();
    fs::rename(app.join("docs"), app.join("manual")).unwrap();
    fs::rename(&far, app.join("near")).unwrap();
    fs::write(app.join(OsStr::from_bytes(b"odd\n\xff")), "").unwrap();
    fs::remove_file(app.join("src/b")).unwrap();
    fs::write(app.join("brief"), "lived for two seconds").unwrap();
    sleep(Duration::from_secs(2));
    fs::remove_file(app.join("brief")).unwrap();
    fs::remove_dir_all(app.join("src")).unwrap();
    cluster.globalfs_ok(&["snapshot", "create", "/", "v2"]);

    let expected = "removed     src/deep/a\nremoved     src/deep/\nremoved     src/b\nremoved     src/\n\
                    renamed     docs/ -> manual/\nrenamed     moved -> manual/moved\n\
                    created     near/\ncreated     near/guest\ncreated     odd\\x0a\\xff\n\
                    content     edited\nattributes  mode\n";
    assert_eq!(
        cluster.globalfs_ok(&["snapshot", "diff", "/eu/app", "v1", "v2"]),
        expected
    );
    assert_eq!(cluster.globalfs_ok(&["snapshot", "diff", "/eu/app", "v1"]), expected);
    assert_eq!(
        cluster.globalfs_ok(&["snapshot", "diff", "/us", "v1", "v2"]),
        "removed     far/guest\nremoved     far/\n"
    );
    for (states, words) in [
        (["v2", "v1"], "swap"),
        (["v0", "v1"], "no snapshot"),
        (["@2001-01-01T00:00:00Z", "v1"], "before the window"),
        (["v1", "@2100-01-01T00:00:00Z"], "in the future"),
        (["v1", "@2100-01-01T00:00:00"], "with a zone"),
    ] {
        let (code, message) = failure(&cluster, &[&["snapshot", "diff", "/"], &states[..]].concat());
        assert!(code == 2 && message.contains(words), "{states:?}: {code} {message}");
    }

    let trash = json(&cluster, &["trash", "list", "/eu", "--since", "1h"]);
    let mut entries = trash["trash"].as_array().unwrap().clone();
    entries.sort_by_key(|entry| entry["path"].to_string());
    let brief: Vec<_> = entries
        .iter()
        .map(|one| (one["path"].as_str().unwrap(), one["entries"].as_u64().unwrap()))
        .collect();
    assert_eq!(brief, [("/eu/app/brief", 1), ("/eu/app/src", 4)]);
    for entry in &entries {
        cluster.globalfs_ok(&[
            "restore",
            entry["path"].as_str().unwrap(),
            "--at",
            entry["restore_at"].as_str().unwrap(),
        ]);
    }
    catch_up(&cluster, &app);
    assert!(summary(&app.join("src")) == source && text(&app.join("brief")) == "lived for two seconds");
}

#[test]
fn feed_resumes_without_gap_or_duplicate_and_waits_for_a_group_that_is_down() {
    let cluster = Cluster::up(Options::default().separate());
    let app = cluster.path("ap", "eu/app");
    fs::create_dir(&app).unwrap();
    cluster.sync_all();
    // A new feed may begin up to a second in the past.
    sleep(Duration::from_secs(2));
    let watcher = Watcher::start(&cluster, &["--cursor", "position"]);
    let created = |numbers: std::ops::Range<u32>| Vec::from_iter(numbers.map(|number| format!("created {number:02}")));
    (0..20).for_each(|number| fs::create_dir(app.join(format!("{number:02}"))).unwrap());
    let (changes, cursors) = watcher.take(20);
    assert_eq!(changes, created(0..20));
    drop(watcher);

    (20..30).for_each(|number| fs::create_dir(app.join(format!("{number:02}"))).unwrap());
    assert_eq!(
        Watcher::start(&cluster, &["--after", &cursors[6]]).take(23).0,
        created(7..30)
    );
    let watcher = Watcher::start(&cluster, &["--cursor", "position"]);
    assert_eq!(watcher.take(10).0, created(20..30));
    cluster.kill(&cluster.process(&Part::Node("ap-1".into())));
    fs::remove_dir(cluster.path("eu", "eu/app/00")).unwrap();
    sleep(Duration::from_secs(4));
    assert!(
        watcher.1.try_iter().all(|line| line["change"] == "batch"),
        "a file might have moved to the silent group"
    );
    cluster.start_node("ap-1");
    assert_eq!(watcher.take(1).0, ["removed 00"]);

    for (path, cursor, words) in [
        ("/eu", &cursors[0][..], "another path"),
        ("/eu/app", "gfc1-00", "not a complete cursor"),
    ] {
        let (code, message) = failure(&cluster, &["watch", path, "--after", cursor]);
        assert!(code == 2 && message.contains(words), "{code} {message}");
    }
    cluster.switch_history_off();
    assert_eq!(failure(&cluster, &["watch", "/eu/app"]).0, 9);
    assert_eq!(failure(&cluster, &["trash", "list", "/"]).0, 9);
    cluster.globalfs_ok(&["history", "on", "/"]);
    let (code, message) = failure(&cluster, &["watch", "/eu/app", "--after", &cursors[0]]);
    assert!(code == 9 && message.contains("left the window"), "{code} {message}");
}

#[test]
fn library_feed_gives_a_token_with_which_a_far_mount_sees_the_change() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let (config, file) = (cluster.data().join("cluster.toml"), cluster.path("eu", "eu/result"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    // A task, because programs need the futures to be `Send`.
    let batch = runtime.spawn(async move {
        let client = Client::from_config(config, ConnectOptions::new("us")).await.unwrap();
        let denied = client.as_user(User::new(1, 1)).watch("/eu", None).await.unwrap_err();
        assert_eq!(Errno::from(&denied), Errno::EPERM);
        assert_eq!(
            Errno::from(&client.watch("/absent", None).await.unwrap_err()),
            Errno::ENOENT
        );
        let mut feed = client.watch("/eu", None).await.unwrap();
        create(&file, b"done").unwrap();
        loop {
            let batch = feed.next().await.unwrap();
            // A feed begins with the present second, in which the new cluster may have made `/eu` itself.
            if batch.changes.iter().any(|change| !change.path.is_empty()) {
                return batch;
            }
        }
    });
    let batch = runtime.block_on(batch).unwrap();
    let change = batch.changes.iter().find(|change| !change.path.is_empty()).unwrap();
    assert_eq!((&change.kind, &change.path[..]), (&ChangeKind::Created, &b"result"[..]));
    cluster.globalfs_ok(&[
        "clock",
        "wait",
        cluster.mount("ap").to_str().unwrap(),
        &batch.token.to_string(),
    ]);
    assert!(cluster.path("ap", "eu/result").exists());
}
