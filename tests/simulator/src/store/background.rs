//! A store's background work: runs its [`Agent`](quorate_store::core::background::agent::Agent) in
//! virtual time.
//!
//! An RPC to placement is one message each way and times out after a second. The heartbeat stream
//! is modelled as one RPC per report, one at a time.

use std::path::Path;
use std::time::Duration;

use quorate_consensus::api::{self, OutgoingMessage, Reply, UnknownPeer};
use quorate_consensus::time::Instant;
use quorate_engine::{Cf, Engine as _, WriteBatch};
use quorate_placement::core::driver::RefusalKind;
use quorate_placement::core::replicated::command::StoreJoinRequest;
use quorate_proto::backoff::Backoff;
use quorate_proto::wire::placement::{JoinRequest, JoinResponse, StoreOrders, StoreReport};
use quorate_proto::{NodeId, RegionId, StoreId};
use quorate_store::core::background::agent::{
    AgentEffect, AgentEvent, AgentOptions, merged_response,
};
use quorate_store::core::background::split;
use quorate_store::core::replica::saved;
use quorate_store::core::state::quotas;
use quorate_store::identity::{StoreIdentity, bootstrap_regions};

use super::{StoreRole, mutants};
use crate::clock::WALL_MS;
use crate::cx::SimContext;
use crate::event_queue::MS;
use crate::messages::{Body, PdReply, PdRequest, SimToken};
use crate::mutant::Mutant;
use crate::process::role::Host;
use crate::random::LinkLane;
use crate::settings::SimSettings;

/// Timeout of a request to placement.
const PLACEMENT_TIMEOUT: u64 = 1_000 * MS;
/// How long a stopping store tries to transfer its leaders.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
const CLUSTER_ID: u64 = 7;

/// The purpose of a request to placement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RequestPurpose {
    Join,
    Report,
    Region(RegionId),
    SplitIds(RegionId),
    /// A commit timestamp for the transaction task with this number.
    Timestamp(u64),
    /// A fresh timestamp, to check that the read with this token is not in the future.
    Time(u64),
    /// Deadlock detection for the transaction task with this number.
    Deadlock(u64),
}

/// Returns the agent's options. Unless a script runs, intervals are shorter than in production.
pub(super) fn options(cx: &SimContext) -> AgentOptions {
    let mut options = match cx.settings.script {
        Some(_) => AgentOptions::default(),
        None => shortened_options(cx),
    };
    if cx.has_mutant(Mutant::LeaderlessReplicaNeverChecked) {
        options.leader_silence = Duration::MAX;
    }
    options
}

fn shortened_options(cx: &SimContext) -> AgentOptions {
    AgentOptions {
        report_interval: Duration::from_millis(200),
        reconnect_backoff: Backoff::new(Duration::from_millis(50), Duration::from_millis(200)),
        split: cx.settings.split_options(),
        split_interval: Duration::from_millis(150),
        split_pause: Duration::from_millis(500),
        collect_interval: Duration::from_millis(200),
        leader_silence: Duration::from_secs(2),
        ..AgentOptions::default()
    }
}

impl StoreRole {
    /// Steps the agent with an event and executes its effects.
    pub(super) fn step_agent(&mut self, event: AgentEvent, host: &mut Host<'_>) {
        let mut next = std::collections::VecDeque::from([event]);
        while let Some(event) = next.pop_front() {
            for effect in self.agent.step(event, host.now) {
                next.extend(self.execute(effect, host));
            }
        }
        if self.agent.due() <= host.now {
            let node = host.node;
            host.cx.checks.fail(|| format!("the next agent tick of {node} is not in the future"));
        }
    }

