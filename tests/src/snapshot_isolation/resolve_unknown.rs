//! Infers the outcome of undetermined transactions from the committed versions.

use std::collections::{BTreeMap, BTreeSet};

use super::{Key, Outcome, Step, Transaction, Version, Violation, ViolationKind, show};

/// Replaces each [`Outcome::Unknown`] with the outcome that `versions` show, and checks the known
/// outcomes against them. `versions` must hold every version ever committed, so record them before
/// GC.
///
/// # Errors
/// If the versions contradict atomicity or a reported outcome, or cannot decide an unknown one.
pub fn resolve_unknown(
    transactions: &mut [Transaction],
    versions: &BTreeSet<Version>,
) -> Result<(), Vec<Violation>> {
    let mut found: BTreeMap<(&Key, &Vec<u8>), BTreeSet<u64>> = BTreeMap::new();
    for version in versions {
        if let Some(value) = &version.value {
            found.entry((&version.key, value)).or_default().insert(version.commit_ts);
        }
    }
    let mut violations = Vec::new();
    for transaction in transactions {
        if let Err(violation) = resolve_one(transaction, &found) {
            violations.push(violation);
        }
    }
    if violations.is_empty() { Ok(()) } else { Err(violations) }
}

fn resolve_one(
    transaction: &mut Transaction,
    found: &BTreeMap<(&Key, &Vec<u8>), BTreeSet<u64>>,
) -> Result<(), Violation> {
    let name = &transaction.name;
    let violation = |kind, explanation| Err(Violation { kind, explanation });
    // Only the transaction's last write to each key is committed.
    let mut puts = BTreeMap::new();
    for step in &transaction.steps {
        if let Step::Write { key, value, .. } = step {
            puts.insert(key, value);
        }
    }
    // Each commit timestamp of the puts (`None` if not committed), with one key as an example.
    let mut seen: BTreeMap<Option<u64>, &Key> = BTreeMap::new();
    for (key, value) in puts {
        let Some(value) = value else { continue };
        match found.get(&(key, value)) {
            None => drop(seen.insert(None, key)),
            Some(times) => seen.extend(times.iter().map(|ts| (Some(*ts), key))),
        }
    }
    let mut commit_times = seen.iter();
    let first = commit_times.next();
    if let (Some((one, one_key)), Some((other, other_key))) = (first, commit_times.next()) {
        let at = |ts: &Option<u64>| ts.map_or("never".to_owned(), |ts| format!("at {ts}"));
        let (one_key, other_key) = (show(one_key), show(other_key));
        let message = format!("{name} wrote {one_key} {}, and {other_key} {}", at(one), at(other));
        return violation(ViolationKind::Torn, message);
    }
    match (transaction.outcome, first.map(|(ts, _)| *ts)) {
        (Outcome::Unknown, Some(Some(commit_ts))) => {
            transaction.outcome = Outcome::Committed(commit_ts);
        }
        (Outcome::Unknown, Some(None)) => transaction.outcome = Outcome::Aborted,
        (Outcome::Unknown, None) => {
            return violation(
                ViolationKind::Undecidable,
                format!("cannot infer whether {name} committed, because it put no value"),
            );
        }
        (Outcome::Committed(reported), Some(found)) if found != Some(reported) => {
            let found = found.map_or("its writes are missing".to_owned(), |ts| {
                format!("its writes are at {ts}")
            });
            let message = format!("{name} was reported committed at {reported}, but {found}");
            return violation(ViolationKind::Torn, message);
        }
        (Outcome::Aborted, Some(Some(ts))) => {
            let message = format!("{name} was reported aborted, but committed at {ts}");
            return violation(ViolationKind::AbortedWriteVisible, message);
        }
        (Outcome::Committed(_) | Outcome::Aborted, _) => {}
    }
    Ok(())
}
