//! Tests of the snapshot isolation and serializability checkers: histories with known anomalies,
//! and random valid histories before and after a mutation.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};

use quorate_tests::serializability::{check_commit_order, check_cycles};
use quorate_tests::snapshot_isolation::{
    Outcome, Step, Transaction, Value, Version, Violation, ViolationKind, check, resolve_unknown,
};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

fn value(text: &str) -> Value {
    (text != "-").then(|| text.as_bytes().to_vec())
}

/// Parses a line such as `T1 10-20 r:x=1 w:y=2`: a name, the start and commit timestamps (`?` for
/// an unknown outcome, `!` if aborted), reads at the start timestamp, and writes. The two
/// timestamps also serve as the real times at which the transaction began and ended. The value `-`
/// means absent or deleted, and `newest:x=1` is a read at the maximum timestamp. `scan:x=1` is a
/// scan from `m` to `z` that finds only that pair.
fn transaction(line: &str) -> Transaction {
    let mut words = line.split_whitespace();
    let name = words.next().unwrap().to_owned();
    let (start, end) = words.next().unwrap().split_once('-').unwrap();
    let start_ts = start.parse().unwrap();
    let outcome = match end {
        "?" => Outcome::Unknown,
        "!" => Outcome::Aborted,
        end => Outcome::Committed(end.parse().unwrap()),
    };
    let ended = match outcome {
        Outcome::Committed(commit_ts) => Some(commit_ts),
        Outcome::Aborted | Outcome::Unknown => None,
    };
    let step = |word: &str| {
        let (kind, pair) = word.split_once(':').unwrap();
        let (key, text) = pair.split_once('=').unwrap();
        let (key, value) = (key.as_bytes().to_vec(), value(text));
        match kind {
            "r" => Step::Read { key, at: start_ts, value },
            "scan" => {
                let found = value.map(|value| (key, value)).into_iter().collect();
                Step::Scan { start: b"m".into(), end: b"z".into(), at: start_ts, found }
            }
            "newest" => Step::Read { key, at: u64::MAX, value },
            _ => Step::Write { key, since: start_ts, value },
        }
    };
    Transaction {
        name,
        started_at: start_ts,
        ended,
        start_ts,
        steps: words.map(step).collect(),
        outcome,
    }
}

fn history(text: &str) -> Vec<Transaction> {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).map(transaction).collect()
}

fn kinds(result: Result<(), Vec<Violation>>) -> BTreeSet<ViolationKind> {
    result.err().into_iter().flatten().map(|violation| violation.kind).collect()
}

#[track_caller]
fn expect(text: &str, expected: &[ViolationKind]) {
    let result = check(&history(text));
    assert_eq!(kinds(result.clone()), expected.iter().copied().collect(), "{result:?}");
}

#[test]
fn valid_snapshot_isolation_histories_pass() {
    expect("", &[]);
    // Write skew: both have read what the other one writes.
    expect("A 10-20 r:x=- r:y=- w:x=1 \n B 11-21 r:x=- r:y=- w:y=2 \n C 30-30 r:x=1 r:y=2", &[]);
    // A transaction reads its own writes, and never uncommitted writes of others.
    expect("A 10-20 w:x=1 r:x=1 w:x=- r:x=- \n B 15-15 r:x=- \n C 20-25 r:x=- w:x=3 r:x=3", &[]);
    expect("A 10-! w:x=1 \n B 11-20 r:x=- w:x=2 \n C 21-21 r:x=2", &[]);
    // A read at the maximum timestamp may or may not see a concurrent commit.
    expect("A 10-20 w:x=1 \n B 15-22 newest:x=1", &[]);
    expect("A 10-20 w:x=1 \n B 15-22 newest:x=-", &[]);
}

#[test]
fn known_faults_are_found() {
    use ViolationKind::*;
    // Lost update, including the case of two blind writes.
    expect("A 10-20 r:x=- w:x=1 \n B 11-21 r:x=- w:x=2", &[LostUpdate]);
    expect("A 10-20 w:x=1 \n B 11-20 w:x=2", &[LostUpdate]);
    // Read skew: two keys are read from different snapshots.
    expect("A 10-20 w:x=1 w:y=1 \n B 15-15 r:x=1 r:y=-", &[WrongRead]);
    expect("A 10-20 w:x=1 w:y=1 \n B 25-25 r:x=1 r:y=-", &[WrongRead]);
    // Long fork: two readers see two writers in different order.
    expect(
        "A 10-20 w:x=1 \n B 11-21 w:y=1 \n C 30-30 r:x=1 r:y=- \n D 31-31 r:x=- r:y=1",
        &[WrongRead],
    );
    // Dirty and aborted reads.
    expect("A 10-! w:x=1 \n B 15-15 r:x=1", &[WrongRead]);
    // A snapshot that changed after it was read.
    expect("A 10-20 w:x=1 \n B 30-30 r:x=1 r:x=2 \n C 21-25 w:x=2", &[WrongRead]);
    expect("A 20-20 w:x=1", &[CommittedTooEarly]);
    expect("A 10-20 w:x=1 \n B 30-31 newest:x=-", &[WrongRead]);
    expect("A 10-20 w:x=1 \n B 21-22 w:x=2 \n C 30-31 newest:x=1", &[WrongRead]);
}

