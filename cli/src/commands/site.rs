//! What `globalfs setup` and `globalfs join` share: the options that describe the new machine (its *site*), the start
//! of its server or mount, and the final report.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use cluster::config::Cluster;
use cluster::config::home::Home;
use cluster::error::Result;
use cluster::paths::absolute;
use daemons::cache::sharing::ShareCache;
use daemons::launch::{Launch, Mode, SYSTEM_HOME, run_unit_once};
use daemons::node::Tuning;
use daemons::program::Program;
use serde_json::json;
use setup::{Site, recovery};

use super::node::TuningArgs;
use super::service::{self, Parent};
use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::say;
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
pub struct SiteArgs {
    /// This machine's region
    #[arg(long)]
    region: Option<String>,
    /// A new region's bucket: s3://…, gs://…, az://…, a shared directory, or a table as in cluster.toml
    #[arg(long, value_name = "URL|TABLE", requires = "region")]
    bucket: Option<String>,
    /// The file with that bucket's keys, which all machines get
    #[arg(long, value_name = "FILE", requires = "bucket")]
    keys: Option<PathBuf>,
    /// Where other machines reach this server [default: its own address, port 4400]
    #[arg(long, value_name = "HOST[:PORT]")]
    address: Option<String>,
    /// The address to bind [default: that port on all interfaces]
    #[arg(long, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Mount the volume here
    #[arg(long, value_name = "DIR")]
    mount: Option<PathBuf>,
    /// Make this the default of the option share_cache for the machine's mounts
    #[arg(long, value_name = "on|off|PORT|IP:PORT")]
    share_cache: Option<ShareCache>,
    /// Keep the machine's files here, and leave systemd alone [default: /var/lib/globalfs]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Run the server or the mount in this process, and print a line `ready …`
    #[arg(long)]
    pub foreground: bool,
    #[command(flatten)]
    pub output: OutputArgs,
    #[command(flatten)]
    parent: Parent,
}

impl SiteArgs {
    /// The options in the form that the `setup` crate takes.
    pub fn site(&self) -> Site {
        Site {
            home: Home(absolute(self.dir.as_deref().unwrap_or(Path::new(SYSTEM_HOME)))),
            region: self.region.clone(),
            bucket: self.bucket.clone(),
            keys: self.keys.clone(),
            address: self.address.clone(),
            listen: self.listen,
            run_unit: (self.mode() == Mode::Systemd).then_some(run_unit_once),
        }
    }

    /// Whether any option is given that a tenant's machine has no use for: `join` only gives such a machine its files,
    /// and starts nothing.
    pub fn is_beyond_tenants(&self) -> bool {
        self.region.is_some()
            || self.address.is_some()
            || self.listen.is_some()
            || self.mount.is_some()
            || self.share_cache.is_some()
            || self.foreground
    }

    fn mode(&self) -> Mode {
        match (self.foreground, &self.dir) {
            (true, _) => Mode::Foreground,
            (false, Some(_)) => Mode::Background,
            (false, None) => Mode::Systemd,
        }
    }

    /// How the machine will be started. Fails if that cannot work, so call this before anything is committed.
    pub fn launch(&self, is_server: bool) -> Result<Launch> {
        // With the hidden `--die-with`, this process ends when its parent does.
        self.parent.bind()?;
        let mount = self.mount.as_deref().map(absolute);
        let mut tuning = Tuning::default();
        if is_server && self.foreground {
            tuning = TuningArgs::from_environment()?.tuning();
        }
        let mut launch = Launch {
            mode: self.mode(),
            mount,
            share_cache: self.share_cache,
            tuning,
        };
        launch.check(is_server).map(|()| launch)
    }

    /// Starts the machine, and prints its name, role and region once it is ready. A client that `is_new` replaces the
    /// mount of its former identity.
    pub fn start(&self, launch: &Launch, cluster: Cluster, is_new: bool) -> Result<Exit> {
        let json = self.output.json;
        let has_new_keys = self.bucket.is_some();
        let program = Program {
            progress: on_terminal(!json),
            ..service::program()
        };
        launch.start(cluster, is_new, &program, move |cluster| {
            report(cluster, has_new_keys, json)
        })?;
        Ok(Exit::Done)
    }
}

// Prints who this machine is, and the next steps. `has_new_keys` is set if `--bucket` was given.
fn report(cluster: &Cluster, has_new_keys: bool, json: bool) {
    let Some(own) = &cluster.enrolment else { return };
    let name = &own.machine.name;
    let address = cluster.node(name).ok().map(|node| &node.address);
    let recovery = cluster.is_server().then(|| recovery::path(cluster));
    if json {
        return say!(
            "{}",
            json!({
                "schema": 1, "machine": name, "kind": own.machine.kind, "region": own.region, "address": address,
                "config": cluster.file, "recovery_file": recovery,
            })
        );
    }

    let at = address.map(|address| format!(", at {address}")).unwrap_or_default();
    say!(
        "this machine is {name}, a {} in region {}{at}",
        own.machine.kind,
        own.region
    );
    if !cluster.file.starts_with(SYSTEM_HOME) {
        say!("other commands need --config {}", cluster.file.display());
    }

    // A recovery file must be saved after the founding (the first server has no token), and after `--bucket`.
    if let Some(file) = recovery.filter(|_| has_new_keys || own.machine.token.is_none()) {
        say!(
            "save the recovery file {} away from the servers and buckets: no restore works without it",
            file.display()
        );
        say!("next: `globalfs token server` or `globalfs token client` here, and `globalfs join` on the other machine");
    }
}
