//! `globalfs identity`: manages certificates while the cluster runs.

use std::time::{SystemTime, UNIX_EPOCH};

use admin::identity::{self, Certificate, Inventory, Issued, Revocation};
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::Result;
use net::{CertificateInfo, CertificateStatus, Fingerprint};
use serde_json::{Value, json};

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::find;
use crate::output::{Table, green, red, say, say_all, tell, yellow};
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs identity list
  globalfs identity issue laptop                  client.laptop.crt and .key, for `mount -o identity=laptop`
  globalfs identity renew client.eu               copy the new files to the machines that use them …
  globalfs identity revoke client.eu --replaced   … then invalidate the old ones

Issuing and renewing require ca.key. No restart is needed: nodes and mounts reload their certificate, ca.crt and \
`revoked` when these change. Copy ca.crt to every machine.")]
pub struct IdentityArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the authorities and certificates on this machine, and whether they are valid
    #[command(after_help = "Examples:
  globalfs identity list
  globalfs identity list --json | jq '.certificates[] | select(.state != \"valid\")'

Exit code 5 if a certificate that is in use here is not valid.")]
    List {
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Issue a client certificate and key
    #[command(after_help = "Examples:
  globalfs identity issue laptop
  globalfs identity issue sa                      for a new region: `mount --region sa` uses it

For nodes, use `globalfs node add`.")]
    Issue {
        /// The client's name: lower-case letters, digits and hyphens
        name: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Issue new certificates and keys for existing members
    #[command(after_help = "Examples:
  globalfs identity renew node.us-1 client.us
  globalfs identity renew --all                   after the authority was replaced

The old certificates stay valid until they are revoked.")]
    Renew {
        /// Members to renew, such as client.eu or node.eu-1
        #[arg(required_unless_present = "all", conflicts_with = "all", value_name = "MEMBER")]
        members: Vec<String>,
        /// Renew all certificates on this machine
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Revoke certificates
    #[command(after_help = "Examples:
  globalfs identity revoke client.laptop          all its certificates
  globalfs identity revoke client.eu --replaced   those that were renewed
  globalfs identity revoke 3f2a…                  by serial number, as `list` shows it

This cannot be undone. With client.admin.key the cluster publishes the revocation, and within seconds all nodes, \
cache nodes and mounts disconnect peers that use the certificate. If the command warns that it could not publish, \
repeat it later, or copy the file `revoked` to every machine.")]
    Revoke {
        /// A member, such as client.eu, or a serial number
        #[arg(required_unless_present = "replaced", value_name = "MEMBER|SERIAL")]
        what: Vec<String>,
        /// Only certificates replaced by a renewal; those of all members if none is named
        #[arg(long)]
        replaced: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Replace the authority that issues certificates
    #[command(
        subcommand,
        after_help = "Examples:\n  globalfs identity authority new\n  globalfs identity authority drop"
    )]
    Authority(Authority),
}

#[derive(Debug, Subcommand)]
enum Authority {
    /// Create a new authority; the old one stays trusted
    #[command(after_help = "Examples:
  globalfs identity authority new        then, one after the other:
    copy ca.crt to every machine
    globalfs identity renew --all        and copy the new certificates and keys
    globalfs identity authority drop     and copy ca.crt once more

The cluster stays available throughout. All nodes and mounts must run this version or a newer one.")]
    New,
    /// Trust only the newest authority from now on
    #[command(after_help = "Examples:\n  globalfs identity authority drop")]
    Drop,
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &IdentityArgs) -> Result<Exit> {
    let cluster = find::cluster(globals.config.as_deref(), None)?;
    match &args.action {
        Action::List { output } => list(&cluster, output.json),
        Action::Issue { name, output } => issue(&cluster, name, output.json),
        Action::Renew { members, all, output } => renew(&cluster, members, *all, output.json),
        Action::Revoke { what, replaced, output } => revoke(&cluster, what, *replaced, output.json),
        Action::Authority(Authority::New) => new_authority(&cluster),
        Action::Authority(Authority::Drop) => drop_authority(&cluster),
    }
}

fn list(cluster: &Cluster, json: bool) -> Result<Exit> {
    let inventory = identity::list(cluster)?;
    let exit = if inventory.is_valid() {
        Exit::Done
    } else {
        Exit::Problems
    };
    let Inventory {
        authorities,
        certificates: found,
    } = inventory;
    if json {
        let authorities: Vec<Value> = authorities
            .iter()
            .map(|(hash, facts)| json!({ "fingerprint": hash.to_string(), "expires_unix_s": facts.expires_unix_s }))
            .collect();
        let certificates: Vec<Value> = found.iter().map(Certificate::as_json).collect();
        say!(
            "{}",
            json!({ "schema": 1, "authorities": authorities, "certificates": certificates })
        );
        return Ok(exit);
    }

    let mut table = Table::new(["certificate", "days left", "serial number", "state"]).right(&[1]);
    for (hash, facts) in &authorities {
        let name = format!("authority {}", short(*hash));
        table.row(vec![name, days_left(facts), facts.serial.to_string(), green("trusted")]);
    }
    for found in &found {
        let state = match (found.standing, found.is_replaced) {
            (CertificateStatus::Valid, false) => green("valid"),
            (CertificateStatus::Valid, true) => yellow("replaced, valid until revoked"),
            (CertificateStatus::Revoked, _) => "revoked".into(),
            (standing, true) => standing.to_string(),
            (standing, false) => red(&standing.to_string()),
        };
        table.row(vec![
            found.member(),
            days_left(&found.facts),
            found.facts.serial.to_string(),
            state,
        ]);
    }
    say_all(&table.render());
    Ok(exit)
}

fn days_left(facts: &CertificateInfo) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    (facts.expires_unix_s.saturating_sub(now) / 86_400).to_string()
}

