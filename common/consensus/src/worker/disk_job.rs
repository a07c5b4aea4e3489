//! The work of a Raft worker that may block on the disk. A job runs without access to the worker,
//! which meanwhile keeps ticking and exchanging messages.

use quorate_engine::EngineError;
use quorate_proto::{LogIndex, PeerId, RegionId};

use super::{ApplyOutcome, Environment, InstallOutcome, StateMachine};
use crate::api::{ApplyTask, MergeNotice, PersistTask, SnapshotInstall, SnapshotRequest};
use crate::snapshot::{SendTicket, SnapshotSource};

/// A sequence of jobs that run one at a time. The lanes run concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Writes and fsyncs of the Raft log.
    Log,
    /// Calls of the state machine, except installations.
    Machine,
    /// Installations of snapshots. Each takes many fsyncs, which other groups need not wait for.
    Install,
}

/// A blocking operation; see [`Worker::take_job`](super::Worker::take_job).
#[derive(Debug)]
pub enum DiskJob<T> {
    /// Write the log, with an fsync if needed. The second field is the number of entries that each
    /// truncation in the batch removes.
    Write(PersistTask, Vec<u64>),
    /// Apply committed entries.
    Apply(Vec<ApplyTask<T>>),
    /// Take a snapshot for sending.
    TakeSnapshot(SendTicket, SnapshotRequest),
    /// Replace a group's data with a received snapshot.
    Install(SnapshotInstall),
    /// Notify the state machine that a group was merged.
    Merged(MergeNotice),
    /// Delete the stored data of a removed replica.
    Destroy(RegionId, PeerId),
    /// Remove the staged file of a received snapshot that will not be installed.
    Discard(String),
}

/// The result of a [`DiskJob`], for [`Worker::finish_job`](super::Worker::finish_job).
pub enum JobOutcome {
    /// All log writes up to this [`PersistTask::number`] are complete, and fsynced if they had to
    /// be.
    Written(u64),
    /// The entries of these groups were passed to the state machine.
    Applied(Vec<RegionId>, ApplyOutcome),
    /// The requested snapshot, or `None` if the group cannot provide one.
    SnapshotTaken(SendTicket, SnapshotRequest, Option<SnapshotSource>),
    /// The group's snapshot at this index is installed.
    Installed(RegionId, LogIndex, InstallOutcome),
    /// These local peers belong to merged groups and must be removed.
    Merged(Vec<(RegionId, PeerId)>),
    /// A replica of this group is deleted.
    Destroyed(RegionId),
    /// The staged file is removed.
    Discarded,
}

impl<T> DiskJob<T> {
    /// Returns the lane that the job runs in.
    pub fn lane(&self) -> Lane {
        match self {
            DiskJob::Write(..) => Lane::Log,
            DiskJob::Install(_) => Lane::Install,
            DiskJob::Apply(_)
            | DiskJob::TakeSnapshot(..)
            | DiskJob::Merged(_)
            | DiskJob::Destroy(..)
            | DiskJob::Discard(_) => Lane::Machine,
        }
    }

    /// Runs the job, blocking until it is done.
    ///
    /// # Errors
    /// An engine error. The process must stop and acknowledge nothing more.
    pub fn run(self, environment: &mut impl Environment<T>) -> Result<JobOutcome, EngineError> {
        Ok(match self {
            DiskJob::Write(persist, _) => {
                if persist.sync || !persist.batch.is_empty() {
                    environment.write(persist.batch, persist.sync)?;
                }
                JobOutcome::Written(persist.number)
            }
            DiskJob::Apply(tasks) => {
                let groups = tasks.iter().map(|task| task.group).collect();
                JobOutcome::Applied(groups, environment.machine().apply(tasks)?)
            }
            DiskJob::TakeSnapshot(ticket, request) => {
                let source = environment.machine().snapshot(request.group)?;
                let source = source.filter(|source| source.index >= request.min_index);
                JobOutcome::SnapshotTaken(ticket, request, source)
            }
            DiskJob::Install(install) => {
                let (group, index) = (install.group, install.index);
                let installed = environment.machine().install(install)?;
                tracing::info!(%group, %index, "installed a snapshot");
                JobOutcome::Installed(group, index, installed)
            }
            DiskJob::Merged(notice) => {
                JobOutcome::Merged(environment.machine().on_merge_notice(notice)?)
            }
            DiskJob::Destroy(group, peer) => {
                environment.machine().destroy(group, peer)?;
                tracing::info!(%group, %peer, "removed a replica");
                JobOutcome::Destroyed(group)
            }
            DiskJob::Discard(id) => {
                environment.discard_staged(&id);
                JobOutcome::Discarded
            }
        })
    }
}
