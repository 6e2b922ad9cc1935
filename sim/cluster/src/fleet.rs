//! The servers and buckets of a simulated cluster, set up with the commands that the manual gives.
//!
//! Machines get into a cluster in one of two ways, and most methods handle both. With `setup`, machines join by tokens. With
//! `init`, an operator's machine holds the certificate authority, and the files are copied from there to each machine.
//!
//! A `Host` runs `globalfs` command lines: `start` does not wait, and takes the standard input as its second argument.
//! `must` requires success, and `insist` repeats a command while it fails transiently. `expect` takes the allowed exit
//! codes.

use std::fs;

use sim_machine::cloud::Bucket;

use crate::host::{Host, Running};
use crate::report::Checked;

/// The names of the regions, by their numbers.
pub const REGIONS: [&str; 5] = ["us", "eu", "ap", "sa", "af"];
/// The options of `setup` and `join` that run the server in the command's own process and the machine's directory.
const IN_PLACE: &str = "--dir ~/globalfs --foreground";
/// The contents of a file with credentials for the buckets.
const KEYS: &str = "aws_access_key_id = simulated\naws_secret_access_key = simulated\n";
/// Fixed memory limits for `cluster.toml`, because the defaults depend on the real machine.
const LIMITS: &str = "[limits]\nnode_memory = \"64MiB\"\nclient_memory = \"64MiB\"\n";

pub struct Fleet {
    /// In a cluster of `init`, the machine with the certificate authority's key. `None` after `setup`, where every
    /// server has that key.
    pub authority: Option<Host>,
    /// The servers that are meant to run. A temporary fault does not take a server off this list.
    pub servers: Vec<Host>,
    /// The current bucket of each region, indexed by the region's number.
    pub buckets: Vec<Bucket>,
    /// How many names `fresh` has returned.
    names_given: usize,
}

impl Fleet {
    fn new(regions: usize, authority: Option<Host>) -> Fleet {
        let buckets = (0..regions).map(|region| Bucket::create(&format!("data-{}", REGIONS[region]), region));
        Fleet {
            authority,
            servers: Vec::new(),
            buckets: buckets.collect(),
            names_given: 0,
        }
    }

    /// Founds a cluster of `setup`, with `sizes[r]` servers in region `r`. `timeouts` are lines of `cluster.toml`.
    /// Without `wants_copies`, the further regions join with `--no-copies`.
    pub fn set_up(sizes: &[usize], timeouts: &str, wants_copies: bool) -> Checked<Fleet> {
        let mut fleet = Fleet::new(sizes.len(), None);
        let first = Host::new("us-1", 0)?;
        fs::write(first.path("settings"), format!("{LIMITS}[timeouts]\n{timeouts}"))?;
        first
            .start(
                &format!("setup {} {} --settings ~/settings", site(&first), new_region(&first)?),
                "",
            )
            .await_ready()?;
        fleet.servers.push(first.clone());

        let token = first.must("token server --uses 20")?.stdout;
        let all = sizes
            .iter()
            .enumerate()
            .flat_map(|(region, size)| (1..=*size).map(move |number| (region, number)));
        for (region, number) in all.skip(1) {
            let host = Host::new(&format!("{}-{number}", REGIONS[region]), region)?;
            // Only the first server of a region names the region's bucket.
            let bucket = if number == 1 {
                new_region(&host)? + if wants_copies { "" } else { " --no-copies" }
            } else {
                String::new()
            };
            host.start(&format!("join {} {bucket}", site(&host)), &token)
                .await_ready()?;
            fleet.servers.push(host);
        }
        Ok(fleet)
    }

    /// Founds a cluster of `init`, with one server in each region.
    pub fn init(regions: usize, timeouts: &str) -> Checked<Fleet> {
        let authority = Host::new("operator", 0)?;
        let mut fleet = Fleet::new(regions, Some(authority.clone()));
        authority.must(&format!(
            "init ~/globalfs --regions {} --bucket s3://data-{{region}}",
            REGIONS[..regions].join(",")
        ))?;

        // `init` writes loopback addresses. Replace them with those of the simulated machines.
        let written = fs::read_to_string(authority.config())?;
        let mut text = written.split("\n[limits]").next().unwrap_or_default().to_owned();
        for (region, name) in REGIONS[..regions].iter().enumerate() {
            let host = Host::new(&format!("{name}-1"), region)?;
            text = text.replace(&format!("127.0.0.1:{}", 4400 + region), &host.address());
            fleet.servers.push(host);
        }
        fs::write(authority.config(), format!("{text}\n{LIMITS}[timeouts]\n{timeouts}"))?;

        fleet.found_nodes()?;
        Ok(fleet)
    }

    /// The first start of all nodes of a cluster of `init`.
    pub fn found_nodes(&self) -> Checked {
        let nodes: Checked<Vec<_>> = self
            .servers
            .iter()
            .map(|host| self.install_node(host, "--found"))
            .collect();
        nodes?.iter().try_for_each(Running::await_ready)?;

        // After a restore the file still names the nodes of a lost region, which can get no learners. `place apply`
        // then ends with 6, partly done.
        let is_whole = (0..self.buckets.len()).all(|region| self.servers.iter().any(|host| host.region == region));
        self.operator()
            .insist("place apply")?
            .expect(if is_whole { &[0] } else { &[0, 6] })
            .map(drop)
    }

