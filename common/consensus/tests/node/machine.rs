//! A test state machine in which each command stores one number under its group's id. A change of
//! members is a command that begins with [`MEMBERS`].

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::{
    ApplyTask, LeaderChange, OutgoingMessage, Reply, SnapshotInstall, UnknownPeer,
};
use quorate_consensus::members::{GroupMember, Reconfigured};
use quorate_consensus::multi_raft::forget_group;
use quorate_consensus::shell::RaftCallbacks;
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::worker::{ApplyOutcome, ApplyProgress, InstallOutcome, StateMachine};
use quorate_engine::{Cf, Direction, Engine, EngineError, Reader, WriteBatch};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term};
use tokio::sync::oneshot;

#[derive(Debug)]
pub(crate) enum Response {
    Applied,
    Reply(Reply),
}

pub(crate) type Token = oneshot::Sender<Response>;

pub(crate) struct NumbersMachine {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) members: HashMap<RegionId, Vec<GroupMember>>,
    /// Extra bytes stored with each number.
    pub(crate) padding: Padding,
}

/// Extra bytes of a value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Padding {
    pub(crate) bytes: usize,
    pub(crate) is_compressible: bool,
}

impl Padding {
    /// Appends the bytes for the entry at `index`, which are equal on all replicas.
    fn append(self, index: u64, value: &mut Vec<u8>) {
        for position in 0..self.bytes as u64 / 8 {
            let word = if self.is_compressible {
                7
            } else {
                ((index << 16) + position).wrapping_mul(0x9e37_79b9_7f4a_7c15)
            };
            value.extend_from_slice(&word.to_be_bytes());
        }
    }
}

/// The prefix of a membership change. No number starts with it.
const MEMBERS: [u8; 8] = [0xff; 8];

/// Encodes a membership change command.
pub(crate) fn change_members(members: &[GroupMember]) -> Bytes {
    let mut command = MEMBERS.to_vec();
    for member in members {
        let role = match member.role {
            Role::Voter => 0u64,
            Role::Learner => 1,
            Role::IncomingVoter => 2,
            Role::DemotingVoter => 3,
        };
        for number in [member.peer.0, member.node.0, role] {
            command.extend_from_slice(&number.to_be_bytes());
        }
    }
    command.into()
}

fn members_in(command: &[u8]) -> Option<Vec<GroupMember>> {
    let rest = command.strip_prefix(&MEMBERS)?;
    let number = |bytes: &[u8]| u64::from_be_bytes(bytes.try_into().unwrap());
    let member = |bytes: &[u8; 24]| GroupMember {
        peer: PeerId(number(&bytes[..8])),
        node: NodeId(number(&bytes[8..16])),
        role: [Role::Voter, Role::Learner, Role::IncomingVoter, Role::DemotingVoter]
            [number(&bytes[16..]) as usize],
    };
    Some(rest.as_chunks().0.iter().map(member).collect())
}

/// Returns a group's applied index and term; 5 and 5 for a new group.
pub(crate) fn applied(
    reader: &dyn Reader,
    group: RegionId,
) -> Result<(LogIndex, Term), EngineError> {
    let stored = reader.get(Cf::Meta, &group.0.to_be_bytes())?;
    let number = |at: usize| {
        stored.as_ref().map_or(5, |s| u64::from_be_bytes(s[at..at + 8].try_into().unwrap()))
    };
    Ok((LogIndex(number(0)), Term(number(8))))
}

fn put_applied(group: RegionId, index: LogIndex, term: Term, batch: &mut WriteBatch) {
    let mut value = index.0.to_be_bytes().to_vec();
    value.extend_from_slice(&term.0.to_be_bytes());
    batch.put(Cf::Meta, group.0.to_be_bytes().to_vec(), value);
}

pub(crate) fn count(reader: &dyn Reader, group: RegionId) -> usize {
    let mut count = 0;
    let (start, end) = (group.0.to_be_bytes(), (group.0 + 1).to_be_bytes());
    reader
        .scan(Cf::Data, &start, &end, Direction::Forward, &mut |_, _| {
            count += 1;
            ControlFlow::Continue(())
        })
        .unwrap();
    count
}

