//! A connection with the options of one client object.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use pyo3::prelude::*;
use quorate_client as sdk;

use crate::connection::{Connecting, Connection, Settings};
use crate::failure::Failure;
use crate::runtime::{Owned, Runtime};
use crate::source::{Effect, Source};
use crate::value::Value;

#[derive(Clone)]
pub(crate) struct View {
    pub(crate) connection: Arc<Connection>,
    pub(crate) timeout: Duration,
    /// A tracked commit belongs to one process, like a transaction.
    tracking: Option<Arc<Owned<Tracking>>>,
}

/// The result of the SDK's `track_commit`, which needs an open connection.
#[derive(Clone)]
struct Tracking {
    started: Arc<OnceLock<(sdk::Client, sdk::CommitTracker)>>,
    /// The tracker's time limit. The commit may have a shorter one.
    timeout: Duration,
}

impl Tracking {
    fn start(&self, db: &sdk::Client) -> &(sdk::Client, sdk::CommitTracker) {
        self.started.get_or_init(|| db.with_deadline(self.timeout).track_commit())
    }
}

impl View {
    pub(crate) fn new(settings: Settings) -> Self {
        let timeout = settings.timeout;
        Self { connection: Arc::new(Connection::new(settings)), timeout, tracking: None }
    }

    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a view for one commit, which [`Self::settle`] settles.
    pub(crate) fn tracked(&self) -> PyResult<Self> {
        let tracking = Tracking { started: Arc::default(), timeout: self.timeout };
        let tracking = Owned::new(tracking, &self.connection.runtime()?);
        Ok(Self { tracking: Some(Arc::new(tracking)), ..self.clone() })
    }

    pub(crate) fn settle(&self) -> PyResult<Source> {
        let tracking = self.tracking()?.expect("only a tracked view is settled");
        self.call(Effect::Read, |db| async move { tracking.start(&db).1.settle().await })
    }

    /// Returns the future of the SDK's client, and the runtime on which to use it.
    pub(crate) fn client(&self) -> PyResult<(Connecting, Arc<Runtime>)> {
        let (tracking, timeout) = (self.tracking()?, self.timeout);
        let (client, runtime) = self.connection.client(timeout)?;
        let Some(tracking) = tracking else { return Ok((client, runtime)) };
        let track = move |db: sdk::Client| tracking.start(&db).0.with_deadline(timeout);
        Ok((client.map_ok(track).boxed(), runtime))
    }

    /// Like [`Self::client`], for a task that may have to try several times to connect.
    pub(crate) fn connector(
        &self,
    ) -> PyResult<(impl Fn() -> Connecting + Send + Sync + use<>, Arc<Runtime>)> {
        self.connection.connector(self.timeout)
    }

    /// Starts a call, which first connects if necessary.
    pub(crate) fn call<F, V, E>(
        &self,
        effect: Effect,
        call: impl FnOnce(sdk::Client) -> F + Send + 'static,
    ) -> PyResult<Source>
    where
        F: Future<Output = Result<V, E>> + Send + 'static,
        V: Into<Value> + 'static,
        E: Into<Failure> + 'static,
    {
        let (client, runtime) = self.client()?;
        let call = client.and_then(|db| call(db).map(|it| it.map(V::into).map_err(E::into)));
        Ok(Source::spawn(effect, call.boxed(), &runtime))
    }

    fn tracking(&self) -> Result<Option<Tracking>, Failure> {
        self.tracking.as_ref().map(|it| Ok(it.get()?.0.clone())).transpose()
    }
}
