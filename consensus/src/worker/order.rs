//! The order in which the effects of a turn are executed.

use std::collections::VecDeque;

use quorate_proto::{LogIndex, PeerId, RegionId};

use super::{ApplyOutcome, InstallOutcome};
use crate::multi_raft::{
    ApplyTask, Effects, LeaderChange, MergeNotice, OutgoingMessage, PersistTask, Reply,
    SnapshotInstall, SnapshotRequest, UnknownPeer,
};
use crate::time::Instant;

/// One step of a turn. Its effect must not be observable before the step is executed.
#[derive(Debug)]
pub enum TurnStep<T> {
    /// Collect the groups' effects as of this time.
    Collect(Instant),
    /// Send messages.
    Send(Vec<OutgoingMessage>),
    /// Complete the requests that do not end in an applied entry.
    Reply(Vec<(T, Reply)>),
    /// Report leader changes.
    Leaders(Vec<LeaderChange>),
    /// Report messages for peers that are not hosted here.
    UnknownPeers(Vec<UnknownPeer>),
    /// Apply committed entries.
    Apply(Vec<ApplyTask<T>>),
    /// Pass the results of applying to the groups.
    Applied(ApplyOutcome),
    /// Write the log, with an fsync if needed. The second field is the number of entries that each
    /// truncation in the batch removes.
    Write(PersistTask, Vec<u64>),
    /// Report to the groups that the write with this number is durable.
    Written(u64),
    /// Queue a snapshot for sending.
    EnqueueSnapshot(SnapshotRequest),
    /// Replace a group's data with a received snapshot.
    Install(SnapshotInstall),
    /// Report the installation to the group.
    Installed(RegionId, LogIndex, InstallOutcome),
    /// Notify the state machine that a group was merged.
    Merged(MergeNotice),
    /// Delete the stored data of a removed replica.
    Destroy(RegionId, PeerId),
    /// Remove an unwanted staged file.
    Discard(String),
}

/// Appends the effects to `steps` in execution order. Every turn uses this order, in production and
/// in the simulator:
///
/// 1. Send messages, in parallel with the write. Messages that depend on the write are held until
///    [`MultiRaft::persisted`](crate::multi_raft::MultiRaft::persisted).
/// 2. Apply the entries that clients are waiting for. They are already committed and in the local
///    log, so they need not wait for the write.
/// 3. Write the log. All later steps run with the acknowledged entries and votes on disk.
/// 4. Apply the remaining entries, then request and install snapshots. Their state is in the log.
/// 5. Delete removed replicas, after the write that may include their records. Remove staged files
///    last, because an installation may have needed them.
pub(super) fn order<T>(effects: Effects<T>, steps: &mut VecDeque<TurnStep<T>>) {
    // Destructure exhaustively, so that a new effect must be given a position.
    let Effects {
        send,
        replies,
        apply,
        snapshots,
        installs,
        destroyed,
        discards,
        leaders,
        unknown_peers,
        merged,
        truncated,
        persist,
    } = effects;
    let waits = |task: &ApplyTask<T>| task.entries.iter().any(|entry| !entry.tokens.is_empty());
    let (waited_for, rest): (Vec<_>, Vec<_>) = apply.into_iter().partition(waits);

    steps.extend((!send.is_empty()).then_some(TurnStep::Send(send)));
    steps.extend((!replies.is_empty()).then_some(TurnStep::Reply(replies)));
    steps.extend((!leaders.is_empty()).then_some(TurnStep::Leaders(leaders)));
    steps.extend((!unknown_peers.is_empty()).then_some(TurnStep::UnknownPeers(unknown_peers)));
    steps.extend((!waited_for.is_empty()).then_some(TurnStep::Apply(waited_for)));
    steps.extend(persist.map(|persist| TurnStep::Write(persist, truncated)));
    steps.extend((!rest.is_empty()).then_some(TurnStep::Apply(rest)));
    steps.extend(snapshots.into_iter().map(TurnStep::EnqueueSnapshot));
    steps.extend(installs.into_iter().map(TurnStep::Install));
    steps.extend(merged.into_iter().map(TurnStep::Merged));
    steps.extend(destroyed.into_iter().map(|(group, peer)| TurnStep::Destroy(group, peer)));
    steps.extend(discards.into_iter().map(TurnStep::Discard));
}
