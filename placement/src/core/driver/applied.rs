//! Applies log entries and snapshots to a member's state machine, and recovers it at startup.
//!
//! The applied index is stored in the engine's meta column family under `applied`, in the same
//! batch as the applied changes. While a received snapshot replaces the data, a marker is stored
//! under `installing`. An installation that a crash interrupted is finished at the next start; the
//! staged file is removed only after that.

use bytes::Bytes;
use prost::Message;
use quorate_consensus::api::{ApplyTask, SnapshotInstall};
use quorate_consensus::members::{self, Reconfigured};
use quorate_consensus::snapshot::SnapshotSource;
use quorate_consensus::worker::{ApplyOutcome, ApplyProgress};
use quorate_engine::{Cf, Engine, EngineError, WriteBatch};
use quorate_proto::limits::INITIAL_INDEX;
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::placement_state as wire;
use quorate_proto::{LogIndex, RegionId, Term};

use crate::core::replicated::command::{BadCommand, Command, CommandOutcome, PlacementMember};
use crate::core::replicated::state::ClusterState;

/// The id of placement's single Raft group.
pub const GROUP: RegionId = RegionId(0);

const APPLIED: &[u8] = b"applied";
const INSTALLING: &[u8] = b"installing";

/// The state machine's applied position and the group's members at that position.
#[derive(Clone, Debug, PartialEq)]
pub struct AppliedStatus {
    /// Last applied entry.
    pub index: LogIndex,
    /// The term of the last applied entry.
    pub term: Term,
    /// The members as of the last applied entry. Empty for a joining member until its first
    /// snapshot.
    pub members: Vec<PlacementMember>,
}

/// The results of applying a batch of entries.
#[derive(Debug)]
pub struct AppliedChanges<T> {
    /// The writes. Call [`AppliedChanges::write`] before acting on the other fields.
    pub batch: WriteBatch,
    /// The results of the commands that were proposed on this member.
    pub responses: Vec<(T, CommandOutcome)>,
    /// The apply progress and configuration changes to pass to Raft.
    pub outcome: ApplyOutcome,
}

impl<T> AppliedChanges<T> {
    /// Writes the batch. It normally needs no fsync, because the log is replayed after a crash. A
    /// membership change is fsynced, or a crash could put the member back in a joint configuration,
    /// where it would wait for outgoing voters that may be gone.
    ///
    /// # Errors
    /// If the engine cannot be written. The process must then stop.
    pub fn write(&mut self, engine: &dyn Engine) -> Result<(), EngineError> {
        let batch = std::mem::take(&mut self.batch);
        match self.outcome.reconfigured.is_empty() {
            true => engine.write(batch),
            false => engine.write_synced(batch),
        }
    }
}

impl AppliedStatus {
    /// Returns the initial status of a group bootstrapped with these members.
    pub fn bootstrapped(members: Vec<PlacementMember>) -> Self {
        Self { index: LogIndex(INITIAL_INDEX), term: Term(INITIAL_INDEX), members }
    }

    /// Returns the initial status of a member that joins an existing group.
    pub fn empty() -> Self {
        Self { index: LogIndex(0), term: Term(0), members: Vec::new() }
    }

    /// Loads the status and state from disk, after finishing any interrupted snapshot installation.
    /// Returns `None` if no member has been initialized there.
    ///
    /// # Errors
    /// If the engine fails or its contents cannot be decoded.
    pub fn load(engine: &dyn Engine) -> Result<Option<(Self, ClusterState)>, EngineError> {
        if let Some(marker) = engine.get(Cf::Meta, INSTALLING)? {
            let what = "the marker of an unfinished snapshot installation";
            let marker: wire::Installing = decode(what, marker)?;
            let applied = marker.applied.ok_or_else(|| corrupt(what, "it has no applied state"))?;
            Self::from_wire(applied)?.finish_install(engine, &marker.file)?;
            tracing::info!(file = %marker.file, "finished the installation of a snapshot");
        }
        let Some(bytes) = engine.get(Cf::Meta, APPLIED)? else { return Ok(None) };
        let applied = Self::from_wire(decode("the applied state", bytes)?)?;
        match ClusterState::load(engine) {
            // Report damage as fatal corruption: a member that cannot load its state cannot start,
            // so it cannot receive the snapshot that would repair it.
            Err(EngineError::Damaged { reason, .. }) => Err(corrupt("placement's state", reason)),
            state => Ok(Some((applied, state?))),
        }
    }

    /// Adds the applied-state record to a batch.
    pub fn put(&self, batch: &mut WriteBatch) {
        batch.put(Cf::Meta, APPLIED, self.to_wire().encode_to_vec());
    }

    /// Returns the members as Raft group members.
    pub fn raft_members(&self) -> Vec<members::GroupMember> {
        self.members.iter().map(PlacementMember::to_raft_member).collect()
    }

