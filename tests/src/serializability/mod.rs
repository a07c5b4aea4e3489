//! Strict serializability checker, for the histories of [`snapshot_isolation`](crate::snapshot_isolation).
//!
//! [`check_cycles`] builds Adya's dependency graph over the committed transactions, and adds
//! real-time order. A history without a cycle is strictly serializable. An edge from A to B means:
//!
//! | Edge | Meaning |
//! |---|---|
//! | `ww` | B wrote the version after A's |
//! | `wr` | B read A's version |
//! | `rw` | B wrote the version after the one that A read |
//! | `rt` | A ended before B began |
//!
//! A scan reads every key of its range that is ever written, so a phantom is an `rw` edge. Commit
//! timestamps order the versions of each key. A read is matched to its version by the value, which
//! must be unique for its key.
//!
//! [`check_commit_order`] checks the stronger property that the SDK provides, and so finds a bug
//! even if no cycle happens to form.

mod graph;
pub mod workload;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::key::display;

use self::graph::{Dependency, Graph};
use crate::snapshot_isolation::{
    Key, Outcome, Step, Transaction, Value, Violation, ViolationKind, expand_scans,
};

/// Runs [`check_cycles`] and [`check_commit_order`].
///
/// # Errors
/// Returns the first violation.
pub fn check(history: &[Transaction]) -> Result<(), Violation> {
    check_cycles(history).and_then(|()| check_commit_order(history))
}

/// Checks that the committed transactions have no dependency cycle.
///
/// # Errors
/// Describes one cycle, or a read of a value that was never committed.
///
/// # Panics
/// If a transaction's outcome is unknown.
pub fn check_cycles(history: &[Transaction]) -> Result<(), Violation> {
    let committed = committed(history);
    let (versions, mut graph) = (Versions::new(&committed), Graph::new(committed.len()));
    for (key, versions) in &versions.0 {
        for pair in versions.windows(2) {
            graph.add(pair[0].writer, pair[1].writer, Dependency::Data("ww", key));
        }
    }
    for (reader, txn) in committed.iter().enumerate() {
        for (key, at, value) in stored_reads(txn) {
            let versions = versions.of(key);
            let Some(seen) = versions_seen(versions, txn, at, value) else {
                let explanation =
                    format!("{} read no committed version of {}", txn.name, display(key));
                return Err(Violation { kind: ViolationKind::WrongRead, explanation });
            };
            if let Some(read) = versions[..seen].last() {
                graph.add(read.writer, reader, Dependency::Data("wr", key));
            }
            if let Some(next) = versions.get(seen) {
                graph.add(reader, next.writer, Dependency::Data("rw", key));
            }
        }
    }
    graph.add_real_time_order(&committed);
    match graph.describe_cycle(&committed) {
        Some(explanation) => Err(Violation { kind: ViolationKind::DependencyCycle, explanation }),
        None => Ok(()),
    }
}

/// Checks that everything a writing transaction read was still current at its commit timestamp.
///
/// # Errors
/// Describes one outdated read.
///
/// # Panics
/// If a transaction's outcome is unknown.
pub fn check_commit_order(history: &[Transaction]) -> Result<(), Violation> {
    let committed = committed(history);
    let versions = Versions::new(&committed);
    for txn in &committed {
        let Some(commit_ts) = write_ts(txn) else { continue };
        for (key, _, value) in stored_reads(txn) {
            if newest_value(up_to(versions.of(key), commit_ts - 1)) != value {
                let (name, key) = (&txn.name, display(key));
                let explanation =
                    format!("{name} committed at {commit_ts}, after {key} had changed");
                return Err(Violation { kind: ViolationKind::StaleAtCommit, explanation });
            }
        }
    }
    Ok(())
}

struct Version<'a> {
    commit_ts: u64,
    /// The index of the writing transaction.
    writer: usize,
    value: &'a Value,
}

/// The versions of each key, oldest first.
struct Versions<'a>(BTreeMap<&'a Key, Vec<Version<'a>>>);

impl<'a> Versions<'a> {
    fn new(committed: &'a [Transaction]) -> Self {
        let mut by_key: BTreeMap<_, Vec<Version<'a>>> = BTreeMap::new();
        for (writer, txn) in committed.iter().enumerate() {
            let Some(commit_ts) = write_ts(txn) else { continue };
            for step in &txn.steps {
                let Step::Write { key, value, .. } = step else { continue };
                let versions = by_key.entry(key).or_default();
                // Only a transaction's last write to a key is committed.
                versions.pop_if(|last| last.writer == writer);
                versions.push(Version { commit_ts, writer, value });
            }
        }
        by_key.values_mut().for_each(|versions| versions.sort_by_key(|it| it.commit_ts));
        Self(by_key)
    }

    fn of(&self, key: &Key) -> &[Version<'a>] {
        self.0.get(key).map_or(&[], Vec::as_slice)
    }
}

/// Returns the number of versions up to the one that a read at `at` returned.
fn versions_seen(
    versions: &[Version<'_>],
    reader: &Transaction,
    at: u64,
    value: &Value,
) -> Option<usize> {
    // A key can be absent several times, and the reader cannot tell these apart. The absence at its
    // commit is tried first, then that in its snapshot.
    let times = write_ts(reader).map(|commit_ts| commit_ts - 1).into_iter().chain([at]);
    let likely = times.map(|at| up_to(versions, at).len());
    likely.chain(0..=versions.len()).find(|count| newest_value(&versions[..*count]) == value)
}

fn up_to<'a>(versions: &'a [Version<'a>], at: u64) -> &'a [Version<'a>] {
    &versions[..versions.partition_point(|version| version.commit_ts <= at)]
}

fn newest_value<'a>(versions: &[Version<'a>]) -> &'a Value {
    versions.last().map_or(&None, |version| version.value)
}

/// Returns the committed transactions, with their scans as point reads.
fn committed(history: &[Transaction]) -> Vec<Transaction> {
    let mut history = expand_scans(history);
    history.retain(|txn| match txn.outcome {
        Outcome::Committed(_) => true,
        Outcome::Aborted => false,
        Outcome::Unknown => panic!("{}: resolve unknown outcomes first", txn.name),
    });
    history
}

/// Returns the commit timestamp of a transaction that committed a write.
fn write_ts(txn: &Transaction) -> Option<u64> {
    let Outcome::Committed(at) = txn.outcome else { return None };
    txn.steps.iter().any(|step| matches!(step, Step::Write { .. })).then_some(at)
}

/// Returns the key, timestamp and result of each read, except for reads of own writes.
fn stored_reads(txn: &Transaction) -> impl Iterator<Item = (&Key, u64, &Value)> {
    let mut written = BTreeSet::new();
    txn.steps.iter().filter_map(move |step| match step {
        Step::Read { key, at, value } => (!written.contains(key)).then_some((key, *at, value)),
        Step::Write { key, .. } => {
            written.insert(key);
            None
        }
        Step::Scan { .. } => unreachable!("scans are expanded first"),
    })
}