    /// Gives `host` the files of a node from the operator's machine, and starts the node with `option`.
    fn install_node(&self, host: &Host, option: &str) -> Checked<Running> {
        self.distribute(host, &format!("node.{}", host.name))?;
        host.receive(self.operator(), &["tls/content.keys"])?;
        Ok(host.start(&format!("node --name {} {option}", host.name), ""))
    }

    /// Copies the configuration, the authority's certificate, and the certificate and key of `identity` to `host`.
    fn distribute(&self, host: &Host, identity: &str) -> Checked {
        host.receive(
            self.operator(),
            &[
                "cluster.toml",
                "tls/ca.crt",
                &format!("tls/{identity}.crt"),
                &format!("tls/{identity}.key"),
            ],
        )
    }

    /// A machine on which every command can run.
    pub fn operator(&self) -> &Host {
        self.authority.as_ref().unwrap_or_else(|| &self.servers[0])
    }

    /// Starts a server on its existing disk, as its systemd unit does.
    pub fn boot(host: &Host) {
        host.start(&format!("node --name {}", host.name), "");
    }

    /// A new name: `prefix` and a number that no earlier name has had.
    pub fn fresh(&mut self, prefix: &str) -> String {
        self.names_given += 1;
        format!("{prefix}{}", self.names_given)
    }

    pub fn add_server(&mut self, region: usize) -> Checked<Host> {
        let host = Host::new(&self.fresh("server-"), region)?;
        if let Some(authority) = &self.authority {
            authority.must(&format!(
                "node add {} --region {} --address {}",
                host.name,
                REGIONS[region],
                host.address()
            ))?;
        }
        self.start_empty(host, "")
    }

    /// Erases a server's disk, and brings the server back into the cluster. `host` must not be among `servers`.
    pub fn replace_disk(&mut self, host: Host) -> Checked<Host> {
        fs::remove_dir_all(host.path("globalfs"))?;
        self.start_empty(host, "--replace")
    }

    /// Starts a server that has no data, and adds it to `servers`. `join_option` applies only to a cluster of `setup`.
    fn start_empty(&mut self, host: Host, join_option: &str) -> Checked<Host> {
        if self.authority.is_some() {
            self.install_node(&host, "--initialise")?.await_ready()?;
        } else {
            let token = self.operator().insist("token server")?.expect(&[0])?.stdout;
            let join = || host.start(&format!("join {} {join_option}", site(&host)), &token);
            let mut server = join();

            // The replacement of a voter that the operator has chosen by hand is refused until `group auto` has
            // returned its groups to the planner.
            if !server.becomes_ready()? && server.process.output().stderr.contains("`globalfs group auto ") {
                self.operator().insist("group auto")?.expect(&[0])?;
                server = join();
            }
            server.await_ready()?;
        }
        self.adopt(host)
    }

    /// Adds a running server to `servers`, under the name that the cluster has given it.
    pub fn adopt(&mut self, mut host: Host) -> Checked<Host> {
        if self.authority.is_none() {
            let enrolment: cluster::config::home::Enrolment =
                serde_json::from_slice(&fs::read(host.path("globalfs/machine.json"))?)?;
            host.name = enrolment.machine.name;
        }
        self.servers.push(host.clone());
        Ok(host)
    }

    /// Makes a machine with a client's configuration and certificate, on which a mount can start.
    pub fn add_client(&mut self, region: usize) -> Checked<Host> {
        let host = Host::new(&self.fresh(&format!("app-{}-", REGIONS[region])), region)?;
        if self.authority.is_some() {
            self.distribute(&host, &format!("client.{}", REGIONS[region]))?;
        } else {
            let token = self
                .operator()
                .insist(&format!("token client --region {}", REGIONS[region]))?
                .expect(&[0])?;
            host.start(&format!("join --dir ~/globalfs --name {}", host.name), &token.stdout)
                .finish()?
                .expect(&[0])?;
        }
        Ok(host)
    }

    /// Makes an empty bucket, and returns it with the options by which `region set` on `host` names it.
    pub fn new_bucket(&mut self, host: &Host, region: usize) -> Checked<(Bucket, String)> {
        let name = self.fresh("bucket-");
        let options = match self.authority {
            Some(_) => format!("--bucket '{{ url = \"s3://{name}\", create = true }}'"),
            None => format!("--bucket s3://{name} {}", keys_option(host)?),
        };
        Ok((Bucket::create(&name, region), options))
    }
}

/// The options of `setup` and `join` that say where a server runs: its directory, region and address.
pub fn site(host: &Host) -> String {
    format!(
        "{IN_PLACE} --region {} --address {}",
        REGIONS[host.region],
        host.address()
    )
}

/// The options of `setup` and `join` that name the bucket of a new region, and its credentials.
fn new_region(host: &Host) -> Checked<String> {
    Ok(format!(
        "--bucket s3://data-{} {}",
        REGIONS[host.region],
        keys_option(host)?
    ))
}

/// Writes the buckets' credentials to a file on `host`, and returns the option that names the file.
fn keys_option(host: &Host) -> Checked<&'static str> {
    fs::write(host.path("keys"), KEYS)?;
    Ok("--keys ~/keys")
}
