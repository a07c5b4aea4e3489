//! The connection that a client shares with those derived from it.
//!
//! It is opened on first use, and again in each forked process. Its mutex is locked only with the
//! GIL, so a fork never inherits it locked.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use pyo3::prelude::*;
use quorate_client::{self as sdk, ClientOptions, Dialer, TlsFiles};
use tokio::sync::{OnceCell, oneshot};
use tokio::time::timeout;

use crate::failure::Failure;
use crate::runtime::{Owned, Runtime, lock};
use crate::source::{Effect, Reply, Source};
use crate::value::Value;

/// The longest time for which closing waits for rollbacks.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that the SDK has after a deadline to report why it cannot connect.
const REPORT_MARGIN: Duration = Duration::from_millis(250);

/// The arguments of `connect`.
pub(crate) struct Settings {
    pub(crate) placement: Vec<String>,
    pub(crate) timeout: Duration,
    pub(crate) tls: Option<TlsFiles>,
}

impl Settings {
    /// Returns a clone of `client` whose calls may take `limit`.
    fn limit(&self, client: &sdk::Client, limit: Duration) -> sdk::Client {
        if limit == self.timeout { client.clone() } else { client.with_deadline(limit) }
    }
}

pub(crate) struct Connection {
    pub(crate) settings: Arc<Settings>,
    state: Mutex<State>,
}

struct State {
    is_closed: bool,
    /// The SDK's client of the last process that has used this connection.
    client: Option<Owned<ClientSlot>>,
}

type ClientSlot = Arc<OnceCell<sdk::Client>>;
pub(crate) type Connecting = BoxFuture<'static, Result<sdk::Client, Failure>>;

impl Connection {
    pub(crate) fn new(settings: Settings) -> Self {
        let state = Mutex::new(State { is_closed: false, client: None });
        Self { settings: Arc::new(settings), state }
    }

    /// Returns this process's runtime, and starts it if necessary.
    pub(crate) fn runtime(&self) -> PyResult<Arc<Runtime>> {
        Ok(self.current()?.1)
    }

    /// Returns the future of a client whose calls, and whose connecting, may take `limit`.
    pub(crate) fn client(&self, limit: Duration) -> PyResult<(Connecting, Arc<Runtime>)> {
        let (slot, runtime) = self.current()?;
        if let Some(client) = slot.get() {
            return Ok((ready(Ok(self.settings.limit(client, limit))).boxed(), runtime));
        }
        // Other calls wait for the slot, so a stream that is not polled must not fill it.
        let (sender, client) = oneshot::channel();
        let connect = connect_within(Arc::clone(&self.settings), slot, limit);
        runtime.spawn(connect.map(|client| drop(sender.send(client))));
        Ok((client.map(|it| it.unwrap_or_else(|_| Err(Failure::closed()))).boxed(), runtime))
    }

    /// Returns a function whose futures are like that of [`Self::client`], but must run in a task.
    pub(crate) fn connector(
        &self,
        limit: Duration,
    ) -> PyResult<(impl Fn() -> Connecting + Send + Sync + use<>, Arc<Runtime>)> {
        let ((slot, runtime), settings) = (self.current()?, Arc::clone(&self.settings));
        Ok((
            move || connect_within(Arc::clone(&settings), Arc::clone(&slot), limit).boxed(),
            runtime,
        ))
    }

    /// Cancels all calls. Returns a source that is ready when their rollbacks have ended, unless
    /// this process has not connected. [`Self::close`] must follow.
    pub(crate) fn begin_close(&self) -> Option<Source> {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let (slot, runtime) = state.client.as_ref()?.get().ok()?;
        let (slot, cancelled) = (Arc::clone(slot), runtime.cancel_calls());
        let cleanups = async move {
            cancelled.await;
            if let Some(client) = slot.get() {
                client.finish_cleanups().await;
            }
        };
        let (sender, result) = oneshot::channel();
        runtime.handle.spawn(async move {
            let _ = timeout(CLEANUP_TIMEOUT, cleanups).await;
            drop(sender.send(Ok(Value::None)));
        });
        Some(Source::new(Box::new(Reply { result, effect: Effect::Read, task: None }), runtime))
    }

    /// Stops this process's runtime.
    pub(crate) fn close(&self) {
        if let Some(Ok((_, runtime))) = lock(&self.state).client.as_ref().map(Owned::get) {
            runtime.close();
        }
    }

    fn current(&self) -> PyResult<(ClientSlot, Arc<Runtime>)> {
        let mut state = lock(&self.state);
        if state.is_closed {
            drop(state);
            return Err(Failure::closed().into());
        }
        if let Some(Ok(parts)) = state.client.as_ref().map(Owned::get) {
            return Ok(parts.clone());
        }
        let (slot, runtime) = (ClientSlot::default(), Runtime::start()?);
        state.client = Some(Owned::new(Arc::clone(&slot), &runtime));
        Ok((slot, runtime))
    }
}

/// Fills `slot`, or waits for the call that is doing so.
async fn connect_within(
    settings: Arc<Settings>,
    slot: ClientSlot,
    limit: Duration,
) -> Result<sdk::Client, Failure> {
    let attempts = async {
        loop {
            match slot.get_or_try_init(|| connect(&settings)).await {
                Err(error) if error.is_retryable() && limit > settings.timeout => {}
                result => return result.map(|client| settings.limit(client, limit)),
            }
        }
    };
    let result = timeout(limit.saturating_add(REPORT_MARGIN), attempts).await;
    Ok(result.unwrap_or_else(|_| {
        let what = format!("placement at {}", settings.placement.join(", "));
        Err(sdk::Error::Unavailable { what, last: format!("no connection within {limit:?}") })
    })?)
}

async fn connect(settings: &Settings) -> sdk::Result<sdk::Client> {
    let dialer = settings.tls.clone().map(Dialer::tls).transpose();
    let dialer = dialer.map_err(|error| sdk::Error::InvalidArgument(error.to_string()))?;
    let options = ClientOptions { deadline: settings.timeout, ..Default::default() };
    let client =
        sdk::Client::connect_with(dialer.unwrap_or_default(), &settings.placement, options);
    // A script often exits right after a commit, and must leave no locks behind.
    Ok(client.await?.awaiting_lock_release())
}
