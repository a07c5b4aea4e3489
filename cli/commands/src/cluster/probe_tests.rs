//! Tests of fetching a status page from a server with a fixed response.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;

use quorate_proto::tls::TlsFiles;

use super::*;

/// Fetches `/ready` from a server that sends `response`. Also returns the start of the request.
fn exchange(dialer: &Dialer, response: &'static str) -> (io::Result<StatusPage>, Vec<u8>) {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap().to_string();
    let (sender, requests) = crossbeam_channel::bounded(1);
    thread::spawn(move || {
        let (mut client, _) = server.accept().unwrap();
        let mut request = [0; 1024];
        let size = client.read(&mut request).unwrap();
        let _ = sender.send(request[..size].to_vec());
        client.write_all(response.as_bytes()).unwrap();
        // Keep the connection open until the client closes it.
        let _ = io::copy(&mut client, &mut io::sink());
    });
    (fetch_page(dialer, &address, "/ready"), requests.try_recv().unwrap_or_default())
}

#[tokio::test]
async fn reads_the_status_and_the_text_inside_a_runtime() {
    let response = "HTTP/1.1 503 Busy\r\nContent-Length: 7\r\n\r\nnot yet";
    let (page, request) = exchange(&Dialer::default(), response);
    assert_eq!(page.unwrap(), StatusPage { status: 503, body: "not yet".to_owned() });
    assert!(request.starts_with(b"GET /ready HTTP/1.1\r\n"));
}

#[test]
fn a_proxy_and_missing_ca_certificates_have_no_effect() {
    let silent_proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let empty = tempfile::tempdir().unwrap();
    // Only a child process can safely get another environment.
    let output = Command::new(std::env::current_exe().unwrap())
        .arg("reads_the_status_and_the_text_inside_a_runtime")
        .env("HTTP_PROXY", format!("http://{}", silent_proxy.local_addr().unwrap()))
        .env_remove("NO_PROXY")
        .env_remove("no_proxy")
        .env("SSL_CERT_DIR", empty.path())
        .env_remove("SSL_CERT_FILE")
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(" 1 passed"), "{printed}");
}

#[test]
fn a_redirect_is_not_followed() {
    let response = "HTTP/1.1 302 Found\r\nLocation: /other\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(exchange(&Dialer::default(), response).0.unwrap().status, 302);
}

#[test]
fn a_stalled_response_times_out() {
    for response in ["", "HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nnot"] {
        let error = exchange(&Dialer::default(), response).0.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "{error}");
    }
}

#[test]
fn a_non_http_response_is_rejected() {
    for response in ["SSH-2.0\r\n", "HTTP/1.1 abc\r\n\r\n"] {
        assert!(exchange(&Dialer::default(), response).0.is_err());
    }
    assert!(fetch_page(&Dialer::default(), "nowhere", "/ready").is_err());
}

#[test]
fn a_plaintext_response_to_tls_is_invalid_data() {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, authority.pem()).unwrap();
    let dialer = Dialer::tls(TlsFiles::new(file.path())).unwrap();
    let error = exchange(&dialer, "HTTP/1.1 400 Bad Request\r\n\r\n").0.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
}
