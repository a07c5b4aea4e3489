//! The state of a read in progress, and checks on its result.

use bytes::Bytes;
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::{KeyRange, memcomparable};
use quorate_store::core::StaleClock;
use quorate_store::core::request::{self, ReadStep};

use super::StoreRole;
use super::serving::SimCaller;
use crate::process::role::Host;

/// A read in progress.
pub(crate) struct PendingRead {
    pub(super) caller: SimCaller,
    pub(super) raw: Option<RawRead>,
    /// The snapshot to stream the response from, until the read is validated.
    pub(super) paged: Option<request::PagedRead>,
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
    pub(super) fresh_as_of: Option<u64>,
}

/// The parts of a raw read that checks and mutants need.
pub(super) struct RawRead {
    pub(super) context: Context,
    /// The lowest key that is read, in its stored form.
    pub(super) key: Bytes,
}

impl RawRead {
    pub(super) fn of(request: &RequestCmd) -> Option<Self> {
        let (context, key) = match request {
            RequestCmd::RawGet(it) => (it.context?, &it.key),
            RequestCmd::RawBatchGet(it) => (it.context?, it.keys.first()?),
            RequestCmd::RawScan(it) if it.reverse => (it.context?, &it.end_key),
            RequestCmd::RawScan(it) => (it.context?, &it.start_key),
            _ => return None,
        };
        let is_v1 = context.api_version == 0;
        Some(Self {
            context,
            key: if is_v1 { key.clone() } else { memcomparable::encode(key).into() },
        })
    }
}

impl PendingRead {
    pub(super) fn new(
        caller: SimCaller,
        raw: Option<RawRead>,
        read: request::ReadRequest,
        host: &Host<'_>,
    ) -> Box<Self> {
        let arrived_after_merge = host.cx.checks.is_merged_away(read.region());
        Box::new(Self {
            caller,
            raw,
            paged: None,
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
        let Some(RawRead { key, .. }) = &self.raw else { return };
        let (node, region) = (host.node, self.read.region());
        if self.arrived_after_merge && self.fresh_as_of.is_none() {
            host.cx.checks.fail(|| format!("{node} served a read from {region}, which was merged"));
        }
        if self.range_at_read.as_ref().is_none_or(|range| !range.contains(key)) {
            host.cx.checks.fail(|| format!("{node} read {key:?} outside the range of {region}"));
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
        let bound_ms = pending.raw.as_ref().map_or(0, |raw| raw.context.stale_ms);
        let fresh_as_of = host.cx.checks.clock.first_reached_at(latest_ms.saturating_sub(bound_ms));
        pending.fresh_as_of =
            fresh_as_of.into_iter().chain(pending.fresh_as_of).min().or(Some(host.cx.now()));
        pending.read.admit_stale(&self.reads, bound_ms, &clock)
    }
}
