//! Orders of placement, checked against what this store has, and carried out.
//!
//! An order names the epoch that placement saw. One for another epoch, or for a region that is led
//! elsewhere, is overtaken: placement learns of that with the next report and thinks again. One
//! that a rule stands in the way of is refused, and placement is told the rule.

use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_proto::wire::metapb::RegionEpoch;
use quorate_proto::wire::placement::order::Step;
use quorate_proto::wire::placement::{self as wire, DestroyPeerStep};
use quorate_proto::{Epoch, PeerId, RegionId, StoreId};

use super::{Agent, AgentEffect, UNKNOWN};
use crate::core::RegionError;
use crate::core::directory::Admitted;
use crate::core::merge::{self, MergeError};
use crate::core::peers::{self, PeersPlan};

/// How long a proposal may take until its outcome is not waited for any more.
const PATIENCE: Duration = Duration::from_secs(10);

/// Something that was proposed and may still be applied.
#[derive(Debug)]
pub(super) struct AgentProposal {
    region: RegionId,
    purpose: ProposalPurpose,
    until: Instant,
}

/// What a proposal is for.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProposalPurpose {
    /// The operator that ordered it.
    Order(u64),
    /// A split into so many parts.
    Split(usize),
    /// What time has made due.
    Upkeep,
}

/// Why an order is not carried out.
#[derive(Debug)]
enum Dropped {
    /// Placement knows already, or will with the next report.
    Overtaken(String),
    /// A rule stands in the way.
    Refused(String),
}

fn refused(why: impl Display) -> Dropped {
    Dropped::Refused(why.to_string())
}

/// Which region a step is for, and the epoch that it is meant for.
fn aim(step: &Step) -> (RegionId, Option<RegionEpoch>) {
    let (region, epoch) = match step {
        Step::TransferLeader(step) => (step.region_id, step.epoch),
        Step::Split(step) => (step.region_id, step.epoch),
        Step::ChangePeers(step) => (step.region_id, step.epoch),
        Step::DestroyPeer(step) => (step.region_id, step.epoch),
        Step::PrepareMerge(step) => (step.region_id, step.epoch),
        Step::CommitMerge(step) => (step.region_id, step.epoch),
        Step::RollbackMerge(step) => (step.region_id, step.epoch),
        Step::RefuseMerge(step) => (step.region_id, step.epoch),
    };
    (RegionId(region), epoch)
}

impl Agent {
    pub(super) fn order(&mut self, order: wire::Order, now: Instant) {
        let wire::Order { operator_id: operator, reason, step } = order;
        let (region, done) = match step {
            Some(step) => (aim(&step).0, self.carry_out(operator, step, now)),
            None => {
                let unknown = "an order of a kind that this version does not know";
                (RegionId(0), Err(refused(unknown)))
            }
        };
        match done {
            Ok(what) => tracing::info!(operator, %region, reason, "{what}"),
            Err(Dropped::Overtaken(why)) => tracing::debug!(operator, why, "dropped an order"),
            Err(Dropped::Refused(why)) => self.reports.refuse(operator, region, why),
        }
    }