#[test]
fn later_transactions_must_see_acknowledged_commits() {
    let mut late = history("A 10-50 w:x=1 \n B 30-31 r:x=-");
    assert_eq!(check(&late), Ok(()));
    // A commit in the future: B begins after A was acknowledged, but does not see it.
    (late[0].ended, late[1].started_at) = (Some(12), 13);
    assert_eq!(kinds(check(&late)), [ViolationKind::OutOfRealTime].into());
}

#[test]
fn pessimistic_conflicts_count_from_the_lock_timestamp() {
    let mut locked = history("A 10-20 w:x=1 \n B 11-30 w:x=2");
    let Step::Write { since, .. } = &mut locked[1].steps[0] else { panic!() };
    *since = 25;
    assert_eq!(check(&locked), Ok(()));
}

fn versions(text: &str) -> BTreeSet<Version> {
    let version = |word: &str| {
        let (key, rest) = word.split_once('@').unwrap();
        let (ts, text) = rest.split_once('=').unwrap();
        Version { key: key.into(), commit_ts: ts.parse().unwrap(), value: value(text) }
    };
    text.split_whitespace().map(version).collect()
}

#[test]
fn unknown_outcomes_are_inferred_from_versions() {
    let outcome = |found: &str| {
        let mut history = history("A 10-? w:x=1 w:y=2 w:z=-");
        resolve_unknown(&mut history, &versions(found)).map(|()| history[0].outcome)
    };
    assert_eq!(outcome("x@20=1 y@20=2"), Ok(Outcome::Committed(20)));
    assert_eq!(outcome("x@5=other"), Ok(Outcome::Aborted));
    for torn in ["x@20=1", "x@20=1 y@21=2", "x@20=1 x@21=1 y@20=2"] {
        assert_eq!(kinds(outcome(torn).map(drop)), [ViolationKind::Torn].into(), "{torn}");
    }
    let violation_kinds =
        |line: &str, found: &str| kinds(resolve_unknown(&mut history(line), &versions(found)));
    assert_eq!(violation_kinds("A 10-20 w:x=1", "x@20=1"), [].into());
    assert_eq!(violation_kinds("A 10-20 w:x=1", "x@21=1"), [ViolationKind::Torn].into());
    assert_eq!(violation_kinds("A 10-20 w:x=1", ""), [ViolationKind::Torn].into());
    assert_eq!(
        violation_kinds("A 10-! w:x=1", "x@20=1"),
        [ViolationKind::AbortedWriteVisible].into()
    );
    assert_eq!(violation_kinds("A 10-? w:x=-", ""), [ViolationKind::Undecidable].into());
}

/// Generates a valid history from a fault-free store with one clock.
fn random(rng: &mut SmallRng) -> Vec<Transaction> {
    let mut data: BTreeMap<Vec<u8>, BTreeMap<u64, Value>> = BTreeMap::new();
    let mut open: Vec<Transaction> = Vec::new();
    let (mut done, mut now) = (Vec::new(), 0);
    for number in 0..120 {
        now += 1;
        if open.len() < 5 {
            let name = format!("T{number}");
            let outcome = Outcome::Aborted;
            let steps = Vec::new();
            open.push(Transaction {
                name,
                started_at: now,
                ended: None,
                start_ts: now,
                steps,
                outcome,
            });
        }
        let at = rng.random_range(0..open.len());
        let transaction = &mut open[at];
        let key = vec![b'a' + rng.random_range(0..5)];
        if rng.random_bool(0.5) {
            let own = transaction.steps.iter().rev().find_map(|step| match step {
                Step::Write { key: own, value, .. } if *own == key => Some(value.clone()),
                Step::Write { .. } | Step::Read { .. } | Step::Scan { .. } => None,
            });
            let stored = || {
                let versions = data.get(&key)?.range(..=transaction.start_ts);
                versions.clone().next_back()?.1.clone()
            };
            let value = own.unwrap_or_else(stored);
            transaction.steps.push(Step::Read { key, at: transaction.start_ts, value });
        } else {
            let value = rng.random_bool(0.8).then(|| number.to_string().into_bytes());
            transaction.steps.push(Step::Write { key, since: transaction.start_ts, value });
        }
        if rng.random_bool(0.3) {
            let mut transaction = open.swap_remove(at);
            let conflicts = |step: &Step| match step {
                Step::Write { key, since, .. } => data
                    .get(key)
                    .is_some_and(|versions| versions.range(since + 1..).next().is_some()),
                Step::Read { .. } | Step::Scan { .. } => false,
            };
            if !transaction.steps.iter().any(conflicts) {
                now += 1;
                for step in &transaction.steps {
                    if let Step::Write { key, value, .. } = step {
                        data.entry(key.clone()).or_default().insert(now, value.clone());
                    }
                }
                transaction.outcome = Outcome::Committed(now);
                transaction.ended = Some(now);
            }
            done.push(transaction);
        }
    }
    done
}

