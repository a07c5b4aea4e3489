//! Validates placement's orders (operator steps) against local state and executes them.
//!
//! An order carries the epoch that placement saw. If the epoch differs or this store is not the
//! leader, the order is stale and dropped: placement replans after the next report. An order that
//! violates a rule is refused, and the reason is reported to placement.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::generation::MAX_RAISED;
use quorate_proto::wire::metapb::RegionEpoch;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{self as wire, DestroyPeerStep};
use quorate_proto::{Epoch, PeerId, RegionId, StoreId, Term, old_encodings};

use super::{Agent, AgentEffect, OUTCOME_UNKNOWN};
use crate::core::background::merge::{self, MergeError};
use crate::core::background::peers::{self, PeersPlan};
use crate::core::format::command::{self, Stamp};
use crate::core::format::region_error::RegionError;
use crate::core::replica::merge_rules::is_valid_raise;
use crate::core::state::directory::AdmittedRegion;

/// Time after which a proposal's outcome counts as unknown.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A proposal in flight.
#[derive(Debug)]
pub(super) struct AgentProposal {
    region: RegionId,
    purpose: ProposalPurpose,
    deadline: Instant,
}

/// The reason for a proposal.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProposalPurpose {
    /// An order from the operator with this id.
    Order(u64),
    /// A split into this many parts.
    Split(usize),
    /// Key expiry, trimming of deduplication records and watch history, or renewal of a raw watch's
    /// subscription.
    Housekeeping,
}

/// The reason why an order is not executed.
#[derive(Debug)]
enum OrderError {
    /// The order is stale. Placement learns the current state with the next report at the latest.
    Stale(String),
    /// The order violates a rule.
    Refused(String),
}

fn refused(why: impl Display) -> OrderError {
    OrderError::Refused(why.to_string())
}

/// Returns the region that a step targets and the epoch that it expects.
fn step_target(step: &Step) -> (RegionId, Option<RegionEpoch>) {
    let (region, epoch) = match step {
        Step::TransferLeader(step) => (step.region_id, step.epoch),
        Step::Split(step) => (step.region_id, step.epoch),
        Step::ChangePeers(step) => (step.region_id, step.epoch),
        Step::DestroyPeer(step) => (step.region_id, step.epoch),
        Step::PrepareMerge(step) => (step.region_id, step.epoch),
        Step::CommitMerge(step) => (step.region_id, step.epoch),
        Step::RollbackMerge(step) => (step.region_id, step.epoch),
        Step::RefuseMerge(step) => (step.region_id, step.epoch),
        Step::RaiseEpoch(step) => (step.region_id, step.epoch),
        Step::RaiseTerm(step) => (step.region_id, step.epoch),
    };
    (RegionId(region), epoch)
}

impl Agent {
    pub(super) fn on_order(&mut self, order: wire::Order, now: Instant) {
        let wire::Order { operator_id: operator, reason, step } = order;
        let (region, result) = match step {
            Some(step) => (step_target(&step).0, self.execute(operator, step, now)),
            None => {
                let unknown = "operator step type is not supported by this store's version";
                (RegionId(0), Err(refused(unknown)))
            }
        };
        match result {
            Ok(what) => tracing::info!(operator, %region, reason, "{what}"),
            Err(OrderError::Stale(why)) => {
                tracing::debug!(operator, why, "dropped a stale operator step")
            }
            Err(OrderError::Refused(why)) => self.reports.refuse(operator, region, why),
        }
    }

