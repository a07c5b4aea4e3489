//! Tests of applying entries and installing snapshots, with crashes and restarts.

use std::ops::ControlFlow;

use prost::Message;
use quorate_consensus::api::{ApplyTask, CommittedEntry, SnapshotInstall};
use quorate_engine::{Cf, Direction, Engine, EngineError, MemoryEngine, Reader, WriteBatch};
use quorate_placement::core::driver::applied::{AppliedStatus, GROUP};
use quorate_placement::core::replicated::command::{
    Command, CommandOutcome, MemberJoinRequest, PlacementMember,
};
use quorate_placement::core::replicated::state::ClusterState;
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement_state as wire;
use quorate_proto::{LogIndex, NodeId, Role, StoreId, Term};

use crate::support::{initialize, store_join_request};

fn group() -> Vec<PlacementMember> {
    let Command::Initialize { members, .. } = initialize(9, 1) else { unreachable!() };
    members
}

struct Replica {
    engine: MemoryEngine,
    state: ClusterState,
    applied: AppliedStatus,
}

impl Replica {
    /// Starts a member from its disk, or as an initial member if the disk is empty.
    fn open(engine: MemoryEngine) -> Self {
        let found = AppliedStatus::load(&engine).unwrap();
        let (applied, state) = found
            .unwrap_or_else(|| (AppliedStatus::bootstrapped(group()), ClusterState::default()));
        Self { engine, state, applied }
    }

    fn apply_entry(&mut self, data: bytes::Bytes) -> Result<Vec<CommandOutcome>, EngineError> {
        let (index, term) = (self.applied.index.next(), Term(6));
        let entry =
            CommittedEntry { index, term, data, changes_members: false, tokens: vec![(); 9] };
        let task = ApplyTask { group: GROUP, entries: vec![entry] };
        let mut changes = self.applied.apply(&mut self.state, vec![task])?;
        changes.write(&self.engine)?;
        assert_eq!(changes.outcome.progress[0].index, index);
        Ok(changes.responses.into_iter().map(|((), response)| response).collect())
    }

    /// Applies one entry with these commands and returns their results.
    fn apply(&mut self, commands: &[Command]) -> Vec<CommandOutcome> {
        self.apply_entry(commands.iter().flat_map(Command::encode).collect()).unwrap()
    }

    /// Returns a member of a bootstrapped cluster with one store.
    fn bootstrapped() -> Self {
        let mut replica = Self::open(MemoryEngine::new());
        let commands =
            [initialize(9, 1), Command::JoinStore(store_join_request(1)), Command::Bootstrap];
        let responses = replica.apply(&commands);
        assert_eq!(
            responses[1..],
            [CommandOutcome::Joined(StoreId(1)), CommandOutcome::Bootstrapped(true)]
        );
        // The empty entry that a new leader appends.
        replica.apply(&[]);
        replica
    }

    /// Stages the snapshot that `from` would send, and returns the request to install it.
    fn receive(&self, from: &Replica) -> SnapshotInstall {
        let source = from.applied.snapshot(&from.state, &from.engine);
        let mut stage = self.engine.stage("received").unwrap();
        let visit = &mut |key: &[u8], value: &[u8]| {
            stage.put(key, value).unwrap();
            ControlFlow::Continue(())
        };
        source.reader.scan(Cf::Data, b"", b"", Direction::Forward, visit).unwrap();
        stage.finish().unwrap();
        let mut batch = WriteBatch::new();
        batch.put(Cf::Raft, "hard state", "of the snapshot");
        let (index, term, state) = (source.index, source.term, source.state);
        SnapshotInstall { group: GROUP, id: "received".to_owned(), index, term, state, batch }
    }

    fn install(&mut self, install: SnapshotInstall) {
        let loaded = self.applied.install(&self.engine, install).unwrap();
        self.state.replace(loaded);
    }
}

#[test]
fn a_crash_loses_only_what_the_log_replays() {
    let replica = Replica::bootstrapped();
    assert!(replica.engine.unsynced() > 0, "applying must not sync");
    // No write survives the crash, so the member starts over and replays the log.
    let recovered = Replica::open(replica.engine.crash(|_| 0));
    assert_eq!(recovered.applied.index, LogIndex(INITIAL_INDEX));
    assert!(recovered.state.cluster().is_none());
    assert_eq!(Replica::bootstrapped().state, replica.state);
}