    fn execute(&mut self, effect: AgentEffect, host: &mut Host<'_>) -> Option<AgentEvent> {
        let node = host.node;
        match effect {
            // Stores join in order, so that each gets the expected id.
            AgentEffect::Connect
                if (host.cx.joined_stores + 2..=host.cx.settings.stores).contains(&node.0) =>
            {
                return Some(AgentEvent::Disconnected("another store joins first".to_owned()));
            }
            AgentEffect::Connect => {
                self.stream = self.next_number();
                let StoreIdentity { store, data_id, .. } = self.identity;
                let request =
                    store_join_request(store, data_id, self.incarnation, &host.cx.settings);
                let address = host.cx.moved_to(host.node).unwrap_or(request.address);
                let request = PdRequest::Join(StoreJoinRequest { address, ..request });
                self.ask_placement(request, RequestPurpose::Join, host);
            }
            AgentEffect::Disconnect => {
                let (to, body) = self.end_of_stream();
                host.cx.send(node, to, LinkLane::Services, body);
                self.reports.clear();
                self.placement_requests
                    .retain(|_, (purpose, _)| *purpose != RequestPurpose::Report);
            }
            AgentEffect::Report(mut report) => {
                report.late_heartbeats = host.liveness.late_heartbeats();
                report.saturation = self.write_queue.saturation(host.now);
                if let Some(space) = host.monitor.space {
                    (report.capacity_bytes, report.available_bytes) =
                        (space.capacity, space.available);
                    report.used_bytes = space.capacity - space.available;
                    report.reserved_bytes = host.monitor.detector.reserved_bytes();
                }
                mutants::mutate_report(&mut report, host.cx);
                for refusal in &report.refusals {
                    host.cx.note(format_args!("{node} refuses: {}", refusal.reason));
                }
                let (cluster_id, store_id) = (CLUSTER_ID, self.id.0);
                let (incarnation, disk_full) = (self.incarnation, host.monitor.is_full());
                let report =
                    StoreReport { cluster_id, store_id, incarnation, disk_full, ..*report };
                self.reports.push_back(report);
                self.send_report(host);
            }
            AgentEffect::GetRegion(region) => {
                self.ask_placement(
                    PdRequest::RegionById(region),
                    RequestPurpose::Region(region),
                    host,
                );
            }
            AgentEffect::AskSplit(region, count) => {
                let purpose = RequestPurpose::SplitIds(region.id);
                self.ask_placement(
                    PdRequest::SplitIds(split::ids_request(CLUSTER_ID, &region, count)),
                    purpose,
                    host,
                );
            }
            AgentEffect::Measure(measurement) => return Some(measurement.run(host.disk)),
            AgentEffect::Propose { call, region: group, command, suspends_lease } => {
                host.cx.note(format_args!("{node} proposes a change of {group}"));
                host.propose(group, command, self.proposal_token(call), suspends_lease);
            }
            AgentEffect::ChangeMembers { call, region: group, members, command } => {
                if self.may_change(group, &members, host.cx) {
                    host.cx.note(format_args!("{node} changes {group}: {members:?}"));
                    let token = self.proposal_token(call);
                    host.raft_events.push(api::RaftEvent::ChangeMembers {
                        group,
                        members,
                        command,
                        token,
                    });
                }
            }
            AgentEffect::Maintenance(call, task) => self.begin_maintenance(call, task, host),
            AgentEffect::ResolveLocks(_, locks) => host.cx.stale_locks.extend(locks),
            AgentEffect::TransferLeader(group, to) => {
                host.raft_events.push(api::RaftEvent::TransferLeader { group, to });
            }
            AgentEffect::RaiseTerm(group, term) => {
                host.raft_events.push(api::RaftEvent::RaiseTerm { group, term });
            }
            AgentEffect::Create(group) => host.raft_events.push(api::RaftEvent::Create(group)),
            AgentEffect::Destroy(group, peer) => {
                host.raft_events.push(api::RaftEvent::Destroy { group, peer });
            }
            AgentEffect::LeadersDrained(left) => {
                host.cx.note(format_args!("{node} has {left} leaders left"));
            }
        }
        None
    }

    /// Allocates the token for a proposal of the agent.
    pub(super) fn proposal_token(&mut self, call: u64) -> SimToken {
        let number = self.next_number();
        self.proposed.insert(number, call);
        SimToken(number)
    }

    /// Passes a rejected proposal to the agent. Returns false if `token` is not the agent's.
    pub(super) fn on_agent_proposal_reply(
        &mut self,
        token: SimToken,
        reply: &Reply,
        host: &mut Host<'_>,
    ) -> bool {
        let Some(call) = self.proposed.remove(&token.0) else { return false };
        match reply {
            Reply::Refused(refusal) => {
                self.step_agent(AgentEvent::ProposalDone(call, Err(refusal.to_string())), host);
            }
            Reply::ReadAt(_) => {
                let node = host.node;
                host.cx.checks.fail(|| format!("{node} got a read index for a proposal"));
            }
        }
        true
    }

    pub(super) fn ask_placement(
        &mut self,
        req: PdRequest,
        purpose: RequestPurpose,
        host: &mut Host<'_>,
    ) {
        let call = self.next_number();
        self.placement_requests.insert(call, (purpose, host.now));
        let body = Body::PdRequest { call, request: Box::new(req) };
        host.cx.call(host.node, self.placement, body);
    }

    /// Returns the message that closes the heartbeat stream, and its receiver.
    pub(crate) fn end_of_stream(&self) -> (NodeId, Body) {
        let req = Box::new(PdRequest::EndOfStream(self.id, self.stream));
        (self.reports_to, Body::PdRequest { call: 0, request: req })
    }

