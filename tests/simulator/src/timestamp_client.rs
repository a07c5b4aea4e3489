//! Clients that request timestamps from placement and check that they increase.

use quorate_proto::NodeId;

use super::cx::SimContext;
use super::event_queue::MS;
use super::messages::{Body, PdReply, PdRequest, SimEvent};
use super::placement::MEMBER_ID_BASE;
use super::random::{LinkLane, StreamId};

/// First node id of timestamp clients.
pub(crate) const FIRST_TIMESTAMP_CLIENT: u64 = 300_000;

/// A timestamp client with one request at a time.
#[derive(Debug)]
pub(crate) struct TimestampClient {
    number: u64,
    call: u64,
    /// The highest timestamp that any client had when the current request was sent.
    highest_at_send: u64,
    /// Whether a request is in flight.
    in_flight: bool,
    placement: NodeId,
    /// Whether the client is pinned to one member.
    is_pinned: bool,
    pub(crate) received: u64,
}

impl TimestampClient {
    pub(crate) fn new(number: u64, pinned_to: Option<u64>) -> Self {
        let (placement, is_pinned) =
            (NodeId(MEMBER_ID_BASE + pinned_to.unwrap_or(1)), pinned_to.is_some());
        Self {
            number,
            call: 0,
            highest_at_send: 0,
            in_flight: false,
            placement,
            is_pinned,
            received: 0,
        }
    }

    /// Returns false if the client is pinned to one member and so may never make progress.
    pub(crate) fn follows_leader(&self) -> bool {
        !self.is_pinned
    }

    fn switch_member(&mut self, hint: Option<NodeId>, cx: &SimContext) {
        if !self.is_pinned {
            self.placement = hint.unwrap_or_else(|| cx.next_member(self.placement));
        }
    }

    /// Sends a new request, abandoning any that is in flight.
    pub(crate) fn send_request(&mut self, cx: &mut SimContext) {
        self.call += 1;
        self.in_flight = true;
        self.highest_at_send = cx.checks.timestamp_floor();
        let body = Body::PdRequest { call: self.call, request: Box::new(PdRequest::Timestamps(1)) };
        cx.send(
            NodeId(FIRST_TIMESTAMP_CLIENT + self.number),
            self.placement,
            LinkLane::Services,
            body,
        );
        cx.schedule_after(
            500 * MS,
            SimEvent::TimestampClient { client: self.number, call: self.call },
        );
    }

    /// Sends the next request after a pause or timeout, unless `call` is outdated.
    pub(crate) fn wake(&mut self, call: u64, cx: &mut SimContext) {
        if call == self.call {
            if self.in_flight {
                self.switch_member(None, cx);
            }
            self.send_request(cx);
        }
    }

    /// Handles a response from placement.
    pub(crate) fn placement_reply(
        &mut self,
        from: NodeId,
        call: u64,
        placement_reply: &PdReply,
        cx: &mut SimContext,
    ) {
        if call != self.call {
            return;
        }
        match placement_reply {
            PdReply::Timestamp(timestamp, _) => {
                cx.checks.check_timestamp(from, self.highest_at_send, *timestamp);
                self.received += 1;
            }
            PdReply::NotLeader(hint) => self.switch_member(*hint, cx),
            PdReply::Refused(_) => self.switch_member(None, cx),
            PdReply::Joined { .. }
            | PdReply::MemberJoined { .. }
            | PdReply::Orders(_)
            | PdReply::Ids(_)
            | PdReply::Deadlock(_)
            | PdReply::Settings(_)
            | PdReply::Region(_)
            | PdReply::Done => {}
        }
        self.call += 1;
        self.in_flight = false;
        let pause = cx.random_in(StreamId::Stamper(self.number), (0, 40 * MS));
        cx.schedule_after(
            pause,
            SimEvent::TimestampClient { client: self.number, call: self.call },
        );
    }
}
