//! Tests connection limits, timeouts, and the connection slots that are reserved for peers.

use std::task::Poll;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::*;
use crate::listen::bind;

/// A timeout that no passing test reaches.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

fn listen(connections: usize, reserved: usize) -> (Incoming, SocketAddr) {
    let (listener, address) = bind("listen", "127.0.0.1:0").unwrap();
    let limits = ListenerLimits { connections, reserved, ..ListenerLimits::for_grpc(0) };
    (Incoming::new(listener, limits, &Arc::default()).unwrap(), address)
}

/// Returns both ends of a new connection.
async fn pair(incoming: &mut Incoming, address: SocketAddr) -> (TcpStream, Connection) {
    let (client, (server, _)) = tokio::join!(TcpStream::connect(address), incoming.next());
    (client.unwrap(), server)
}

#[tokio::test(start_paused = true)]
async fn accepting_pauses_when_the_system_has_no_descriptors_left() {
    let (mut acceptor, mut attempts) = (Acceptor::default(), 0);
    let failing_accept = std::future::poll_fn(|cx| {
        acceptor.poll(cx, |_| {
            attempts += 1;
            Poll::Ready(Err::<(), _>(io::Error::from(rustix::io::Errno::MFILE)))
        })
    });
    assert!(timeout(Duration::from_secs(1), failing_accept).await.is_err());
    assert!((5..=11).contains(&attempts), "tried {attempts} times in a second");
}

#[tokio::test]
async fn only_a_connection_without_a_preface_is_closed() {
    let (mut incoming, address) = listen(4, 0);
    let (_silent_client, mut silent) = pair(&mut incoming, address).await;
    let (mut active_client, mut active) = pair(&mut incoming, address).await;
    active_client.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
    let mut preface = [0; PREFACE_BYTES];
    active.read_exact(&mut preface).await.unwrap();

    tokio::time::pause();
    let mut byte = [0; 1];
    let read_result =
        timeout(PREFACE_TIMEOUT + PEER_HANDSHAKE_TIMEOUT, silent.read_exact(&mut byte))
            .await
            .unwrap();
    assert_eq!(read_result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    assert!(
        timeout(PREFACE_TIMEOUT * 10, active.read_exact(&mut byte)).await.is_err(),
        "a connection that sent the preface must stay open"
    );
}

#[tokio::test]
async fn a_split_preface_is_read_in_one_piece() {
    let (mut incoming, address) = listen(4, 0);
    let (mut client, mut server) = pair(&mut incoming, address).await;
    let (first, second) = PREFACE.split_at(18);
    let mut input = [0; 100];
    client.write_all(first).await.unwrap();
    tokio::time::pause();
    assert!(timeout(PREFACE_TIMEOUT / 2, server.read(&mut input)).await.is_err());
    tokio::time::resume();
    client.write_all(second).await.unwrap();
    let length = server.read(&mut input).await.unwrap();
    assert_eq!(&input[..length], PREFACE);
}

#[tokio::test]
async fn clients_cannot_lock_peers_out() {
    let (mut incoming, address) = listen(1, 1);
    let open = incoming.open();
    let (_client, _first) = pair(&mut incoming, address).await;

    // One connection beyond the limit may identify itself as a peer, and then no longer counts as a
    // client.
    let (_peer, mut peer) = pair(&mut incoming, address).await;
    let mut third = TcpStream::connect(address).await.unwrap();
    let closed = async {
        tokio::select! {
            _ = incoming.next() => panic!("accepted a connection beyond the limit"),
            read = third.read_u8() => read,
        }
    };
    assert!(timeout(TEST_TIMEOUT, closed).await.unwrap().is_err());
    peer.connect_info().mark_as_peer();
    tokio::time::pause();
    assert!(
        timeout(PEER_HANDSHAKE_TIMEOUT * 10, peer.read_u8()).await.is_err(),
        "a peer must stay connected"
    );
    drop(peer);
    tokio::time::resume();

    // A connection that does not identify itself as a peer is closed.
    let (_other, mut other) = pair(&mut incoming, address).await;
    assert_eq!(open.load(Ordering::Relaxed), 2);
    tokio::time::pause();
    let read_result = timeout(PEER_HANDSHAKE_TIMEOUT * 2, other.read_u8()).await.unwrap();
    assert_eq!(read_result.unwrap_err().kind(), io::ErrorKind::TimedOut);
    drop(other);
    assert_eq!(open.load(Ordering::Relaxed), 1);
}
