//! Tokens: one line with all that a machine needs to join a *tenant*, a team that may use only certain subvolumes.
//!
//! A token has a configuration, a certificate and a secret. The certificate only opens a connection; the secret lets a
//! limited number of machines join. So a used token is worthless, and no node needs the key of the certificate
//! authority.

use std::fs;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::BucketConfig;
use fs_client::Client;
use metadata::wire::access::{Secret, Token};
use metadata::wire::types::TimeNs;
use net::Role;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{find, now};
use crate::{access, identity, packed};

const PREFIX: &str = "gft1-";
const VALID_MAX: Duration = Duration::from_secs(30 * 86_400);

/// The contents of a token.
#[derive(Serialize, Deserialize)]
pub struct Invitation {
    pub(super) tenant: String,
    pub(super) config: String,
    pub(super) authority: String,
    pub(super) certificate: String,
    pub(super) key: String,
    pub(super) secret: Secret,
}

impl Invitation {
    /// Parses what [`packed::read`] has read.
    pub fn parse(text: &str) -> Result<Invitation> {
        let problem =
            "the input is not a token: pass the line from `globalfs token` or `globalfs tenant token` on stdin";
        packed::find_token(text, PREFIX)?.ok_or_else(|| Failure::new(ErrorKind::InvalidInput, problem))
    }
}

/// A `cluster.toml` that is just enough to reach the nodes. Its buckets and its group are placeholders: the topology,
/// which the machine fetches from the cluster, supplies the rest.
fn config_for(cluster: &Cluster, tenant: &str) -> Result<String> {
    let regions = cluster
        .regions
        .iter()
        .map(|region| json!({ "name": region.name, "bucket": { "url": BucketConfig::UNCHOSEN } }));
    let nodes = cluster.nodes.iter().map(|Node { id, name, region, address, .. }| {
json!({ "number": id.0, "name": name, "region": region, "address": address, "data": format!("nodes/{name}") })
    });
    let config = json!({
        "cluster": cluster.name,
        "tenant": tenant,
        "region": Vec::from_iter(regions),
        "node": Vec::from_iter(nodes),
        "group": [{ "name": cluster.groups[0].name, "voters": [cluster.nodes[0].name] }],
        "limits": { "inline": format!("{}B", cluster.limits.inline.0) },
        "timeouts": { "session": format!("{}ms", cluster.timeouts.session.as_millis()) },
    });
    Ok(toml::to_string(&config)?)
}

/// Makes a token with which `uses` machines can join.
pub async fn issue(client: &Client, cluster: &Cluster, tenant: &str, valid: Duration, uses: u32) -> Result<String> {
    if valid.is_zero() || valid > VALID_MAX {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "--valid must be more than zero, and at most 30d",
        ));
    }
    find(&mut access::read(client).await?, tenant)?;
    let identity = identity::authority(cluster)?.issue(Role::Tenant, tenant)?;
    let ((certificate, key), secret) = (identity.pem(), Secret(rand::random()));
    let (config, authority) = (
        config_for(cluster, tenant)?,
        fs::read_to_string(cluster.authority_file())?,
    );
    access::change(
        client,
        cluster,
        &format!("issue a token of tenant {tenant} for {uses} machines"),
        &mut |access| {
            let tokens = &mut find(access, tenant)?.tokens;
            // An expired token is forgotten only a day (in ns) later, so that its holder hears that it has expired.
            tokens.retain(|_, token| now().0.saturating_sub(token.expires.0) < 86_400_000_000_000);
            tokens.insert(
                secret.hash(),
                Token {
                    expires: TimeNs(now().0.saturating_add(valid.as_nanos() as i64)),
                    uses,
                },
            );
            Ok(())
        },
    )
    .await?;
    let invitation = Invitation {
        tenant: tenant.into(),
        config,
        authority,
        certificate: certificate.into(),
        key: key.into(),
        secret,
    };
    packed::pack(PREFIX, &invitation)
}
