//! Cross-origin resource sharing (CORS): the rules by which a bucket lets web pages of other origins use it.

use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, HeaderName, HeaderValue, ORIGIN, VARY,
};
use hyper::{HeaderMap, Method};
use serde::{Deserialize, Serialize};

use crate::error::{Result, refuse};

const RULES_MAX: usize = 100;
const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];

/// A bucket stores a list of these as JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    pub id: Option<String>,
    /// The allowed origins. Each may contain one `*`.
    pub origins: Vec<String>,
    pub methods: Vec<String>,
    /// The request headers that a preflight may announce. Each may contain one `*`.
    pub headers: Vec<String>,
    /// The response headers that a page may read.
    pub exposed: Vec<String>,
    /// How long a browser may cache the answer to a preflight.
    pub max_age_seconds: Option<i32>,
}

/// Validates the rules that a client wants to store.
pub fn check(rules: &[Rule]) -> Result {
    if !(1..=RULES_MAX).contains(&rules.len()) || rules.iter().any(|r| r.origins.is_empty() || r.methods.is_empty()) {
        refuse!(
            MalformedXML,
            "CORS needs 1 to {RULES_MAX} rules, each with an AllowedOrigin and an AllowedMethod"
        );
    }
    for rule in rules {
        if let Some(method) = rule.methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
            refuse!(
                InvalidRequest,
                "a CORS rule cannot allow {method:?}: use {}",
                METHODS.join(", ")
            );
        }
        if let Some(pattern) = rule
            .origins
            .iter()
            .chain(&rule.headers)
            .find(|one| one.matches('*').count() > 1)
        {
            refuse!(InvalidRequest, "{pattern:?} in a CORS rule may have only one *");
        }
        if let Some(name) = rule.exposed.iter().find(|name| HeaderName::try_from(*name).is_err()) {
            refuse!(
                InvalidRequest,
                "a CORS rule cannot expose {name:?}, which is not the name of a header"
            );
        }
    }
    Ok(())
}

/// True if `text` matches one of the patterns, in any case. A `*` stands for any text.
fn is_among(patterns: &[String], text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    patterns
        .iter()
        .map(|pattern| pattern.to_ascii_lowercase())
        .any(|pattern| match pattern.split_once('*') {
            Some((start, end)) => text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
            None => pattern == text,
        })
}

/// The CORS headers of the response, from the first rule that allows the request. For a preflight, that is the request
/// which it announces. `None` if no rule does.
pub fn grant(rules: &[Rule], method: &Method, sent: &HeaderMap) -> Option<HeaderMap> {
    let text = |name: HeaderName| sent.get(name).map(|value| value.to_str().unwrap_or("?"));
    let (origin, method) = (
        text(ORIGIN)?,
        text(ACCESS_CONTROL_REQUEST_METHOD).unwrap_or(method.as_str()),
    );
    let wanted = text(ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
    let rule = rules.iter().find(|rule| {
        is_among(&rule.origins, origin)
            && rule.methods.iter().any(|allowed| allowed == method)
            && wanted
                .split(',')
                .map(str::trim)
                .all(|name| name.is_empty() || is_among(&rule.headers, name))
    })?;

    let is_public = rule.origins.iter().any(|allowed| allowed == "*");
    let headers = [
        (
            ACCESS_CONTROL_ALLOW_ORIGIN,
            if is_public { "*" } else { origin }.to_owned(),
        ),
        (
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            if is_public { "" } else { "true" }.to_owned(),
        ),
        (ACCESS_CONTROL_ALLOW_METHODS, rule.methods.join(", ")),
        (ACCESS_CONTROL_ALLOW_HEADERS, wanted.to_owned()),
        (ACCESS_CONTROL_EXPOSE_HEADERS, rule.exposed.join(", ")),
        (
            ACCESS_CONTROL_MAX_AGE,
            rule.max_age_seconds
                .map(|seconds| seconds.to_string())
                .unwrap_or_default(),
        ),
        (
            VARY,
            "Origin, Access-Control-Request-Headers, Access-Control-Request-Method".to_owned(),
        ),
    ];
    // An empty value above means that the header is left out.
    let given = headers.into_iter().filter(|(_, value)| !value.is_empty());
    Some(
        given
            .filter_map(|(name, value)| Some((name, HeaderValue::try_from(value).ok()?)))
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text_but_the_ends_do_not_overlap() {
        let patterns = ["https://*.example.com".into(), "ab*ba".into(), "X-Exact".into()];
        for text in ["https://a.b.example.com", "abba", "x-exact"] {
            assert!(is_among(&patterns, text), "{text}");
        }
        for text in [
            "https://example.com",
            "https://a.example.com.other",
            "http://a.example.com",
            "aba",
            "x-exactly",
        ] {
            assert!(!is_among(&patterns, text), "{text}");
        }
    }
}
