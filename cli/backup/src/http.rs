//! The HTTP layer below object_store's S3 client, and the wording of its errors.
//!
//! object_store retries requests based on the status code and [`HttpErrorKind`]. This layer adjusts
//! both, so that a long retry period covers outages but does not delay the report of a wrong
//! endpoint or an untrusted certificate. It also removes keys that object_store cannot parse from
//! listings, since one such key would fail the whole listing.

use std::error::Error;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::path::Path;
use quorate_proto::tls::{rejection, with_causes};
use reqwest::StatusCode;

use crate::observer::Observer;

/// How long connection errors are retried if the server has never responded.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the response headers of a request whose body has at most [`SMALL_BODY`] bytes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
const SMALL_BODY: usize = 64 << 10;
/// Maximum length of an error text; a proxy may respond with a whole HTML page.
const MAX_ERROR_CHARS: usize = 800;

/// Creates the HTTP clients for one backup repository.
#[derive(Debug)]
pub(crate) struct BucketConnector(pub(crate) Arc<dyn Observer>);

impl HttpConnector for BucketConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(BucketService {
            inner: ReqwestConnector::default().connect(options)?,
            observer: Arc::clone(&self.0),
            first_request: OnceLock::new(),
            has_responded: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
        }))
    }
}

#[derive(Debug)]
struct BucketService {
    inner: HttpClient,
    observer: Arc<dyn Observer>,
    first_request: OnceLock<Instant>,
    has_responded: AtomicBool,
    has_warned: AtomicBool,
}

#[tonic::async_trait]
impl HttpService for BucketService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let first_request = *self.first_request.get_or_init(Instant::now);
        let error = match self.exchange(request).await {
            Ok(response) => {
                self.has_responded.store(true, Ordering::Relaxed);
                let status = response.status();
                let is_unavailable =
                    status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED;
                if is_unavailable || status == StatusCode::TOO_MANY_REQUESTS {
                    self.warn(&status.to_string());
                }
                return Ok(response);
            }
            Err(error) => error,
        };
        let has_responded = self.has_responded.load(Ordering::Relaxed);
        let is_final = error.kind() == HttpErrorKind::Decode
            || (!has_responded
                && (tls_error(&error).is_some()
                    || first_request.elapsed() > FIRST_CONTACT_TIMEOUT));
        if has_responded && !is_final {
            self.warn(&describe(&error));
        }
        // Every backup request is safe to retry. object_store always retries the error kind
        // `Request`, and never the kind `Unknown`.
        let kind = if is_final { HttpErrorKind::Unknown } else { HttpErrorKind::Request };
        Err(HttpError::new(kind, TransportFailure(error)))
    }
}

#[derive(Debug, thiserror::Error)]
#[error("request failed")]
struct TransportFailure(#[source] HttpError);

impl BucketService {
    async fn exchange(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let is_small = request.body().content_length() <= SMALL_BODY;
        let response = self.inner.execute(request);
        let response = if is_small {
            tokio::time::timeout(RESPONSE_TIMEOUT, response).await.map_err(|_| {
                let message = format!("no response within {} s", RESPONSE_TIMEOUT.as_secs());
                HttpError::new(HttpErrorKind::Timeout, io::Error::other(message))
            })??
        } else {
            response.await?
        };
        let status = response.status();
        if status == StatusCode::NOT_IMPLEMENTED {
            // Servers without conditional PUT return this; object_store would retry it like any
            // 5xx. Report it as a `Decode` error, which `call` treats as final.
            let error = io::Error::other(format!("the server responded with {status}"));
            return Err(HttpError::new(HttpErrorKind::Decode, error));
        }
        if !(is_listing && status.is_success()) && status != StatusCode::BAD_REQUEST {
            return Ok(response);
        }
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await;
        let body = body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error))?;
        let mut body = String::from_utf8_lossy(&body).into_owned();
        if status.is_success() {
            body = without_invalid(&body, "Contents", "Key");
            body = without_invalid(&body, "CommonPrefixes", "Prefix");
        } else if element(&body, "Code") == Some("RequestTimeout") {
            // S3 reports a stalled upload with status 400.
            head.status = StatusCode::REQUEST_TIMEOUT;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    /// Reports the retries, once per client.
    fn warn(&self, cause: &str) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            self.observer
                .note(&format!("the S3 server is busy or unavailable ({cause}); retrying"));
        }
    }
}

/// Removes the `entry` elements of a listing whose `name` is not a valid path for object_store.
fn without_invalid(listing: &str, entry: &str, name: &str) -> String {
    let (open, close) = (format!("<{entry}>"), format!("</{entry}>"));
    let is_valid = |key: &str| {
        // Control characters are sent as character references; no file of a backup has one.
        let file = key.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        Path::parse(key).is_ok() && !file.contains("&#")
    };
    let kept = listing.split_inclusive(&close).map(|part| match part.split_once(&open) {
        Some((before, inside)) if !element(inside, name).is_none_or(is_valid) => before,
        Some(_) | None => part,
    });
    kept.collect()
}

/// Returns the text of the first XML element with that name.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

fn tls_error<'a>(mut error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    loop {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        // `io::Error::source` skips the error that it wraps.
        error = match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => wrapped,
            None => error.source()?,
        };
    }
}

/// Describes a backup repository's error with its causes, in one line.
pub(crate) fn describe(error: &(dyn Error + 'static)) -> String {
    match tls_error(error) {
        Some(error @ rustls::Error::InvalidCertificate(_)) => {
            let trust = "to trust a private authority, set AWS_CA_BUNDLE to its PEM file";
            return format!("the server's certificate {} ({trust})", rejection(error));
        }
        Some(rustls::Error::InvalidMessage(_)) => {
            return "the server does not speak TLS; try http:// for its endpoint".to_owned();
        }
        Some(_) | None => {}
    }
    let mut text = with_causes(error.to_string(), error)
        .replace(&format!(", max_retries: {}, retry_timeout:", usize::MAX), ", --s3-retry");
    // The rest of an S3 error document may repeat the request, session token included.
    let start = text.find("<?xml").or(text.find("<Error"));
    if let (Some(start), Some(code)) = (start, element(&text, "Code")) {
        let message = element(&text, "Message").unwrap_or_default();
        text = format!("{}{code}: {message}", &text[..start]);
    }
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_ERROR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_keys_are_removed_from_a_listing() {
        let listing = |keys: &[&str]| {
            let entries = keys.iter().map(|key| format!("<Contents><Key>{key}</Key></Contents>"));
            format!("<List><Name>b</Name>{}<Next>1</Next></List>", entries.collect::<String>())
        };
        let all = listing(&["a//b", "it&#39;s/1", "a/Icon&#13;", "a/..", "a/2", "a/\u{7}"]);
        assert_eq!(without_invalid(&all, "Contents", "Key"), listing(&["it&#39;s/1", "a/2"]));
    }

    #[test]
    fn an_error_document_is_reduced_to_code_and_message() {
        let error = io::Error::other(
            "403: <?xml?>\n<Error><Code>ExpiredToken</Code><Message>It expired.</Message>\
             <Token-0>secret</Token-0></Error>",
        );
        assert_eq!(describe(&error), "403: ExpiredToken: It expired.");
    }
}
