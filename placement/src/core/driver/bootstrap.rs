//! Bootstrap of a multi-member placement group: distinguishes the first start from the restart of a
//! member that lost its disk.
//!
//! A member with an empty data directory must not vote until it knows that it has never voted. It
//! therefore picks a random id for its directory, persists it, and exchanges ids with the other
//! members. It starts only if either:
//!
//! * all other members are waiting too, so none has started (it then records all their ids); or
//! * a member that has already started has this directory id on record.
//!
//! If a member has started without this id on record, this member may have voted from an earlier
//! data directory, so it refuses to start. Unreachable members are logged and waited for.

use std::collections::BTreeMap;

use quorate_proto::NodeId;
use quorate_proto::wire::placement::FoundingResponse;
use quorate_proto::wire::placement_state::FoundingFolder;

use crate::core::replicated::command::PlacementMember;

/// The data directory id of each initial member.
pub(crate) type DataDirIds = BTreeMap<NodeId, u64>;

/// Another member's response, or the error from contacting it.
pub(crate) type PollResult = Result<FoundingResponse, String>;

/// The outcome of one round of polling the other members.
#[derive(Debug, PartialEq)]
pub(crate) enum BootstrapDecision {
    /// Start the group with these data directories, which include this member's.
    Start(DataDirIds),
    /// Refuse to start: the given member reports that the group started without this directory.
    Refuse(PlacementMember),
    /// Undecided; the string lists the members whose response is missing or unusable.
    Wait(String),
}

/// The identity of the member that polls the others.
pub(crate) struct BootstrapMember {
    pub(crate) me: NodeId,
    pub(crate) dir_id: u64,
    /// A hash of the initial member list, which identifies a group that has no cluster id yet.
    pub(crate) fingerprint: u64,
}

impl BootstrapMember {
    pub(crate) fn decide(&self, others: &[(PlacementMember, PollResult)]) -> BootstrapDecision {
        let (mut recorded, mut all) = (None, DataDirIds::from([(self.me, self.dir_id)]));
        let mut missing = Vec::new();
        for (member, result) in others {
            let reply = match result {
                Ok(reply) => reply,
                Err(why) => {
                    missing.push(format!("{} ({}: {why})", member.name, member.address));
                    continue;
                }
            };
            let theirs = parse_dir_ids(&reply.folders);
            // `founded` means that the other member has already started the group.
            match reply.founded {
                true if theirs.get(&self.me) == Some(&self.dir_id) => recorded = Some(theirs),
                true if reply.fingerprint != self.fingerprint => missing.push(format!(
                    "{} ({}: the address belongs to a member of another group)",
                    member.name, member.address
                )),
                true => return BootstrapDecision::Refuse(member.clone()),
                false if reply.fingerprint != self.fingerprint => missing.push(format!(
                    "{} ({}: it was started with another list of members)",
                    member.name, member.address
                )),
                false => match theirs.get(&member.id) {
                    Some(dir_id) => _ = all.insert(member.id, *dir_id),
                    None => missing.push(format!(
                        "{} ({}: the address belongs to placement-{})",
                        member.name, member.address, reply.member_id
                    )),
                },
            }
        }
        match recorded {
            Some(dir_ids) => BootstrapDecision::Start(dir_ids),
            None if missing.is_empty() => BootstrapDecision::Start(all),
            None => BootstrapDecision::Wait(missing.join(", ")),
        }
    }
}

fn parse_dir_ids(dir_ids: &[FoundingFolder]) -> DataDirIds {
    dir_ids.iter().map(|dir| (NodeId(dir.member_id), dir.number)).collect()
}

/// Builds this member's response to another member's poll.
pub(crate) fn response(
    me: NodeId,
    fingerprint: u64,
    bootstrapped: bool,
    dir_ids: &DataDirIds,
) -> FoundingResponse {
    let to_wire =
        |(member, number): (&NodeId, &u64)| FoundingFolder { member_id: member.0, number: *number };
    let dir_ids = dir_ids.iter().map(to_wire).collect();
    let known_version = quorate_proto::version::KNOWN_VERSION;
    FoundingResponse {
        member_id: me.0,
        fingerprint,
        founded: bootstrapped,
        folders: dir_ids,
        known_version,
    }
}

#[cfg(test)]
#[path = "bootstrap_tests.rs"]
mod tests;