    fn send_report(&mut self, host: &mut Host<'_>) {
        let has_report_in_flight =
            self.placement_requests.values().any(|(purpose, _)| *purpose == RequestPurpose::Report);
        if !has_report_in_flight && let Some(report) = self.reports.pop_front() {
            self.reports_to = self.placement;
            self.ask_placement(
                PdRequest::Report(report, self.stream),
                RequestPurpose::Report,
                host,
            );
        }
    }

    /// Runs periodic work, every 50 ms.
    pub(crate) fn tick(&mut self, host: &mut Host<'_>) {
        let now = host.now;
        host.cx.checks.check_removed_store(host.node, &self.directory, now);
        let is_late = |since: Instant| now.0.saturating_sub(since.0) >= PLACEMENT_TIMEOUT;
        let late = self.placement_requests.iter().filter(|(_, (_, since))| is_late(*since));
        for call in late.map(|(call, _)| *call).collect::<Vec<u64>>() {
            if let Some((purpose, _)) = self.placement_requests.remove(&call) {
                self.placement = host.cx.next_member(self.placement);
                self.on_placement_failure(purpose, "no response", host);
            }
        }
        for region in std::mem::take(&mut self.changed) {
            self.step_agent(AgentEvent::Changed(region), host);
        }
        if self.agent.due() <= now {
            self.step_agent(AgentEvent::Tick, host);
        }
        self.roll_back_merges_early(host);
        self.sweep_files(host);
        self.poll_write_queue(host);
    }

    /// Begins a graceful shutdown.
    pub(crate) fn stop(&mut self, host: &mut Host<'_>) {
        self.is_stopping = true;
        self.step_agent(AgentEvent::Stop(host.now + DRAIN_TIMEOUT), host);
    }

    /// Handles a response from placement, or scheduling commands that it sent unrequested (call 0).
    pub(crate) fn on_placement_reply(&mut self, call: u64, reply: PdReply, host: &mut Host<'_>) {
        let purpose = self.placement_requests.remove(&call).map(|(purpose, _)| purpose);
        let event = match (purpose, reply) {
            (Some(RequestPurpose::Report), PdReply::Orders(orders)) => {
                self.send_report(host);
                self.on_orders(orders, host)
            }
            (None, PdReply::Orders(orders)) if call == 0 => self.on_orders(orders, host),
            // The request has already timed out.
            (None, _) => return,
            (Some(RequestPurpose::Region(id)), PdReply::Region(found)) => {
                AgentEvent::Region(id, Ok(found.map(|(region, _)| region)))
            }
            (Some(RequestPurpose::SplitIds(id)), PdReply::Ids(ids)) => {
                AgentEvent::SplitIds(id, Ok(ids))
            }
            (Some(RequestPurpose::Join), PdReply::Joined(joined)) => self.on_joined(*joined, host),
            (Some(RequestPurpose::Join), PdReply::Refused(refusal))
                if refusal.kind != RefusalKind::Undetermined =>
            {
                let node = host.node;
                match host.cx.checks.lifecycle.is_fenced(self.id) {
                    true => host.end(),
                    false => host.cx.checks.fail(|| format!("{node} failed to join: {refusal}")),
                }
                return;
            }
            (Some(RequestPurpose::Timestamp(task)), PdReply::Timestamp(timestamp, _)) => {
                return self.on_timestamp(task, Some(timestamp), host);
            }
            (Some(RequestPurpose::Time(read)), PdReply::Timestamp(timestamp, _)) => {
                return self.on_current_time(read, Some(timestamp), host);
            }
            (Some(RequestPurpose::Deadlock(task)), PdReply::Deadlock(cycle)) => {
                return self.on_deadlock_result(task, cycle, host);
            }
            (Some(purpose), PdReply::NotLeader(hint)) => {
                self.placement = hint.unwrap_or_else(|| host.cx.next_member(self.placement));
                return self.on_placement_failure(purpose, "another member leads", host);
            }
            (Some(purpose), reply) => {
                return self.on_placement_failure(purpose, &format!("{reply:?}"), host);
            }
        };
        self.step_agent(event, host);
    }

    /// Handles a failed request to placement.
    fn on_placement_failure(&mut self, purpose: RequestPurpose, why: &str, host: &mut Host<'_>) {
        let why = why.to_owned();
        let event = match purpose {
            RequestPurpose::Join | RequestPurpose::Report => AgentEvent::Disconnected(why),
            RequestPurpose::Region(region) => AgentEvent::Region(region, Err(why)),
            RequestPurpose::SplitIds(region) => AgentEvent::SplitIds(region, Err(why)),
            RequestPurpose::Timestamp(task) => return self.on_timestamp(task, None, host),
            RequestPurpose::Time(read) => return self.on_current_time(read, None, host),
            // The task retries by itself.
            RequestPurpose::Deadlock(_) => return,
        };
        self.step_agent(event, host);
    }

