//! A TCP proxy that delays, loses and corrupts the traffic to one server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc, watch};

const CHUNK_BYTES: usize = 16 << 10;

/// A handle to a proxy on a loopback port. The proxy runs until its Tokio runtime ends.
#[derive(Clone)]
pub struct Proxy {
    address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// True while no data may pass.
    is_stalled: watch::Sender<bool>,
    /// Closes the connections whose responses are being lost.
    healed: watch::Sender<()>,
    /// Closes all connections.
    closed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    target: String,
    filter: Option<fn(SocketAddr, SocketAddr) -> bool>,
    rate: Option<u64>,
    is_tunnel: bool,
    is_frozen: bool,
    marker: Option<Vec<u8>>,
    cut_after: Option<u64>,
    flip_after: Option<u64>,
    stall_after: Option<u64>,
    cuts: usize,
    flips: usize,
    forwarded_bytes: usize,
}

impl Proxy {
    /// Starts to forward connections to `target`.
    ///
    /// # Panics
    /// Outside a Tokio runtime, or if no port is free.
    pub fn start(target: String) -> Proxy {
        let listen = || {
            let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
            listener.set_nonblocking(true)?;
            io::Result::Ok((listener.local_addr()?, TcpListener::from_std(listener)?))
        };
        let (address, listener) = listen().expect("the proxy cannot listen");
        let state = Mutex::new(State { target, ..State::default() });
        let proxy = Proxy { address, shared: Arc::new(Shared { state, ..Shared::default() }) };
        let accepting = proxy.clone();
        tokio::spawn(async move {
            while let Ok((caller, from)) = listener.accept().await {
                tokio::spawn(accepting.clone().forward(caller, from));
            }
        });
        proxy
    }

    /// Returns the `HOST:PORT` on which the proxy listens.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Sends new connections to `target`.
    pub fn set_target(&self, target: String) {
        self.shared.state.lock().target = target;
    }

    /// Applies faults and counters only to the new connections that `filter` accepts. It receives
    /// the addresses of the caller and of the proxy.
    pub fn restrict_to(&self, filter: fn(SocketAddr, SocketAddr) -> bool) {
        self.shared.state.lock().filter = Some(filter);
    }

    /// Limits each direction of each connection to `rate` bytes per second.
    pub fn limit_rate(&self, rate: u64) {
        self.shared.state.lock().rate = Some(rate);
    }

    /// Makes new connections buffer without bound, as a tunnel does, instead of slowing the sender.
    pub fn buffer_without_bound(&self) {
        self.shared.state.lock().is_tunnel = true;
    }

    /// Discards all further data and closes no connection, which leaves them half-open.
    pub fn freeze(&self) {
        self.shared.state.lock().is_frozen = true;
    }

