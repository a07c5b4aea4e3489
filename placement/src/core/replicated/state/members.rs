//! The replicated member list of the placement group, and the rules for joining it.
//!
//! The Raft configuration and this list change in the same log entry. A member id comes from the
//! common id allocator, skips the ids assigned by hand to the initial members, and is never reused:
//! a removed member is kept as a `MemberCandidate` with `is_removed` set. A member changes its
//! address by joining again: with the id of its data directory, or an initial one with its own id.

use std::collections::BTreeMap;

use quorate_consensus::members::{self, check_members};
use quorate_engine::WriteBatch;
use quorate_proto::{NodeId, Role};

use super::ClusterState;
use crate::core::replicated::command::{
    CommandOutcome, MAX_PENDING_MEMBERS, MemberCandidate, MemberJoinRequest, MemberRefusal,
    PlacementMember,
};
use crate::core::replicated::record::{self, StoredRecord};

impl ClusterState {
    /// Checks against the replicated state that a process may become a member, or still is one.
    /// Returns its id if no state has to change.
    ///
    /// # Errors
    /// The reason for the refusal, to be returned to the process.
    pub fn may_join_group(
        &self,
        joining: &MemberJoinRequest,
    ) -> Result<Option<NodeId>, MemberRefusal> {
        if self.cluster.is_none() {
            return Err(MemberRefusal::NotInitialized);
        }
        self.check_cluster_id(joining.cluster_id)?;
        if joining.data_id == 0 && joining.id.is_none() {
            return Err(MemberRefusal::Incomplete("a data id that identifies its data directory"));
        }
        if joining.address.is_empty() {
            return Err(MemberRefusal::Incomplete("an address at which others can reach it"));
        }
        let known = self.candidates.values().find(|candidate| match joining.id {
            Some(id) => candidate.id == id,
            None => candidate.data_id == joining.data_id,
        });
        if let Some(former_member) = known.filter(|candidate| candidate.is_removed) {
            return Err(MemberRefusal::Left(former_member.id));
        }
        match (joining.id, known) {
            (Some(id), Some(candidate)) if candidate.data_id != joining.data_id => {
                Err(MemberRefusal::Unknown(id))
            }
            (Some(_) | None, Some(candidate)) => {
                Ok((candidate.address == joining.address).then_some(candidate.id))
            }
            (Some(id), None) if self.members.contains_key(&id) && joining.data_id == 0 => {
                Ok(self.readdressed_member(joining).is_none().then_some(id))
            }
            (Some(id), None) => Err(MemberRefusal::Unknown(id)),
            (None, None) if self.pending_candidates().count() < MAX_PENDING_MEMBERS => Ok(None),
            (None, None) => Err(MemberRefusal::TooMany),
        }
    }

