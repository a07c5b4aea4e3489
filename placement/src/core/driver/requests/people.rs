//! Administrative requests that query or change the cluster as a whole.

use std::time::Duration;

use quorate_proto::StoreId;
use quorate_proto::wire::placement as wire;

use super::EvaluationResult;
use super::{convert, explain};
use crate::core::command::{Command, CommandOutcome, PlacementMember};
use crate::core::driver::{Evaluation, LeaderRequest, Leading, PlacementRefusal, RefusalKind};
use crate::core::leader::{Replacement, StatusCounts};
use crate::core::settings::{self, BadSetting, PAUSED};
use crate::core::stores::StoreContact;
use quorate_proto::RegionId;

/// Maximum number of regions for which a response gives a reason.
const SENTENCES: usize = 8;

impl LeaderRequest for wire::StatusRequest {
    type Answer = wire::StatusResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let counts = led.leader.counts(led.state, led.at.now);
        Ok(Evaluation::Answer(led.status(counts)))
    }
}

impl Leading<'_> {
    /// Returns the status. A member is `healthy` if it responds in Raft and is not stalled while it
    /// lags; the shell also probes its process.
    pub(super) fn status(&mut self, counts: StatusCounts) -> wire::StatusResponse {
        let collection = Some(self.collection());
        let (leader, state, now) = (&*self.leader, self.state, self.at.now);
        let millis = |span: Duration| u64::try_from(span.as_millis()).unwrap_or(u64::MAX);
        let stores = state.stores().values().map(|store| wire::StoreStatus {
            store: Some(convert::store(store)),
            state: leader.stores().state(store, now).name().to_owned(),
            last: leader.stores().last(store.id).map(|heard| last(store.id, heard)),
            silent_ms: millis(leader.stores().silence(store.id, now)),
            not_left_because: leader.not_left_because(state, store, now).unwrap_or_default(),
        });
        let (me, standing) = (self.local.me.id, self.standing());
        let members =
            self.local.members(state).map(|member: &PlacementMember| wire::MemberStatus {
                id: member.id.0,
                name: member.name.clone(),
                address: member.address.clone(),
                leader: member.id == me,
                learner: !member.votes(),
                healthy: !self.stalled.contains(&member.id)
                    && standing.silent().all(|id| id != member.id),
            });
        let about = state.cluster();
        let mut conditions = leader.conditions(now);
        conditions.extend(leader.store_conditions(state, now));
        conditions.extend(leader.rule_conditions(state, now));
        wire::StatusResponse {
            cluster_id: self.cluster_id(),
            bootstrapped: state.initial_regions().is_some(),
            cluster_version: about.map_or(0, |about| about.version),
            members: members.collect(),
            stores: stores.collect(),
            transports: Vec::new(),
            regions: counts.regions,
            under_replicated: counts.under_replicated,
            leaderless: counts.leaderless,
            unreported: counts.unreported,
            reported_stores: counts.reported_stores,
            reporting_stores: counts.reporting_stores,
            replicas: about.map_or(0, |about| about.replicas),
            operators: u32::try_from(leader.operators().iter().count()).unwrap_or(u32::MAX),
            missing_stores: state.missing_stores(),
            operations_per_second: counts.operations_per_second,
            stopped: counts.stopped,
            without_quorum: counts.without_quorum,
            collection,
            conditions,
        }
    }
}

fn last(store: StoreId, heard: &StoreContact) -> wire::StoreReport {
    wire::StoreReport {
        store_id: store.0,
        incarnation: heard.incarnation,
        capacity_bytes: heard.stats.capacity_bytes,
        available_bytes: heard.stats.available_bytes,
        used_bytes: heard.stats.used_bytes,
        region_count: heard.stats.regions,
        leader_count: heard.stats.leaders,
        operations: heard.stats.operations,
        stopping: heard.stats.stopping,
        ..wire::StoreReport::default()
    }
}

impl LeaderRequest for wire::MembersRequest {
    type Answer = wire::MembersResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let mut members = Vec::new();
        if self.region_id == 0 {
            members.extend(explain::placement_members(led.leader, led.state, &led.standing()));
        }
        if !self.placement {
            let region = RegionId(self.region_id);
            members.extend(explain::members(led.leader, led.state, region, led.at.now)?);
        }
        Ok(Evaluation::Answer(wire::MembersResponse { members }))
    }
}

