//! One call: reads and authorizes its requests, and sends its responses.
//!
//! A call has no deadline of its own. Its client cancels it, which drops its future.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use prost::Message;
use quorate_client::OnBehalf;
use serde::Serialize;

use super::inbound::{Backlog, Inbound, Request};
use super::node::Backend;
use super::outbound::{Messages, Protocol, Response};
use super::pacing;
pub(super) use super::pacing::Pace;
use super::peer::Peer;
use super::user::User;
use crate::core::access::authorize;
use crate::core::error::{Error, Result};
use crate::core::limits::Reservation;

/// Interval at which a waiting call checks that its caller still has the role.
const ROLE_INTERVAL: Duration = Duration::from_millis(500);

/// The work of a call, up to the head of its response.
pub(super) type Reply<'a> = BoxFuture<'a, Result<Response>>;

/// A call from a client that has some role.
pub(super) struct Call<'a> {
    pub(super) peer: &'a Arc<Peer>,
    pub(super) user: &'a Arc<User>,
    pub(super) backend: &'a Arc<Backend>,
    pub(super) protocol: Protocol,
    pub(super) inbound: &'a mut Inbound,
    /// Whether the client prefers an error to waiting while the gateway is cut off.
    pub(super) requires_leader: bool,
    /// The caller's count of revocations before any request was authorized.
    pub(super) revocations: u64,
    /// The client, and for how long it waits for a write.
    pub(super) client: &'a OnBehalf,
}

impl<'a> Call<'a> {
    /// Serves a call with one request and one response.
    pub(super) fn unary<T: Request, R: Message + Serialize, F>(
        mut self,
        serve: impl FnOnce(T) -> F + Send + 'a,
    ) -> Reply<'a>
    where
        F: Future<Output = Result<R>> + Send,
    {
        Box::pin(async move {
            let request = self.request().await?;
            self.reply(&serve(request).await?)
        })
    }

    /// Responds with one message.
    pub(super) fn reply(&self, response: &(impl Message + Serialize)) -> Result<Response> {
        let response = self.protocol.encode(response, false)?;
        // A write cannot be refused once it has its response, so responses may overdraw.
        let memory = &self.backend.gateway.context.responses;
        Ok(self.protocol.success(Some(self.peer.unsent.charge(response, memory)), None))
    }

    /// Serves a unary call that may wait without limit, and therefore counts as a stream. It ends
    /// if the caller loses its role.
    pub(super) fn waiting<T: Request + Clone, R: Message + Serialize, F>(
        self,
        serve: impl FnOnce(T) -> F + Send + 'a,
    ) -> Reply<'a>
    where
        F: Future<Output = Result<R>> + Send,
    {
        let (slot, peer, user) = (self.stream_slot(), self.peer, self.user);
        self.unary(move |request: T| async move {
            let (_slot, mut served) = (slot?, pin!(serve(request.clone())));
            loop {
                // A lock that has been won is not denied, because its key would stay.
                tokio::select! {
                    biased;
                    response = &mut served => return response,
                    () = peer.node.stopping() => return Err(Error::Stopped),
                    () = tokio::time::sleep(ROLE_INTERVAL) => {}
                }
                user.check(|permissions| authorize(permissions, &request))?;
            }
        })
    }

    /// Reads and authorizes the call's only request. It waits while the connection's unread
    /// responses exceed its share of the memory.
    pub(super) async fn request<T: Request>(&mut self) -> Result<T> {
        let Peer { flow, uploads, requests, .. } = &**self.peer;
        let client = self.client.id().expect("a connection has a name");
        let request: T = self.inbound.only(client, flow, uploads, requests).await?;
        self.peer.flow.on_request();
        let (unsent, memory) = (&self.peer.unsent, &self.backend.gateway.context.responses);
        pacing::until(|| unsent.may_call(memory)).await;
        self.user.authorize(&request).await?;
        Ok(request)
    }

    /// Takes the call's stream of requests, in batches of at most `max` that have arrived. It
    /// continues only after the error of a denied request.
    pub(super) fn requests<T: Request>(
        &mut self,
        max: usize,
    ) -> BoxStream<'static, Vec<Result<T>>> {
        let empty = Inbound::new(
            self.protocol,
            None,
            None,
            &self.peer.stream_queue,
            self.peer.node.limits.request,
        );
        let inbound = std::mem::replace(self.inbound, empty);
        let (backlog, user) =
            (Backlog::<T>::start(inbound, &self.peer.backlog), Arc::clone(self.user));
        let authorized = backlog.ready_chunks(max).then(move |batch| {
            let user = Arc::clone(&user);
            async move { user.authorize_all(batch).await }
        });
        authorized.boxed()
    }

    /// Responds with a stream.
    pub(super) async fn stream<R: Message + Serialize + 'static>(
        self,
        responses: BoxStream<'static, Result<R>>,
        pace: Pace,
    ) -> Result<Response> {
        let protocol = self.protocol;
        let memory = self.backend.gateway.context.responses.clone();
        let encoded = pacing::encode(responses, pace, protocol, Arc::clone(self.peer), memory);
        self.stream_encoded(encoded).await
    }

    /// Like [`Self::stream`], for responses that are encoded and charged already.
    pub(super) async fn stream_encoded(self, encoded: Messages) -> Result<Response> {
        let (protocol, mut messages) = (self.protocol, self.supervise(encoded)?);
        // In JSON, an error before the first message determines the HTTP status.
        let first = if protocol == Protocol::Json { messages.try_next().await? } else { None };
        let node = Arc::clone(&self.peer.node);
        let rest = messages.inspect_err(move |error| node.record_failure(error));
        Ok(protocol.success(first, Some(rest.boxed())))
    }

    /// Ends a stream if it may no longer be served.
    fn supervise(&self, mut encoded: Messages) -> Result<Messages> {
        let (slot, user, revocations) =
            (self.stream_slot()?, Arc::clone(self.user), self.revocations);
        let mut interruption = self.interruption();
        let messages = stream::poll_fn(move |cx| {
            let _held = &slot;
            if let Poll::Ready(error) = interruption.poll_unpin(cx) {
                return Poll::Ready(Some(Err(error)));
            }
            let message = ready!(encoded.poll_next_unpin(cx)?);
            user.check_revocations(revocations)?;
            Poll::Ready(message.map(Ok))
        });
        Ok(messages.fuse().boxed())
    }

    /// Waits until the client should open its stream again, here or on another gateway.
    fn interruption(&self) -> BoxFuture<'static, Error> {
        let (node, requires_leader) = (Arc::clone(&self.peer.node), self.requires_leader);
        let user = Arc::clone(self.user);
        Box::pin(async move {
            tokio::select! {
                () = node.stopping() => Error::Stopped,
                () = user.logged_out() => Error::LoggedOut,
                () = node.cut_off(), if requires_leader => Error::NoLeader,
            }
        })
    }

    pub(super) fn stream_slot(&self) -> Result<Reservation> {
        let mut slot = self.peer.streams.reservation();
        slot.grow(1)?;
        self.peer.flow.refresh();
        Ok(slot)
    }
}
