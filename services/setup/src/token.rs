//! Issues and revokes tokens. A token is one line of text that lets machines join the cluster.
//!
//! A token contains a private key with a certificate, and the addresses of some servers. The key is its only secret.
//! What that key may do, for how long and how often is not in the token but in the *roster*, the cluster's stored list
//! of its machines and tokens.

use std::fs;
use std::time::Duration;

use admin::{identity, packed, roster};
use cluster::config::Cluster;
use cluster::config::roster::{Kind, Roster, TOKENS_MAX, Token, short};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::enrolment;
use serde::{Deserialize, Serialize};

use crate::since_epoch;

/// The beginning of a token's line.
const PREFIX: &str = "gfm1-";
/// The longest validity of an ordinary token.
const VALID_MAX: Duration = Duration::from_hours(365 * 24);
/// The longest validity of a token whose clients expire. The machine image of an autoscaling fleet keeps its token.
const FLEET_VALID_MAX: Duration = VALID_MAX.saturating_mul(10);
/// The least value of `--expire-after`: three intervals between a client's heartbeats.
const ABSENCE_MIN: Duration = Duration::from_secs(30);
/// A token stays on the roster for this many seconds after its expiry, so that its holder is told why it is refused.
const KEPT_S: u64 = 86_400;
/// A token names at most this many servers. With more, it might not fit into a terminal's line.
const CONTACTS_MAX: usize = 9;

/// The contents of a token.
#[derive(Serialize, Deserialize)]
pub struct Invitation {
    /// What its holder becomes.
    pub kind: Kind,
    /// The short id of the token's key, as `globalfs token list` shows it.
    pub(crate) id: String,
    /// The region that its holder joins by default.
    pub(crate) region: String,
    /// The certificate of the cluster's authority, as PEM.
    pub(crate) authority: String,
    /// The certificate of the token's key, as PEM.
    pub(crate) certificate: String,
    /// The token's private key, as PEM.
    pub(crate) key: String,
    pub(crate) servers: Vec<Contact>,
}

/// A server that the token's holder can ask for admission.
#[derive(Serialize, Deserialize)]
pub(crate) struct Contact {
    pub name: String,
    pub address: String,
    /// The id of the server's key. The holder accepts no other key under this name.
    pub key: String,
}

impl Invitation {
    /// Parses what [`packed::read`] has read. `None` if that is no token of this kind.
    pub fn parse(text: &str) -> Result<Option<Invitation>> {
        packed::find_token(text, PREFIX)
    }
}

/// A token to issue.
pub struct Plan<'a> {
    /// What its holders become.
    pub kind: Kind,
    /// The holders' region, if not this server's.
    pub region: Option<&'a str>,
    /// The server that its holder replaces.
    pub replaces: Option<&'a str>,
    /// How long the token is valid.
    pub valid: Duration,
    /// How many machines can join with the token.
    pub uses: u32,
    /// Clients that join with the token expire once they have been gone for this long.
    pub absence_max: Option<Duration>,
}

/// Creates a token and enters it in the roster. Returns its short id and its line.
pub async fn issue(client: &Client, cluster: &Cluster, plan: &Plan<'_>) -> Result<(String, String)> {
    let roster = roster::of(cluster)?;
    let valid_max = if plan.absence_max.is_some() {
        FLEET_VALID_MAX
    } else {
        VALID_MAX
    };
    if plan.valid.as_secs() == 0 || plan.valid > valid_max {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "--valid must be from 1s to 365d, or to 3650d with --expire-after",
        ));
    }
    if let Some(absence_max) = plan.absence_max {
        check_expiry(absence_max)?;
    }

    let own = cluster
        .enrolment
        .as_ref()
        .map_or(&cluster.regions[0].name, |own| &own.region);
    let mut region = &cluster.region(plan.region.unwrap_or(own))?.name;
    if let Some(old) = plan.replaces.map(|name| cluster.node(name)).transpose()? {
        // Fails unless each group in which the old server votes has a quorum without it, and (`true`) has its members
        // chosen by the planner, which is to replace the server there.
        roster::check_dispensable(client, cluster, old, true).await?;
        region = &old.region;
    }

    let peer = Token::peer();
    let identity = identity::authority(cluster)?.issue(peer.role, &peer.name)?;
    let id = identity.facts()?.serial.to_string();
    let now = since_epoch().as_secs();
    let token = Token {
        kind: plan.kind,
        region: region.clone(),
        replaces: plan.replaces.map(str::to_owned),
        expires_unix_s: now + plan.valid.as_secs(),
        uses_left: plan.uses,
        attempts: 0,
        is_revoked: false,
        absence_max_s: plan.absence_max.map(|time| time.as_secs()),
    };
    roster::change(client, cluster, |roster| add(roster, &id, &token, now)).await?;

    let contact = |node: &cluster::config::Node| {
        let (key, _) = roster
            .machines
            .iter()
            .find(|(_, machine)| machine.kind == Kind::Server && machine.name == node.name)?;
        Some(Contact {
            name: node.name.clone(),
            address: node.address.clone(),
            key: key.clone(),
        })
    };
    let servers = enrolment::servers(cluster)
        .into_iter()
        .filter(|node| Some(node.name.as_str()) != plan.replaces);
    let invitation = Invitation {
        kind: plan.kind,
        id: short(&id).into(),
        region: region.clone(),
        authority: fs::read_to_string(cluster.authority_file())?,
        certificate: identity.pem().0.into(),
        key: identity.pem().1.into(),
        servers: servers.filter_map(contact).take(CONTACTS_MAX).collect(),
    };
    Ok((invitation.id.clone(), packed::pack(PREFIX, &invitation)?))
}

/// Fails if clients cannot be made to expire after `absence_max`.
fn check_expiry(absence_max: Duration) -> Result {
    if absence_max < ABSENCE_MIN {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("--expire-after must be at least {ABSENCE_MIN:?}"),
        ));
    }
    Ok(())
}

/// Enters a token in the roster. Drops the tokens that expired long ago and, if the roster is full, all ended ones.
fn add(roster: &mut Roster, id: &str, token: &Token, now: u64) -> Result {
    let is_crowded = roster.tokens.len() >= TOKENS_MAX;
    roster
        .tokens
        .retain(|_, old| now < old.expires_unix_s + KEPT_S && !(is_crowded && old.end(now).is_some()));
    if roster.tokens.len() >= TOKENS_MAX {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!(
                "a cluster can have {TOKENS_MAX} open tokens: revoke some, or let one serve many machines with --uses"
            ),
        ));
    }

    roster.tokens.insert(id.into(), token.clone());
    Ok(())
}

/// Ends the token with this short id. The machines that have joined with it stay. Returns the regions that do not show
/// the revocation yet.
pub async fn revoke(client: &Client, cluster: &Cluster, id: &str) -> Result<Vec<String>> {
    roster::of(cluster)?;
    let end = |roster: &mut Roster| {
        let found = roster.tokens.iter_mut().find(|(known, _)| short(known) == id);
        // The argument may be a pasted token, so the message leaves it out.
        let (_, token) =
            found.ok_or_else(|| Failure::new(ErrorKind::Config, "no token has this id: see `globalfs token list`"))?;
        token.is_revoked = true;
        Ok(())
    };
    let changed = roster::change(client, cluster, end).await?;
    Ok(admin::revocation::uninformed_regions(client, &changed).await)
}

/// The state of a token now: `open`, `revoked`, `spent` or `expired`.
pub fn state(token: &Token) -> &'static str {
    token.end(since_epoch().as_secs()).unwrap_or("open")
}
