//! The very first start of a group of several members: told from the start of a member whose disk
//! was lost.
//!
//! A member with an empty folder must not vote before it knows that it never did. So it draws a
//! number for its folder, writes that down, answers and asks the others, and begins only where
//!
//! * each of the others waits as well: then nobody has begun, and it keeps all their numbers; or
//! * one that has begun counted on this very folder.
//!
//! One that has begun without this folder means that an earlier folder of this member may have
//! voted: the member is refused. Whatever is not heard is waited for, and said.

use std::collections::BTreeMap;

use quorate_proto::NodeId;
use quorate_proto::wire::placement::FoundingResponse;
use quorate_wire::placement_state::FoundingFolder;

use super::command::PlacementMember;

/// The folders of founding members, by member.
pub(crate) type Folders = BTreeMap<NodeId, u64>;

/// What one of the others said, or why it said nothing.
pub(crate) type Heard = Result<FoundingResponse, String>;

/// What follows from a round of asking.
#[derive(Debug, PartialEq)]
pub(crate) enum FoundingVerdict {
    /// The group is founded with these folders, this one among them.
    Begin(Folders),
    /// This member is one of a group that was founded with another folder of its own.
    Refuse(PlacementMember),
    /// Nobody knows yet.
    Wait(String),
}

/// What a member of the group is while it asks.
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
                    "{} ({}: a member of another group answers there)",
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
                        "{} ({}: placement-{} answers there)",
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

/// What a member answers the others.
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
#[path = "founding_tests.rs"]
mod tests;
