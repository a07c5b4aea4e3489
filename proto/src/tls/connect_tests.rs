//! Name resolution, multiple addresses and keepalive, on loopback.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;

use super::keepalive::{DialedStream, LinkActivity, MonitoredStream};
use super::resolve::{NameResolver, error_text};
use super::tcp;

const TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test]
async fn a_slow_lookup_serves_later_attempts() {
    static RESPONSES: AtomicU8 = AtomicU8::new(0);
    static LOOKUPS: AtomicU8 = AtomicU8::new(0);
    // Lookup number n blocks until n responses are allowed, and returns 127.0.0.n.
    let resolver = NameResolver::new(|_| {
        let number = LOOKUPS.fetch_add(1, Ordering::SeqCst) + 1;
        while RESPONSES.load(Ordering::SeqCst) < number {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(vec![IpAddr::from([127, 0, 0, number])])
    });
    let resolve = || resolver.resolve("db", 7);
    let at = |number| vec![SocketAddr::from(([127, 0, 0, number], 7))];
    for _ in 0..3 {
        assert!(timeout(Duration::from_millis(10), resolve()).await.is_err());
    }
    RESPONSES.store(1, Ordering::SeqCst);
    // The second lookup hangs, so the result of the first is used.
    for _ in 0..2 {
        assert_eq!(timeout(TIMEOUT, resolve()).await.unwrap().unwrap(), at(1));
    }
    assert!(LOOKUPS.load(Ordering::SeqCst) <= 2, "attempts must share a lookup");
    RESPONSES.store(2, Ordering::SeqCst);
    let updated = async { while resolve().await.unwrap() != at(2) {} };
    timeout(TIMEOUT, updated).await.expect("timed out waiting for the new address");
}

#[tokio::test]
async fn ip_addresses_need_no_lookup_and_errors_name_the_host() {
    let resolver = NameResolver::new(|_| Err(io::Error::other("unknown name")));
    for host in ["127.0.0.1", "[::1]", "[fe80::1%2]"] {
        let address: SocketAddr = format!("{host}:7").parse().unwrap();
        assert_eq!(resolver.resolve(host, 7).await.unwrap(), [address]);
    }
    let error = resolver.resolve("db", 7).await.unwrap_err();
    assert_eq!(error.to_string(), "cannot resolve db: unknown name");
}

#[tokio::test]
async fn addresses_outlast_a_name_server_outage_but_not_the_name() {
    static LOOKUPS: AtomicU8 = AtomicU8::new(0);
    let resolver = NameResolver::new(|_| match LOOKUPS.fetch_add(1, Ordering::SeqCst) {
        0 => Ok(vec![Ipv4Addr::LOCALHOST.into()]),
        1..4 => Err(io::Error::other(error_text(libc::EAI_AGAIN))),
        _ => Err(io::Error::other(error_text(libc::EAI_NONAME))),
    });
    while resolver.resolve("db", 7).await.is_ok() {
        assert!(LOOKUPS.load(Ordering::SeqCst) < 100, "an unknown name keeps its addresses");
    }
    assert!(LOOKUPS.load(Ordering::SeqCst) > 4);
}

fn bound_socket() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

#[tokio::test]
async fn an_address_that_drops_packets_does_not_hide_the_others() {
    // A listener with a full accept queue drops connection requests.
    let (socket, dropping) = bound_socket();
    let (_full, mut queued) = (socket.listen(1).unwrap(), Vec::new());
    while let Ok(stream) = timeout(Duration::from_millis(200), TcpStream::connect(dropping)).await {
        queued.push(stream.unwrap());
    }
    let (_not_listening, refusing) = bound_socket();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = [dropping, refusing, listener.local_addr().unwrap()];
    let connecting = tcp::connect(&addresses, Duration::from_secs(1));
    let stream = timeout(TIMEOUT, connecting).await.unwrap().unwrap();
    assert_eq!(stream.peer_addr().unwrap(), addresses[2]);
    let error = tcp::connect(&[refusing], TIMEOUT).await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_connection_that_accepts_no_data_is_closed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    tcp::set_user_timeout(&stream, Duration::from_millis(300)).unwrap();
    let writing = async { while stream.write_all(&[0; 4096]).await.is_ok() {} };
    timeout(TIMEOUT, writing).await.expect("timed out waiting for a write to fail");
}

/// Sends `bytes` to a silent peer and waits for the keepalive timeout. The peer responds to the
/// first `responses` probes. Returns the number of probes.
async fn probes_until_timeout(bytes: usize, responses: u8) -> u8 {
    let (near, _far) = tokio::io::duplex(bytes + 1);
    let probes = Arc::new(AtomicU8::new(0));
    let counter = Arc::clone(&probes);
    let redial = move || {
        let responds = counter.fetch_add(1, Ordering::SeqCst) < responses;
        let response: &[u8] = if responds { b"settings" } else { b"" };
        let stream = tokio::io::join(response, tokio::io::sink());
        std::future::ready(io::Result::Ok(Box::new(stream) as Box<dyn DialedStream>))
    };
    let silence = Duration::from_millis(40);
    let mut stream = MonitoredStream::new(Box::new(near), Arc::default(), silence, redial);
    stream.write_all(&vec![0; bytes]).await.unwrap();
    let error = timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    probes.load(Ordering::SeqCst)
}

#[tokio::test]
async fn silence_is_tolerated_only_during_an_upload_to_a_live_peer() {
    assert_eq!(probes_until_timeout(100, u8::MAX).await, 0, "nothing is in transit");
    assert_eq!(probes_until_timeout(4 << 20, 3).await, 4, "the peer dies during the upload");
    let probes = probes_until_timeout(64 << 10, u8::MAX).await;
    assert!(
        (1..10).contains(&probes),
        "probes must stop once even a slow upload would be done: {probes}"
    );
}

#[tokio::test]
async fn an_on_demand_connection_times_out_only_after_a_probe() {
    let (near, _far) = tokio::io::duplex(1);
    let (activity, silence) = (Arc::new(LinkActivity::on_demand()), Duration::from_millis(10));
    let redial = || std::future::ready(Err::<Box<dyn DialedStream>, _>(()));
    let mut stream = MonitoredStream::new(Box::new(near), Arc::clone(&activity), silence, redial);
    assert!(timeout(20 * silence, stream.read_u8()).await.is_err());
    activity.expect_response();
    let error = timeout(TIMEOUT, stream.read_u8()).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);
}
