//! The console in a real browser, and its guard beyond loopback.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

use super::{curl, free_port};
use crate::common::cluster::{Cluster, Options, Service, eventually};

const MARKUP: &str = "<img src=x onerror=window.wasRun=1>";

/// Chromium with one tab, driven by its own protocol over a pipe.
struct Browser {
    process: Child,
    answers: BufReader<ChildStdout>,
    tab: Option<Value>,
}

impl Browser {
    fn start(profile: &Path) -> Browser {
        let script = "exec chromium --headless --no-sandbox --disable-gpu --no-first-run --disable-background-networking \
                      --disable-component-update --no-proxy-server --remote-debugging-pipe --user-data-dir=\"$0\" 3<&0 4>&1 >&2";
        let mut command = Command::new("sh");
        command
            .args(["-c", script])
            .arg(profile)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let mut process = command.spawn().unwrap();
        let mut browser = Browser {
            answers: BufReader::new(process.stdout.take().unwrap()),
            process,
            tab: None,
        };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }))["targetId"].take();
        browser.tab = Some(
            browser.call("Target.attachToTarget", json!({ "targetId": target, "flatten": true }))["sessionId"].take(),
        );
        browser.call("Runtime.enable", json!({}));
        browser
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        let mut message = json!({ "id": 1, "method": method, "params": params });
        self.tab.iter().for_each(|tab| message["sessionId"] = tab.clone());
        write!(self.process.stdin.as_ref().unwrap(), "{message}\0").unwrap();
        loop {
            let mut line = Vec::new();
            self.answers.read_until(0, &mut line).unwrap();
            let mut answer: Value =
                serde_json::from_slice(line.strip_suffix(&[0]).expect("Chromium has ended")).unwrap();
            assert!(
                answer["error"].is_null() && answer["method"] != "Runtime.exceptionThrown",
                "{answer}"
            );
            if answer["id"] == 1 {
                return answer["result"].take();
            }
        }
    }

    fn ask(&mut self, expression: &str) -> Value {
        self.call(
            "Runtime.evaluate",
            json!({ "expression": expression, "returnByValue": true }),
        )["result"]["value"]
            .take()
    }

    fn await_text(&mut self, text: &str) {
        eventually(text, || {
            self.ask("document.body.innerText")
                .as_str()?
                .contains(text)
                .then_some(())
        });
        let fits = "[...document.querySelectorAll('html, .scroll')]
                    .every(box => box.scrollWidth <= Math.min(box.clientWidth, 390))";
        assert_eq!(self.ask(fits), true, "the page is wider than a phone");
    }

    fn click(&mut self, selector: &str) {
        let middle = format!(
            "{{ const node = document.querySelector({selector:?}); node.scrollIntoView(); \
             const box = node.getBoundingClientRect(); [box.x + box.width / 2, box.y + box.height / 2] }}"
        );
        let at = self.ask(&middle);
        for kind in ["mousePressed", "mouseReleased"] {
            self.call(
                "Input.dispatchMouseEvent",
                json!({ "type": kind, "x": at[0], "y": at[1], "button": "left", "clickCount": 1 }),
            );
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // It ends, with its children, when the pipe does.
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

#[test]
fn the_console_is_clicked_through_on_a_phone_and_tells_of_a_node_that_goes_down() {
    let port = free_port();
    let cluster = Cluster::up(Options {
        extra: vec![format!("--console={port}")],
        ..Options::wan("geo3-fast")
    });
    fs::create_dir(cluster.path("us", "us").join(MARKUP)).unwrap();
    cluster.globalfs_ok(&["place", "set", &format!("/us/{MARKUP}"), "--group", "eu"]);
    cluster.sync_all();
    (0..300).for_each(|number| fs::write(cluster.path("ap", format!("us/{MARKUP}/{number}")), "").unwrap());
    cluster.globalfs_ok(&["subvolume", "create", "/us/team", "--bytes", "10MiB"]);
    cluster.globalfs_ok(&["snapshot", "create", "/", "monday"]);
    cluster.globalfs_ok(&[
        "cache",
        "add",
        "eu-c1",
        "--region",
        "eu",
        "--address",
        &format!("127.0.0.1:{}", free_port()),
    ]);
    let mut browser = Browser::start(&cluster.folder().join("browser"));
    browser.call(
        "Emulation.setDeviceMetricsOverride",
        json!({ "width": 390, "height": 1200, "deviceScaleFactor": 1, "mobile": true }),
    );
    browser.call("Page.navigate", json!({ "url": format!("http://localhost:{port}/") }));
    browser.await_text("healthy");
    assert_eq!(
        browser
            .ask("[...document.querySelectorAll('svg > text')].filter(text => / ms$/.test(text.textContent)).length"),
        3
    );
    eventually("the writes in a chart", || {
        fs::write(cluster.path("us", "us/load"), [1; 100_000]).unwrap();
        browser
            .ask("document.querySelector('.legend span')?.innerText")
            .as_str()?
            .ends_with("iB/s")
            .then_some(())
    });
    browser.click("svg a[href$='/eu']");
    browser.await_text("Nodes in eu");
    for (view, text) in [
        ("groups", "Lag of each region"),
        ("buckets", "working"),
        ("buckets", "of 10.0 MiB"),
        ("mirrors", "eu-c1"),
        ("sources", "globalfs import --follow"),
        ("snapshots", "monday"),
        ("mounts", "mnt/us pid"),
        ("placements", "eu → ap"),
        ("placements", MARKUP),
    ] {
        browser.click(&format!("nav a[href='#{view}']"));
        browser.await_text(text);
    }
    assert_eq!(browser.ask("window.wasRun ?? document.images.length"), 0);
    let arrows = browser.ask("[...document.querySelectorAll('.traffic polygon')].map(one => one.textContent).join()");
    assert!(arrows.as_str().unwrap().contains("updates from ap to eu"), "{arrows}");
    browser.await_text("round trip");
    browser.click("summary");
    assert_eq!(browser.ask("document.querySelector('details').open"), false);
    let colour = "getComputedStyle(document.body).backgroundColor";
    let light = browser.ask(colour);
    browser.click("#theme");
    assert_ne!(browser.ask(colour), light);

    cluster.kill_for_good(&["ap-1"]);
    browser.await_text("region ap is down: none of its nodes answers, and group ap has no primary");
    assert_eq!(browser.ask("document.querySelectorAll('#alarms li').length"), 1);
    for (view, text) in [("groups", "0/1"), ("buckets", "not probed"), ("overview", "0/1 up")] {
        browser.click(&format!("nav a[href='#{view}']"));
        browser.await_text(text);
    }
    cluster.kill_for_good(&["us-1"]);
    browser.await_text("this node does not answer");
}

#[test]
fn beyond_loopback_the_console_wants_a_certificate_that_is_not_revoked() {
    let (cluster, port) = (Cluster::up(Options::default()), free_port());
    cluster.globalfs_ok(&["identity", "issue", "laptop"]);
    cluster.kill_for_good(&["us-1"]);
    let _node = Service::start(
        &cluster,
        "us-1",
        &["node", "--name", "us-1", "--console", &format!("0.0.0.0:{port}")],
    );
    let [ca, certificate, key] = ["ca.crt", "client.laptop.crt", "client.laptop.key"]
        .map(|name| format!("{}/tls/{name}", cluster.data().display()));
    let (url, resolved) = (
        format!("https://node.us-1.globalfs:{port}/status.json"),
        format!("node.us-1.globalfs:{port}:127.0.0.1"),
    );
    let all = [
        &url,
        "--resolve",
        &resolved,
        "--cacert",
        &ca,
        "--cert",
        &certificate,
        "--key",
        &key,
    ];
    assert!(curl(&all).contains("\"served_by\":\"us-1\""));
    assert_eq!(curl(&all[..5]) + &curl(&[&format!("http://127.0.0.1:{port}/")]), "");
    cluster.globalfs_ok(&["identity", "renew", "node.us-1"]);
    cluster.globalfs_ok(&["identity", "revoke", "node.us-1", "--replaced"]);
    // By then all nodes refuse the old certificate.
    std::thread::sleep(std::time::Duration::from_secs(3));
    eventually("the console to use the new one", || {
        curl(&all).contains("\"alarms\":[]").then_some(())
    });
    cluster.globalfs_ok(&["identity", "revoke", "client.laptop"]);
    assert_eq!(curl(&all), "");
}
