//! Handles *odd* keys, which `object_store` cannot represent: those with an empty component, `.`, `..` or a control
//! character, and the markers of folders, which end in a slash.
//!
//! One odd key would make the library fail a whole listing. So the HTTP transport *disguises* an odd component before
//! the library sees it: it replaces the component with `MARK` and its name in Base64. `revealed` undoes that.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::Method;
use http::header::CONTENT_LENGTH;
use object_store::client::{HttpError, HttpRequest, HttpResponse};

/// Begins a disguised component. It is a character for private use.
const MARK: &str = "\u{10fffd}";
const MARK_IN_URL: &str = "%F4%8F%BF%BD";
/// The elements of a listing that hold keys. The last is Azure's.
const ELEMENTS: [&str; 3] = ["Key", "Prefix", "Name"];

pub(super) fn is_listing(request: &HttpRequest) -> bool {
    let mut parameters = request.uri().query().unwrap_or_default().split('&');
    request.method() == Method::GET && parameters.any(|parameter| ["list-type=2", "comp=list"].contains(&parameter))
}

/// True for a listing of the keys at any depth. It has no prefixes that would tell a folder's marker from an empty file.
pub(super) fn is_recursive(request: &HttpRequest) -> bool {
    request
        .uri()
        .query()
        .unwrap_or_default()
        .split('&')
        .all(|parameter| !parameter.starts_with("delimiter="))
}

/// Disguises the odd keys of a listing.
pub(super) async fn disguise(listing: HttpResponse, is_recursive: bool) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = listing.into_parts();
    let body = body.bytes().await?;
    let Ok(text) = str::from_utf8(&body) else {
        return Ok(HttpResponse::from_parts(head, body.into()));
    };
    head.headers.remove(CONTENT_LENGTH);
    let text = ELEMENTS.iter().fold(text.to_owned(), |text, element| {
        disguise_in(&text, element, is_recursive)
    });
    Ok(HttpResponse::from_parts(head, text.into()))
}

fn disguise_in(mut rest: &str, element: &str, marks_folders: bool) -> String {
    let (start, end, mut done) = (
        format!("<{element}>"),
        format!("</{element}>"),
        String::with_capacity(rest.len()),
    );
    while let Some((before, inside)) = rest.split_once(&start)
        && let Some((key, after)) = inside.split_once(&end)
    {
        done.extend([before, &start, &disguised(key, marks_folders), &end]);
        rest = after;
    }
    done + rest
}

/// The key with its odd components disguised. It is escaped as in XML. With `marks_folders`, a slash at its end is
/// followed by a disguised empty name, because the library drops that slash.
fn disguised(key: &str, marks_folders: bool) -> String {
    let disguise = |component: &str| {
        let name = quick_xml::escape::unescape(component).ok()?;
        let is_odd = ["", ".", ".."].contains(&&*name)
            || name.starts_with(MARK)
            || name.contains(|c: char| c.is_ascii_control());
        is_odd.then(|| format!("{MARK}{}", BASE64_URL_SAFE_NO_PAD.encode(&*name)))
    };
    if key.is_empty() {
        return String::new();
    }

    let (stem, slash) = key
        .strip_suffix('/')
        .filter(|_| !marks_folders)
        .map_or((key, ""), |stem| (stem, "/"));
    let components = Vec::from_iter(
        stem.split('/')
            .map(|component| disguise(component).unwrap_or(component.into())),
    );
    components.join("/") + slash
}

/// The true form of a listed component.
pub(super) fn revealed(name: &str) -> String {
    let decoded = name
        .strip_prefix(MARK)
        .and_then(|encoded| BASE64_URL_SAFE_NO_PAD.decode(encoded).ok());
    decoded
        .and_then(|bytes| String::from_utf8(bytes).ok())
        .unwrap_or_else(|| name.to_owned())
}

/// What stands for a folder's marker in a deletion or a `HEAD`.
pub(super) fn marker_of(folder: &str) -> String {
    format!("{folder}/{MARK}")
}

/// Gives the deletion or the `HEAD` of a marker its true address. True if the request is one.
pub(super) fn address_marker(request: &mut HttpRequest) -> bool {
    if ![Method::DELETE, Method::HEAD].contains(request.method()) {
        return false;
    }
    let url = request.uri().to_string();
    let of_marker = url
        .strip_suffix(MARK_IN_URL)
        .filter(|folder| folder.ends_with('/') || folder.ends_with("%2F"));
    of_marker
        .and_then(|url| url.parse().ok())
        .map(|url| *request.uri_mut() = url)
        .is_some()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use object_store::path::Path;

    use super::*;

    #[test]
    fn odd_keys_become_paths_that_reveal_their_names() {
        let keys = [
            ("d//", ""),
            ("/", ""),
            ("d/../", ".."),
            ("d/Icon&#13;", "Icon\r"),
            ("a\t&amp;b", "a\t&b"),
        ];
        for (key, name) in keys.into_iter().chain([("\u{10fffd}YQ", "\u{10fffd}YQ")]) {
            let path = Path::parse(disguised(key, false)).unwrap();
            assert_eq!(revealed(path.filename().unwrap()), name);
        }
    }

    #[test]
    fn recursive_listing_keeps_odd_folders_and_the_slashes_of_markers() {
        for key in ["a//b", "/a", "a/../b/", "a/", "a"] {
            let path = Path::parse(disguised(key, true)).unwrap();
            assert_eq!(Vec::from_iter(path.as_ref().split('/').map(revealed)).join("/"), key);
        }
    }

    #[test]
    fn ordinary_keys_and_markers_stay() {
        let listing = "<Prefix></Prefix><Key>d/</Key><Key>d/a &amp; b</Key><Key>d/...</Key><KeyCount>3</KeyCount>";
        assert_eq!(
            ELEMENTS.map(|element| disguise_in(listing, element, false)),
            [listing; 3]
        );
    }
}
