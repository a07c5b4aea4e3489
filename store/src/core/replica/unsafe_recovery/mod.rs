//! The store's side of unsafe recovery after the loss of a quorum
//! (`docs/design/damage.md#unsafe-recovery`).
//!
//! [`survey`] reports the local replicas. A recovery order (this store's part of the recovery plan)
//! then retires (stops and removes) the replicas of groups that have no quorum and creates new
//! regions from their data:
//!
//! 1. The order is checked against local state, persisted and fsynced.
//! 2. The retired replicas' logs are applied to their ends (`replay`).
//! 3. One fsynced batch writes the tombstones and new regions and deletes the order.
//!
//! A store that finds an order at startup resumes at step 2 before it hosts any group. The retired
//! groups keep running until their workers are notified, but their entries are no longer applied.

mod replay;
mod survey;

use std::collections::BTreeSet;
use std::sync::Arc;

use prost::Message;
use quorate_consensus::api::NewGroup;
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::wire::recovery::RecoveryOrder;
use quorate_proto::{PeerId, Region, RegionId, StoreId};
use thiserror::Error;

pub use self::survey::survey;
use super::apply::Applier;
use crate::core::format::keys::{self, corrupt};

/// Key in [`Cf::Meta`] of the order being executed.
const ORDER_KEY: &[u8] = b"order";

/// The groups that the Raft workers must stop and start after a recovery order.
#[derive(Debug, Default)]
pub struct RecoveredGroups {
    /// The groups to destroy.
    pub retired: Vec<(RegionId, PeerId)>,
    /// The groups to host.
    pub created: Vec<NewGroup>,
}

/// The reason why a recovery order was not executed.
#[derive(Debug, Error)]
pub enum RecoveryOrderError {
    /// A region has changed since the survey. The order had no effect.
    #[error("{0} has changed since the plan was made")]
    Changed(RegionId),
    /// The order is malformed and had no effect.
    #[error("invalid unsafe recovery request: {0}")]
    Invalid(String),
    /// The engine failed: stop the process.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// A parsed recovery order.
struct ParsedOrder {
    to_retire: Vec<(RegionId, PeerId)>,
    /// The regions of the retired replicas, in key order.
    retired_regions: Vec<Region>,
    to_create: Vec<Region>,
    /// Replicas without data here, which get a tombstone so that they are never initialized.
    to_tombstone: Vec<(RegionId, PeerId)>,
    time_ms: u64,
}

impl ParsedOrder {
    fn parse(order: &RecoveryOrder, store: StoreId) -> Result<Self, String> {
        if order.store_id != store.0 {
            return Err(format!("addressed to s{}, but this store is {store}", order.store_id));
        }
        let create = order.create.iter().cloned().map(Region::try_from);
        let create: Vec<_> = create.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        let retire = order.retire.iter().map(|it| (it.region_id(), PeerId(it.peer_id)));
        let retire: Vec<_> = retire.collect();
        let retired_regions =
            order.retire.iter().map(|it| Region::try_from(it.region.clone().unwrap_or_default()));
        let mut retired_regions: Vec<_> =
            retired_regions.collect::<Result<_, _>>().map_err(|error| error.to_string())?;
        retired_regions.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        let bar = order.bar.iter().map(|it| (RegionId(it.region_id), PeerId(it.peer_id)));
        let bar: Vec<_> = bar.collect();

        let has_only_local_voter = |it: &Region| {
            it.peers.len() == 1 && it.voters() == (1, 1) && it.peers[0].store == store
        };
        let are_in_order = |left: &Region, right: &Region| {
            !left.range.end.is_empty() && left.range.end <= right.range.start
        };
        if !create.iter().all(has_only_local_voter) || !create.is_sorted_by(are_in_order) {
            return Err("new regions must be sorted and have one voter, on this store".to_owned());
        }
        let mut seen = BTreeSet::new();
        let mut ids = retire.iter().chain(&bar).map(|it| it.0).chain(create.iter().map(|it| it.id));
        match ids.find(|id| !seen.insert(*id)) {
            Some(id) => Err(format!("it names {id} twice")),
            None => Ok(Self {
                to_retire: retire,
                retired_regions,
                to_create: create,
                to_tombstone: bar,
                time_ms: order.time_ms,
            }),
        }
    }
}

impl Applier {
    /// Durably executes a recovery order. Idempotent.
    ///
    /// # Errors
    /// See [`RecoveryOrderError`].
    pub fn execute_recovery(
        &mut self,
        mut order: RecoveryOrder,
    ) -> Result<RecoveredGroups, RecoveryOrderError> {
        let directory = Arc::clone(&self.directory);
        let was_created = |id| directory.get(id).is_some() || directory.tombstone(id).is_some();
        if order.create.iter().any(|region| was_created(RegionId(region.id))) {
            return Ok(RecoveredGroups::default());
        }
        if order.create.is_empty() {
            // No new region needs the data of the replicas to retire, so skip those that are
            // already removed.
            order.retire.retain(|replica| directory.get(replica.region_id()).is_some());
        }
        let parsed = ParsedOrder::parse(&order, directory.store());
        let parsed = parsed.map_err(RecoveryOrderError::Invalid)?;
        self.check_order(&order, &parsed)?;

        let mut batch = WriteBatch::new();
        batch.put(Cf::Meta, ORDER_KEY, order.encode_to_vec());
        self.engine.write_synced(batch)?;
        let to_remove = parsed.to_retire.iter().chain(&parsed.to_tombstone);
        let locals: Vec<_> = to_remove.filter_map(|(id, _)| directory.get(*id)).collect();
        for local in &locals {
            directory.retire(local);
            self.slots.remove(&local.id());
        }
        replay::finish(&self.engine, directory.store(), &parsed)?;
        // The replay has its own directory, in which it has counted the copies that it made.
        super::saved::recount(self.engine.as_ref(), directory.disputes())?;

        let mut groups = RecoveredGroups::default();
        // These peers must never be created here. Insert their tombstones before freeing
        // the ranges, or a Raft message could create them.
        for (id, peer) in &parsed.to_tombstone {
            if directory.get(*id).is_none() && directory.tombstone(*id) < Some(*peer) {
                directory.insert_tombstone(*id, *peer, None);
            }
        }
        for local in &locals {
            directory.remove(local);
            groups.retired.push((local.id(), local.peer()));
        }
        for region in &parsed.to_create {
            let group = self.load_region(region.id)?;
            assert!(group.is_some(), "{} was persisted but cannot be loaded", region.id);
            groups.created.extend(group);
        }
        Ok(groups)
    }

