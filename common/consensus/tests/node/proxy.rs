//! A TCP proxy in front of a node. The proxy can cut connections, flip bits and limit the rate.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[derive(Default)]
struct ProxyState {
    target: String,
    /// Cut the next connection that has carried this many bytes.
    cut_after: Option<u64>,
    /// Corrupt the next connection that has carried this many bytes.
    flip_after: Option<u64>,
    /// Bytes per second that each connection carries to the node.
    rate: Option<u64>,
    cuts: usize,
    flips: usize,
}

/// A fault-injecting proxy on a loopback port.
pub(crate) struct Proxy {
    address: String,
    state: Arc<Mutex<ProxyState>>,
    accept_task: tokio::task::JoinHandle<()>,
}

impl Proxy {
    pub(crate) async fn start(target: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let state = Arc::new(Mutex::new(ProxyState { target, ..ProxyState::default() }));
        let shared = Arc::clone(&state);
        let accept_task = tokio::spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(forward(caller, Arc::clone(&shared)));
            }
        });
        Self { address, state, accept_task }
    }

    pub(crate) fn address(&self) -> String {
        self.address.clone()
    }

    /// Sets the node's new address after a restart.
    pub(crate) fn set_target(&self, target: String) {
        self.state.lock().target = target;
    }

    /// Cuts the next connection that has carried `bytes` to the node, once.
    pub(crate) fn cut_after(&self, bytes: u64) {
        self.state.lock().cut_after = Some(bytes);
    }

    /// Flips one bit in the next connection that has carried `bytes` to the node, once.
    pub(crate) fn flip_after(&self, bytes: u64) {
        self.state.lock().flip_after = Some(bytes);
    }

    /// Limits each connection to `rate` bytes per second toward the node.
    pub(crate) fn limit_rate(&self, rate: u64) {
        self.state.lock().rate = Some(rate);
    }

    /// Returns the numbers of cut connections and flipped bits.
    pub(crate) fn fault_counts(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.cuts, state.flips)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

async fn forward(caller: TcpStream, state: Arc<Mutex<ProxyState>>) {
    let target = state.lock().target.clone();
    let Ok(node) = TcpStream::connect(target).await else { return };
    let (mut from_caller, mut to_caller) = caller.into_split();
    let (mut from_node, mut to_node) = node.into_split();
    let response_task = tokio::spawn(async move {
        let _ = tokio::io::copy(&mut from_node, &mut to_caller).await;
    });
    let mut buffer = vec![0; 16 * 1024];
    let mut forwarded_bytes = 0;
    while let Ok(read @ 1..) = from_caller.read(&mut buffer).await {
        forwarded_bytes += read as u64;
        {
            let mut state = state.lock();
            if state.cut_after.is_some_and(|limit| forwarded_bytes >= limit) {
                state.cut_after = None;
                state.cuts += 1;
                break;
            }
            if state.flip_after.is_some_and(|limit| forwarded_bytes >= limit) {
                state.flip_after = None;
                state.flips += 1;
                buffer[read / 2] ^= 0x10;
            }
        }
        if to_node.write_all(&buffer[..read]).await.is_err() {
            break;
        }
        let rate = state.lock().rate;
        if let Some(rate) = rate {
            tokio::time::sleep(Duration::from_secs_f64(read as f64 / rate as f64)).await;
        }
    }
    // Close both directions, so that both sides notice.
    response_task.abort();
}