    /// Checks the cluster id in a member's request; 0 means that it does not know its cluster yet.
    ///
    /// # Errors
    /// If the member belongs to another cluster.
    pub fn check_cluster_id(&self, theirs: u64) -> Result<(), MemberRefusal> {
        match self.cluster {
            Some(ours) if theirs != 0 && theirs != ours.id => {
                Err(MemberRefusal::WrongCluster { theirs, ours: ours.id })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the member whose address this request would change: it has the same data directory
    /// id, and is known at another address.
    pub fn readdressed_member(&self, joining: &MemberJoinRequest) -> Option<&PlacementMember> {
        let is_same_process =
            |known: &&MemberCandidate| known.data_id == joining.data_id && !known.is_removed;
        let id = match joining.initial_member() {
            Some(id) => id,
            None => self.candidates.values().find(is_same_process)?.id,
        };
        self.members.get(&id).filter(|member| member.address != joining.address)
    }

    /// Iterates over the processes that requested membership and are not members yet.
    pub fn pending_candidates(&self) -> impl Iterator<Item = &MemberCandidate> {
        self.candidates
            .values()
            .filter(|candidate| !candidate.is_removed && !self.members.contains_key(&candidate.id))
    }

    pub(super) fn join_group(
        &mut self,
        joining: MemberJoinRequest,
        batch: &mut WriteBatch,
    ) -> Result<NodeId, MemberRefusal> {
        if let Some(id) = self.may_join_group(&joining)? {
            return Ok(id);
        }
        if let Some(member) = joining.initial_member().and_then(|id| self.members.get_mut(&id)) {
            member.address = joining.address;
            StoredRecord::Member(member.clone()).put(batch);
            return Ok(member.id);
        }
        let known = self.candidates.values().find(|known| known.data_id == joining.data_id);
        let id = match known {
            Some(known) => known.id,
            None => self.allocate_member_id(batch),
        };
        let name = match joining.name.is_empty() {
            true => format!("placement-{}", id.0),
            false => joining.name,
        };
        let MemberJoinRequest { address, data_id, .. } = joining;
        if let Some(member) = self.members.get_mut(&id) {
            member.address.clone_from(&address);
            StoredRecord::Member(member.clone()).put(batch);
        }
        let candidate = MemberCandidate { id, name, address, data_id, is_removed: false };
        StoredRecord::Candidate(candidate.clone()).put(batch);
        self.candidates.insert(id, candidate);
        Ok(id)
    }

    fn allocate_member_id(&mut self, batch: &mut WriteBatch) -> NodeId {
        loop {
            let id = NodeId(self.take_ids(1, batch));
            if !self.members.contains_key(&id) && !self.candidates.contains_key(&id) {
                return id;
            }
        }
    }

    /// Applies one change of the group's configuration, as a compare-and-set on its version.
    pub(super) fn change_members(
        &mut self,
        version: u64,
        wanted: &[(NodeId, Role)],
        batch: &mut WriteBatch,
    ) -> CommandOutcome {
        if version != self.counters.members_version {
            return CommandOutcome::Refused(
                "the placement group's members were changed concurrently".to_owned(),
            );
        }
        let mut after = BTreeMap::new();
        for (id, role) in wanted {
            let member = match (self.members.get(id), self.candidates.get(id)) {
                (Some(member), _) => PlacementMember { role: *role, ..member.clone() },
                (None, Some(candidate)) if !candidate.is_removed => candidate.member(*role),
                (None, Some(_) | None) => {
                    let message = format!("placement-{} is not known, or was removed", id.0);
                    return CommandOutcome::Refused(message);
                }
            };
            after.insert(*id, member);
        }
        if let Err(rule) = check_members(&raft_members(&self.members), &raft_members(&after)) {
            return CommandOutcome::Refused(rule.to_string());
        }
        // A removed member must not be added again, because it has discarded its Raft state,
        // including its votes.
        let has_left =
            |id: &NodeId| self.candidates.get(id).is_some_and(|candidate| candidate.is_removed);
        assert!(!after.keys().any(has_left), "a removed member was added again: {after:?}");
        for member in self.members.values().filter(|member| !after.contains_key(&member.id)) {
            record::delete_member(batch, member.id);
            let PlacementMember { id, name, address, .. } = member.clone();
            let data_id = self.candidates.get(&id).map_or(0, |candidate| candidate.data_id);
            let former_member = MemberCandidate { id, name, address, data_id, is_removed: true };
            StoredRecord::Candidate(former_member.clone()).put(batch);
            self.candidates.insert(id, former_member);
        }
        for member in after.values().filter(|member| self.members.get(&member.id) != Some(member)) {
            StoredRecord::Member(member.clone()).put(batch);
        }
        self.members = after;
        self.counters.members_version += 1;
        StoredRecord::Counters(self.counters).put(batch);
        CommandOutcome::MembersChanged
    }
}

fn raft_members(members: &BTreeMap<NodeId, PlacementMember>) -> Vec<members::GroupMember> {
    members.values().map(PlacementMember::to_raft_member).collect()
}
