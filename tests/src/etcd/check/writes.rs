//! Checks each reply against the log, and finds the one cause of each revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::Checker;
use crate::etcd::history::{Call, Failure, Reply, Request, Step, Txn, all_keys, lock_key, only};

/// A write that may have been applied once, at a revision that no reply names.
struct PossibleWrite {
    txn: Txn,
    sent: Duration,
    /// Whether it is a KV request with an unknown outcome, rather than part of a lock's.
    is_undetermined: bool,
}

impl Checker<'_> {
    pub(super) fn check_linearizable(&mut self) -> Result<(), String> {
        let mut writers = BTreeMap::new();
        for call in &self.history.calls {
            let Ok(reply) = &call.result else { continue };
            let has_written = match &call.request {
                Request::Kv(txn) => self.check_reply(txn, reply),
                Request::Lock { .. } | Request::Revoke { .. } => Ok(false),
                Request::Unlock { lease } => {
                    match self.log.at(reply.revision).get(&lock_key(*lease)) {
                        Some(key) => Err(format!("it left {key:?}")),
                        None => Ok(false),
                    }
                }
                Request::Compact { .. } | Request::Grant { .. } | Request::KeepAlive { .. } => {
                    continue;
                }
            };
            let violation =
                |why: String| format!("an etcd call is not linearizable: {why}: {call:?}");
            let has_written = has_written.map_err(violation)?;
            let passed = self.real_time.reached(reply.revision + i64::from(!has_written));
            if passed < call.time.start {
                return Err(violation(format!("its revision was outdated at {passed:?}")));
            }
            if has_written && let Some(other) = writers.insert(reply.revision, call) {
                return Err(format!("two writes share a revision: {other:?} and {call:?}"));
            }
        }
        let revisions = self.log.states.keys().copied();
        self.find_causes(revisions.filter(|revision| !writers.contains_key(revision)))
    }

    /// Returns whether the transaction wrote at its revision, instead of reading at it.
    fn check_reply(&mut self, txn: &Txn, reply: &Reply) -> Result<bool, String> {
        let (before, after) = (self.log.at(reply.revision - 1), self.log.at(reply.revision));
        let mut steps = txn.steps.iter().zip(&reply.found);
        let has_written = !reply.guard_failed
            && steps.any(|(step, (_, count))| match step {
                Step::Get { .. } => false,
                Step::Put { .. } => true,
                Step::Delete { .. } => *count > 0,
            });
        let (expected, state) =
            self.log.execute(txn, if has_written { before } else { after }, reply.revision);
        if expected != *reply {
            return Err(format!("expected {expected:?}"));
        }
        if state != *after {
            return Err(format!("its revision has {after:?}"));
        }
        self.count(if has_written { "writes" } else { "reads" }, 1);
        self.count("failed comparisons", reply.guard_failed.into());
        Ok(has_written)
    }

    /// Checks that each of these revisions is the end of a lease, or a possible write of its own.
    fn find_causes(&mut self, revisions: impl Iterator<Item = i64>) -> Result<(), String> {
        let writes: Vec<_> = self.history.calls.iter().flat_map(possible_writes).collect();
        let mut matching = Matching::default();
        for revision in revisions {
            let reached = self.real_time.reached(revision);
            let mut early_expiry = None;
            if let Some(lease) = self.ended_lease(revision) {
                early_expiry = self.leases.check_end(lease, reached).err();
                if early_expiry.is_none() {
                    self.count("expired leases", (!self.leases.is_revoked(lease, reached)).into());
                    continue;
                }
            }
            let is_cause =
                |write: &PossibleWrite| write.sent <= reached && self.causes(&write.txn, revision);
            let causes = (0..writes.len()).filter(|index| is_cause(&writes[*index]));
            matching.causes.insert(revision, causes.collect());
            if !matching.assign(revision, &mut BTreeSet::new()) {
                let events = self.log.events(&all_keys(), revision - 1, revision);
                let why = early_expiry.unwrap_or("no request caused a revision".to_owned());
                return Err(format!("{why}: {events:?}"));
            }
        }
        let applied = matching.revisions.keys().filter(|index| writes[**index].is_undetermined);
        self.count("applied writes with unknown outcomes", applied.count());
        Ok(())
    }

    fn causes(&self, txn: &Txn, revision: i64) -> bool {
        let after = self.log.at(revision);
        // This cheap test excludes most candidates.
        let is_visible = |step: &Step| match step {
            Step::Put { key, value, .. } => after.get(key).is_some_and(|it| it.value == *value),
            Step::Get { .. } | Step::Delete { .. } => true,
        };
        txn.steps.iter().all(is_visible)
            && self.log.execute(txn, self.log.at(revision - 1), revision).1 == *after
    }

    /// Returns a lease if this revision deletes exactly its keys, and it never has keys again.
    fn ended_lease(&self, revision: i64) -> Option<i64> {
        let (before, after) = (self.log.at(revision - 1), self.log.at(revision));
        let lease = before.values().find(|it| !after.contains_key(&it.key))?.lease;
        let is_exact = before.values().filter(|it| it.lease != lease).eq(after.values());
        (lease != 0 && is_exact && !self.leases.has_keys_from(lease, revision)).then_some(lease)
    }
}

fn possible_writes(call: &Call) -> Vec<PossibleWrite> {
    let unlock = |lease| Step::Delete { keys: only(&lock_key(lease)) }.into();
    let txns: Vec<Txn> = match call.request {
        Request::Kv(ref txn) => {
            let writes = txn.steps.iter().any(|step| !matches!(step, Step::Get { .. }));
            let is_unknown = matches!(call.result, Err(Failure::Unknown(_)));
            Vec::from_iter((writes && is_unknown).then(|| txn.clone()))
        }
        Request::Lock { lease } => {
            let enqueue =
                Step::Put { key: lock_key(lease), value: Bytes::new(), lease, prev_kv: true }
                    .into();
            // A call that fails leaves the queue.
            if call.result.is_ok() { vec![enqueue] } else { vec![enqueue, unlock(lease)] }
        }
        Request::Unlock { lease } => vec![unlock(lease)],
        Request::Compact { .. }
        | Request::Grant { .. }
        | Request::KeepAlive { .. }
        | Request::Revoke { .. } => Vec::new(),
    };
    let (sent, is_undetermined) = (call.time.start, matches!(call.request, Request::Kv(_)));
    txns.into_iter().map(|txn| PossibleWrite { txn, sent, is_undetermined }).collect()
}

/// A bipartite matching of revisions and possible writes. Values are unique, but different
/// deletions can have the same effect.
#[derive(Default)]
struct Matching {
    causes: BTreeMap<i64, Vec<usize>>,
    /// The revision that each write is assigned to.
    revisions: BTreeMap<usize, i64>,
}

impl Matching {
    /// Assigns a write to `revision`, reassigning others along an augmenting path.
    fn assign(&mut self, revision: i64, visited: &mut BTreeSet<usize>) -> bool {
        for write in self.causes[&revision].clone() {
            let taken_by = self.revisions.get(&write).copied();
            if visited.insert(write) && taken_by.is_none_or(|other| self.assign(other, visited)) {
                self.revisions.insert(write, revision);
                return true;
            }
        }
        false
    }
}