// The beginning of a fingerprint, as messages show it.
fn short(hash: Fingerprint) -> String {
    hash.to_string().chars().take(12).collect()
}

fn issue(cluster: &Cluster, name: &str, json: bool) -> Result<Exit> {
    let Issued {
        certificate,
        key,
        serial,
        ..
    } = identity::issue(cluster, name)?;
    match json {
        true => {
            say!(
                "{}",
                json!({ "schema": 1, "certificate": certificate, "key": key, "serial": serial.to_string() })
            );
        }
        false => {
            say!("{}\n{}", certificate.display(), key.display());
            say!("copy both files and ca.crt to the machine that will use them: globalfs mount -o identity={name} …");
        }
    }
    Ok(Exit::Done)
}

fn renew(cluster: &Cluster, members: &[String], all: bool, json: bool) -> Result<Exit> {
    let show = |issued: &Issued| {
        if !json {
            say!("{}", issued.certificate.display());
        }
    };
    let as_json = |Issued {
                       member,
                       certificate,
                       key,
                       serial,
                   }: &Issued| {
        let serial = serial.to_string();
        json!({ "member": member, "certificate": certificate, "key": key, "serial": serial })
    };
    let made: Vec<Value> = identity::renew(cluster, members, all, show)?
        .iter()
        .map(as_json)
        .collect();
    match json {
        true => say!("{}", json!({ "schema": 1, "renewed": made })),
        false => say!(
            "copy the new certificates and keys to the machines that use them; then revoke the old ones with \
             `globalfs identity revoke --replaced`"
        ),
    }
    Ok(Exit::Done)
}

fn revoke(cluster: &Cluster, what: &[String], only_replaced: bool, json: bool) -> Result<Exit> {
    let Revocation {
        revoked,
        file,
        is_published,
        uninformed,
    } = identity::revoke(cluster, what, only_replaced, &on_terminal(false))?;
    let exit = report_uninformed(&uninformed);
    if json {
        let revoked: Vec<Value> = revoked
            .iter()
            .map(|(serial, whose)| json!({ "serial": serial.to_string(), "member": whose }))
            .collect();
        say!(
            "{}",
            json!({ "schema": 1, "revoked": revoked, "file": file, "published": is_published, "uninformed": uninformed })
        );
        return Ok(exit);
    }
    for (serial, whose) in &revoked {
        say!("{serial} {whose}");
    }
    if is_published && uninformed.is_empty() {
        say!("the revocation is published: nodes, cache nodes and mounts refuse these certificates within seconds");
    }
    Ok(exit)
}

/// Names the regions that a revocation has not reached, and returns the command's exit code.
pub fn report_uninformed(regions: &[String]) -> Exit {
    if regions.is_empty() {
        return Exit::Done;
    }
    tell!("{}", admin::revocation::warning(regions));
    Exit::Partly
}

fn new_authority(cluster: &Cluster) -> Result<Exit> {
    identity::new_authority(cluster)?;
    let file = cluster.authority_file();
    say!(
        "{} now has a new authority in addition to the old one. Next steps:",
        file.display()
    );
    say!("  1. copy that file to every machine");
    say!("  2. globalfs identity renew --all, and copy the new certificates and keys");
    say!("  3. globalfs identity authority drop, and copy ca.crt once more");
    Ok(Exit::Done)
}

fn drop_authority(cluster: &Cluster) -> Result<Exit> {
    let (newest, file) = (identity::drop_authority(cluster)?, cluster.authority_file());
    say!(
        "only authority {} is trusted from now on; copy {} to every machine",
        short(newest),
        file.display()
    );
    Ok(Exit::Done)
}
