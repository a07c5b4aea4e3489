//! Administrative requests that query or change the cluster as a whole.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::StoreId;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement_state::PauseScheduler;

use super::RequestResult;
use super::once::{AdminChange, BeginResult, ChangeResult};
use super::{convert, explain};
use crate::core::cluster::stores::StoreContact;
use crate::core::driver::{
    LeaderContext, LeaderRequest, PlacementRefusal, RefusalKind, RequestStep,
};
use crate::core::leader::health_scan::ClusterHealth;
use crate::core::leader::{RemovalOptions, Replacement, drains};
use crate::core::replicated::command::{Command, PlacementMember};
use crate::core::replicated::settings::{self, BadSetting, PAUSED};
use quorate_proto::RegionId;

/// Maximum number of regions for which a response gives a reason.
const MAX_REASONS: usize = 8;

impl LeaderContext<'_> {
    /// Returns the cluster status. A member is `healthy` if it responds to Raft messages and, if it
    /// lags, is making progress. The gRPC service additionally probes each member's process.
    pub(super) fn status(&mut self, health: &ClusterHealth) -> wire::StatusResponse {
        let counts = health.counts;
        let collection = Some(self.gc_status());
        let clock_conditions = self.clock_conditions();
        let (leader, state, now) = (&*self.leader, self.state, self.at.now);
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let stores = state.stores().values().map(|store| wire::StoreStatus {
            store: Some(convert::store(store)),
            state: leader.stores().state(store, now).name().to_owned(),
            last: leader
                .stores()
                .last(store.id)
                .map(|contact| last_report(store.id, contact, leader.leader_count(store.id, now))),
            silent_ms: millis(leader.stores().silence(store.id, now)),
            not_left_because: leader.removal_blocker(state, store, now).unwrap_or_default(),
        });
        let (me, raft_progress) = (self.local.me.id, self.raft_progress());
        let members =
            self.local.members(state).map(|member: &PlacementMember| wire::MemberStatus {
                id: member.id.0,
                name: member.name.clone(),
                address: member.address.clone(),
                leader: member.id == me,
                learner: !member.votes(),
                healthy: !self.stalled.contains(&member.id)
                    && raft_progress.silent_members().all(|id| id != member.id),
            });
        let cluster = state.cluster();
        let mut conditions = leader.conditions(now);
        conditions.extend(health.store_conditions.iter().cloned());
        conditions.extend(leader.rule_conditions(state, now));
        leader.describe_disputed(state, &mut conditions);
        conditions.extend(clock_conditions);
        conditions.extend(drains::conditions(state));
        wire::StatusResponse {
            cluster_id: self.cluster_id(),
            bootstrapped: state.initial_regions().is_some(),
            cluster_version: cluster.map_or(0, |cluster| cluster.version),
            members: members.collect(),
            stores: stores.collect(),
            transports: Vec::new(),
            regions: counts.regions,
            under_replicated: counts.under_replicated,
            leaderless: counts.leaderless,
            unreported: counts.unreported,
            reported_stores: counts.reported_stores,
            reporting_stores: counts.reporting_stores,
            replicas: cluster.map_or(0, |cluster| cluster.replicas),
            operators: u32::try_from(leader.operators().iter().count()).unwrap_or(u32::MAX),
            missing_stores: state.missing_stores(),
            operations_per_second: counts.operations_per_second,
            stopped: counts.long_frozen,
            without_quorum: counts.without_quorum,
            collection,
            conditions,
        }
    }
}

fn last_report(store: StoreId, contact: &StoreContact, leader_count: u32) -> wire::StoreReport {
    wire::StoreReport {
        store_id: store.0,
        incarnation: contact.incarnation,
        capacity_bytes: contact.stats.capacity_bytes,
        available_bytes: contact.stats.available_bytes,
        used_bytes: contact.stats.used_bytes,
        region_count: contact.stats.regions,
        leader_count,
        operations: contact.stats.operations,
        stopping: contact.stats.stopping,
        sequence: contact.sequence,
        answered: contact.acked + 1,
        ..wire::StoreReport::default()
    }
}

impl LeaderRequest for wire::MembersRequest {
    type Response = wire::MembersResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let mut members = Vec::new();
        if self.region_id == 0 {
            members.extend(explain::placement_members(ctx.leader, ctx.state, &ctx.raft_progress()));
        }
        if !self.placement {
            let region = RegionId(self.region_id);
            members.extend(explain::members(ctx.leader, ctx.state, region, ctx.at.now)?);
        }
        Ok(RequestStep::Response(wire::MembersResponse { members }))
    }
}

impl LeaderRequest for wire::SchedulersRequest {
    type Response = wire::SchedulersResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let schedulers = explain::schedulers(ctx.leader, ctx.state);
        Ok(RequestStep::Response(wire::SchedulersResponse { schedulers }))
    }
}

