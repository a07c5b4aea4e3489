//! Connections to the other processes: one for each process and plane, opened when first needed. A
//! plane is a class of traffic: control messages, log entries or snapshots.
//!
//! TCP retransmits ever more rarely, so a connection that has stalled would stay idle long after
//! its link has healed. The control connection, which carries little, is therefore replaced after a
//! short silence, and the data connection is replaced with it.
//!
//! Pings would cost a [resting](crate::liveness::pacing) pair more than its heartbeats. Its data
//! connection is therefore closed until any Raft message is sent, and its control connection is replaced by
//! one without pings, which fails if liveness heartbeats show that the link is broken.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use quorate_proto::NodeId;
use quorate_proto::backoff::Backoff;
use quorate_proto::tls::{Dialer, endpoint};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::peer::peer_client::PeerClient;
use quorate_proto::wire::peer::{self, Beat, Frame, Hello};
use rustc_hash::FxBuildHasher;
use tokio::runtime::Handle;
use tokio_stream::StreamExt as _;
use tonic::Status;
use tonic::transport::Channel;

use super::compression::Compressor;
use super::outbox::{Frames, MAX_ACCEPTED_FRAME_BYTES, Outbox};
use super::versions::{PROTOCOL, required_version};
use super::witness::Witness;
use super::{AddressResolver, NodeCounters};
use crate::api::{OutgoingMessage, Plane};
use crate::liveness::connectivity::padding;
use crate::options::LeaseTiming;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
/// The same for the control plane. A process with an empty disk listens for these attempts before
/// it founds a cluster (`docs/design/routing.md#identity`).
const CONTROL_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(200));
/// A link that stays up this long counts as established. If it then fails, the backoff restarts
/// and the error is logged even if it is a repeat.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// Attempts for which a node's unknown address is not logged.
const UNKNOWN_ADDRESS_RETRIES: u32 = 5;
/// Idle time after which the peer is pinged.
pub(super) const KEEPALIVE: Duration = Duration::from_secs(2);
/// The same for the control plane, unless the vote promise is longer.
const CONTROL_KEEPALIVE: Duration = Duration::from_secs(1);

/// The identity that this node presents to others.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeIdentity {
    pub(super) node: NodeId,
    pub(super) cluster_id: u64,
    pub(super) incarnation: u64,
    pub(super) lease_timing: LeaseTiming,
}

impl NodeIdentity {
    pub(super) fn hello(&self, to: NodeId, plane: Plane) -> Hello {
        let plane = match plane {
            Plane::Control => peer::Plane::Control,
            Plane::Data => peer::Plane::Data,
            Plane::Bulk => peer::Plane::Bulk,
        };
        Hello {
            protocol: PROTOCOL,
            newest_protocol: PROTOCOL,
            cluster_id: self.cluster_id,
            from_node: self.node.0,
            to_node: to.0,
            incarnation: self.incarnation,
            plane: plane.into(),
            lease_ms: self.lease_timing.lease_ms,
            vote_promise_ms: self.lease_timing.vote_promise_ms,
            known_version: KNOWN_VERSION,
        }
    }
}

/// The outgoing connections, with one outbox for each node and plane.
pub(super) struct Links {
    identity: NodeIdentity,
    runtime: Handle,
    addresses: Arc<dyn AddressResolver>,
    counters: Arc<NodeCounters>,
    witness: Arc<Witness>,
    outboxes: RwLock<HashMap<(NodeId, Plane), Arc<Outbox>, FxBuildHasher>>,
    on_unreachable: Arc<dyn Fn(NodeId) + Send + Sync>,
}

impl Links {
    pub(super) fn new(
        identity: NodeIdentity,
        runtime: Handle,
        addresses: Arc<dyn AddressResolver>,
        counters: Arc<NodeCounters>,
        witness: Arc<Witness>,
        unreachable: Arc<dyn Fn(NodeId) + Send + Sync>,
    ) -> Self {
        let outboxes = RwLock::new(HashMap::default());
        Self {
            identity,
            runtime,
            addresses,
            counters,
            witness,
            outboxes,
            on_unreachable: unreachable,
        }
    }

