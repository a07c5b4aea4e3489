//! Clients that request timestamps from placement and check that they increase.

use quorate_proto::NodeId;

use super::agenda::MS;
use super::chance::{Concern, LinkLane};
use super::cx::Cx;
use super::messages::{Body, PdReply, PdRequest, SimEvent};
use super::placement::MEMBERS;

/// First node id of timestamp clients.
pub(crate) const STAMPERS: u64 = 300_000;

/// A timestamp client with one request at a time.
#[derive(Debug)]
pub(crate) struct Stamper {
    number: u64,
    call: u64,
    /// The highest timestamp that any client had when the current request was sent.
    floor: u64,
    /// Whether a request is in flight.
    asking: bool,
    placement: NodeId,
    /// Whether the client is pinned to one member.
    sticks: bool,
    pub(crate) stamped: u64,
}

impl Stamper {
    pub(crate) fn new(number: u64, sticks_to: Option<u64>) -> Self {
        let (placement, sticks) = (NodeId(MEMBERS + sticks_to.unwrap_or(1)), sticks_to.is_some());
        Self { number, call: 0, floor: 0, asking: false, placement, sticks, stamped: 0 }
    }

    /// Returns false if the client is pinned to one member and so may never make progress.
    pub(crate) fn roams(&self) -> bool {
        !self.sticks
    }

    fn ask_another(&mut self, hint: Option<NodeId>, cx: &Cx) {
        if !self.sticks {
            self.placement = hint.unwrap_or_else(|| cx.next_member(self.placement));
        }
    }

    /// Sends a new request, abandoning any that is in flight.
    pub(crate) fn ask(&mut self, cx: &mut Cx) {
        self.call += 1;
        self.asking = true;
        self.floor = cx.checks.timestamp_floor();
        let body = Body::Ask { call: self.call, ask: Box::new(PdRequest::Timestamps(1)) };
        cx.send(NodeId(STAMPERS + self.number), self.placement, LinkLane::Services, body);
        cx.after(500 * MS, SimEvent::Stamp { client: self.number, call: self.call });
    }

    /// Sends the next request after a pause or timeout, unless `call` is outdated.
    pub(crate) fn wake(&mut self, call: u64, cx: &mut Cx) {
        if call == self.call {
            if self.asking {
                self.ask_another(None, cx);
            }
            self.ask(cx);
        }
    }

    /// Handles a response from placement.
    pub(crate) fn told(&mut self, from: NodeId, call: u64, told: &PdReply, cx: &mut Cx) {
        if call != self.call {
            return;
        }
        match told {
            PdReply::Timestamp(timestamp) => {
                cx.checks.timestamp(from, self.floor, *timestamp);
                self.stamped += 1;
            }
            PdReply::NotLeader(hint) => self.ask_another(*hint, cx),
            PdReply::Refused(_) => self.ask_another(None, cx),
            PdReply::Joined { .. }
            | PdReply::MemberJoined { .. }
            | PdReply::Orders(_)
            | PdReply::Ids(_)
            | PdReply::Deadlock(_)
            | PdReply::Region(_)
            | PdReply::Done => {}
        }
        self.call += 1;
        self.asking = false;
        let pause = cx.within(Concern::Stamper(self.number), (0, 40 * MS));
        cx.after(pause, SimEvent::Stamp { client: self.number, call: self.call });
    }
}
