//! PostgreSQL on a mount whose workers are killed. It may stop and recover, and loses no commit.

use std::fs::{self, File};
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use test_tier::{HANG, pick};

use crate::common::cluster::{Cluster, Options, eventually, run, run_ok};
use crate::common::files::{Random, text};
use crate::workers::crash;

/// The server refuses to run as root.
const NOBODY: u32 = 65534;
/// With so few buffers, and no background writer, the clients' processes write pages that others read and sync.
const SETTINGS: [&str; 5] = [
    "shared_buffers=1MB",
    "bgwriter_lru_maxpages=0",
    "listen_addresses=",
    "max_connections=10",
    "autovacuum=off",
];
/// The balances of each table add up to the changes in the history.
const IS_CONSISTENT: &str = "select count(distinct total) = 1 from (
    select sum(abalance) as total from pgbench_accounts union all select sum(tbalance) from pgbench_tellers union all
    select sum(bbalance) from pgbench_branches union all select coalesce(sum(delta), 0) from pgbench_history) as totals";

struct Postgres {
    programs: PathBuf,
    data: PathBuf,
    /// For the socket and the logs, outside the mount.
    folder: tempfile::TempDir,
    server: Option<Child>,
}

impl Postgres {
    fn create(data: PathBuf) -> Postgres {
        let versions =
            fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is missing: install the package postgresql");
        let programs = versions
            .map(|version| version.unwrap().path().join("bin"))
            .max()
            .unwrap();
        let postgres = Postgres {
            programs,
            data,
            folder: tempfile::tempdir().unwrap(),
            server: None,
        };
        fs::create_dir(&postgres.data).unwrap();
        for own in [&postgres.data, postgres.folder.path()] {
            chown(own, Some(NOBODY), Some(NOBODY)).unwrap();
        }
        run_ok(
            postgres.command(
                "initdb",
                &["--no-sync", "--no-locale", "--wal-segsize=1", "-U", "postgres"],
            ),
            HANG,
        );
        postgres
    }

    fn command(&self, program: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command
            .args(arguments)
            .uid(NOBODY)
            .gid(NOBODY)
            .current_dir(self.folder.path())
            .stdin(Stdio::null());
        command
            .env_clear()
            .env("PGDATA", &self.data)
            .env("PGHOST", self.folder.path())
            .env("PGUSER", "postgres");
        command
    }

    fn log(&self) -> PathBuf {
        self.folder.path().join("server.log")
    }

    /// Starts the server whenever it has stopped, as a service manager would, until it answers.
    fn ask(&mut self, query: &str) -> String {
        eventually("PostgreSQL's answer", || {
            if self
                .server
                .as_mut()
                .is_none_or(|server| server.try_wait().unwrap().is_some())
            {
                let mut server = self.command("postgres", &["-k", self.folder.path().to_str().unwrap()]);
                server.args(SETTINGS.iter().flat_map(|setting| ["-c", setting]));
                server.stderr(File::options().create(true).append(true).open(self.log()).unwrap());
                self.server = Some(server.spawn().unwrap());
            }
            let answer = run(self.command("psql", &["-Atc", query]), HANG);
            if !answer.status.success() {
                std::thread::sleep(Duration::from_millis(300));
            }
            answer
                .status
                .success()
                .then(|| String::from_utf8(answer.stdout).unwrap().trim().to_owned())
        })
    }

    /// Without a checkpoint, so that the next start recovers.
    fn stop(&mut self) {
        if let Some(mut server) = self.server.take()
            && server.try_wait().unwrap().is_none()
        {
            kill_process(Pid::from_child(&server), Signal::QUIT).unwrap();
            server.wait().unwrap();
        }
    }

    /// Runs `pgbench` across one crash of the worker. Returns the number of commits that its clients have seen.
    fn work_through_crash(&self, point: &Path, delay: Duration) -> u64 {
        let mut bench = self.command("pgbench", &["--no-vacuum", "--client=3", "--time=3"]);
        let bench = bench.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        std::thread::sleep(delay);
        crash(point);
        let report = String::from_utf8(bench.wait_with_output().unwrap().stdout).unwrap();
        let count = report
            .lines()
            .find_map(|line| line.strip_prefix("number of transactions actually processed: "));
        count.map_or(0, |count| count.parse().unwrap())
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        self.stop();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.log()).unwrap_or_default());
        }
    }
}

#[test]
fn pgbench_loses_no_commit_while_workers_are_killed() {
    let cluster = Cluster::up(Options::default().regions(&["us"]).longer_by(pick(0, 960)));
    fs::set_permissions(cluster.folder(), fs::Permissions::from_mode(0o755)).unwrap();
    let point = cluster.second_mount("us", &[]);
    let mut postgres = Postgres::create(point.join("us/postgres"));
    postgres.ask("select 1");
    run_ok(
        postgres.command("pgbench", &["--initialize", "--scale=1", "--quiet"]),
        HANG,
    );
    let (mut random, mut committed) = (Random::fresh(), 0);
    let kills = pick(2, 50);
    for kill in 1..=kills {
        committed += postgres.work_through_crash(&point, Duration::from_millis(300 + random.below(1000)));
        // A checkpoint gives up the log from which lost pages could be made again.
        if random.below(2) == 0 || kill == kills {
            postgres.ask("checkpoint");
        }
        if kill == kills {
            postgres.stop();
        }
        let rows: u64 = postgres.ask("select count(*) from pgbench_history").parse().unwrap();
        assert!(rows >= committed, "after kill {kill}: {rows} of {committed} commits");
        assert_eq!(postgres.ask(IS_CONSISTENT), "t", "after kill {kill}");
        committed = rows;
    }
    assert!(committed > 0);
    println!(
        "{committed} commits, {} recoveries",
        text(&postgres.log()).matches("automatic recovery").count()
    );
}
