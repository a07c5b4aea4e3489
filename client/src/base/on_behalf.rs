//! Requests that a gateway makes for one of its clients (`docs/design/overload.md`).

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use bytes::Bytes;
use quorate_budgets::ClientId;
use quorate_proto::wire::kvrpcpb::NamedClient;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

/// The client whose share of the stores a transactional request uses. The default is the sender
/// itself. This is not a stable API.
#[derive(Clone, Debug, Default)]
pub struct OnBehalf {
    /// The client, and its form in requests.
    name: Option<Arc<(ClientId, NamedClient)>>,
    is_urgent: bool,
    /// When the client stops waiting for a write.
    until: Option<Instant>,
    /// Gone once the client has left.
    call: Option<Weak<()>>,
}

impl OnBehalf {
    /// Names a client.
    pub fn of(id: ClientId) -> Self {
        let bytes = |name: &str| Bytes::copy_from_slice(name.as_bytes());
        let (caller, connection) = (bytes(&id.caller), bytes(&id.connection));
        let named = NamedClient { caller, connection, is_urgent: false };
        Self { name: Some(Arc::new((id, named))), ..Self::default() }
    }

    /// Returns the client, unless that is the sender.
    pub fn id(&self) -> Option<&ClientId> {
        self.name.as_ref().map(|name| &name.0)
    }

    /// Returns the same client, for work that does not depend on how long it waits.
    #[must_use]
    pub fn name_only(&self) -> Self {
        Self { name: self.name.clone(), ..Self::default() }
    }

    /// Marks the writes as renewals of leases, which go first.
    #[must_use]
    pub fn urgent(self) -> Self {
        Self { is_urgent: true, ..self }
    }

    /// Lets writes wait for their turn in busy stores until `end`, even beyond the deadline of an
    /// operation. They do not start after that.
    #[must_use]
    pub fn waiting_until(self, end: Instant) -> Self {
        Self { until: Some(end), ..self }
    }

    /// Ends that wait early, once `call` has been dropped.
    #[must_use]
    pub fn during(self, call: &Arc<()>) -> Self {
        Self { call: Some(Arc::downgrade(call)), ..self }
    }

    /// Returns the end of the wait, if one is set.
    pub fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Returns true if the client will still wait at `at`, as far as is known.
    pub(crate) fn waits_at(&self, at: Instant) -> bool {
        self.until.is_some_and(|end| at < end)
            && self.call.as_ref().is_none_or(|call| call.strong_count() > 0)
    }

    /// Names the client in a request, and states the rest of its wait in a prewrite.
    pub(crate) fn attach(&self, command: &mut RequestCmd, now: impl FnOnce() -> Instant) {
        if self.name.is_none() && !self.is_urgent {
            return;
        }
        let named = self.name.as_ref().map(|name| name.1.clone()).unwrap_or_default();
        let mut named = Some(NamedClient { is_urgent: self.is_urgent, ..named });
        macro_rules! name {
            ($($kind:ident),*) => {
                $(if let RequestCmd::$kind(request) = command
                    && let Some(context) = &mut request.context
                {
                    context.named_client = named.take();
                })*
            };
        }
        name!(Get, BatchGet, Scan, Prewrite, Commit, BatchRollback);
        if let RequestCmd::Prewrite(request) = command
            && let Some((context, end)) = request.context.as_mut().zip(self.until)
        {
            let left = end.saturating_duration_since(now()).max(Duration::from_millis(1));
            context.max_execution_duration_ms = left.as_millis() as u64;
        }
    }
}