#[test]
fn a_correct_history_passes_and_each_mutation_is_detected() {
    let mut detected = 0;
    for seed in 0..300 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let history = random(&mut rng);
        assert_eq!(check(&history), Ok(()), "seed {seed}");
        // Change the result of one read.
        let mut changed = history.clone();
        let reads: Vec<_> = changed
            .iter()
            .enumerate()
            .flat_map(|(at, txn)| (0..txn.steps.len()).map(move |step| (at, step)))
            .filter(|(at, step)| matches!(history[*at].steps[*step], Step::Read { .. }))
            .collect();
        let Some((at, step)) = reads.choose(&mut rng).copied() else { continue };
        let Step::Read { value, .. } = &mut changed[at].steps[step] else { continue };
        *value = match value {
            Some(_) if rng.random_bool(0.5) => None,
            Some(_) | None => Some(b"other".to_vec()),
        };
        assert_eq!(kinds(check(&changed)), [ViolationKind::WrongRead].into(), "seed {seed}");
        // Mark one aborted writer as committed, after all others.
        let mut changed = history;
        let aborted_writer = changed.iter_mut().find(|txn| {
            txn.outcome == Outcome::Aborted
                && txn.steps.iter().any(|step| matches!(step, Step::Write { .. }))
        });
        if let Some(aborted_writer) = aborted_writer {
            aborted_writer.outcome = Outcome::Committed(u64::MAX);
            assert_eq!(kinds(check(&changed)), [ViolationKind::LostUpdate].into(), "seed {seed}");
            detected += 1;
        }
    }
    assert!(detected > 100, "{detected}");
}

#[test]
fn a_scan_must_find_exactly_the_keys_of_its_snapshot() {
    expect("A 10-20 w:x=1 w:z=1 \n B 30-30 scan:x=1", &[]);
    expect("A 10-20 w:x=1 w:y=1 \n B 30-30 scan:x=1", &[ViolationKind::WrongRead]);
    expect("B 30-30 scan:x=1", &[ViolationKind::WrongRead]);
}

#[test]
fn dependency_cycles_are_found_and_described() {
    for (text, cycle) in [
        ("A 10-20 r:y=- w:x=1 \n B 11-21 r:x=- w:y=2", "A -rw(y)-> B -rw(x)-> A"),
        ("A 10-20 scan:x=- w:x=1 \n B 11-21 scan:x=- w:y=2", "A -rw(y)-> B -rw(x)-> A"),
        ("A 10-20 r:x=- w:x=1 \n B 11-21 r:x=- w:x=2", "A -ww(x)-> B -rw(x)-> A"),
        ("A 10-20 r:y=2 w:x=1 \n B 11-21 r:x=1 w:y=2", "A -wr(x)-> B -wr(y)-> A"),
        (
            "A 10-40 r:y=- w:x=1 \n B 11-20 w:y=2 \n C 20-30 r:x=- r:y=2",
            "A -rw(y)-> B -wr(y)-> C -rw(x)-> A",
        ),
        // These two are serializable, but not in real-time order.
        ("A 10-20 w:x=1 \n C 25-50 r:y=- \n B 30-30 r:x=-", "A -rt-> B -rw(x)-> A"),
        (
            "A 10-40 r:y=- w:x=1 \n B 11-20 w:y=2 \n C 21-30 r:x=-",
            "A -rw(y)-> B -rt-> C -rw(x)-> A",
        ),
        ("A 10-! w:x=1 \n B 11-21 r:x=1", "B read no committed version of x"),
        ("A 10-20 w:x=1 w:x=2 \n B 11-21 r:x=1", "B read no committed version of x"),
    ] {
        assert_eq!(check_cycles(&history(text)).unwrap_err().explanation, cycle);
    }
}

#[test]
fn serializable_histories_have_no_cycle() {
    for (text, is_in_commit_order) in [
        ("", true),
        ("A 10-20 r:y=- w:x=1 r:x=1 \n B 11-! r:x=- w:y=2", true),
        ("A 10-20 scan:x=- w:z=1 \n B 11-21 scan:x=- w:a=2", true),
        // The key that A found absent is absent again when A commits.
        ("A 10-40 r:y=- w:x=1 \n B 11-20 r:x=- w:y=2 \n C 21-30 w:y=-", true),
        ("A 10-40 r:y=- w:x=1 \n B 11-20 w:y=2", false),
    ] {
        assert_eq!(check_cycles(&history(text)), Ok(()), "{text}");
        assert_eq!(check_commit_order(&history(text)).is_ok(), is_in_commit_order, "{text}");
    }
}