    /// Checks that the local state matches what the order expects.
    fn check_order(
        &self,
        order: &RecoveryOrder,
        parsed: &ParsedOrder,
    ) -> Result<(), RecoveryOrderError> {
        for planned in &order.retire {
            let id = planned.region_id();
            let current = survey::survey_replica(self.engine.as_ref(), id)?;
            if !current.is_some_and(|current| current.is_same(planned)) {
                return Err(RecoveryOrderError::Changed(id));
            }
        }
        let retired: BTreeSet<_> = parsed.to_retire.iter().map(|(id, _)| *id).collect();
        let tombstoned: BTreeSet<_> = parsed.to_tombstone.iter().map(|(id, _)| *id).collect();
        for local in self.directory.all().iter().filter(|local| !retired.contains(&local.id())) {
            let overlaps_new_region =
                |old: &Arc<Region>| !replay::overlapping(&parsed.to_create, &old.range).is_empty();
            if tombstoned.contains(&local.id())
                || local.state().region().is_some_and(overlaps_new_region)
            {
                return Err(RecoveryOrderError::Changed(local.id()));
            }
        }
        Ok(())
    }

    /// Loads a region from the engine.
    fn load_region(&mut self, id: RegionId) -> Result<Option<NewGroup>, EngineError> {
        let Some(state) = keys::read_region_state(self.engine.as_ref(), id)? else {
            return Ok(None);
        };
        let applied = keys::read_apply_state(self.engine.as_ref(), id)?;
        self.recover_region(id, state, applied.as_ref())
    }
}

/// Finishes an order that a crash interrupted.
pub(in crate::core) fn resume(engine: &Arc<dyn Engine>, store: StoreId) -> Result<(), EngineError> {
    let Some(bytes) = engine.get(Cf::Meta, ORDER_KEY)? else { return Ok(()) };
    let order = RecoveryOrder::decode(bytes).map_err(|error| error.to_string());
    let parsed = order.and_then(|order| ParsedOrder::parse(&order, store));
    tracing::info!("resuming unsafe recovery");
    replay::finish(engine, store, &parsed.map_err(|why| corrupt("the recovery order", &why))?)
}
