//! What the two sides of a cut have acknowledged: files, snapshots and revocations.
//!
//! A new history may drop any of them. But once the sides have met again, and `region return` has run, each must be in
//! the cluster, or be saved or listed by that command. Revocations must be in force.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::thread::sleep;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use sim_machine::kernel;

use crate::host::{Host, items};
use crate::mount::{self, Mount};
use crate::report::{self, Checked, require};

/// The pause between two files of one writer.
const WRITE_PAUSE: Duration = Duration::from_secs(2);

/// The rights that one side is to revoke.
pub struct Grants {
    /// That of a token for clients.
    token_id: String,
    /// A tenant with an open token.
    tenant: String,
}

impl Grants {
    pub fn make(server: &Host) -> Checked<Grants> {
        let token = server.insist("token client --json")?.expect(&[0])?.json();
        let tenant = format!("team-{}", server.name);
        for line in [
            format!("subvolume create /{tenant}"),
            format!("tenant create {tenant} --write /{tenant}"),
            format!("tenant token {tenant}"),
        ] {
            server.insist(&line)?.expect(&[0, 6])?;
        }
        Ok(Grants {
            token_id: token["id"].as_str().unwrap_or_default().to_owned(),
            tenant,
        })
    }

    /// Changes the tenants once more, which must not hide the other side's changes.
    pub fn add_tenant(&self, server: &Host) -> Checked {
        server
            .run(&format!("tenant create later --read /{}", self.tenant))
            .map(drop)
    }
}

#[derive(Default)]
pub struct Ledger {
    files: Mutex<BTreeMap<String, Bytes>>,
    snapshots: Mutex<BTreeSet<String>>,
    /// The ids of the revoked tokens.
    revocations: Mutex<BTreeSet<String>>,
    /// The tenants whose tokens were revoked.
    revoked_tenants: Mutex<BTreeSet<String>>,
}

impl Ledger {
    /// Creates one file of this size after the other in `directory`, until the virtual time `end`.
    pub fn write_until(&self, mount: &Mount, directory: &str, size: usize, end: Duration) {
        while kernel::now() < end {
            let path = format!("{directory}/{}-{}", mount.host.name, kernel::now().as_millis());
            let content = mount::content(&path, size);
            if mount.create(&path, content.clone()).is_ok() {
                self.files.lock().insert(path, content);
            }
            sleep(WRITE_PAUSE);
        }
    }

    /// Tries to revoke the `grants`, and to take two snapshots.
    pub fn administer(&self, server: &Host, grants: &Grants) -> Checked {
        // With 6 the command has named the regions that lack the revocation, which the return must then bring along.
        if matches!(server.run(&format!("token revoke {}", grants.token_id))?.code, 0 | 6) {
            self.revocations.lock().insert(grants.token_id.clone());
        }
        if matches!(
            server.run(&format!("tenant revoke {} --all", grants.tenant))?.code,
            0 | 6
        ) {
            self.revoked_tenants.lock().insert(grants.tenant.clone());
        }
        for (prefix, option) in [("fork", ""), ("expiring", "--expires 30d")] {
            let name = format!("{prefix}-{}", server.name);
            if server.run(&format!("snapshot create / {name} {option}"))?.code == 0 {
                self.snapshots.lock().insert(name);
            }
        }
        Ok(())
    }

    /// Checks the files against the cluster, and against the JSON reports of the `returns`.
    pub fn check_files(&self, reader: &Mount, returns: &[Value]) -> Checked {
        let files = self.files.lock().clone();
        let updates = Vec::from_iter(returns.iter().flat_map(|report| items(&report["updates"])));
        for (path, content) in &files {
            if reader.read(path).is_ok_and(|read| read == content) {
                report::count("files kept through a fork");
                continue;
            }
            let mut saved = updates.iter().filter_map(|update| update["saved"].as_str());
            let is_saved = saved.any(|file| fs::read(file).is_ok_and(|read| read == *content));
            require(
                is_saved,
                "an acknowledged file is neither kept nor saved after a fork",
                path,
            )?;
            report::count("files saved after a fork");
        }
        Ok(())
    }

    /// The same for snapshots and revocations, which `server` is asked for.
    pub fn check_administration(&self, server: &Host, returns: &[Value]) -> Checked {
        let listed = server.insist("snapshot list")?.expect(&[0])?.stdout;
        let snapshots = self.snapshots.lock().clone();
        for name in &snapshots {
            let mut dropped = returns.iter().flat_map(|report| items(&report["snapshots"]));
            let is_known = listed.contains(name) || dropped.any(|snapshot| snapshot == name);
            require(is_known, "a snapshot is neither kept nor listed after a fork", name)?;
            report::count("snapshots checked after a fork");
        }

        let listed = server.insist("token list --json")?.expect(&[0])?.json();
        let revocations = self.revocations.lock().clone();
        for id in &revocations {
            let is_revoked = items(&listed["tokens"]).any(|token| token["id"] == *id && token["state"] == "revoked");
            require(is_revoked, "a fork undoes a revocation", id)?;
            report::count("revocations checked after a fork");
        }

        let listed = server.insist("tenant list --json")?.expect(&[0])?.json();
        let tenants = self.revoked_tenants.lock().clone();
        for name in &tenants {
            let is_revoked = items(&listed["tenants"])
                .any(|tenant| tenant["name"] == *name && tenant["tokens"] == serde_json::json!([]));
            require(is_revoked, "a fork gives a tenant its token back", &listed)?;
            report::count("tenants checked after a fork");
        }
        Ok(())
    }
}
