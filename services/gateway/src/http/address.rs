//! Finds out whether a request names its bucket in the host (virtual-hosted style) or in the path (path style).
//!
//! Nothing in a request says so: `shop.example.com/logs/x` may be `x` in `logs`, or `logs/x` in `shop`. If the gateway
//! was given its domains (`--domain`), exactly the names below them are buckets. Otherwise it infers the style from the
//! request's parameters, the buckets that exist, and the form of the host's name, and refuses a request that stays
//! ambiguous. `docs/internals/design/gateway.md` has those rules as a table.

use std::net::Ipv4Addr;

use hyper::Method;
use hyper::header::{CONTENT_LENGTH, HOST};
use hyper::http::request::Parts;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};

use super::supported::is_of_signature;
use crate::error::{Result, refuse};
use crate::s3::{parameter, parameters};
use crate::store::buckets::is_bucket_name;

/// The parameters of `GET /` that are taken to belong to a listing of buckets.
const OF_BUCKET_LISTINGS: [&str; 3] = ["bucket-region", "continuation-token", "max-buckets"];
/// The parameters of `GET /` that clients send both for a listing of buckets and for one of objects.
const OF_BOTH_LISTINGS: [&str; 3] = ["delimiter", "max-keys", "prefix"];
/// The usual parameters of requests for a bucket that no request for an object has.
const OF_BUCKETS: [&str; 11] = [
    "cors",
    "delete",
    "delimiter",
    "encoding-type",
    "list-type",
    "location",
    "marker",
    "max-keys",
    "prefix",
    "versioning",
    "versions",
];

tokio::task_local! {
    /// The bucket in the host of the request that this task answers.
    pub static HOSTED: Option<String>;
}

/// Hands [`HOSTED`] to `s3s`. Its hook for parsing hosts gets nothing else of the request, so the decision is made
/// beforehand and passed in the task-local variable.
pub struct Hosts;

impl S3Host for Hosts {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let hosted = HOSTED.try_with(Clone::clone).ok().flatten();
        Ok(hosted
            .into_iter()
            .fold(VirtualHost::new(host), VirtualHost::with_bucket))
    }
}

/// Whether buckets exist.
pub trait Buckets {
    /// Without `is_fresh`, the answer may miss a bucket that was just made elsewhere, but needs no quorum.
    async fn has(&self, name: &str, is_fresh: bool) -> Result<bool>;
}

/// The bucket that a request addresses, and how.
#[derive(Debug, PartialEq)]
pub struct Address {
    /// Empty for the listing of buckets.
    pub bucket: String,
    pub is_in_host: bool,
    /// The request also names an object.
    pub has_key: bool,
}

impl Address {
    pub async fn of(head: &Parts, domains: &[String], buckets: &impl Buckets) -> Result<Address> {
        let path = percent_encoding::percent_decode_str(head.uri.path()).decode_utf8_lossy();
        let path = path.strip_prefix('/').unwrap_or_default();
        let (first, key) = path.split_once('/').unwrap_or((path, ""));
        let in_path = Address {
            bucket: first.into(),
            is_in_host: false,
            has_key: !key.is_empty(),
        };
        let hosted = match host_name(head) {
            None => None,
            Some(host) if domains.is_empty() => infer(head, &host, &in_path, buckets).await?,
            Some(host) if domains.contains(&host) => None,
            Some(host) => splits(&host)
                .find(|(_, rest)| domains.iter().any(|own| own == rest))
                .map(|at| at.0.into()),
        };
        Ok(hosted.map_or(in_path, |bucket| Address {
            bucket,
            is_in_host: true,
            has_key: !path.is_empty(),
        }))
    }
}

/// The request's host name, in lower case and without a port. `None` for an IP address.
fn host_name(head: &Parts) -> Option<String> {
    let name = head
        .headers
        .get(HOST)?
        .to_str()
        .ok()?
        .split(':')
        .next()?
        .trim_end_matches('.');
    (name.parse::<Ipv4Addr>().is_err() && !name.starts_with('[')).then(|| name.to_ascii_lowercase())
}

/// All ways to read a host as a bucket and a domain, the longest domain first.
fn splits(host: &str) -> impl Iterator<Item = (&str, &str)> {
    host.match_indices('.').map(|(at, _)| (&host[..at], &host[at + 1..]))
}

fn begins_with_s3(domain: &str) -> bool {
    domain.split(['.', '-']).next() == Some("s3")
}

/// True for a *customary* domain, below which names are by convention buckets: `s3.…`, `s3-…` and `localhost`.
fn is_for_buckets(domain: &str) -> bool {
    begins_with_s3(domain) || domain.rsplit('.').next() == Some("localhost")
}