#[test]
fn a_membership_change_survives_a_power_loss() {
    let mut replica = Replica::bootstrapped();
    let address = "127.0.0.1:44".to_owned();
    let joining = MemberJoinRequest { address, data_id: 8, ..MemberJoinRequest::default() };
    let responses = replica.apply(&[Command::JoinMember(joining)]);
    let CommandOutcome::MemberJoined(id) = responses[0] else {
        panic!("not admitted: {responses:?}")
    };
    let version = replica.state.counters().members_version;
    let members =
        (1..=3).map(|id| (NodeId(id), Role::Voter)).chain([(id, Role::Learner)]).collect();
    let responses = replica.apply(&[Command::ChangeMembers { version, members }]);
    assert_eq!(responses, [CommandOutcome::MembersChanged]);
    assert_eq!(Replica::open(replica.engine.crash(|_| 0)).applied, replica.applied);
}

#[test]
fn a_snapshot_replaces_everything_and_the_next_entry_follows_it() {
    let mut sender = Replica::bootstrapped();
    let mut receiver = Replica::open(MemoryEngine::new());
    receiver.apply(&[Command::AllocateIds { count: 400 }]);
    receiver.install(receiver.receive(&sender));
    assert_eq!(receiver.applied, sender.applied);
    assert_eq!(receiver.state.counters(), sender.state.counters());
    assert_eq!(receiver.state.stores(), sender.state.stores());
    assert!(receiver.engine.staged_files().unwrap().is_empty());
    let next_commands = [Command::AllocateIds { count: 1 }];
    assert_eq!(receiver.apply(&next_commands), sender.apply(&next_commands));
    let reopened = Replica::open(receiver.engine.crash(|written| written));
    assert_eq!(reopened.applied, receiver.applied);
}

#[test]
fn an_installation_that_a_crash_interrupted_is_finished_at_the_next_start() {
    let sender = Replica::bootstrapped();
    let mut receiver = Replica::open(MemoryEngine::new());
    let install = receiver.receive(&sender);
    // Make the ingestion fail, so that only the marker of an unfinished installation and the Raft
    // state are written.
    let file = install.id.clone();
    receiver.engine.discard_staged(&file).unwrap();
    assert!(receiver.applied.install(&receiver.engine, install).is_err());
    receiver.receive(&sender);
    let restarted = Replica::open(receiver.engine.crash(|_| 0));
    assert_eq!(restarted.applied, sender.applied);
    assert_eq!(restarted.state.cluster(), sender.state.cluster());
    assert_eq!(restarted.state.saved_regions(), sender.state.saved_regions());
    assert!(restarted.engine.staged_files().unwrap().is_empty());
    let hard_state = restarted.engine.get(Cf::Raft, b"hard state").unwrap();
    assert_eq!(hard_state.as_deref(), Some(&b"of the snapshot"[..]));
}

#[test]
fn a_command_of_a_newer_version_stops_the_member() {
    let mut replica = Replica::bootstrapped();
    let newer = wire::Command { version: KNOWN_VERSION + 1, kind: None };
    let error = replica.apply_entry(newer.encode_length_delimited_to_vec().into()).unwrap_err();
    assert!(error.is_fatal());
    assert!(error.to_string().contains("at least as new as the rest"), "{error}");
}

#[test]
fn members_that_joined_are_found_after_a_restart_and_in_a_snapshot() {
    let mut replica = Replica::bootstrapped();
    let at = |address: &str| {
        let (address, data_id) = (address.to_owned(), 8);
        Command::JoinMember(MemberJoinRequest { address, data_id, ..MemberJoinRequest::default() })
    };
    let responses = replica.apply(&[at("127.0.0.1:44")]);
    let CommandOutcome::MemberJoined(id) = responses[0] else {
        panic!("not admitted: {responses:?}")
    };
    assert!(id.0 > 3, "a new member must not reuse an initial member's id");
    let version = replica.state.counters().members_version;
    let voters = (1..=3).map(|id| (NodeId(id), Role::Voter));
    let members = voters.chain([(id, Role::Learner)]).collect();
    let responses = replica.apply(&[Command::ChangeMembers { version, members }]);
    assert_eq!(responses, [CommandOutcome::MembersChanged]);
    // The member changes its address, which must survive a restart.
    assert_eq!(replica.apply(&[at("127.0.0.1:55")]), [CommandOutcome::MemberJoined(id)]);
    let replica = Replica::open(replica.engine.crash(|written| written));
    let known = replica.applied.members.iter().find(|member| member.id == id).unwrap();
    assert_eq!((known.address.as_str(), known.role), ("127.0.0.1:55", Role::Learner));
    assert_eq!(replica.state.members()[&id], *known);

    let (engine, state) = (MemoryEngine::new(), ClusterState::default());
    let mut newcomer = Replica { engine, state, applied: AppliedStatus::empty() };
    newcomer.install(newcomer.receive(&replica));
    assert_eq!(newcomer.applied.members.len(), 4);
    assert_eq!(newcomer.state.members(), replica.state.members());
}
