//! Requests that `object_store` has no call for, made by changing one of its own on the way to the server.
//!
//! Its listings drop storage classes, versions and Azure's checksums, its `HEAD` cannot ask for checksums, and it
//! completes a multipart upload under no condition. It does have all that is hard about a request: addresses,
//! credentials, retries. So a caller attaches an [`Amendment`] to a plain get, and the transport applies it and signs
//! the request again.

use http::header::{CONTENT_LENGTH, ETAG, LAST_MODIFIED, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderValue};
use object_store::client::{HttpError, HttpErrorKind, HttpRequest, HttpResponse};
use object_store::{GetOptions, GetResult};
use url::Url;

/// The key of a get that is turned into a listing.
pub(super) const PLACEHOLDER: &str = "listing";

tokio::task_local! {
    /// The condition of the multipart upload that this task is completing. The library passes no extensions there.
    pub(super) static COMPLETION_CONDITION: HeaderMap;
}

/// Changes of a get. It travels in the extensions of [`GetOptions`], where a simulated store finds it too.
#[derive(Clone, Debug, Default)]
pub struct Amendment {
    /// The request goes to the bucket, and not to an object.
    pub is_listing: bool,
    /// Further parameters.
    pub query: Vec<(&'static str, String)>,
    /// A further header.
    pub header: Option<(&'static str, &'static str)>,
}

/// All headers of a foreign bucket's response. The library reads only a few.
#[derive(Clone, Debug)]
pub(super) struct ResponseHeaders(pub(super) HeaderMap);

/// A header of the response to a get.
pub(super) fn header_of<'a>(response: &'a GetResult, name: &str) -> Option<&'a str> {
    let ResponseHeaders(headers) = response.extensions.get()?;
    headers.get(name)?.to_str().ok()
}

impl Amendment {
    /// The options of a get of [`PLACEHOLDER`] that becomes a listing with these parameters.
    pub(super) fn listing(query: Vec<(&'static str, String)>) -> GetOptions {
        let mut options = GetOptions::default();
        options.extensions.insert(Amendment {
            is_listing: true,
            query,
            header: None,
        });
        options
    }

    fn apply(&self, request: &mut HttpRequest) -> Result<(), HttpError> {
        let mut url = Url::parse(&request.uri().to_string()).map_err(invalid)?;
        if self.is_listing
            && let Ok(mut segments) = url.path_segments_mut()
        {
            segments.pop();
        }
        if !self.query.is_empty() {
            url.query_pairs_mut().extend_pairs(&self.query);
        }
        *request.uri_mut() = url.as_str().parse().map_err(invalid)?;
        if let Some((name, value)) = self.header {
            request.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        Ok(())
    }
}

/// Applies a request's amendment or its task's condition. True if the request has changed.
pub(super) fn amend(request: &mut HttpRequest) -> Result<bool, HttpError> {
    if let Some(amendment) = request.extensions().get::<Amendment>().cloned() {
        amendment.apply(request)?;
        return Ok(true);
    }

    // The same task may also fetch a token.
    let query = request.uri().query().unwrap_or_default();
    let completes_upload = query.contains("uploadId=") || query.contains("comp=blocklist");
    match COMPLETION_CONDITION.try_with(Clone::clone) {
        Ok(headers) if completes_upload => {
            request.headers_mut().extend(headers);
            Ok(true)
        }
        Ok(_) | Err(_) => Ok(false),
    }
}

pub(super) fn is_listing(request: &HttpRequest) -> bool {
    request
        .extensions()
        .get::<Amendment>()
        .is_some_and(|amendment| amendment.is_listing)
}

/// Gives a listing the headers without which the library takes no object.
pub(super) async fn as_object(listing: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = listing.into_parts();
    let body = body.bytes().await?;
    head.headers.remove(TRANSFER_ENCODING);
    head.headers.insert(CONTENT_LENGTH, body.len().into());
    head.headers.insert(ETAG, HeaderValue::from_static("\"listing\""));
    head.headers
        .insert(LAST_MODIFIED, HeaderValue::from_static("Thu, 01 Jan 1970 00:00:00 GMT"));
    Ok(HttpResponse::from_parts(head, body.into()))
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, error)
}