    /// Starts executing a step and returns a description for the log.
    fn execute(
        &mut self,
        operator: u64,
        step: Step,
        now: Instant,
    ) -> Result<&'static str, OrderError> {
        let (id, epoch) = step_target(&step);
        let epoch =
            epoch.ok_or_else(|| refused(format!("the operator step lacks the epoch of {id}")))?;
        let epoch = Epoch::from(epoch);
        if let Step::DestroyPeer(step) = &step {
            return self.destroy(step, epoch);
        }
        let stale = |why: &str| OrderError::Stale(format!("{id} {why}"));
        let local = self.directory.get(id).ok_or_else(|| stale("is not on this store"))?;
        let region = local.replicated_region().ok_or_else(|| stale("has no data here yet"))?;
        if epoch != region.epoch {
            return Err(stale("has a different epoch"));
        }
        if !local.view().is_leader() {
            return Err(stale("is led by another store"));
        }
        let time_ms = self.time.at(now);
        let (command, suspends_lease) = match step {
            Step::TransferLeader(step) => {
                let to = StoreId(step.to_store);
                let peer = region.peer_on(to);
                let peer = peer.ok_or_else(|| refused(format!("{id} has no replica on {to}")))?;
                peers::check_successor(&region, local.view(), peer).map_err(refused)?;
                self.effects.push(AgentEffect::TransferLeader(id, to.into()));
                return Ok("transferring leadership");
            }
            Step::Split(mut step) => {
                old_encodings::decode_split(&mut step);
                if local.merging().is_some() {
                    return Err(refused(RegionError::Merging(id)));
                }
                let admitted = AdmittedRegion { local, region };
                if step.load_parts > 0 {
                    let parts = step.load_parts as usize;
                    self.split_by_load(operator, admitted, parts, now).map_err(refused)?;
                    return Ok("sampling requests for a split by load");
                }
                self.load_splits.cancel(id);
                self.split_on_order(operator, admitted, step.keys).map_err(refused)?;
                return Ok("split requested");
            }
            Step::ChangePeers(step) => {
                let unknown = "membership change type is not supported by this store's version";
                let change = step.change.ok_or_else(|| refused(unknown))?;
                let admitted = AdmittedRegion { local, region };
                match peers::plan(&admitted, &change, time_ms).map_err(refused)? {
                    PeersPlan::Change { members, command } => {
                        let call = self.propose(id, ProposalPurpose::Order(operator), now);
                        let change =
                            AgentEffect::ChangeMembers { call, region: id, members, command };
                        self.effects.push(change);
                    }
                    PeersPlan::TransferLeader(to) => {
                        self.effects.push(AgentEffect::TransferLeader(id, to.into()));
                    }
                }
                return Ok("changing replicas");
            }
            Step::DestroyPeer(step) => return self.destroy(&step, epoch),
            Step::PrepareMerge(step) => {
                (merge::prepare(&self.directory, &local, &step, time_ms), true)
            }
            Step::CommitMerge(step) => {
                (merge::commit(&self.directory, &local, &step, time_ms), true)
            }
            Step::RollbackMerge(step) => (merge::rollback(&local, &step, time_ms), false),
            Step::RefuseMerge(step) => (merge::refuse(&local, &step, time_ms), false),
            Step::RaiseEpoch(step) => {
                let to = step.to.map(Epoch::from).filter(|to| is_valid_raise(epoch, *to));
                let to = to.ok_or_else(|| refused(format!("the new epoch of {id} is invalid")))?;
                // A raised target could neither commit a pending merge nor prove that it has not,
                // so finish the merge first. Placement then repeats the order.
                match merge::commit_pending(&self.directory, &region, time_ms) {
                    Some(commit) => (commit, true),
                    None => (Ok(command::raise_epoch(Stamp::of(&region, time_ms), to)), false),
                }
            }
            Step::RaiseTerm(step) => {
                if step.term > MAX_RAISED {
                    return Err(refused(format!("the new term of {id} is too high")));
                }
                self.effects.push(AgentEffect::RaiseTerm(id, Term(step.term)));
                return Ok("stepping down for a higher term");
            }
        };
        let command = classify_merge_error(command)?;
        let call = self.propose(id, ProposalPurpose::Order(operator), now);
        self.effects.push(AgentEffect::Propose { call, region: id, command, suspends_lease });
        Ok("proposing a change of the epoch")
    }

    /// Destroys a replica that was removed from its region's configuration.
    fn destroy(
        &mut self,
        step: &DestroyPeerStep,
        epoch: Epoch,
    ) -> Result<&'static str, OrderError> {
        let (id, peer) = (RegionId(step.region_id), PeerId(step.peer_id));
        let not_hosted = || OrderError::Stale(format!("{peer} of {id} is not on this store"));
        let local =
            self.directory.get(id).filter(|local| local.peer() == peer).ok_or_else(not_hosted)?;
        if !peers::epoch_proves_removal(&local, epoch) {
            let newer = "has a configuration at least as new as the removal request's";
            return Err(refused(format!("{peer} of {id} {newer}")));
        }
        self.effects.push(AgentEffect::Destroy(id, peer));
        Ok("removing a replica")
    }

    /// Registers a proposal and returns its call id.
    pub(super) fn propose(
        &mut self,
        region: RegionId,
        purpose: ProposalPurpose,
        now: Instant,
    ) -> u64 {
        self.last_call_id += 1;
        self.proposals.insert(
            self.last_call_id,
            AgentProposal { region, purpose, deadline: now + PROPOSAL_TIMEOUT },
        );
        self.last_call_id
    }

    /// Handles a proposal's result and queues any report to placement.
    pub(super) fn on_proposal_done(&mut self, call: u64, result: Result<(), String>, now: Instant) {
        // The result may arrive after the proposal has timed out.
        let Some(AgentProposal { region, purpose, .. }) = self.proposals.remove(&call) else {
            return;
        };
        if result.is_ok() && !matches!(purpose, ProposalPurpose::Housekeeping) {
            self.reports.report_soon(region);
        }
        match (purpose, result) {
            (ProposalPurpose::Split(parts), result) => {
                self.on_split_done(region, parts, result, now)
            }
            (ProposalPurpose::Order(operator), Err(why)) => {
                self.reports.refuse(operator, region, why)
            }
            (ProposalPurpose::Order(_), Ok(())) => {}
            (ProposalPurpose::Housekeeping, result) => {
                self.on_housekeeping_done(region, result.is_ok(), now)
            }
        }
    }

    /// Fails timed-out proposals with an unknown outcome.
    pub(super) fn expire_proposals(&mut self, now: Instant) {
        while let Some(first) = self.proposals.first_entry().filter(|it| it.get().deadline <= now) {
            let call = *first.key();
            self.on_proposal_done(call, Err(OUTCOME_UNKNOWN.to_owned()), now);
        }
    }
}

fn classify_merge_error(command: Result<Bytes, MergeError>) -> Result<Bytes, OrderError> {
    command.map_err(|error| match error {
        // This store merely lags; placement will repeat the order.
        MergeError::NotReady { .. } => OrderError::Stale(error.to_string()),
        MergeError::Rule { .. } | MergeError::Region(_) | MergeError::Command(_) => refused(error),
    })
}
