//! The steps of a *turn*, in which a Raft worker processes all its queued input, and the order of a
//! turn's effects. No step blocks.

use std::collections::VecDeque;

use super::disk_job::DiskJob;
use super::disk_queue::DiskQueue;
use crate::api::{
    ApplyTask, Effects, LeaderChange, OutgoingMessage, Reply, SnapshotRequest, UnknownPeer,
};
use crate::time::Instant;

/// One step of a turn. Its effect must not be observable before the step is executed.
#[derive(Debug)]
pub enum TurnStep<T> {
    /// Collect the Raft groups' pending [`Effects`] (messages, writes, entries to apply) as of this
    /// time.
    Collect(Instant),
    /// Send messages.
    Send(Vec<OutgoingMessage>),
    /// Complete the requests whose result does not come from applying an entry, such as rejected
    /// proposals.
    Reply(Vec<(T, Reply)>),
    /// Report leader changes.
    Leaders(Vec<LeaderChange>),
    /// Report messages for peers that are not hosted here.
    UnknownPeers(Vec<UnknownPeer>),
    /// Queue a snapshot for sending.
    EnqueueSnapshot(SnapshotRequest),
}

/// Appends the effects that do not block to `steps`, and queues the others as disk jobs.
///
/// 1. Messages are sent in parallel with the Raft log write. Those that depend on it are held until
///    [`MultiRaft::on_persisted`](crate::multi_raft::MultiRaft::on_persisted).
/// 2. Entries that clients are waiting for are applied first. All entries to apply are already
///    committed and durable locally, so none has to wait for the write.
/// 3. Snapshots are installed and replicas deleted after the entries are applied, and after the log
///    write, which may include Raft state of those replicas. Files of discarded snapshots are
///    removed last, because an installation may need them.
pub(super) fn queue_effects<T>(
    effects: Effects<T>,
    steps: &mut VecDeque<TurnStep<T>>,
    disk: &mut DiskQueue<T>,
    now: Instant,
) {
    // Destructure exhaustively, so that a new effect must be given a position.
    let Effects {
        messages: send,
        replies,
        apply,
        snapshots,
        installs,
        destroyed,
        discarded_files: discards,
        leader_changes: leaders,
        unknown_peers,
        merge_notices: merged,
        truncated_counts: truncated,
        persist,
    } = effects;
    steps.extend((!send.is_empty()).then_some(TurnStep::Send(send)));
    steps.extend((!replies.is_empty()).then_some(TurnStep::Reply(replies)));
    leaders.iter().for_each(|change| disk.set_leading(change.group, change.is_local));
    steps.extend((!leaders.is_empty()).then_some(TurnStep::Leaders(leaders)));
    steps.extend((!unknown_peers.is_empty()).then_some(TurnStep::UnknownPeers(unknown_peers)));
    steps.extend(snapshots.into_iter().map(TurnStep::EnqueueSnapshot));

    let has_waiting_clients =
        |task: &ApplyTask<T>| task.entries.iter().any(|it| !it.tokens.is_empty());
    let (awaited, rest): (Vec<_>, Vec<_>) = apply.into_iter().partition(has_waiting_clients);
    disk.push_apply(awaited, true);
    disk.push_unawaited_apply(rest, now);
    if let Some(persist) = persist {
        disk.push_write(persist, truncated);
    }
    installs.into_iter().for_each(|install| disk.push_after_writes(DiskJob::Install(install)));
    merged.into_iter().for_each(|notice| disk.push(DiskJob::Merged(notice)));
    for (group, peer) in destroyed {
        disk.set_leading(group, false);
        disk.push_after_writes(DiskJob::Destroy(group, peer));
    }
    discards.into_iter().for_each(|id| disk.push(DiskJob::Discard(id)));
}