impl LeaderRequest for wire::SchedulersRequest {
    type Answer = wire::SchedulersResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let schedulers = explain::schedulers(led.leader, led.state);
        Ok(Evaluation::Answer(wire::SchedulersResponse { schedulers }))
    }
}

/// Refuses a name that is neither a scheduler nor a checker.
fn check_scheduler(led: &Leading<'_>, name: &str) -> Result<(), PlacementRefusal> {
    let known = explain::schedulers(led.leader, led.state);
    if known.iter().any(|scheduler| scheduler.name == name) {
        return Ok(());
    }
    let names: Vec<String> = known.into_iter().map(|scheduler| scheduler.name).collect();
    let words = format!("there is no scheduler {name}; there are {}", names.join(", "));
    Err(PlacementRefusal::new(RefusalKind::NotFound, words))
}

impl LeaderRequest for wire::SetSchedulerRequest {
    type Answer = wire::SetSchedulerResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        check_scheduler(led, &self.name)?;
        let mut paused = led.state.settings().paused_schedulers();
        match self.paused {
            true => paused.insert(self.name.clone()),
            false => paused.remove(&self.name),
        };
        let value = paused.into_iter().collect::<Vec<_>>().join(",");
        let command = Command::ChangeSettings(vec![(PAUSED.to_owned(), value)]);
        Ok(Evaluation::Then(command, wire::SetSchedulerResponse {}))
    }
}

impl LeaderRequest for wire::RemoveStoreRequest {
    type Answer = wire::RemoveStoreResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let wire::RemoveStoreRequest { store_id, cancel, dead, with_store_id } = *self;
        let (store, with, now) = (StoreId(store_id), StoreId(with_store_id), led.at.now);
        if with != StoreId(0) && (cancel || !dead) {
            let words = "with_store_id names the replacement for a dead store: set `dead`, \
                         and not `cancel`";
            return Err(PlacementRefusal::new(RefusalKind::InvalidArgument, words));
        }
        let Replacement { command, replicas, elsewhere } = match with {
            StoreId(0) => {
                let removed = led.leader.remove_store(led.state, store, cancel, dead, now)?;
                let (command, replicas) = removed;
                Replacement { command, replicas, elsewhere: Vec::new() }
            }
            with => led.leader.replace_store(led.state, store, with, now)?,
        };
        tracing::info!(%store, cancel, dead, with = with.0, replicas, "store removal or its cancellation requested");
        let not_to_it = elsewhere.len() as u64;
        let why = elsewhere.iter().take(SENTENCES);
        let why = why.map(|(region, why)| format!("{region}: {with} {why}")).collect();
        Ok(Evaluation::Then(command, wire::RemoveStoreResponse { replicas, not_to_it, why }))
    }
}

impl LeaderRequest for wire::SettingsRequest {
    type Answer = wire::SettingsResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        Ok(Evaluation::Answer(wire::SettingsResponse { settings: explain::settings(led.state) }))
    }
}

impl LeaderRequest for wire::ChangeSettingsRequest {
    type Answer = wire::SettingsResponse;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let change = |set: &wire::Setting| {
            Ok((set.name.clone(), settings::find(&set.name)?.parse(&set.value)?))
        };
        let changes: Vec<(String, String)> =
            self.settings.iter().map(change).collect::<Result<_, BadSetting>>()?;
        for (_, names) in changes.iter().filter(|(name, _)| name == PAUSED) {
            let mut names = names.split(',').map(str::trim).filter(|name| !name.is_empty());
            names.try_for_each(|name| check_scheduler(led, name))?;
        }
        if changes.is_empty() {
            return Err(PlacementRefusal::new(
                RefusalKind::InvalidArgument,
                "name a setting and its value",
            ));
        }
        led.state.check_settings(&changes)?;
        Ok(Evaluation::Propose(Command::ChangeSettings(changes)))
    }

    fn applied(&mut self, _: &CommandOutcome, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        tracing::info!(changes = ?self.settings, "settings changed");
        // Apply them now, so that the next status already reflects new placement rules.
        led.leader.settle(led.state);
        wire::SettingsRequest {}.answer(led)
    }
}

/// Lists the retained events. New ones are read from the state as they are applied.
impl LeaderRequest for wire::EventsRequest {
    type Answer = Vec<crate::core::events::ClusterEvent>;

    fn answer(&mut self, led: &mut Leading<'_>) -> EvaluationResult<Self> {
        let limit = usize::try_from(self.limit).unwrap_or(usize::MAX);
        Ok(Evaluation::Answer(led.state.events().after(self.after, limit)))
    }
}