/// Returns a checksum of a group's data.
pub(crate) fn checksum(reader: &dyn Reader, group: RegionId) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    let (start, end) = (group.0.to_be_bytes(), (group.0 + 1).to_be_bytes());
    reader
        .scan(Cf::Data, &start, &end, Direction::Forward, &mut |key, value| {
            hasher.update(key);
            hasher.update(value);
            ControlFlow::Continue(())
        })
        .unwrap();
    hasher.finalize()
}

impl StateMachine for NumbersMachine {
    type Token = Token;

    fn apply(&mut self, tasks: Vec<ApplyTask<Token>>) -> Result<ApplyOutcome, EngineError> {
        let mut outcome = ApplyOutcome::default();
        let mut batch = WriteBatch::new();
        let mut responses = Vec::new();
        for task in tasks {
            let (mut index, mut term) = applied(&*self.engine, task.group)?;
            for entry in task.entries {
                assert_eq!(entry.index, index.next(), "entry indexes are not consecutive");
                (index, term) = (entry.index, entry.term);
                responses.extend(entry.tokens);
                if let Some(members) = members_in(&entry.data) {
                    self.members.insert(task.group, members.clone());
                    outcome.reconfigured.push(Reconfigured { group: task.group, members });
                    continue;
                }
                for command in entry.data.as_chunks::<8>().0 {
                    let mut key = task.group.0.to_be_bytes().to_vec();
                    key.extend_from_slice(command);
                    let mut value = index.0.to_be_bytes().to_vec();
                    self.padding.append(index.0, &mut value);
                    batch.put(Cf::Data, key, value);
                }
            }
            put_applied(task.group, index, term, &mut batch);
            outcome.progress.push(ApplyProgress { group: task.group, index, term });
        }
        self.engine.write(batch)?;
        for token in responses {
            let _ = token.send(Response::Applied);
        }
        Ok(outcome)
    }

    fn snapshot(&mut self, group: RegionId) -> Result<Option<SnapshotSource>, EngineError> {
        let (index, term) = applied(&*self.engine, group)?;
        Ok(Some(SnapshotSource {
            index,
            term,
            members: self.members[&group].clone(),
            start: Bytes::copy_from_slice(&group.0.to_be_bytes()),
            end: Bytes::copy_from_slice(&(group.0 + 1).to_be_bytes()),
            state: change_members(&self.members[&group]),
            local_state: Bytes::new(),
            reader: self.engine.snapshot(),
        }))
    }

    fn install(&mut self, install: SnapshotInstall) -> Result<InstallOutcome, EngineError> {
        let group = install.group;
        self.members.insert(group, members_in(&install.state).unwrap());
        self.engine.write_synced(install.batch)?;
        let (start, end) = (group.0.to_be_bytes(), (group.0 + 1).to_be_bytes());
        self.engine.ingest(&install.id, &start, &end)?;
        let mut batch = WriteBatch::new();
        put_applied(group, install.index, install.term, &mut batch);
        self.engine.write_synced(batch)?;
        self.engine.discard_staged(&install.id)?;
        Ok(InstallOutcome { members: self.members[&group].clone(), merged: Vec::new() })
    }

    fn destroy(&mut self, group: RegionId, _peer: PeerId) -> Result<(), EngineError> {
        let mut batch = WriteBatch::new();
        batch.delete(Cf::Meta, group.0.to_be_bytes().to_vec());
        let (start, end) = (group.0.to_be_bytes(), (group.0 + 1).to_be_bytes());
        batch.delete_range(Cf::Data, start.to_vec(), end.to_vec());
        forget_group(group, &mut batch);
        self.engine.write_synced(batch)
    }
}

/// Sends each reply to its requester, and forwards reports of unknown peers to a channel.
pub(crate) struct TestCallbacks(pub(crate) crossbeam_channel::Sender<UnknownPeer>);

impl RaftCallbacks<Token> for TestCallbacks {
    fn reply(&self, token: Token, reply: Reply) {
        let _ = token.send(Response::Reply(reply));
    }
    fn leader_changed(&self, _: LeaderChange) {}
    fn unknown_peer(&self, unknown_peer: UnknownPeer) -> Option<OutgoingMessage> {
        let _ = self.0.try_send(unknown_peer);
        None
    }
}