    /// Applies committed entries.
    ///
    /// # Errors
    /// If an entry is not a valid command, or is of a newer version. The process must then stop.
    pub fn apply<T>(
        &mut self,
        state: &mut ClusterState,
        tasks: Vec<ApplyTask<T>>,
    ) -> Result<AppliedChanges<T>, EngineError> {
        let mut changes = AppliedChanges {
            batch: WriteBatch::new(),
            responses: Vec::new(),
            outcome: ApplyOutcome::default(),
        };
        for entry in tasks.into_iter().flat_map(|task| task.entries) {
            assert_eq!(entry.index, self.index.next(), "applied entries must be consecutive");
            let (mut data, mut tokens) = (entry.data, entry.tokens.into_iter());
            while !data.is_empty() {
                let command = Command::decode(&mut data).map_err(|error: BadCommand| {
                    let during = format!("applying entry {} of placement's log", entry.index);
                    EngineError::Fatal { during, reason: error.to_string() }
                })?;
                let (response, records) = state.apply(command);
                changes.batch.append(records);
                // An existing member may have changed its address by joining again.
                if matches!(
                    response,
                    CommandOutcome::MembersChanged | CommandOutcome::MemberJoined(_)
                ) {
                    self.members = state.members().values().cloned().collect();
                }
                if response == CommandOutcome::MembersChanged {
                    let change = Reconfigured { group: GROUP, members: self.raft_members() };
                    changes.outcome.reconfigured.push(change);
                }
                changes.responses.extend(tokens.next().map(|token| (token, response)));
            }
            (self.index, self.term) = (entry.index, entry.term);
        }
        self.put(&mut changes.batch);
        let progress = ApplyProgress { group: GROUP, index: self.index, term: self.term };
        changes.outcome.progress.push(progress);
        Ok(changes)
    }

    /// Returns a snapshot of the applied state, for a lagging member.
    pub fn snapshot(&self, state: &ClusterState, engine: &dyn Engine) -> SnapshotSource {
        let members = self.members.iter().map(Into::into).collect();
        let version = state.cluster().map_or(1, |cluster| cluster.version);
        SnapshotSource {
            index: self.index,
            term: self.term,
            members: self.raft_members(),
            start: Bytes::new(),
            end: Bytes::new(),
            state: wire::SnapshotState { version, members }.encode_to_vec().into(),
            local_state: Bytes::new(),
            reader: engine.snapshot(),
        }
    }

    /// Replaces the applied state with a received snapshot, and returns the new state.
    ///
    /// # Errors
    /// If the engine fails, or a newer version made the snapshot. The process must then stop; an
    /// installation that had started is finished at the next start.
    pub fn install(
        &mut self,
        engine: &dyn Engine,
        install: SnapshotInstall,
    ) -> Result<ClusterState, EngineError> {
        let fatal = |reason: String| EngineError::Fatal {
            during: "installing a snapshot of placement's state".to_owned(),
            reason,
        };
        let state =
            wire::SnapshotState::decode(install.state).map_err(|error| fatal(error.to_string()))?;
        if state.version > KNOWN_VERSION {
            return Err(fatal(format!(
                "it has version {}, this binary supports up to {KNOWN_VERSION}: upgrade quorate",
                state.version
            )));
        }
        let members = members(state.members).map_err(|error| fatal(error.to_string()))?;
        let applied = Self { index: install.index, term: install.term, members };
        let (file, marker) = (install.id.clone(), Some(applied.to_wire()));
        let mut batch = install.batch;
        batch.put(Cf::Meta, INSTALLING, wire::Installing { file, applied: marker }.encode_to_vec());
        engine.write_synced(batch)?;
        applied.finish_install(engine, &install.id)?;
        *self = applied;
        ClusterState::load(engine)
    }

    fn finish_install(&self, engine: &dyn Engine, file: &str) -> Result<(), EngineError> {
        replace_state(engine, file).map_err(|error| {
            // The Raft log was discarded in the batch that wrote the `installing` marker, so the
            // member cannot recover without this snapshot.
            let is_lost =
                matches!(error, EngineError::NotStaged { .. } | EngineError::BadStaged { .. });
            let reason = "its file is missing or damaged, so the installation cannot finish";
            if is_lost { corrupt(&format!("snapshot {file}"), reason) } else { error }
        })?;
        let mut batch = WriteBatch::new();
        self.put(&mut batch);
        batch.delete(Cf::Meta, INSTALLING);
        engine.write_synced(batch)?;
        engine.discard_staged(file)
    }

    fn to_wire(&self) -> wire::Applied {
        wire::Applied {
            index: self.index.0,
            term: self.term.0,
            members: self.members.iter().map(Into::into).collect(),
        }
    }

    fn from_wire(wire: wire::Applied) -> Result<Self, EngineError> {
        let members = members(wire.members);
        let members = members.map_err(|error| corrupt("placement's member list", error))?;
        Ok(Self { index: LogIndex(wire.index), term: Term(wire.term), members })
    }
}

/// Ingests a snapshot's file. The snapshot replaces all keys, so the key ranges of damaged files
/// can be deleted first.
fn replace_state(engine: &dyn Engine, file: &str) -> Result<(), EngineError> {
    let mut damaged = engine.damage();
    // Each attempt reveals only the first damaged file.
    loop {
        damaged.iter().try_for_each(|damage| engine.excise(damage))?;
        let result = engine.ingest(file, b"", b"");
        let excised = std::mem::replace(&mut damaged, engine.damage());
        let can_retry = !damaged.is_empty() && damaged != excised;
        if !can_retry || !matches!(result, Err(EngineError::Damaged { .. })) {
            return result;
        }
    }
}

fn members(wire: Vec<wire::Member>) -> Result<Vec<PlacementMember>, BadCommand> {
    wire.into_iter().map(PlacementMember::try_from).collect()
}

fn decode<M: Message + Default>(what: &str, bytes: Bytes) -> Result<M, EngineError> {
    M::decode(bytes).map_err(|error| corrupt(what, error))
}

fn corrupt(what: &str, reason: impl ToString) -> EngineError {
    EngineError::Corrupt { what: what.to_owned(), reason: reason.to_string() }
}
