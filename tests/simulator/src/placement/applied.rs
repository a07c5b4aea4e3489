//! Applies a placement member's log, and feeds its commands and proposals to the invariant checks.

use bytes::Bytes;
use quorate_consensus::api::{ApplyTask, SnapshotInstall};
use quorate_consensus::members::GroupMember;
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::worker::{ApplyOutcome, InstallOutcome};
use quorate_engine::EngineError;
use quorate_placement::core::cluster::stores::PersistedStoreState;
use quorate_placement::core::driver::RaftOutcome;
use quorate_placement::core::driver::applied::{AppliedChanges, GROUP};
use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::settings::RULES;
use quorate_placement::core::scheduling::schedulers::scatter;
use quorate_proto::KeyRange;

use super::MemberRole;
use crate::checks::data_hash;
use crate::messages::SimToken;
use crate::process::role::Host;

impl MemberRole {
    pub(crate) fn apply(
        &mut self,
        tasks: Vec<ApplyTask<SimToken>>,
        host: &mut Host<'_>,
    ) -> Result<ApplyOutcome, EngineError> {
        // Commands that no member has applied before.
        let mut new_commands = Vec::new();
        for entry in tasks.iter().flat_map(|task| &task.entries) {
            if host.cx.checks.is_new_to_placement(entry.index.0) {
                new_commands.extend(decode(entry.data.clone()));
            }
        }
        let mut applied = self.applied.apply(&mut self.state, tasks)?;
        applied.write(&self.engine)?;
        let AppliedChanges { responses: replies, outcome, .. } = applied;
        let mut changes: Vec<&Vec<GroupMember>> =
            outcome.reconfigured.iter().map(|change| &change.members).collect();
        for members in &changes {
            host.cx.checks.check_placement_voters(host.node, members);
        }
        for command in new_commands {
            match command {
                Command::SavePlan(plan) => {
                    let scatters =
                        self.state.operators().values().filter(|it| it.proposer == scatter::NAME);
                    host.cx.checks.scatter_operators.extend(scatters.map(|operator| operator.id));
                    for event in &plan.events.content {
                        host.cx.note(format_args!("placement event: {}", event.text));
                        host.cx.load_splits += u64::from(event.kind == "load-split");
                    }
                }
                Command::ChangeStore { store, .. } => {
                    if let Some(store_state) =
                        self.state.stores().get(&store).map(|store| store.persisted_state)
                    {
                        host.cx.note(format_args!("{store} is {store_state:?}"));
                        host.cx.checks.record_store_state(store, store_state);
                    }
                }
                Command::ChangeMembers { members, .. } => {
                    // A rejected change has no matching reconfiguration.
                    let matches_command = |configuration: &&Vec<GroupMember>| -> bool {
                        configuration.len() == members.len()
                            && members.iter().all(|(id, role)| {
                                configuration
                                    .iter()
                                    .any(|member| member.node == *id && member.role == *role)
                            })
                    };
                    if let Some(at) = changes.iter().position(matches_command) {
                        host.cx.checks.placement_changed(changes[at]);
                        changes.drain(..=at);
                    }
                }
                Command::ChangeSettings(changes) => {
                    host.cx.note(format_args!("settings change: {changes:?}"));
                    host.cx.checks.rule_changes +=
                        u64::from(changes.iter().any(|(name, _)| name == RULES));
                }
                Command::Initialize { .. }
                | Command::JoinStore(_)
                | Command::ActivateStore(_)
                | Command::RegisterNode(_)
                | Command::OfferSeat(_)
                | Command::Bootstrap
                | Command::AllocateIds { .. }
                | Command::ExtendTime { .. }
                | Command::BeginEra(_)
                | Command::SaveRegions(_)
                | Command::RaiseSafePoint(_)
                | Command::ChangeSafePoints(_)
                | Command::ChangeRoles(_)
                | Command::ChangePassword(_)
                | Command::UpdateQuotas(_)
                | Command::ChangeKeyspace(_)
                | Command::PauseScheduler(_)
                | Command::DrainStore(_)
                | Command::DisputeKeys(_)
                | Command::HoldLeader(_)
                | Command::ApplyOnce(..)
                | Command::JoinMember(_) => {}
            }
        }
        self.check_state(host)?;
        for (token, response) in replies {
            if let Some(waiting) = self.waiting.remove(&token.0) {
                self.notify_waiter(waiting, RaftOutcome::Applied(response), host);
            }
        }
        Ok(outcome)
    }

    /// Records any proposal that completes a store's removal.
    pub(super) fn observe_proposal(&self, command: Bytes, host: &mut Host<'_>) {
        for command in decode(command) {
            if let Command::ChangeStore { store, persisted_state: PersistedStoreState::Left } =
                command
                && let Some(known) = self.state.stores().get(&store)
                && let Some(leader) = self.driver.leader_state()
            {
                let declared_dead = !leader.stores().is_serving(known, host.now);
                host.cx.checks.record_removal(store, declared_dead);
            }
        }
    }

    pub(crate) fn snapshot(&self) -> Option<SnapshotSource> {
        Some(self.applied.snapshot(&self.state, &self.engine))
    }

    pub(crate) fn install(
        &mut self,
        install: SnapshotInstall,
        host: &mut Host<'_>,
    ) -> Result<InstallOutcome, EngineError> {
        let loaded = self.applied.install(&self.engine, install)?;
        self.state.replace(loaded);
        self.check_state(host)?;
        let members = self.applied.raft_members();
        host.cx.checks.check_placement_voters(host.node, &members);
        Ok(InstallOutcome { members, merged: Vec::new() })
    }

    /// Compares this member's state with that of the others at the same applied index.
    fn check_state(&self, host: &mut Host<'_>) -> Result<(), EngineError> {
        let hash = data_hash(host.disk, &KeyRange::default())?;
        host.cx.checks.state(host.node, GROUP, self.applied.index.0, hash);
        Ok(())
    }
}

/// Decodes the commands of one entry. Decoding errors surface when the entry is applied.
fn decode(mut data: Bytes) -> Vec<Command> {
    let mut commands = Vec::new();
    while !data.is_empty()
        && let Ok(command) = Command::decode(&mut data)
    {
        commands.push(command);
    }
    commands
}