/// Kubernetes names a service `NAME.NAMESPACE.svc`, and has no names below that.
fn is_of_services(domain: &str) -> bool {
    matches!(domain.split_once('.'), Some((_, "svc" | "svc.cluster.local")))
}

/// True for a request that would mean nothing if its host named the bucket.
fn needs_path(head: &Parts, in_path: &Address) -> bool {
    let mut all = parameters(&head.uri);
    match head.uri.path() {
        "/" => all.any(|(name, value)| name == "max-buckets" || (name == "x-id" && value == "ListBuckets")),
        _ => !in_path.has_key && all.any(|(name, _)| OF_BUCKETS.contains(&&*name)),
    }
}

/// The bucket in the host, for a gateway that does not know its domains. `None` if the bucket is in the path. `in_path`
/// is what the request means in that case.
async fn infer(head: &Parts, host: &str, in_path: &Address, buckets: &impl Buckets) -> Result<Option<String>> {
    if needs_path(head, in_path) {
        return Ok(None);
    }

    // The ways to read the host as a bucket and a domain. `likeliest` is used if the request needs a bucket in its
    // host, but none of these exists.
    let readings: Vec<_> = splits(host)
        .filter(|(bucket, domain)| is_bucket_name(bucket) && !is_of_services(domain))
        .collect();
    let Some(likeliest) = readings
        .iter()
        .find(|(_, domain)| begins_with_s3(domain))
        .or(readings.first())
        .copied()
    else {
        return Ok(None);
    };

    // What the request says apart from its host. `needs_bucket`: it makes sense only with a bucket in the host.
    // `is_path_plausible`: it makes sense in path style.
    let has_parameter = |besides: &[&str]| {
        parameters(&head.uri).any(|(name, _)| {
            !is_of_signature(&name) && !OF_BUCKET_LISTINGS.contains(&&*name) && !besides.contains(&&*name)
        })
    };
    let is_root = head.uri.path() == "/";
    let needs_bucket = match is_root {
        true => head.method != Method::GET || has_parameter(&OF_BOTH_LISTINGS),
        // The SDKs for JavaScript and Go name their operation.
        false => !in_path.has_key && parameter(&head.uri, "x-id").is_some_and(|name| name.ends_with("Object")),
    };
    let is_path_plausible = !needs_bucket
        && match is_root {
            true => !has_parameter(&[]),
            false => may_create_bucket(head, in_path) || buckets.has(&in_path.bucket, false).await?,
        };

    // Keep the readings whose bucket exists. Outside the customary domains, a reading is skipped if the path is
    // plausible and the host looks like a machine's own name. The lookup is fresh only if something suggests a bucket
    // in the host.
    let mut found = Vec::new();
    for (bucket, domain) in readings {
        // A machine is often named after a bucket: `backup.example.com/logs`, or `backup.eu.example.com/backup`.
        let is_machine = is_root || domain.split('.').count() <= 2 || bucket == in_path.bucket;
        let is_customary = is_for_buckets(domain);
        if (is_customary || !is_path_plausible || !is_machine)
            && buckets.has(bucket, is_customary || !is_path_plausible).await?
        {
            found.push((bucket, domain, is_machine));
        }
    }
    let (bucket, domain, is_machine) = match found[..] {
        [] => return Ok(needs_bucket.then(|| likeliest.0.into())),
        [one] => one,
        [(one, ..), (other, ..), ..] => refuse!(
            InvalidRequest,
            "the host {host:?} may mean the bucket {one:?} or {other:?}: give the gateway its name with --domain"
        ),
    };

    // The host begins with an existing bucket. That wins unless the path can mean a bucket too.
    let is_customary = is_for_buckets(domain);
    // Under a customary domain the lookup is not fresh: most paths there begin with no bucket, and asking a quorum to
    // confirm that would slow down each request.
    let is_bucket_in_path = !is_root && !needs_bucket && buckets.has(&in_path.bucket, !is_customary).await?;
    if !is_bucket_in_path && (is_customary || !is_path_plausible) {
        return Ok(Some(bucket.into()));
    }
    if is_customary || !is_machine {
        refuse!(
            InvalidRequest,
            "the request may mean the bucket {bucket:?} in its host or {:?} in its path: start the gateway with \
             `--domain {domain}` for the first, or with `--domain {host}` for the second",
            in_path.bucket
        );
    }
    Ok(None)
}

