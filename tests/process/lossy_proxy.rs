//! Loses the responses to chosen requests.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// A TCP proxy that drops all responses on a connection once a request has contained `marker`.
#[derive(Default)]
pub(crate) struct LossyProxy {
    marker: Mutex<Option<Vec<u8>>>,
    /// Closes the connections whose responses are dropped.
    reset: watch::Sender<()>,
}

impl LossyProxy {
    pub(crate) async fn serve(self: Arc<Self>, listener: TcpListener, target: String) {
        while let Ok((near, _)) = listener.accept().await {
            tokio::spawn(Arc::clone(&self).forward(near, target.clone()));
        }
    }

    async fn forward(self: Arc<Self>, mut near: TcpStream, target: String) -> Option<()> {
        let mut far = TcpStream::connect(target).await.ok()?;
        near.set_nodelay(true).and(far.set_nodelay(true)).ok()?;
        let (mut up, mut down) = (vec![0; 1 << 16], vec![0; 1 << 16]);
        let (mut is_muted, mut reset) = (false, self.reset.subscribe());
        loop {
            tokio::select! {
                read = near.read(&mut up) => {
                    let data = &up[..read.ok().filter(|count| *count > 0)?];
                    let marker = self.marker.lock().clone();
                    is_muted |= marker.is_some_and(|it| data.windows(it.len()).any(|at| at == it));
                    far.write_all(data).await.ok()?;
                }
                read = far.read(&mut down) => {
                    let data = &down[..read.ok().filter(|count| *count > 0)?];
                    if !is_muted {
                        near.write_all(data).await.ok()?;
                    }
                }
                _ = reset.changed() => if is_muted {
                    return None;
                }
            }
        }
    }

    pub(crate) fn lose_responses_to(&self, marker: &[u8]) {
        *self.marker.lock() = Some(marker.to_vec());
    }

    pub(crate) fn heal(&self) {
        *self.marker.lock() = None;
        self.reset.send_replace(());
    }
}
