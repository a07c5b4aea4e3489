//! The state of a read in progress, and checks on its result.

use quorate_proto::KeyRange;
use quorate_store::core::StaleClock;
use quorate_store::core::request::{self, ReadStep};

use super::StoreRole;
use super::serving::SimCaller;
use crate::sim::messages::{ClientOp, OpOutput, StoreRequest};
use crate::sim::process::role::Host;
use crate::sim::transactor::SINGLE_WRITER_MARKER;

/// A read in progress.
pub(crate) struct PendingRead {
    pub(super) caller: SimCaller,
    pub(super) request: StoreRequest,
    pub(super) read: request::ReadRequest,
    /// The region's range at the time of the engine read, or `None` if it was not hosted then.
    pub(super) range_at_read: Option<KeyRange>,
    /// Whether some store had applied the region's merge before the read arrived.
    arrived_after_merge: bool,
    /// Whether ReadIndex has completed.
    pub(super) has_read_index: bool,
    /// Whether the read has had to wait before. Only the first wait checks for a stalled disk.
    pub(super) has_waited: bool,
    /// Whether the read has sent a read barrier to the leader, which only a follower does. The
    /// barrier makes the leader record the read's timestamp and wait for commits in flight.
    pub(super) is_on_follower: bool,
    /// For a stale read: it must see all writes acknowledged before this virtual time.
    fresh_as_of: Option<u64>,
}

impl PendingRead {
    /// Creates a read. `plain` is the original request of a client that expects an [`OpOutput`].
    pub(super) fn new(
        caller: SimCaller,
        plain: Option<StoreRequest>,
        read: request::ReadRequest,
        host: &Host<'_>,
    ) -> Box<Self> {
        let arrived_after_merge = host.cx.checks.is_merged_away(read.region());
        let (context, operation) = (Default::default(), ClientOp::Get { key: Default::default() });
        let request = plain.unwrap_or(StoreRequest { call: caller.call, context, operation });
        Box::new(Self {
            caller,
            request,
            read,
            range_at_read: None,
            arrived_after_merge,
            has_read_index: false,
            has_waited: false,
            is_on_follower: false,
            fresh_as_of: None,
        })
    }

    pub(super) fn on_read_index(&mut self) {
        self.has_read_index = true;
        self.read.read_index_applied();
    }

    /// Checks that the read was served by a region that was not merged away and that held the key.
    /// Otherwise it could miss writes to the key's current region.
    pub(super) fn check_result(&self, host: &mut Host<'_>) {
        let (node, region, key) = (host.node, self.read.region(), self.request.operation.key());
        if self.arrived_after_merge && self.fresh_as_of.is_none() {
            host.cx.checks.fail(|| format!("{node} served a read from {region}, which was merged"));
        }
        if self.range_at_read.as_ref().is_none_or(|range| !range.contains(key)) {
            host.cx.checks.fail(|| format!("{node} read {key:?} outside the range of {region}"));
        }
    }

    pub(super) fn output(self, found: request::RequestOutput) -> OpOutput {
        match found {
            request::RequestOutput::Done => OpOutput::Done,
            request::RequestOutput::Value(value) => match self.fresh_as_of {
                Some(fresh_as_of) => OpOutput::Stale(value, fresh_as_of),
                None => OpOutput::Value(value),
            },
            request::RequestOutput::Pairs(mut pairs) => {
                pairs.retain(|pair| !pair.key.contains(&SINGLE_WRITER_MARKER));
                let end = self.range_at_read.map(|range| range.end).unwrap_or_default();
                let range = KeyRange::new(self.request.operation.key().clone(), end);
                OpOutput::Pairs(
                    range,
                    pairs.into_iter().map(|pair| (pair.key, pair.value)).collect(),
                )
            }
            request::RequestOutput::Wire(response) => panic!("unexpected raw output: {response:?}"),
        }
    }
}

impl StoreRole {
    /// Advances a stale read, which is served locally if the replica is fresh enough.
    pub(super) fn advance_stale_read(
        &self,
        pending: &mut PendingRead,
        host: &Host<'_>,
    ) -> ReadStep {
        let quiescence_proof = |quiesced| host.liveness.proof(quiesced);
        let latest_ms = self.time.upper_bound_at(host.now);
        let clock = StaleClock { now: host.now, latest_ms, quiescence_proof: &quiescence_proof };
        let bound_ms = pending.request.context.stale_ms;
        let fresh_as_of = host.cx.checks.clock.first_reached_at(latest_ms.saturating_sub(bound_ms));
        pending.fresh_as_of =
            fresh_as_of.into_iter().chain(pending.fresh_as_of).min().or(Some(host.cx.now()));
        pending.read.admit_stale(&self.reads, bound_ms, &clock)
    }
}