    fn outbox(&self, to: NodeId, plane: Plane) -> Arc<Outbox> {
        if let Some(outbox) = self.outboxes.read().get(&(to, plane)) {
            return outbox.clone();
        }
        let control = (plane != Plane::Control).then(|| self.outbox(to, Plane::Control));
        let mut outboxes = self.outboxes.write();
        outboxes
            .entry((to, plane))
            .or_insert_with(|| {
                let outbox = Arc::new(Outbox::default());
                self.runtime.spawn(run_link(
                    (outbox.clone(), control.unwrap_or_else(|| outbox.clone())),
                    self.identity,
                    (to, plane),
                    self.addresses.clone(),
                    self.counters.clone(),
                    self.witness.clone(),
                    self.on_unreachable.clone(),
                ));
                outbox
            })
            .clone()
    }

    /// Sends messages, in order for each process and plane.
    pub(super) fn send(&self, messages: Vec<OutgoingMessage>) {
        let mut batches: Vec<((NodeId, Plane), Vec<peer::Envelope>)> = Vec::new();
        let mut rest = messages.into_iter();
        while let Some(message) = rest.next() {
            let key = (message.to, message.plane);
            match batches.iter_mut().find(|(known, _)| *known == key) {
                Some((_, envelopes)) => envelopes.push(message.envelope),
                None => {
                    // Preallocate, because envelopes are large.
                    let later = rest.as_slice().iter().filter(|it| (it.to, it.plane) == key);
                    let mut envelopes = Vec::with_capacity(1 + later.count());
                    envelopes.push(message.envelope);
                    batches.push((key, envelopes));
                }
            }
        }
        for ((to, plane), envelopes) in batches {
            // Appends are likely to follow, as after a vote, and should not wait for a handshake.
            if plane == Plane::Control
                && let Some(data) = self.outboxes.read().get(&(to, Plane::Data))
            {
                data.reopen();
            }
            let dropped = self.outbox(to, plane).push(envelopes);
            if dropped > 0 {
                self.counters.messages_dropped.add(dropped as u64);
                (self.on_unreachable)(to);
            }
        }
    }

    /// Sends a liveness heartbeat.
    pub(super) fn send_heartbeat(&self, to: NodeId, heartbeat: Beat) {
        self.outbox(to, Plane::Control).set_heartbeat(heartbeat);
    }

    /// Retires a pinged connection to a quiet node, and fails the unpinged connections over broken
    /// links. Each call retires at most one, which spreads out the handshakes.
    pub(super) fn adjust_keepalives(
        &self,
        is_quiet: impl Fn(NodeId) -> bool,
        is_broken: impl Fn(NodeId) -> bool,
    ) {
        let mut has_retired = false;
        for (&(node, _), outbox) in self.outboxes.read().iter() {
            if is_broken(node) && outbox.is_unpinged() {
                outbox.abort();
            }
            has_retired = has_retired || (is_quiet(node) && outbox.retire());
        }
    }

    /// Returns true if this process has tried to connect to a node, and has no connection.
    pub(super) fn is_unconnected(&self, to: NodeId) -> bool {
        self.outboxes.read().get(&(to, Plane::Control)).is_some_and(|it| !it.is_link_up())
    }

    /// Closes all links.
    pub(super) fn close(&self) {
        for outbox in self.outboxes.read().values() {
            outbox.close();
        }
    }
}

/// Opens a connection to a process. It sets no HTTP/2 window size: data flows to the server, so
/// only the server's receive window matters. Without `keepalive`, it is never pinged.
pub(super) async fn connect(
    dialer: &Dialer,
    address: &str,
    keepalive: Option<Duration>,
) -> Result<Channel, String> {
    let endpoint =
        endpoint(address).map_err(|error| error.to_string())?.connect_timeout(CONNECT_TIMEOUT);
    match keepalive {
        Some(keepalive) => Ok(dialer.connect_monitored(&endpoint, keepalive).await?.0),
        None => dialer.connect(&endpoint).await,
    }
}

/// Prepares the frames of one stream.
struct Encoder {
    cluster: Arc<dyn AddressResolver>,
    plane: Plane,
    compressor: Compressor,
}

