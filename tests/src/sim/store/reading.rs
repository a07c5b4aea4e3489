//! A read under way, and what it may be answered with.

use quorate_proto::KeyRange;
use quorate_store::core::StaleClock;
use quorate_store::core::serving::{self, ReadStep};

use super::StoreRole;
use super::serving::SimCaller;
use crate::sim::messages::{ClientOp, OpOutput, StoreRequest};
use crate::sim::process::role::Host;
use crate::sim::transactor::OWNED;

/// A read under way.
pub(crate) struct PendingRead {
    pub(super) caller: SimCaller,
    pub(super) asked: StoreRequest,
    pub(super) read: serving::ReadRequest,
    /// What its region had when it looked; nothing where that did not serve here then.
    pub(super) looked_at: Option<KeyRange>,
    /// Its region was merged into a neighbour, somewhere, before it came.
    late: bool,
    /// Its group has named an index.
    pub(super) indexed: bool,
    pub(super) has_waited: bool,
    /// It has sent a read barrier.
    pub(super) is_on_follower: bool,
    /// Where it is stale: it has to see what was acknowledged before that time of the world.
    since: Option<u64>,
}

impl PendingRead {
    /// `plain`: what a client meant by it that is answered with an [`OpOutput`].
    pub(super) fn new(
        caller: SimCaller,
        plain: Option<StoreRequest>,
        read: serving::ReadRequest,
        host: &Host<'_>,
    ) -> Box<Self> {
        let late = host.cx.checks.is_gone(read.region());
        let (context, operation) = (Default::default(), ClientOp::Get { key: Default::default() });
        let asked = plain.unwrap_or(StoreRequest { call: caller.call, context, operation });
        Box::new(Self {
            caller,
            asked,
            read,
            looked_at: None,
            late,
            indexed: false,
            has_waited: false,
            is_on_follower: false,
            since: None,
        })
    }

    pub(super) fn indexed(&mut self) {
        self.indexed = true;
        self.read.indexed();
    }

    /// Whoever its region was merged into may have written since; so may whoever has the key by now.
    pub(super) fn may_be_answered(&self, host: &mut Host<'_>) {
        let (node, region, key) = (host.node, self.read.region(), self.asked.operation.key());
        if self.late && self.since.is_none() {
            host.cx.checks.fail(|| format!("{node} is read from {region}, which was merged"));
        }
        if self.looked_at.as_ref().is_none_or(|range| !range.contains(key)) {
            host.cx
                .checks
                .fail(|| format!("{node} has looked for {key:?} where no {region} has it"));
        }
    }

    pub(super) fn output(self, found: serving::RequestOutput) -> OpOutput {
        match found {
            serving::RequestOutput::Done => OpOutput::Done,
            serving::RequestOutput::Value(value) => match self.since {
                Some(since) => OpOutput::Stale(value, since),
                None => OpOutput::Value(value),
            },
            serving::RequestOutput::Pairs(mut pairs) => {
                pairs.retain(|pair| !pair.key.contains(&OWNED));
                let end = self.looked_at.map(|range| range.end).unwrap_or_default();
                let range = KeyRange::new(self.asked.operation.key().clone(), end);
                OpOutput::Pairs(
                    range,
                    pairs.into_iter().map(|pair| (pair.key, pair.value)).collect(),
                )
            }
            serving::RequestOutput::Wire(answer) => panic!("a raw read returns {answer:?}"),
        }
    }
}

impl StoreRole {
    /// A read without a lease takes what its replica has, where that is young enough.
    pub(super) fn stale(&self, pending: &mut PendingRead, host: &Host<'_>) -> ReadStep {
        let vouched = |quiesced| host.liveness.vouched(quiesced);
        let latest_ms = self.time.latest(host.now);
        let clock = StaleClock { now: host.now, latest_ms, vouched: &vouched };
        let bound_ms = pending.asked.context.stale_ms;
        let since = host.cx.checks.clock.reached(latest_ms.saturating_sub(bound_ms));
        pending.since = since.into_iter().chain(pending.since).min().or(Some(host.cx.now()));
        pending.read.stale(&self.reads, bound_ms, &clock)
    }
}
