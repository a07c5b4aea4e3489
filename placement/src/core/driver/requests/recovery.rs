//! The leader's part in unsafe recovery: providing routes and ids, fencing stores, and events.

use quorate_proto::StoreId;
use quorate_proto::wire::recovery as wire;

use super::{EvaluationResult, convert};
use crate::core::command::{Command, MAX_IDS, PLANS_SINCE};
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};
use crate::core::events::Severity;
use crate::core::ids::IDS_PER_ALLOCATION;
use crate::core::state::StoreLife;

/// Maximum number of ranges with their own event. More would evict the warnings about the failure.
const ANNOUNCED: usize = 100;
const DONE: &str = "recovery-done";

impl Leading<'_> {
    fn check_lost(&self, lost: &[u64]) -> Result<(), PlacementRefusal> {
        if self.state.cluster().is_some_and(|cluster| cluster.version < PLANS_SINCE) {
            let words = format!("first run `quorate settings set cluster_version={PLANS_SINCE}`");
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words));
        }
        for id in lost.iter().copied().map(StoreId) {
            let Some(store) = self.state.stores().get(&id) else {
                let words = format!("there is no store {id}: see `quorate store list`");
                return Err(PlacementRefusal::new(RefusalKind::NotFound, words));
            };
            if store.life != StoreLife::Left && self.leader.stores().is_alive(id, self.at.now) {
                let words = format!("{id} is alive: name only stores that are permanently lost");
                return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words));
            }
        }
        Ok(())
    }
}

impl LeaderRequest for wire::PrepareRequest {
    type Answer = wire::PrepareResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        led.check_lost(&self.lost)?;
        if led.state.initial_regions().is_none() {
            let words = "the cluster has no regions yet: there is nothing to recover";
            return Err(PlacementRefusal::new(RefusalKind::FailedPrecondition, words));
        }
        if self.ids > MAX_IDS {
            let words = format!("at most {MAX_IDS} ids can be allocated at once");
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, words));
        }
        let Some(first_id) = led.ids.take(self.ids) else {
            let count = self.ids.max(IDS_PER_ALLOCATION);
            return Ok(Evaluation::Propose(Command::AllocateIds { count }));
        };
        let (cluster_id, time_ms) = (led.cluster_id(), led.clock_ms());
        let mut answer = Self::Answer { cluster_id, time_ms, first_id, ..Default::default() };
        answer.routes.extend(led.leader.tree().iter().map(|info| wire::KnownRoute {
            region: Some((&info.region).into()),
            last_index: info.last_index.max(info.stats.commit).0,
        }));
        for store in led.state.stores().values() {
            let is_dead = matches!(store.life, StoreLife::Leaving { dead: true, .. });
            if is_dead || self.lost.contains(&store.id.0) {
                answer.lost.push(convert::store(store));
            } else if store.life != StoreLife::Left {
                answer.survivors.push(convert::store(store));
            }
        }
        Ok(Evaluation::Answer(answer))
    }
}

/// Marks the lost stores as removed at once, even if regions still list them, because only that
/// state is irreversible.
impl LeaderRequest for wire::FenceRequest {
    type Answer = wire::RecoveryDone;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        led.check_cluster(self.cluster_id)?;
        led.check_lost(&self.lost)?;
        for store in led.state.stores().values().filter(|store| self.lost.contains(&store.id.0)) {
            let life = match store.life {
                StoreLife::Joining | StoreLife::Active => {
                    StoreLife::Leaving { dead: true, to: None }
                }
                StoreLife::Leaving { .. } => StoreLife::Left,
                StoreLife::Left => continue,
            };
            return Ok(Evaluation::Propose(Command::ChangeStore { store: store.id, life }));
        }
        Ok(Evaluation::Answer(wire::RecoveryDone {}))
    }
}

impl LeaderRequest for wire::AnnounceRequest {
    type Answer = wire::RecoveryDone;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let Some(first) = self.ranges.first().map(wire::RecoveredRange::region_id) else {
            return Ok(Evaluation::Answer(wire::RecoveryDone {}));
        };
        let events = led.state.events().after(0, 0);
        let is_told = events.iter().any(|it| it.news.kind == DONE && it.news.region == first);
        if !is_told && led.begun.replace(0).is_none() {
            let at_ms = led.leader.time_ms(led.at.now);
            for range in self.ranges.iter().take(ANNOUNCED) {
                let (id, keys, store) = (range.region_id(), range.keys(), range.store());
                let with = range.survivor.as_ref().map_or("empty".to_owned(), |from| {
                    format!("with the data of {} up to entry {}", from.region_id(), from.last_index)
                });
                let text = format!("{id} {keys} begins on {store}, {with}");
                led.leader.tell(Severity::Warning, "region-recovered", text, id, at_ms);
            }
            let empty = self.ranges.iter().filter(|range| range.survivor.is_none()).count();
            let text = format!(
                "recovered on {}, writes may be lost: ranges {}, empty {empty}",
                self.ranges[0].store(),
                self.ranges.len()
            );
            led.leader.tell(Severity::Critical, DONE, text, first, at_ms);
        }
        Ok(led.once(is_told).map(|()| wire::RecoveryDone {}))
    }
}
