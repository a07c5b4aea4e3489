//! Keeps the pages of other sites from using this process through a browser
//! (`docs/design/routing.md#browsers`).
//!
//! A browser reaches loopback and its user's network, and may hold a client certificate. A page can
//! use that in two ways:
//!
//! - It sends a request to this process's address. It cannot read the response, but the request
//!   has its effect. The browser names the page in `Origin` or `Sec-Fetch-Site`.
//! - It points its own host name at this process's address (*DNS rebinding*), and can then read the
//!   responses too. `Host` and `Origin` have that name.
//!
//! Other clients can send any headers, so these checks are no access control.

#[cfg(test)]
#[path = "browser_tests.rs"]
mod tests;

use std::net::IpAddr;
use std::sync::OnceLock;

use axum::http::header::{HOST, ORIGIN};
use axum::http::uri::{Authority, Scheme};
use axum::http::{HeaderMap, Uri};

/// The header in which a browser states how the requesting page relates to the server.
const FETCH_SITE: &str = "sec-fetch-site";

static OWN_HOSTS: OnceLock<OwnHosts> = OnceLock::new();

/// The hosts that no other site can point at this process: IP addresses, `localhost` and its
/// subdomains, and the names that the operator has given.
#[derive(Debug, Default)]
pub struct OwnHosts {
    /// In the form that [`normalize`] returns.
    names: Vec<String>,
}

/// The reason why a request may come from another site's page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BrowserRefusal {
    /// The browser says that another page has sent it.
    #[error(
        "requests from the pages of other sites are refused; if a proxy serves both that page and \
         this server, let it pass on the Host header, and start this process with --http-hosts=NAME"
    )]
    ForeignOrigin,
    /// It is addressed to a name that another site may control.
    #[error(
        "this host name may belong to another site: use localhost or an IP address, or, for a \
         proxy, start this process with --http-hosts=NAME"
    )]
    UnknownHost,
}

impl OwnHosts {
    /// Adds a `HOST` or `HOST:PORT`. The port is ignored, because a forwarded port has another.
    ///
    /// # Errors
    /// `address` has neither form.
    pub fn add(&mut self, address: &str) -> Result<(), String> {
        let authority = address.parse::<Authority>().ok().filter(|_| !address.contains(['@', '*']));
        let authority = authority.ok_or_else(|| {
            format!("{address:?} is not a host name; write one such as console.example.com")
        })?;
        self.names.push(normalize(authority.host()));
        Ok(())
    }

    /// Makes these the hosts of this process. Only the first call has an effect.
    pub fn install(self) {
        OWN_HOSTS.get_or_init(|| self);
    }

    /// Returns the hosts of this process.
    pub fn of_process() -> &'static Self {
        static UNNAMED: OwnHosts = OwnHosts { names: Vec::new() };
        OWN_HOSTS.get().unwrap_or(&UNNAMED)
    }

    /// Checks that a request has no `Origin`, or this server's own. Browsers send that header with
    /// every `POST`.
    ///
    /// # Errors
    /// The origin is foreign.
    pub fn check_origin(&self, headers: &HeaderMap) -> Result<(), BrowserRefusal> {
        let Some(origin) = headers.get(ORIGIN) else { return Ok(()) };
        let origin = Uri::try_from(origin.as_bytes()).unwrap_or_default();
        let (Some(scheme), Some(authority)) = (origin.scheme(), origin.authority()) else {
            return Err(BrowserRefusal::ForeignOrigin);
        };
        let is_same_origin = match headers.get(FETCH_SITE) {
            Some(site) => site == "same-origin",
            None => headers.get(HOST).is_some_and(|host| host == authority.as_str()),
        };
        // A rebound name would fail the browser's check of the certificate.
        let may_be_rebound = *scheme != Scheme::HTTPS && !self.contains(authority.host());
        if is_same_origin && !may_be_rebound { Ok(()) } else { Err(BrowserRefusal::ForeignOrigin) }
    }

    /// Like [`Self::check_origin`], but also refuses the `GET` of a link or an image on another
    /// site, which has no `Origin`.
    pub(crate) fn check_site(&self, headers: &HeaderMap) -> Result<(), BrowserRefusal> {
        // With `none`, the user has entered the address.
        if headers.get(FETCH_SITE).is_some_and(|site| site != "same-origin" && site != "none") {
            return Err(BrowserRefusal::ForeignOrigin);
        }
        self.check_origin(headers)
    }

    /// Checks that a request is addressed to one of these hosts, or, unlike a browser's, to none.
    pub(crate) fn check_host(&self, headers: &HeaderMap) -> Result<(), BrowserRefusal> {
        let Some(host) = headers.get(HOST) else { return Ok(()) };
        let is_own = Authority::try_from(host.as_bytes()).is_ok_and(|it| self.contains(it.host()));
        if is_own { Ok(()) } else { Err(BrowserRefusal::UnknownHost) }
    }

    fn contains(&self, host: &str) -> bool {
        let host = normalize(host);
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || host == "localhost"
            || host.ends_with(".localhost")
            || self.names.contains(&host)
    }
}

/// Returns a host name in lower case and without a final dot.
fn normalize(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}