impl Encoder {
    fn frame(&mut self, frame: Frame) -> Frame {
        // The version is read after the frame has left the outbox, so it covers all its entries.
        let required_version = required_version(self.cluster.as_ref(), self.plane);
        self.compressor.frame(Frame { required_version, ..frame })
    }
}

/// Drains `outbox` until it is closed. `control` is the outbox of the same node's control plane.
async fn run_link(
    (outbox, control): (Arc<Outbox>, Arc<Outbox>),
    identity: NodeIdentity,
    (to, plane): (NodeId, Plane),
    addresses: Arc<dyn AddressResolver>,
    counters: Arc<NodeCounters>,
    witness: Arc<Witness>,
    unreachable: Arc<dyn Fn(NodeId) + Send + Sync>,
) {
    let mut retries = 0_u32;
    let mut last_error = String::new();
    let vote_promise = Duration::from_millis(identity.lease_timing.vote_promise_ms);
    let (keepalive, backoff) = match plane {
        Plane::Control => (vote_promise.clamp(CONTROL_KEEPALIVE, KEEPALIVE), CONTROL_BACKOFF),
        Plane::Data | Plane::Bulk => (KEEPALIVE, RECONNECT_BACKOFF),
    };
    loop {
        let attempted_at = tokio::time::Instant::now();
        let keepalive = (!outbox.is_unpinged()).then_some(keepalive);
        let error = match addresses.address(to) {
            None => "the node's address is not known yet".to_owned(),
            Some(address) => match connect(&addresses.dialer(), &address, keepalive).await {
                Err(error) => error,
                Ok(channel) => {
                    outbox.set_link_up(true);
                    let since = tokio::time::Instant::now();
                    let first = Frame {
                        hello: Some(identity.hello(to, plane)),
                        at: addresses.own_address(),
                        // A link that loses large packets must not seem to work after a reconnect.
                        padding: padding(),
                        ..Frame::default()
                    };
                    let frames = Frames {
                        outbox: outbox.clone(),
                        connection: outbox.connection(),
                        first: Some(first),
                        counters: counters.clone(),
                    };
                    let compressor = Compressor::new(counters.clone());
                    let mut encoder = Encoder { cluster: addresses.clone(), plane, compressor };
                    let frames = frames.map(move |frame| encoder.frame(frame));
                    let mut client = PeerClient::new(channel)
                        .max_encoding_message_size(MAX_ACCEPTED_FRAME_BYTES);
                    let ended = tokio::select! {
                        ended = client.stream(witness.with_history(frames)) => ended,
                        () = control.next_failure() => {
                            Err(Status::unavailable("the control connection failed"))
                        }
                        () = outbox.next_abort() => {
                            Err(Status::unavailable("liveness heartbeats timed out"))
                        }
                    };
                    drop(client);
                    if since.elapsed() >= STABLE_AFTER {
                        retries = 0;
                        last_error.clear();
                    }
                    match ended {
                        Ok(_) if outbox.resume(plane != Plane::Control).await => continue,
                        // Otherwise only a shutdown ends the stream without an error.
                        Ok(_) => "the other side closed the stream".to_owned(),
                        Err(status) => {
                            witness.stop_if_rejected(to, &status).await;
                            match status.code() {
                                tonic::Code::FailedPrecondition => {
                                    format!("the peer says: {}", status.message())
                                }
                                _ => status.message().to_owned(),
                            }
                        }
                    }
                }
            },
        };
        let dropped = outbox.set_link_up(false);
        counters.messages_dropped.add(dropped as u64);
        unreachable(to);
        if outbox.is_closed() {
            return;
        }
        // A new store's address may arrive a moment after its first replica.
        let is_expected = addresses.address(to).is_none() && retries < UNKNOWN_ADDRESS_RETRIES;
        if error != last_error && !is_expected {
            // Log each distinct error once, because retries happen several times a second.
            tracing::warn!(node = %to, ?plane, %error, "link is down");
            last_error = error;
        }
        tokio::time::sleep_until(attempted_at + backoff.delay(retries)).await;
        retries = retries.saturating_add(1);
    }
}
