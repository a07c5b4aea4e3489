//! Bootstrap of a multi-member placement group: distinguishes the first start from the restart of a
//! member that lost its disk.
//!
//! A member with an empty data directory must not vote until it knows that it has never voted. It
//! therefore picks a random id for its directory, persists it, and exchanges ids with the other
//! members. It starts only if
//!
//! * all other members are waiting too: then none has started, and it records all their ids; or
//! * a member that has started recorded this same directory id.
//!
//! If a member has started without this id, an earlier directory of this member may have voted, and
//! the start is refused. The member waits for unreachable members and reports them.

use std::collections::BTreeMap;

use quorate_proto::NodeId;
use quorate_proto::wire::placement::FoundingResponse;
use quorate_wire::placement_state::FoundingFolder;

use super::command::PlacementMember;

/// The data directory id of each initial member.
pub(crate) type Folders = BTreeMap<NodeId, u64>;

/// Another member's response, or the error from contacting it.
pub(crate) type Heard = Result<FoundingResponse, String>;

/// The outcome of one round of polling the other members.
#[derive(Debug, PartialEq)]
pub(crate) enum FoundingVerdict {
    /// Start the group with these data directories, which include this member's.
    Begin(Folders),
    /// Refuse to start: the given member reports that the group started without this directory.
    Refuse(PlacementMember),
    /// Undecided; the string lists the members whose response is missing or unusable.
    Wait(String),
}

/// The identity of the member that polls the others.
pub(crate) struct Asker {
    pub(crate) me: NodeId,
    pub(crate) folder: u64,
    pub(crate) fingerprint: u64,
}

impl Asker {
    pub(crate) fn judge(&self, others: &[(PlacementMember, Heard)]) -> FoundingVerdict {
        let (mut counted_on, mut all) = (None, Folders::from([(self.me, self.folder)]));
        let mut missing = Vec::new();
        for (member, heard) in others {
            let answer = match heard {
                Ok(answer) => answer,
                Err(why) => {
                    missing.push(format!("{} ({}: {why})", member.name, member.address));
                    continue;
                }
            };
            let theirs = read(&answer.folders);
            match answer.founded {
                true if theirs.get(&self.me) == Some(&self.folder) => counted_on = Some(theirs),
                true if answer.fingerprint != self.fingerprint => missing.push(format!(
                    "{} ({}: the address belongs to a member of another group)",
                    member.name, member.address
                )),
                true => return FoundingVerdict::Refuse(member.clone()),
                false if answer.fingerprint != self.fingerprint => missing.push(format!(
                    "{} ({}: it was started with another list of members)",
                    member.name, member.address
                )),
                false => match theirs.get(&member.id) {
                    Some(folder) => _ = all.insert(member.id, *folder),
                    None => missing.push(format!(
                        "{} ({}: the address belongs to placement-{})",
                        member.name, member.address, answer.member_id
                    )),
                },
            }
        }
        match counted_on {
            Some(folders) => FoundingVerdict::Begin(folders),
            None if missing.is_empty() => FoundingVerdict::Begin(all),
            None => FoundingVerdict::Wait(missing.join(", ")),
        }
    }
}

fn read(folders: &[FoundingFolder]) -> Folders {
    folders.iter().map(|one| (NodeId(one.member_id), one.number)).collect()
}

/// Builds this member's response to another member's poll.
pub(crate) fn response(
    me: NodeId,
    fingerprint: u64,
    founded: bool,
    folders: &Folders,
) -> FoundingResponse {
    let one =
        |(member, number): (&NodeId, &u64)| FoundingFolder { member_id: member.0, number: *number };
    let folders = folders.iter().map(one).collect();
    let known_version = super::command::CLUSTER_VERSION;
    FoundingResponse { member_id: me.0, fingerprint, founded, folders, known_version }
}

#[cfg(test)]
#[path = "bootstrap_tests.rs"]
mod tests;