    /// Begins what is ordered, and says so in words.
    fn carry_out(
        &mut self,
        operator: u64,
        step: Step,
        now: Instant,
    ) -> Result<&'static str, Dropped> {
        let (id, epoch) = aim(&step);
        let epoch = epoch.ok_or_else(|| refused(format!("the order names no epoch of {id}")))?;
        let epoch = Epoch::from(epoch);
        if let Step::DestroyPeer(step) = &step {
            return self.destroy(step, epoch);
        }
        let overtaken = |why: &str| Dropped::Overtaken(format!("{id} {why}"));
        let local = self.directory.get(id).ok_or_else(|| overtaken("is not on this store"))?;
        let region = local.replicated().ok_or_else(|| overtaken("has no data here yet"))?;
        if epoch != region.epoch {
            return Err(overtaken("has another epoch by now"));
        }
        if !local.view().is_leader() {
            return Err(overtaken("is led by another store"));
        }
        let time_ms = self.time.at(now);
        let (command, suspends_lease) = match step {
            Step::TransferLeader(step) => {
                let to = StoreId(step.to_store);
                let peer = region.peer_on(to);
                let peer = peer.ok_or_else(|| refused(format!("{id} has no replica on {to}")))?;
                peers::check_successor(&region, local.view(), peer).map_err(refused)?;
                self.effects.push(AgentEffect::TransferLeader(id, to.into()));
                return Ok("handing leadership over");
            }
            Step::Split(step) => {
                if local.merging().is_some() {
                    return Err(refused(RegionError::Merging(id)));
                }
                self.split_on_order(operator, Admitted { local, region }, step.keys)
                    .map_err(refused)?;
                return Ok("asked to split");
            }
            Step::ChangePeers(step) => {
                let unknown = "a change of a kind that this version does not know";
                let change = step.change.ok_or_else(|| refused(unknown))?;
                let admitted = Admitted { local, region };
                match peers::plan(&admitted, &change, time_ms).map_err(refused)? {
                    PeersPlan::Change { members, command } => {
                        let call = self.propose(id, ProposalPurpose::Order(operator), now);
                        let change =
                            AgentEffect::ChangeMembers { call, region: id, members, command };
                        self.effects.push(change);
                    }
                    PeersPlan::HandOver(to) => {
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
        };
        let command = checked(command)?;
        let call = self.propose(id, ProposalPurpose::Order(operator), now);
        self.effects.push(AgentEffect::Propose { call, region: id, command, suspends_lease });
        Ok("taking a step of a merge")
    }

    /// Removes a replica that its region is without.
    fn destroy(&mut self, step: &DestroyPeerStep, epoch: Epoch) -> Result<&'static str, Dropped> {
        let (id, peer) = (RegionId(step.region_id), PeerId(step.peer_id));
        let gone = || Dropped::Overtaken(format!("{peer} of {id} is not on this store"));
        let local = self.directory.get(id).filter(|local| local.peer() == peer).ok_or_else(gone)?;
        if !peers::was_removed(&local, epoch) {
            let newer = "is in a configuration that is as new, or newer";
            return Err(refused(format!("{peer} of {id} {newer}")));
        }
        self.effects.push(AgentEffect::Destroy(id, peer));
        Ok("removing a replica")
    }

    /// Numbers what is about to be proposed.
    pub(super) fn propose(
        &mut self,
        region: RegionId,
        purpose: ProposalPurpose,
        now: Instant,
    ) -> u64 {
        self.call += 1;
        self.proposals.insert(self.call, AgentProposal { region, purpose, until: now + PATIENCE });
        self.call
    }

    /// What became of a proposal: placement hears of it.
    pub(super) fn ended(&mut self, call: u64, result: Result<(), String>, now: Instant) {
        // One that was waited for in vain may still come.
        let Some(AgentProposal { region, purpose, .. }) = self.proposals.remove(&call) else {
            return;
        };
        if result.is_ok() && !matches!(purpose, ProposalPurpose::Upkeep) {
            self.reports.nudge(region);
        }
        match (purpose, result) {
            (ProposalPurpose::Split(parts), result) => self.split_ended(region, parts, result, now),
            (ProposalPurpose::Order(operator), Err(why)) => {
                self.reports.refuse(operator, region, why)
            }
            (ProposalPurpose::Order(_), Ok(())) => {}
            (ProposalPurpose::Upkeep, result) => self.upkeep_ended(region, result.is_ok(), now),
        }
    }

    /// Waits no longer for what was proposed long ago.
    pub(super) fn expire(&mut self, now: Instant) {
        while let Some(first) = self.proposals.first_entry().filter(|it| it.get().until <= now) {
            let call = *first.key();
            self.ended(call, Err(UNKNOWN.to_owned()), now);
        }
    }
}

fn checked(command: Result<Bytes, MergeError>) -> Result<Bytes, Dropped> {
    command.map_err(|error| match error {
        // Where this store only lags, placement asks again.
        MergeError::NotYet { .. } => Dropped::Overtaken(error.to_string()),
        MergeError::Rule { .. } | MergeError::Region(_) | MergeError::Command(_) => refused(error),
    })
}
