//! The HTTP layer below object_store's S3 client, and the wording of its errors.
//!
//! This layer retries requests, all of which are safe to repeat. object_store's own retries are off,
//! because they reuse a signature and count the time of a slow transfer against the retry period. A
//! long period covers outages, but does not delay the report of a wrong endpoint or an untrusted
//! certificate. The layer also removes keys that object_store cannot parse from listings, since one
//! such key would fail the whole listing.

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
use quorate_proto::backoff::Backoff;
use quorate_proto::tls::{rejection, with_causes};
use reqwest::{Method, StatusCode};

use crate::observer::Observer;
use crate::signer::Signer;
use crate::transfer::Transfer;

/// How long connection errors are retried if the server has never responded.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between retries.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_secs(5));
/// Maximum length of an error text; a proxy may respond with a whole HTML page.
const MAX_ERROR_CHARS: usize = 800;

/// Creates the HTTP clients for one backup repository.
#[derive(Clone, Debug)]
pub(crate) struct BucketConnector {
    pub(crate) observer: Arc<dyn Observer>,
    pub(crate) signer: Signer,
    /// How long a request is retried after its first failure, or after it last made progress.
    pub(crate) retry_for: Duration,
}

impl HttpConnector for BucketConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(BucketService {
            inner: ReqwestConnector::default().connect(options)?,
            connector: self.clone(),
            first_request: OnceLock::new(),
            has_responded: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
        }))
    }
}

#[derive(Debug)]
struct BucketService {
    inner: HttpClient,
    connector: BucketConnector,
    first_request: OnceLock<Instant>,
    has_responded: AtomicBool,
    has_warned: AtomicBool,
}

#[tonic::async_trait]
impl HttpService for BucketService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let first_request = *self.first_request.get_or_init(Instant::now);
        let BucketConnector { signer, retry_for, .. } = &self.connector;
        let (mut transfer, mut failed_at, mut retries) = (Transfer::default(), None, 0);
        let mut attempt = request.clone();
        loop {
            let downloaded = transfer.most_downloaded();
            let error = match self.exchange(&mut transfer, attempt).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if transfer.most_downloaded() > downloaded {
                (failed_at, retries) = (None, 0);
            }
            // A first request that hangs outlasts the timeout, but still gets one retry.
            let is_unreachable = retries > 0 && first_request.elapsed() > FIRST_CONTACT_TIMEOUT;
            let has_responded = self.has_responded.load(Ordering::Relaxed);
            if !has_responded && (is_unreachable || tls_error(&error).is_some()) {
                return Err(error);
            }
            if failed_at.get_or_insert_with(Instant::now).elapsed() >= *retry_for {
                let expired = RetriesExpired(retry_for.as_secs(), error);
                return Err(HttpError::new(HttpErrorKind::Unknown, expired));
            }
            if has_responded {
                self.warn(&describe(&error));
            }
            tokio::time::sleep(BACKOFF.jittered_delay(retries, rand::random())).await;
            retries += 1;
            attempt = request.clone();
            transfer.resume(&mut attempt);
            let signed = signer.sign_again(&mut attempt).await;
            signed.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error))?;
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("retried for {0} s (--s3-retry)")]
struct RetriesExpired(u64, #[source] HttpError);

impl BucketService {
    /// Makes one attempt. Fails if another one may get a better response.
    async fn exchange(
        &self,
        transfer: &mut Transfer,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type="));
        let is_post = request.method() == Method::POST;
        let response = transfer.send(&self.inner, request).await?;
        self.has_responded.store(true, Ordering::Relaxed);
        let (head, body) = transfer.receive(response).await?;
        if head.status.is_success() && !is_listing && !is_post {
            return Ok(HttpResponse::from_parts(head, body.into()));
        }
        let mut text = String::from_utf8_lossy(&body).into_owned();
        if is_transient(head.status, &text) {
            let error = io::Error::other(format!("{}: {text}", head.status));
            return Err(HttpError::new(HttpErrorKind::Request, error));
        }
        if is_listing {
            text = without_invalid(&text, "Contents", "Key");
            text = without_invalid(&text, "CommonPrefixes", "Prefix");
        }
        Ok(HttpResponse::from_parts(head, text.into()))
    }

    /// Reports the retries, once per client.
    fn warn(&self, cause: &str) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            self.connector
                .observer
                .note(&format!("the S3 server is busy or unavailable ({cause}); retrying"));
        }
    }
}

/// Returns whether a response reports a failure that a retry may avoid.
fn is_transient(status: StatusCode, body: &str) -> bool {
    // S3 reports a stalled upload with status 400, and a failed deletion with 200.
    let has_code = |code| body.contains(&format!("<Code>{code}</Code>"));
    // Servers without conditional PUT return 501.
    (status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED)
        || [StatusCode::TOO_MANY_REQUESTS, StatusCode::REQUEST_TIMEOUT].contains(&status)
        || ["RequestTimeout", "InternalError", "SlowDown"].into_iter().any(has_code)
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
    let mut text = with_causes(error.to_string(), error);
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
