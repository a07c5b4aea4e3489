//! Traffic that queues up while a process is paused must not close the connection.
//!
//! The client writes HTTP/2 frames directly, because a library would merge or drop them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use prost::Message as _;
use quorate_proto::wire::pdpb::{RequestHeader, TsoRequest};
use quorate_test_support::{Cluster, ClusterShape, TestProcess};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns the frame that starts a call, with uncompressed headers.
fn call(stream: u32, path: &str) -> Vec<u8> {
    let grpc = ("content-type", "application/grpc");
    let mut block = Vec::new();
    for (name, value) in [(":method", "POST"), (":scheme", "http"), (":path", path), grpc] {
        block.extend([&[0, name.len() as u8], name.as_bytes()].concat());
        block.extend([&[value.len() as u8], value.as_bytes()].concat());
    }
    frame(HEADERS, END_HEADERS, stream, &block)
}

/// Returns the payload of the next frame of that kind and with those flags. Panics on GOAWAY.
fn receive(socket: &mut TcpStream, kind: u8, flags: u8) -> Vec<u8> {
    loop {
        let mut head = [0; 9];
        socket.read_exact(&mut head).unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        socket.read_exact(&mut payload).unwrap();
        assert_ne!(head[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if (head[3], head[4]) == (kind, flags) {
            return payload;
        }
    }
}

/// Connects, and returns the server's receive window for one stream.
fn connect(process: &TestProcess) -> (TcpStream, u32) {
    let mut socket = TcpStream::connect(&process.address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    socket.set_write_timeout(Some(Duration::from_secs(30))).unwrap();
    socket.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    socket.write_all(&frame(SETTINGS, 0, 0, &[])).unwrap();
    let settings = receive(&mut socket, SETTINGS, 0);
    let window = settings.chunks(6).find_map(|it| it.strip_prefix(&INITIAL_WINDOW_SIZE));
    socket.write_all(&frame(SETTINGS, ACK, 0, &[])).unwrap();
    ping(&mut socket);
    (socket, u32::from_be_bytes(window.unwrap().try_into().unwrap()))
}

fn ping(socket: &mut TcpStream) {
    socket.write_all(&frame(PING, 0, 0, &[0; 8])).unwrap();
    receive(socket, PING, ACK);
}

fn assert_survives(process: &TestProcess, burst: &[u8]) {
    if !cfg!(target_os = "linux") {
        return crate::skip("the burst needs Linux's socket buffers");
    }
    let (mut socket, _) = connect(process);
    process.pause();
    let written = socket.write_all(burst);
    process.resume();
    written.unwrap();
    ping(&mut socket);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_do_not_close_the_connection() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let cancelled = |stream| {
        let cancel = frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes());
        [call(stream, "/grpc.health.v1.Health/Check"), cancel].concat()
    };
    let burst: Vec<u8> = (1..4_000).step_by(2).flat_map(cancelled).collect();
    assert_survives(&cluster.placements[0], &burst);
    assert_survives(&cluster.stores[0], &burst);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_requests_do_not_close_the_connection() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let pipelined = |path, message: &[u8]| {
        let framed = [&[0, 0, 0, 0, message.len() as u8], message].concat();
        [call(1, path), frame(DATA, 0, 1, &framed).repeat(30_000)].concat()
    };
    let header = Some(RequestHeader { cluster_id: cluster.client().await.cluster_id() });
    let timestamp = TsoRequest { header, count: 1, is_block: false }.encode_to_vec();
    assert_survives(&cluster.placements[0], &pipelined("/pdpb.PD/Tso", &timestamp));
    assert_survives(&cluster.stores[0], &pipelined("/tikvpb.Tikv/BatchCommands", &[]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_accept_the_largest_value_in_one_round_trip() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    for process in [&cluster.placements[0], &cluster.stores[0]] {
        let window = connect(process).1 as usize;
        assert!(window >= quorate_proto::limits::MAX_VALUE_BYTES, "{}: {window}", process.name);
    }
}