/// Refuses a name that is neither a scheduler nor a checker.
fn check_scheduler(ctx: &LeaderContext<'_>, name: &str) -> Result<(), PlacementRefusal> {
    let known = explain::schedulers(ctx.leader, ctx.state);
    if known.iter().any(|scheduler| scheduler.name == name) {
        return Ok(());
    }
    let names: Vec<String> = known.into_iter().map(|scheduler| scheduler.name).collect();
    let message = format!("there is no scheduler {name}; there are {}", names.join(", "));
    Err(PlacementRefusal::new(RefusalKind::NotFound, message))
}

impl AdminChange for wire::SetSchedulerRequest {
    type Response = wire::SetSchedulerResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        check_scheduler(ctx, &self.name)?;
        let pause = PauseScheduler { name: self.name.clone(), paused: self.paused };
        Ok((Command::PauseScheduler(pause).into(), wire::SetSchedulerResponse {}))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}

impl AdminChange for wire::RemoveStoreRequest {
    type Response = wire::RemoveStoreResponse;
    type Memo = Self::Response;

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let wire::RemoveStoreRequest { store_id, cancel, dead, with_store_id, shrink } = *self;
        let (store, replacement, now) = (StoreId(store_id), StoreId(with_store_id), ctx.at.now);
        if replacement != StoreId(0) && (cancel || !dead) {
            let message = "with_store_id names the replacement for a dead store: set `dead`, \
                         and not `cancel`";
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, message));
        }
        let Replacement { command, replicas, ineligible_regions: elsewhere } = match replacement {
            StoreId(0) => {
                let options = RemovalOptions { cancel, dead, shrink };
                let removed = ctx.leader.approve_removal(ctx.state, store, options, now)?;
                let (command, replicas) = removed;
                Replacement { command, replicas, ineligible_regions: Vec::new() }
            }
            replacement => ctx.leader.replace_store(ctx.state, store, replacement, now)?,
        };
        tracing::info!(%store, cancel, dead, with = replacement.0, replicas, "store removal or its cancellation requested");
        // The number of voters that cannot move to the replacement store.
        let not_to_it = elsewhere.len() as u64;
        let why = elsewhere.iter().take(MAX_REASONS);
        let why = why.map(|(region, why)| format!("{region}: {replacement} {why}")).collect();
        Ok((command.into(), wire::RemoveStoreResponse { replicas, not_to_it, why }))
    }

    fn complete(&mut self, response: Self::Memo, _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(response))
    }
}

impl AdminChange for wire::DrainStoreRequest {
    type Response = wire::DrainStoreResponse;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        Ok((ctx.leader.drain_store(ctx.state, StoreId(self.store_id), self.drained)?.into(), ()))
    }

    fn complete(&mut self, (): (), _: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        Ok(RequestStep::Response(wire::DrainStoreResponse {}))
    }
}

impl LeaderRequest for wire::SettingsRequest {
    type Response = wire::SettingsResponse;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        Ok(RequestStep::Response(wire::SettingsResponse { settings: explain::settings(ctx.state) }))
    }
}

impl AdminChange for wire::ChangeSettingsRequest {
    type Response = wire::SettingsResponse;
    type Memo = ();

    fn begin(&mut self, ctx: &mut LeaderContext<'_>) -> BeginResult<Self> {
        let change = |set: &wire::Setting| {
            Ok((set.name.clone(), settings::find(&set.name)?.parse(&set.value)?))
        };
        let changes: Vec<(String, String)> =
            self.settings.iter().map(change).collect::<Result<_, BadSetting>>()?;
        for (_, names) in changes.iter().filter(|(name, _)| name == PAUSED) {
            let mut names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
            names.try_for_each(|name| check_scheduler(ctx, name))?;
        }
        if changes.is_empty() {
            return Err(PlacementRefusal::new(
                RefusalKind::InvalidArgument,
                "the request lists no settings: name a setting and its value",
            ));
        }
        // The last value of a repeated name wins. A command may list each setting only once.
        let mut changes = Vec::from_iter(BTreeMap::from_iter(changes));
        ctx.state.resolve_rules(&mut changes)?;
        ctx.state.check_settings(&changes)?;
        ctx.state.check_rule_hazards(&changes)?;
        Ok((Command::ChangeSettings(changes).into(), ()))
    }

    fn complete(&mut self, (): (), ctx: &mut LeaderContext<'_>) -> ChangeResult<Self> {
        tracing::info!(changes = ?self.settings, "settings changed");
        // Apply the settings now, so that the next status already reflects new placement rules.
        ctx.leader.apply_settings(ctx.state);
        wire::SettingsRequest {}.evaluate(ctx)
    }
}

/// Lists the retained events. The gRPC service streams later events as they are applied.
impl LeaderRequest for wire::EventsRequest {
    type Response = Vec<crate::core::cluster::events::ClusterEvent>;

    fn evaluate(&mut self, ctx: &mut LeaderContext<'_>) -> RequestResult<Self> {
        let limit = usize::try_from(self.limit).unwrap_or(usize::MAX);
        Ok(RequestStep::Response(ctx.state.events().after(self.after, limit)))
    }
}
