//! Checks reads, writes and real-time order against the commit timestamps.

use std::collections::BTreeMap;

use super::{
    Key, Outcome, Step, Transaction, Value, Violation, ViolationKind, expand_scans, show,
    show_value,
};

/// One committed write to a key.
struct Commit<'a> {
    /// The index of the writing transaction.
    writer: usize,
    /// The timestamp after which another commit to the key conflicts with this one; see
    /// [`Step::Write`].
    since: u64,
    value: &'a Value,
}

/// The committed writes of each key, ordered by commit timestamp.
type Commits<'a> = BTreeMap<&'a Key, BTreeMap<u64, Commit<'a>>>;

/// Checks that a history satisfies snapshot isolation.
///
/// # Errors
/// Returns all violations.
///
/// # Panics
/// If a transaction's outcome is unknown. Call [`resolve_unknown`] first.
///
/// [`resolve_unknown`]: super::resolve_unknown()
pub fn check(transactions: &[Transaction]) -> Result<(), Vec<Violation>> {
    let transactions = &expand_scans(transactions);
    let mut violations = Vec::new();
    let commits = commits_by_key(transactions, &mut violations);
    for (key, commits) in &commits {
        check_writers(transactions, key, commits, &mut violations);
    }
    for transaction in transactions {
        check_reads(transactions, transaction, &commits, &mut violations);
    }
    check_real_time(transactions, &mut violations);
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

fn commits_by_key<'a>(
    transactions: &'a [Transaction],
    violations: &mut Vec<Violation>,
) -> Commits<'a> {
    let mut commits = Commits::new();
    for (writer, transaction) in transactions.iter().enumerate() {
        let commit_ts = match transaction.outcome {
            Outcome::Committed(commit_ts) => commit_ts,
            Outcome::Aborted => continue,
            Outcome::Unknown => panic!("{}: resolve unknown outcomes first", transaction.name),
        };
        let mut writes = false;
        for step in &transaction.steps {
            let Step::Write { key, since, value } = step else { continue };
            writes = true;
            let commit = Commit { writer, since: *since, value };
            let before = commits.entry(key).or_default().insert(commit_ts, commit);
            if let Some(other) = before.filter(|other| other.writer != writer) {
                let (name, other) = (&transaction.name, &transactions[other.writer].name);
                let explanation =
                    format!("{other} and {name} both wrote {} at {commit_ts}", show(key));
                violations.push(Violation { kind: ViolationKind::LostUpdate, explanation });
            }
        }
        if writes && commit_ts <= transaction.start_ts {
            let Transaction { name, start_ts, .. } = transaction;
            let explanation = format!("{name} has commit_ts {commit_ts} <= start_ts {start_ts}");
            violations.push(Violation { kind: ViolationKind::CommittedTooEarly, explanation });
        }
    }
    commits
}

/// Checks that each writer of a key saw the previous commit (no lost updates).
fn check_writers(
    transactions: &[Transaction],
    key: &Key,
    commits: &BTreeMap<u64, Commit<'_>>,
    violations: &mut Vec<Violation>,
) {
    let later = commits.iter().skip(1);
    for ((before_ts, before), (commit_ts, commit)) in commits.iter().zip(later) {
        if *before_ts > commit.since {
            let (name, other) =
                (&transactions[commit.writer].name, &transactions[before.writer].name);
            let explanation = format!(
                "{name} wrote {} at {commit_ts} based on its value at {}, but {other} had written \
                 it at {before_ts}",
                show(key),
                commit.since
            );
            violations.push(Violation { kind: ViolationKind::LostUpdate, explanation });
        }
    }
}

fn check_reads(
    transactions: &[Transaction],
    transaction: &Transaction,
    commits: &Commits<'_>,
    violations: &mut Vec<Violation>,
) {
    let mut own: BTreeMap<&Key, &Value> = BTreeMap::new();
    for step in &transaction.steps {
        let (key, at, value) = match step {
            Step::Read { key, at, value } => (key, *at, value),
            Step::Scan { .. } => unreachable!("scans are expanded first"),
            Step::Write { key, value, .. } => {
                own.insert(key, value);
                continue;
            }
        };
        let newest = |at: u64| commits.get(key)?.range(..=at).next_back();
        let expected: &Value = match own.get(key) {
            Some(own) => own,
            None if at == u64::MAX => {
                match read_newest(transactions, transaction, commits.get(key), value) {
                    Ok(()) => continue,
                    Err(expected) => expected,
                }
            }
            None => newest(at).map_or(&None, |(_, commit)| commit.value),
        };
        if expected != value {
            let (name, key) = (&transaction.name, show(key));
            let (value, expected) = (show_value(value), show_value(expected));
            let explanation =
                format!("{name} read {value} from {key} at {at}, expected {expected}");
            violations.push(Violation { kind: ViolationKind::WrongRead, explanation });
        }
    }
}

/// Checks a read at the maximum timestamp. The read may see the last commit that was acknowledged
/// before the reader began, or any later commit, unless the writer began after the reader ended. On
/// error, returns the oldest allowed value.
fn read_newest<'a>(
    transactions: &[Transaction],
    reader: &Transaction,
    commits: Option<&BTreeMap<u64, Commit<'a>>>,
    value: &Value,
) -> Result<(), &'a Value> {
    let acknowledged =
        |writer: usize| transactions[writer].ended.is_some_and(|ended| ended < reader.started_at);
    let too_late =
        |writer: usize| reader.ended.is_some_and(|ended| transactions[writer].started_at > ended);
    for commit in commits.into_iter().flat_map(|commits| commits.values().rev()) {
        if commit.value == value && !too_late(commit.writer) {
            return Ok(());
        }
        if acknowledged(commit.writer) {
            return Err(commit.value);
        }
    }
    if value.is_none() { Ok(()) } else { Err(&None) }
}

/// Checks that each transaction sees all commits acknowledged before it began.
fn check_real_time(transactions: &[Transaction], violations: &mut Vec<Violation>) {
    let mut by_start: Vec<&Transaction> = transactions.iter().collect();
    by_start.sort_by_key(|transaction| transaction.started_at);
    let writes = |step: &Step| matches!(step, Step::Write { .. });
    let ended = |transaction: &Transaction| match (transaction.outcome, transaction.ended) {
        (Outcome::Committed(commit_ts), Some(ended)) => {
            transaction.steps.iter().any(writes).then_some((ended, commit_ts))
        }
        (Outcome::Committed(_) | Outcome::Aborted | Outcome::Unknown, _) => None,
    };
    let mut committed: Vec<_> = transactions
        .iter()
        .filter_map(|transaction| ended(transaction).map(|(at, ts)| (at, ts, &transaction.name)))
        .collect();
    committed.sort();
    let (mut committed, mut highest) = (committed.into_iter().peekable(), None);
    for transaction in by_start {
        while let Some((_, ts, name)) =
            committed.next_if(|(ended, _, _)| *ended < transaction.started_at)
        {
            highest = highest.max(Some((ts, name)));
        }
        let Transaction { name, start_ts, .. } = transaction;
        if let Some((commit_ts, other)) = highest.filter(|(commit_ts, _)| commit_ts > start_ts) {
            let explanation = format!(
                "{name} began after {other} had committed at {commit_ts}, but reads at the older \
                 timestamp {start_ts}"
            );
            violations.push(Violation { kind: ViolationKind::OutOfRealTime, explanation });
        }
    }
}
