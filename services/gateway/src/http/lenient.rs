//! Serves requests that S3 accepts and `s3s` does not: those with headers in the query, and those with *odd* headers,
//! whose values `s3s` cannot parse.
//!
//! The signature covers both, so the request cannot be rewritten before it is verified. `s3s` verifies it, and then
//! hands it to this custom route. The route moves the headers out of the query, removes the signature, sets the odd
//! headers aside in a `Withheld`, and passes the result to a second `s3s` service. The operation gets the odd headers
//! back after the parsing.

use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use hyper::http::Extensions;
use hyper::{HeaderMap, Method, Request, Uri};
use s3s::dto::{ETagCondition, Range, Timestamp, TimestampFormat};
use s3s::route::S3Route;
use s3s::service::S3Service;
use s3s::{Body, S3Error, S3Request, S3Response, S3Result, s3_error};

use super::access::{Verified, unsigned};
use super::supported::is_of_signature;
use crate::s3::{CONTENT_HEADERS, Withheld, parameters};

/// The route. It holds the second service, which has no such route.
pub struct Lenient(pub S3Service);

#[async_trait::async_trait]
impl S3Route for Lenient {
    fn is_match(&self, _: &Method, uri: &Uri, headers: &HeaderMap, _: &mut Extensions) -> bool {
        parameters(uri).any(|(name, value)| is_header(&name, &value) || is_odd_override(&name, &value))
            || headers.iter().any(|(name, value)| is_odd(name, value))
    }

    async fn check_access(&self, request: &mut S3Request<Body>) -> S3Result<()> {
        let access_key = request.credentials.as_ref().ok_or_else(unsigned)?.access_key.clone();
        request.extensions.insert(Verified(access_key));
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let S3Request {
            input,
            method,
            uri,
            mut headers,
            extensions,
            trailing_headers,
            ..
        } = request;
        let mut mended = Request::new(input);
        *mended.uri_mut() = move_to_headers(&uri, &mut headers)?;
        headers.remove(AUTHORIZATION);
        let mut withheld = Withheld {
            uri,
            headers: HeaderMap::new(),
            trailers: trailing_headers,
        };
        for (name, value) in &headers {
            let into = if is_odd(name, value) {
                &mut withheld.headers
            } else {
                mended.headers_mut()
            };
            into.append(name, value.clone());
        }
        *mended.method_mut() = method;
        *mended.extensions_mut() = extensions;
        mended.extensions_mut().insert(withheld);

        let answered = self.0.call(mended).await;
        let (head, body) = answered
            .map_err(|error| s3_error!(InternalError, "cannot encode the response: {error:?}"))?
            .into_parts();
        let mut response = S3Response::with_headers(body, head.headers);
        response.status = Some(head.status);
        Ok(response)
    }
}

/// True for a parameter that stands for a header, as in the URLs that the JavaScript SDK presigns.
fn is_header(parameter: &str, value: &str) -> bool {
    match parameter.to_ascii_lowercase().as_str() {
        // This value is the CRC32 of an empty body. That SDK signs it unless it is given a checksum, and S3 then
        // accepts any body.
        "x-amz-checksum-crc32" => value != "AAAAAA==",
        name => name.starts_with("x-amz-") && !is_of_signature(name),
    }
}

/// True if `s3s` would refuse the header's value, although the operations parse the header themselves, or HTTP says to
/// ignore such a value.
fn is_odd(name: &HeaderName, value: &HeaderValue) -> bool {
    let text = value.to_str().ok();
    match name.as_str() {
        "if-modified-since" | "if-unmodified-since" => !text.is_some_and(is_date),
        "if-match" | "if-none-match" => ETagCondition::parse_http_header(value.as_bytes()).is_err(),
        "range" => text.is_none_or(|text| Range::parse(text).is_err()),
        name => text.is_none() && CONTENT_HEADERS.contains(&name),
    }
}

fn is_date(text: &str) -> bool {
    Timestamp::parse(TimestampFormat::HttpDate, text).is_ok()
}

/// Like `is_odd`, for a `response-*` parameter, which sets a header of the response, such as a download's name.
fn is_odd_override(parameter: &str, value: &str) -> bool {
    let Ok(header) = HeaderValue::from_bytes(value.as_bytes()) else {
        return false;
    };
    match parameter.strip_prefix("response-") {
        Some("expires") => !is_date(value),
        Some(name) => CONTENT_HEADERS.contains(&name) && header.to_str().is_err(),
        None => false,
    }
}

/// Moves the parameters that stand for headers into `headers`. Returns the rest of the URI, without the signature and
/// without odd `response-*` parameters.
fn move_to_headers(uri: &Uri, headers: &mut HeaderMap) -> S3Result<Uri> {
    let mut rest = url::form_urlencoded::Serializer::new(String::new());
    for (name, value) in parameters(uri) {
        if !is_header(&name, &value) {
            if !is_of_signature(&name) && !is_odd_override(&name, &value) {
                rest.append_pair(&name, &value);
            }
            continue;
        }
        let (Ok(header), Ok(value)) = (HeaderName::try_from(&*name), HeaderValue::from_bytes(value.as_bytes())) else {
            return Err(s3_error!(
                InvalidArgument,
                "the parameter {name:?} has characters that no header may have"
            ));
        };
        if headers
            .insert(header, value.clone())
            .is_some_and(|other| other != value)
        {
            return Err(s3_error!(
                InvalidArgument,
                "the request has two values for {name:?}: send only one"
            ));
        }
    }
    let query = rest.finish();
    format!("{}{}{query}", uri.path(), if query.is_empty() { "" } else { "?" })
        .parse()
        .map_err(S3Error::internal_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_headers_leave_the_query() {
        let mut headers = HeaderMap::new();
        let uri = Uri::from_static(
            "/b/a%20b?X-Amz-Meta-By=a%2Bb&X-Amz-Signature=1&uploadId=%26&x-amz-checksum-crc32=AAAAAA%3D%3D",
        );
        assert_eq!(
            move_to_headers(&uri, &mut headers).expect("a URI"),
            "/b/a%20b?uploadId=%26"
        );
        assert_eq!((headers.len(), headers["x-amz-meta-by"].as_bytes()), (1, &b"a+b"[..]));
        for bad in [
            "/b/k?x-amz-meta-by=other",
            "/b/k?x-amz-meta-a=%0A",
            "/b/k?x-amz-meta-%20=a",
        ] {
            assert!(move_to_headers(&Uri::from_static(bad), &mut headers).is_err(), "{bad}");
        }
    }
}
