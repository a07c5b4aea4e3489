//! Alters the requests of a serializable client: to let readers push its commits, and for the
//! mutants of validation.

use quorate_proto::wire::kvrpcpb::{IsolationLevel, TxnContext};
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;

use super::host::SimHandle;
use crate::mutant::Mutant;

/// The faults of a client that runs one serializable transaction at a time.
pub(crate) struct ValidationFaults {
    pub(super) mutant: Option<Mutant>,
    /// Whether readers can push its locks.
    is_pushable: bool,
    /// The read timestamp of a transaction that is committing. Reads above it are validations.
    committing: Option<u64>,
    /// The transactions whose locks it bypassed before its commit.
    bypassed: Vec<u64>,
}

impl ValidationFaults {
    pub(crate) fn new(mutant: Option<Mutant>, is_pushable: bool) -> Self {
        Self { mutant, is_pushable, committing: None, bypassed: Vec::new() }
    }

    /// Marks the start of a commit, or with `None` that of a new transaction.
    pub(crate) fn set_committing(&mut self, read_ts: Option<u64>) {
        self.committing = read_ts;
        if read_ts.is_none() {
            self.bypassed.clear();
        }
    }

    pub(super) fn alter(&mut self, request: &mut RequestCmd, sim: &SimHandle) {
        match request {
            RequestCmd::Get(get) => {
                self.alter_read(get.context.get_or_insert_default(), &mut get.version, sim)
            }
            RequestCmd::BatchGet(get) => {
                self.alter_read(get.context.get_or_insert_default(), &mut get.version, sim)
            }
            RequestCmd::Scan(scan) => {
                if !scan.ranges.is_empty() {
                    sim.count("batches of validated ranges");
                }
                self.alter_read(scan.context.get_or_insert_default(), &mut scan.version, sim)
            }
            RequestCmd::Prewrite(prewrite) => {
                if self.is_pushable && prewrite.min_commit_ts == 0 {
                    prewrite.min_commit_ts = prewrite.start_version + 1;
                }
                let mut unchecked = Mutant::ValidatedTimestampIgnored;
                if !prewrite.reads.is_empty() {
                    sim.count("validations by the leader");
                    unchecked = Mutant::LeaderSkipsValidation;
                }
                if self.mutant == Some(unchecked) {
                    prewrite.reads.clear();
                    prewrite.max_commit_ts = 0;
                }
            }
            RequestCmd::ScanLock(scan) if scan.reservation.is_some() => sim.count("reservations"),
            _ => {}
        }
    }

    fn alter_read(&mut self, context: &mut TxnContext, version: &mut u64, sim: &SimHandle) {
        let Some(read_ts) = self.committing.filter(|read_ts| *read_ts < *version) else {
            return self.bypassed.clone_from(&context.resolved_locks);
        };
        sim.count("validating reads");
        if self.mutant == Some(Mutant::ValidationReusesResolvedLocks) {
            context.resolved_locks.extend(&self.bypassed);
        }
        if self.mutant == Some(Mutant::ValidatedWithRcCheckTs) {
            context.set_isolation_level(IsolationLevel::RcCheckTs);
            *version = read_ts;
        }
    }
}
