//! Links between processes: delay, loss, duplicates, reordering, one-way partitions.
//!
//! A cut link drops a packet, holds it until the link heals (like a stalled TCP stream), or
//! delivers it seconds late (like a stream that reconnects).
//!
//! On a link that loses large packets, the first one blocks its Raft connection until it heals.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use quorate_consensus::api::Plane;
use quorate_proto::NodeId;
use rand::rngs::SmallRng;

use super::event_queue::MS;
use super::messages::{Body, Packet};
use super::random::{LinkLane, Span, happens, random_in};
use super::settings::SimSettings;

/// The delay of a packet that gets through a cut link.
const LATE_DELAY: Span = (200 * MS, 3_000 * MS);
/// Maximum number of packets held per lane (class of messages) of a cut link. Further ones are
/// dropped.
const MAX_HELD: usize = 64;
/// The largest message that passes a link that loses large packets.
const MAX_SMALL_BYTES: usize = 1_400;

/// Sender, receiver and lane.
pub(crate) type Link = (NodeId, NodeId, LinkLane);

/// The network's decision about one frame.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FrameDelivery {
    /// The arrival time of each copy. Empty if the frame is dropped or held.
    pub(crate) arrivals: Vec<u64>,
    /// Whether the link holds the frame until it heals.
    pub(crate) held: bool,
    /// Whether the sender detects that its stream broke.
    pub(crate) broken: bool,
}

/// The state of all links.
#[derive(Debug, Default)]
pub(crate) struct Network {
    cut: BTreeSet<(NodeId, NodeId)>,
    loses_large_packets: BTreeSet<(NodeId, NodeId)>,
    /// The lanes that a large packet has blocked.
    blocked: BTreeSet<Link>,
    /// The arrival time of the last in-order packet on each link.
    last_arrivals: BTreeMap<Link, u64>,
    held: BTreeMap<Link, Vec<Packet>>,
    /// The arrival time of the last late packet.
    pub(crate) late_until: u64,
    /// Whether the fault phase is active, with loss, duplication and reordering.
    pub(crate) faulty: bool,
}

impl Network {
    /// Cuts the link in one direction.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
    }

    /// Makes the link lose large packets in one direction, until all links are healed.
    pub(crate) fn lose_large_packets(&mut self, from: NodeId, to: NodeId) {
        self.loses_large_packets.insert((from, to));
    }

    /// Blocks the packet's connection if the packet is too large for its link.
    pub(crate) fn check_size(&mut self, packet: &Packet) {
        let (from, to, lane) = packet.link();
        if !self.loses_large_packets.contains(&(from, to)) {
            return;
        }
        let bytes = if let Body::Frame(envelopes) = &packet.body {
            envelopes.iter().map(Message::encoded_len).sum()
        } else if let Body::Beat(beat) = &packet.body {
            beat.encoded_len()
        } else {
            0
        };
        if bytes > MAX_SMALL_BYTES || lane == LinkLane::Raft(Plane::Bulk) {
            // Liveness heartbeats use the control connection.
            let control = [LinkLane::Beats, LinkLane::Raft(Plane::Control)];
            let lanes = if control.contains(&lane) { control } else { [lane; 2] };
            self.blocked.extend(lanes.map(|lane| (from, to, lane)));
        }
    }

    /// Heals all links and returns their held packets.
    pub(crate) fn heal(&mut self) -> Vec<Packet> {
        self.cut.clear();
        self.loses_large_packets.clear();
        self.blocked.clear();
        std::mem::take(&mut self.held).into_values().flatten().collect()
    }

    /// Heals one link and returns its held packets.
    pub(crate) fn heal_link(&mut self, from: NodeId, to: NodeId) -> Vec<Packet> {
        self.cut.remove(&(from, to));
        let (released, rest): (BTreeMap<Link, Vec<Packet>>, _) = std::mem::take(&mut self.held)
            .into_iter()
            .partition(|((f, t, _), _)| (*f, *t) == (from, to));
        self.held = rest;
        released.into_values().flatten().collect()
    }

    pub(crate) fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.contains(&(from, to))
    }

    /// Holds a packet on a cut link. Returns false if the buffer is full and it is dropped.
    pub(crate) fn hold(&mut self, packet: Packet) -> bool {
        let held = self.held.entry(packet.link()).or_default();
        let fits = held.len() < MAX_HELD;
        if fits {
            held.push(packet);
        }
        fits
    }

    /// Returns the arrival time of a packet that is delivered in order.
    pub(crate) fn in_order(
        &mut self,
        link: Link,
        now: u64,
        settings: &SimSettings,
        rng: &mut SmallRng,
    ) -> u64 {
        let at = now + random_in(rng, settings.delay);
        let last = self.last_arrivals.entry(link).or_default();
        *last = at.max(*last);
        *last
    }

    /// Decides whether and when a frame arrives.
    pub(crate) fn send(
        &mut self,
        link: Link,
        now: u64,
        settings: &SimSettings,
        rng: &mut SmallRng,
    ) -> FrameDelivery {
        let (from, to, _) = link;
        if self.is_cut(from, to) || self.blocked.contains(&link) {
            if happens(rng, settings.held) {
                return FrameDelivery {
                    held: true,
                    broken: happens(rng, 0.1),
                    ..FrameDelivery::default()
                };
            }
            let mut arrivals = Vec::new();
            if happens(rng, settings.late) {
                let at = now + random_in(rng, LATE_DELAY);
                self.late_until = self.late_until.max(at);
                arrivals.push(at);
            }
            return FrameDelivery {
                arrivals,
                broken: happens(rng, 0.3),
                ..FrameDelivery::default()
            };
        }
        if self.faulty && happens(rng, settings.loss) {
            return FrameDelivery { broken: happens(rng, 0.5), ..FrameDelivery::default() };
        }
        let mut arrivals = Vec::new();
        if self.faulty && happens(rng, settings.reorder) {
            let at = now + random_in(rng, settings.delay);
            arrivals.push(at + random_in(rng, (0, 4 * settings.delay.1)));
        } else {
            arrivals.push(self.in_order(link, now, settings, rng));
        }
        if self.faulty && happens(rng, settings.duplicate) {
            arrivals.push(now + random_in(rng, (0, 300 * MS)));
        }
        FrameDelivery { arrivals, ..FrameDelivery::default() }
    }
}
