//! Tests how connections are spread over groups of threads, and how the groups stop.

use std::collections::HashMap;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::*;
use crate::listen::{ListenerLimits, bind};

fn listen() -> (Incoming, SocketAddr) {
    let (listener, address) = bind("listen", "127.0.0.1:0").unwrap();
    (Incoming::new(listener, ListenerLimits::for_grpc(100), &Arc::default()).unwrap(), address)
}

/// Answers the first byte of each connection with the id of the runtime.
async fn name_the_runtime(mut connections: GroupConnections) -> io::Result<()> {
    while let Some(connection) = connections.next().await {
        let mut connection = connection?;
        connection.write_all(b">").await?;
        connection.read_u8().await?;
        connection.write_all(Handle::current().id().to_string().as_bytes()).await?;
    }
    Ok(())
}

/// Sends a byte on a blocking socket, and returns the response.
fn ask(client: TcpStream) -> String {
    let mut client = client.into_std().unwrap();
    client.set_nonblocking(false).unwrap();
    client.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    io::Write::write_all(&mut client, &[0]).unwrap();
    io::read_to_string(client).unwrap()
}

#[tokio::test]
async fn each_group_gets_the_same_number_of_connections() {
    let (groups, (incoming, address)) = (ThreadGroups::start("test", 3).unwrap(), listen());
    let clients = async {
        let mut served = HashMap::<String, u32>::new();
        for _ in 0..12 {
            let (mut client, mut name) =
                (TcpStream::connect(address).await.unwrap(), String::new());
            client.write_u8(0).await.unwrap();
            client.read_to_string(&mut name).await.unwrap();
            *served.entry(name).or_default() += 1;
        }
        served
    };
    tokio::select! {
        ended = groups.serve(incoming, name_the_runtime) => panic!("{ended:?}"),
        served = clients => assert_eq!(served.into_values().collect::<Vec<_>>(), [4, 4, 4]),
    }
}

#[tokio::test]
async fn a_group_polls_its_own_sockets() {
    let (groups, (incoming, address)) = (ThreadGroups::start("test", 2).unwrap(), listen());
    let client = async {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.read_u8().await.unwrap();
        // Nothing below yields, so the caller's runtime polls no socket.
        ask(client)
    };
    tokio::select! {
        ended = groups.serve(incoming, name_the_runtime) => panic!("{ended:?}"),
        name = client => assert_eq!(name, groups.runtimes[0].handle().id().to_string()),
    }
}

#[tokio::test]
async fn a_small_machine_serves_on_the_callers_runtime() {
    let (groups, (incoming, address)) = (ThreadGroups::start("test", 1).unwrap(), listen());
    let server = async |mut connections: GroupConnections| {
        connections.next().await;
        Err::<(), _>(Handle::current().id())
    };
    let _client = TcpStream::connect(address).await.unwrap();
    assert_eq!(groups.serve(incoming, server).await, Err(Handle::current().id()));
}

#[tokio::test]
async fn one_failure_ends_all_servers_and_a_drop_ends_their_tasks() {
    let (groups, held) = (ThreadGroups::start("test", 3).unwrap(), Arc::new(()));
    let started = Arc::new(tokio::sync::Barrier::new(3));
    let server = |_| {
        let (started, held) = (Arc::clone(&started), Arc::clone(&held));
        async move {
            tokio::spawn(async move {
                let _held = held;
                pending::<()>().await;
            });
            if started.wait().await.is_leader() { Err("failed") } else { pending().await }
        }
    };
    assert_eq!(groups.serve(listen().0, server).await, Err("failed"));
    assert_eq!(Arc::strong_count(&held), 4);
    drop(groups);
    assert_eq!(Arc::strong_count(&held), 1);
}

#[tokio::test]
async fn connections_are_refused_while_the_servers_drain() {
    let (groups, (incoming, address)) = (ThreadGroups::start("test", 2).unwrap(), listen());
    let server = |_dropped| pending::<io::Result<()>>();
    let mut serving = std::pin::pin!(groups.serve(incoming, server));
    assert!(futures::poll!(&mut serving).is_pending());
    let refusal = TcpStream::connect(address).await.unwrap_err();
    assert_eq!(refusal.kind(), io::ErrorKind::ConnectionRefused);
}
