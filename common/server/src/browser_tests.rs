//! Tests which requests count as those of another site.

use axum::http::HeaderValue;

use super::*;

fn hosts() -> OwnHosts {
    let mut hosts = OwnHosts::default();
    hosts.add("Proxy.example:80").unwrap();
    hosts
}

/// Returns those of the three headers that are not empty.
fn headers(host: &'static str, origin: &'static str, site: &'static str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for (name, value) in [("host", host), ("origin", origin), (FETCH_SITE, site)] {
        if !value.is_empty() {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
    headers
}

#[test]
fn only_an_origin_that_no_other_site_can_have_is_accepted() {
    for (host, origin, site, is_accepted) in [
        ("any.example", "", "", true),
        ("127.0.0.1:1", "http://127.0.0.1:1", "", true),
        ("[::1]:1", "http://[::1]:1", "same-origin", true),
        ("proxy.example:8", "http://proxy.example:8", "", true),
        ("127.0.0.1:1", "https://tls-proxy.example", "same-origin", true),
        ("127.0.0.1:1", "https://other.example", "", false),
        ("127.0.0.1:1", "null", "", false),
        ("127.0.0.1:1", "127.0.0.1:1", "", false),
        ("127.0.0.1:1", "http://127.0.0.1:2", "", false),
        ("localhost:1", "http://localhost:2", "same-site", false),
        ("db.example", "https://db.example", "cross-site", false),
        ("rebound.example:1", "http://rebound.example:1", "", false),
        ("rebound.example:1", "http://rebound.example:1", "same-origin", false),
    ] {
        let result = hosts().check_origin(&headers(host, origin, site));
        assert_eq!(result.is_ok(), is_accepted, "{host} {origin} {site}");
    }
}

#[test]
fn a_get_from_another_site_is_recognized_without_an_origin() {
    let check = |site| hosts().check_site(&headers("localhost", "", site)).is_ok();
    assert_eq!(["", "none", "same-origin"].map(check), [true; 3]);
    assert_eq!(["same-site", "cross-site"].map(check), [false; 2]);
}

#[test]
fn a_host_is_known_on_any_port_but_not_as_part_of_a_name() {
    let is_known = |host| hosts().check_host(&headers(host, "", "")).is_ok();
    for host in ["", "LOCALHOST.:9", "a.localhost", "10.0.0.1:9", "[::1]", "proxy.example.:9"] {
        assert!(is_known(host), "{host}");
    }
    for host in ["localhost.example", "notlocalhost", "127.0.0.1.example", "a.proxy.example", "a b"]
    {
        assert!(!is_known(host), "{host}");
    }
}

#[test]
fn a_url_or_a_pattern_is_no_host_name() {
    for text in ["https://proxy.example", "proxy.example/console", "*.example", "a@b", ""] {
        assert!(OwnHosts::default().add(text).is_err(), "{text}");
    }
}