/// True if the request looks like `CreateBucket` in path style: a plain `PUT /NAME` that is empty, or has a body like a
/// bucket's configuration. Clients send that as a short body without a content type, or as XML.
fn may_create_bucket(head: &Parts, in_path: &Address) -> bool {
    const CONFIGURATION_BYTES: std::ops::Range<u64> = 64..512;
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok());
    let len = header(CONTENT_LENGTH.as_str())
        .and_then(|len| len.parse().ok())
        .unwrap_or(0);
    let is_configuration =
        CONFIGURATION_BYTES.contains(&len) && header("content-type").is_none_or(|kind| kind.contains("xml"));
    head.method == Method::PUT
        && !in_path.has_key
        && is_bucket_name(&in_path.bucket)
        && head.uri.query().is_none()
        && !["x-amz-copy-source", "x-amz-decoded-content-length"]
            .iter()
            .any(|name| head.headers.contains_key(*name))
        && (len == 0 || is_configuration)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    struct Known;

    impl Buckets for Known {
        async fn has(&self, name: &str, is_fresh: bool) -> Result<bool> {
            Ok(["shop", "logs", "with.dots", "two", "two.ways"].contains(&name) || (is_fresh && name == "recent"))
        }
    }

    fn reading(request: &str, domains: &[&str]) -> String {
        let (method, url) = request.split_once(' ').expect("a method");
        let (host, target) = url.split_at(url.find('/').expect("a path"));
        let request = hyper::Request::builder()
            .method(method)
            .uri(target)
            .header(HOST, host)
            .body(());
        let (head, domains) = (
            request.expect("a request").into_parts().0,
            domains.iter().map(|one| one.to_string()),
        );
        match Address::of(&head, &domains.collect::<Vec<_>>(), &Known)
            .now_or_never()
            .expect("no wait")
        {
            Ok(Address { bucket, is_in_host, .. }) => format!("{} {bucket}", if is_in_host { "host" } else { "path" }),
            Err(_) => "refused".into(),
        }
    }

    #[test]
    fn buckets_and_the_form_of_the_host_decide_without_domains() {
        for (request, expected) in [
            ("GET 127.0.0.1:9000/logs/x", "path logs"),
            ("GET [::1]:9000/logs/x", "path logs"),
            ("GET shop/logs/x", "path logs"),
            ("GET s3.example.com/logs/x", "path logs"),
            ("PUT gateway.eu.example.com/new", "path new"),
            ("GET gateway.eu.example.com/?delimiter=/", "path "),
            ("GET shop.example.com/logs/x", "path logs"),
            ("GET shop.example.com/recent/x", "path recent"),
            ("GET shop.example.com/", "path "),
            ("PUT shop.example.com/new", "path new"),
            ("GET shop.eu.example.com/shop/x", "path shop"),
            ("DELETE Shop.S3.localhost.:9000/images/x", "host shop"),
            ("PUT shop.localhost/new", "host shop"),
            ("GET shop.s3-eu.example.com/", "host shop"),
            ("GET recent.s3.example.com/images/x", "host recent"),
            ("GET with.dots.s3.example.com/images/x", "host with.dots"),
            ("GET shop.gateway.example.com/images/x", "host shop"),
            ("GET shop.gateway.example.com/?prefix=a", "host shop"),
            ("GET missing.gateway.example.com/?list-type=2", "host missing"),
            ("PUT new.one.s3.example.com/", "host new.one"),
            ("DELETE missing.s3.localhost/logs?x-id=DeleteObject", "host missing"),
            ("GET shop.example.com/logs?x-id=GetObject", "host shop"),
            ("DELETE shop.gateway.example.com/logs/x", "refused"),
            ("DELETE shop.s3.example.com/logs/x", "refused"),
            ("DELETE shop.s3.example.com/logs", "refused"),
            ("PUT shop.s3.example.com/shop/x", "refused"),
            ("GET shop.s3.example.com/logs?list-type=2", "path logs"),
            ("POST shop.eu.example.com/logs?delete", "path logs"),
            ("GET shop.s3.example.com/?x-id=ListBuckets", "path "),
            ("GET shop.storage.svc.cluster.local/logs/x", "path logs"),
            ("PUT shop.s3.svc/missing/x", "path missing"),
            ("GET two.ways.s3.example.com/x", "refused"),
        ] {
            assert_eq!(reading(request, &[]), expected, "{request}");
        }
    }

    #[test]
    fn domains_alone_decide() {
        for (request, expected) in [
            ("GET shop.example.com/images/x", "path images"),
            ("GET missing.shop.example.com/logs/x", "host missing"),
            ("GET two.ways.example.com/logs/x", "host two.ways"),
            ("GET shop.s3.localhost/logs/x", "path logs"),
        ] {
            assert_eq!(
                reading(request, &["example.com", "shop.example.com"]),
                expected,
                "{request}"
            );
        }
    }
}
