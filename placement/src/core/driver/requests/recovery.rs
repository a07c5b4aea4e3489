//! The placement leader's part in unsafe recovery: providing routes and ids, fencing stores, and
//! recording events.

use quorate_proto::keys::show_range;
use quorate_proto::wire::recovery as wire;
use quorate_proto::{StoreId, phrase};

use super::{RequestResult, convert};
use crate::core::cluster::events::Severity;
use crate::core::cluster::stores::PersistedStoreState;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::ids::IDS_PER_ALLOCATION;
use crate::core::replicated::command::{Command, MAX_IDS};

/// Maximum number of recovered ranges that get their own event. More would evict the earlier
/// warnings about the failure from the event log.
const MAX_RANGE_EVENTS: usize = 100;
pub(super) const RECOVERY_DONE_EVENT: &str = "recovery-done";

impl LeaderContext<'_> {
    fn check_lost(&self, lost: &[u64]) -> Result<(), PlacementRefusal> {
        for id in lost.iter().copied().map(StoreId) {
            let Some(store) = self.state.stores().get(&id) else {
                let message = format!("there is no store {id}: see `quorate store list`");
                return Err(PlacementRefusal::new(RefusalKind::NotFound, message));
            };
            if store.persisted_state != PersistedStoreState::Left
                && self.leader.stores().is_alive(id, self.at.now)
            {
                let message = format!("{id} is alive: name only stores that are permanently lost");
                return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message));
            }
        }
        Ok(())
    }
}

impl LeaderRequest for wire::PrepareRequest {
    type Response = wire::PrepareResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_lost(&self.lost)?;
        if ctx.state.initial_regions().is_none() {
            let message = "the cluster has no regions yet: there is nothing to recover";
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, message));
        }
        if self.ids > MAX_IDS {
            let message = format!("at most {MAX_IDS} ids can be allocated at once");
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        let Some(first_id) = ctx.ids.take(self.ids) else {
            let count = self.ids.max(IDS_PER_ALLOCATION);
            return Ok(RequestStep::Propose(Command::AllocateIds { count }));
        };
        let (cluster_id, time_ms) = (ctx.cluster_id(), ctx.clock_ms());
        let mut response = Self::Response { cluster_id, time_ms, first_id, ..Default::default() };
        response.routes.extend(ctx.leader.tree().iter().map(|info| wire::KnownRoute {
            region: Some((&info.region).into()),
            last_index: info.last_index.max(info.stats.commit).0,
        }));
        for store in ctx.state.stores().values() {
            let is_dead =
                matches!(store.persisted_state, PersistedStoreState::Leaving { dead: true, .. });
            if is_dead || self.lost.contains(&store.id.0) {
                response.lost.push(convert::store(store));
            } else if store.persisted_state != PersistedStoreState::Left {
                response.survivors.push(convert::store(store));
            }
        }
        Ok(RequestStep::Response(response))
    }
}

/// Fences the lost stores by marking them as removed, even if regions still list them. Removal is
/// the only store state that cannot be undone.
impl LeaderRequest for wire::FenceRequest {
    type Response = wire::RecoveryDone;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        ctx.check_cluster(self.cluster_id)?;
        ctx.check_lost(&self.lost)?;
        for store in ctx.state.stores().values().filter(|store| self.lost.contains(&store.id.0)) {
            let persisted_state = match store.persisted_state {
                PersistedStoreState::Joining | PersistedStoreState::Active => {
                    PersistedStoreState::Leaving { dead: true, to: None }
                }
                PersistedStoreState::Leaving { .. } => PersistedStoreState::Left,
                PersistedStoreState::Left => continue,
            };
            return Ok(RequestStep::Propose(Command::ChangeStore {
                store: store.id,
                persisted_state,
            }));
        }
        Ok(RequestStep::Response(wire::RecoveryDone {}))
    }
}

impl LeaderRequest for wire::AnnounceRequest {
    type Response = wire::RecoveryDone;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let Some(first) = self.ranges.first().map(wire::RecoveredRange::region_id) else {
            return Ok(RequestStep::Response(wire::RecoveryDone {}));
        };
        let events = ctx.state.events().after(0, 0);
        let is_recorded = events
            .iter()
            .any(|it| it.content.kind == RECOVERY_DONE_EVENT && it.content.region == first);
        // The request may be evaluated again, but must emit its events only once.
        if !is_recorded && ctx.side_effect_id.replace(0).is_none() {
            let at_ms = ctx.leader.time_ms(ctx.at.now);
            for range in self.ranges.iter().take(MAX_RANGE_EVENTS) {
                let (id, keys, store) =
                    (range.region_id(), show_range(&range.keys()), range.store());
                let contents = range.survivor.as_ref().map_or("empty".to_owned(), |from| {
                    format!("with the data of {} up to entry {}", from.region_id(), from.last_index)
                });
                let text = phrase![format!("{id} {keys} was created on "), store, ", ", contents];
                ctx.leader.emit(Severity::Warning, "region-recovered", text, id, at_ms);
            }
            let empty = self.ranges.iter().filter(|range| range.survivor.is_none()).count();
            let text = phrase![
                "unsafe recovery finished on ",
                self.ranges[0].store(),
                ", and writes may be lost; ",
                format!("{empty} of {} key ranges had no surviving replica", self.ranges.len())
            ];
            ctx.leader.emit(Severity::Critical, RECOVERY_DONE_EVENT, text, first, at_ms);
        }
        Ok(ctx.when_durable(is_recorded).map(|()| wire::RecoveryDone {}))
    }
}
