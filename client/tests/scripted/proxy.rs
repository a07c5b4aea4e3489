//! A TCP proxy that can stop forwarding without closing its sockets, to simulate a half-open
//! connection. It can also limit the rate, buffering the excess without bound as a tunnel does.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::mpsc,
};

/// Forwards to one address until it is frozen.
pub(crate) struct Proxy {
    pub(crate) address: String,
    frozen: Arc<AtomicBool>,
}

impl Proxy {
    pub(crate) async fn start(target: String) -> Self {
        Self::with_rate(target, None).await
    }

    /// Forwards at most `rate` bytes per second in each direction of each connection.
    pub(crate) async fn with_rate(target: String, rate: Option<u64>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let frozen = Arc::new(AtomicBool::new(false));
        let frozen_flag = Arc::clone(&frozen);
        tokio::spawn(async move {
            while let Ok((inbound, _)) = listener.accept().await {
                let outbound = TcpStream::connect(&target).await.unwrap();
                let (from_client, to_client) = inbound.into_split();
                let (from_server, to_server) = outbound.into_split();
                tokio::spawn(pump(from_client, to_server, Arc::clone(&frozen_flag), rate));
                tokio::spawn(pump(from_server, to_client, Arc::clone(&frozen_flag), rate));
            }
        });
        Self { address, frozen }
    }

    /// Starts dropping all bytes without closing any connection.
    pub(crate) fn freeze(&self) {
        self.frozen.store(true, Ordering::SeqCst);
    }
}

async fn pump(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    frozen_flag: Arc<AtomicBool>,
    rate: Option<u64>,
) {
    let (queue, mut queued) = mpsc::unbounded_channel::<Vec<u8>>();
    tokio::spawn(async move {
        while let Some(bytes) = queued.recv().await
            && to.write_all(&bytes).await.is_ok()
        {
            if let Some(rate) = rate {
                tokio::time::sleep(Duration::from_secs_f64(bytes.len() as f64 / rate as f64)).await;
            }
        }
    });
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(count) = from.read(&mut buffer).await {
        if frozen_flag.load(Ordering::SeqCst) {
            // Keep both ends open and discard the data.
            if count == 0 {
                std::future::pending::<()>().await;
            }
            continue;
        }
        if count == 0 || queue.send(buffer[..count].to_vec()).is_err() {
            return;
        }
    }
}