    /// Holds back all data while `is_stalled` is true, like a link that drops packets.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.shared.is_stalled.send_replace(is_stalled);
    }

    /// Holds back all data once a connection has carried `bytes` to the server.
    pub fn stall_after(&self, bytes: u64) {
        self.shared.state.lock().stall_after = Some(bytes);
    }

    /// Closes all connections, which loses the data held back, and ends [`Proxy::stall_after`].
    pub fn reset(&self) {
        self.shared.state.lock().stall_after = None;
        self.shared.closed.send_replace(());
        self.set_stalled(false);
    }

    /// Discards all responses on a connection once a request on it has contained `marker`.
    pub fn lose_responses_to(&self, marker: &[u8]) {
        self.shared.state.lock().marker = Some(marker.to_vec());
    }

    /// Ends [`Proxy::lose_responses_to`], and closes the connections that it has affected.
    pub fn heal(&self) {
        self.shared.state.lock().marker = None;
        self.shared.healed.send_replace(());
    }

    /// Cuts the next connection that has carried `bytes` to the server, once.
    pub fn cut_after(&self, bytes: u64) {
        self.shared.state.lock().cut_after = Some(bytes);
    }

    /// Flips one bit in the next connection that has carried `bytes` to the server, once.
    pub fn flip_after(&self, bytes: u64) {
        self.shared.state.lock().flip_after = Some(bytes);
    }

    /// Returns the numbers of cut connections and flipped bits.
    pub fn fault_counts(&self) -> (usize, usize) {
        let state = self.shared.state.lock();
        (state.cuts, state.flips)
    }

    /// Returns the number of bytes forwarded so far, in both directions.
    pub fn forwarded_bytes(&self) -> usize {
        self.shared.state.lock().forwarded_bytes
    }

    async fn forward(self, mut caller: TcpStream, from: SocketAddr) -> io::Result<()> {
        let (target, filter) = {
            let state = self.shared.state.lock();
            (state.target.clone(), state.filter)
        };
        let is_affected = filter.is_none_or(|accepts| accepts(from, self.address));
        let shared = if is_affected { self.shared } else { Arc::default() };
        let mut server = TcpStream::connect(target).await?;
        caller.set_nodelay(true).and(server.set_nodelay(true))?;
        let mut healed = shared.healed.subscribe();
        let mut closed = shared.closed.subscribe();
        let ((from_caller, to_caller), (from_server, to_server)) = (caller.split(), server.split());
        let (is_muted, mut sent) = (AtomicBool::new(false), 0);
        let requests = shared.pump(from_caller, to_server, |data| {
            sent += data.len() as u64;
            let mut state = shared.state.lock();
            if state.marker.as_ref().is_some_and(|it| data.windows(it.len()).any(|at| at == it)) {
                is_muted.store(true, Ordering::Relaxed);
            }
            if state.stall_after.is_some_and(|limit| sent >= limit) {
                shared.is_stalled.send_replace(true);
            }
            state.damage(data, sent)
        });
        let responses = shared.pump(from_server, to_caller, |_| {
            if is_muted.load(Ordering::Relaxed) { Action::Discard } else { Action::Forward }
        });
        let reset =
            async { while healed.changed().await.is_ok() && !is_muted.load(Ordering::Relaxed) {} };
        tokio::select! {
            biased;
            _ = closed.changed() => Ok(()),
            ended = async { tokio::try_join!(requests, responses) } => ended.map(drop),
            () = reset => Ok(()),
        }
    }
}

/// What happens to a chunk of data.
enum Action {
    Forward,
    Discard,
    /// Close the connection in both directions.
    Cut,
}

impl State {
    /// Applies a pending cut or flip to `data`, which ends at offset `sent` of its connection.
    fn damage(&mut self, data: &mut [u8], sent: u64) -> Action {
        if self.cut_after.take_if(|limit| sent >= *limit).is_some() {
            self.cuts += 1;
            return Action::Cut;
        }
        if self.flip_after.take_if(|limit| sent >= *limit).is_some() {
            self.flips += 1;
            data[data.len() / 2] ^= 0x10;
        }
        Action::Forward
    }
}

impl Shared {
    /// Copies one direction of a connection until it ends. Fails only if `inspect` cuts it.
    async fn pump(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        mut inspect: impl FnMut(&mut [u8]) -> Action,
    ) -> io::Result<()> {
        let capacity = if self.state.lock().is_tunnel { Semaphore::MAX_PERMITS } else { 1 };
        let (queue, mut queued) = mpsc::channel(capacity);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(count @ 1..) = from.read(&mut buffer).await {
                let data = &mut buffer[..count];
                let is_frozen = self.state.lock().is_frozen;
                let action = if is_frozen { Action::Discard } else { inspect(data) };
                match action {
                    Action::Forward if queue.send(data.to_vec()).await.is_err() => break,
                    Action::Forward | Action::Discard => {}
                    Action::Cut => return Err(io::ErrorKind::ConnectionAborted.into()),
                }
            }
            if self.state.lock().is_frozen {
                std::future::pending::<()>().await;
            }
            Ok(())
        };
        let write = async move {
            let mut is_stalled = self.is_stalled.subscribe();
            while let Some(data) = queued.recv().await {
                drop(is_stalled.wait_for(|is_stalled| !is_stalled).await);
                self.state.lock().forwarded_bytes += data.len();
                if to.write_all(&data).await.is_err() {
                    break;
                }
                let rate = self.state.lock().rate;
                if let Some(rate) = rate {
                    let seconds = data.len() as f64 / rate as f64;
                    tokio::time::sleep(Duration::from_secs_f64(seconds)).await;
                }
            }
            // The receiver may have closed the connection already.
            let _ = to.shutdown().await;
            Ok(())
        };
        tokio::try_join!(read, write).map(drop)
    }
}