    fn on_orders(&mut self, mut orders: StoreOrders, host: &mut Host<'_>) -> AgentEvent {
        crate::api_mutants::mutate_orders(&mut orders, host.cx);
        let is_report_response = orders.sequence > 0;
        if is_report_response && orders.cluster_version.is_none() {
            let node = host.node;
            host.cx.checks.fail(|| format!("{node} got no cluster version from placement"));
        }
        if host.cx.has_mutant(Mutant::DisputesNotListed) {
            (orders.disputed_region_ids, orders.disputed_bounds) = Default::default();
        }
        if let Some(update) =
            self.cluster_cache.pending_update(&mut orders, Vec::new(), WALL_MS + host.cx.now() / MS)
        {
            // A disk that has failed stops the process at its next write.
            let _ = self.cluster_cache.persist(update, &self.directory);
            if host.cx.has_mutant(Mutant::QuotasNotPersisted) {
                let mut batch = WriteBatch::new();
                batch.delete(Cf::Meta, quotas::KEY);
                let _ = host.disk.write_synced(batch);
            }
        }
        if self.directory.disputes().saved_copies() > 0 {
            // A real store does this on a timer.
            let _ = saved::settle(host.disk, self.directory.disputes());
        }
        let gc_safe_point = &mut host.cx.checks.txn_guarantees.collected_up_to;
        *gc_safe_point = orders.safe_points.map_or(0, |points| points.gc).max(*gc_safe_point);
        let steps = orders.orders.iter().filter_map(|order| order.step.as_ref());
        steps.for_each(|step| host.cx.record_order(host.node, step));
        AgentEvent::Orders(self.commit_merges_unchecked(orders, host))
    }

    /// Handles a successful join, and bootstraps the first regions if there are any.
    fn on_joined(&mut self, joined: JoinResponse, host: &mut Host<'_>) -> AgentEvent {
        let id = self.id;
        let confirmed = self.identity.confirm(&joined, host.disk, Path::new(""));
        if confirmed.is_err() || self.identity.store != id {
            host.cx.checks.fail(|| format!("{id} joined as s{}: {confirmed:?}", joined.store_id));
        }
        if let Ok(Err(why)) = self.cluster_cache.on_joined(&joined) {
            host.cx.checks.fail(|| format!("{id} rejected the join response: {why}"));
        }
        host.cx.joined_stores = host.cx.joined_stores.max(id.0);
        if self.is_bootstrapped {
            return AgentEvent::Connected;
        }
        let Some(regions) = bootstrap_regions(&joined).expect("the bootstrap regions are valid")
        else {
            return AgentEvent::Disconnected("the cluster waits for more stores".to_owned());
        };
        match self.applier.bootstrap(regions) {
            Ok(groups) => {
                let create = |group| api::RaftEvent::Create(Box::new(group));
                host.raft_events.extend(groups.into_iter().map(create));
                self.is_bootstrapped = true;
                self.check_directory(host);
            }
            Err(error) => host.cx.checks.fail(|| format!("{id} cannot bootstrap: {error}")),
        }
        AgentEvent::Connected
    }

    /// Handles a Raft message for a peer that this store does not host.
    pub(crate) fn on_unknown_peer(
        &mut self,
        unknown: UnknownPeer,
        host: &mut Host<'_>,
    ) -> Option<OutgoingMessage> {
        let ignored = unknown.is_probe && host.cx.has_mutant(Mutant::MergeNotNotifiedOnProbe);
        let response = merged_response(&self.directory, &unknown)
            .filter(|_| !ignored && !host.cx.has_mutant(Mutant::MergeNotNotified));
        if response.is_none() {
            self.step_agent(AgentEvent::UnknownPeer(unknown), host);
        }
        response
    }
}

/// Returns a store's first address.
pub(crate) fn store_address(data_id: u64) -> String {
    format!("d{data_id}:1")
}

/// Builds a store's join request.
pub(crate) fn store_join_request(
    store: StoreId,
    data_id: u64,
    incarnation: u64,
    settings: &SimSettings,
) -> StoreJoinRequest {
    let (store_id, address) = (store.0, store_address(data_id));
    let request = JoinRequest { store_id, address, incarnation, data_id, ..JoinRequest::default() };
    let zone = settings.zone(data_id).map(|zone| ("zone".to_owned(), format!("z{zone}")));
    StoreJoinRequest { labels: zone.into_iter().collect(), ..request.into() }
}
