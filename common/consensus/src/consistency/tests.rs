//! Tests of consistency checks: their verdicts, the pause of apply at a *marker* (the log entry at
//! which the replicas compute their checksums), and what a checksum covers.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;
use quorate_engine::{Cf, Engine, MemoryEngine, WriteBatch};
use quorate_proto::wire::command::Command;
use quorate_proto::wire::consistency::{CheckReport, StateChecksum};
use quorate_proto::{LogIndex, NodeId, PeerId, RegionId, Role, Term, memcomparable};

use super::*;
use crate::api::{ApplyTask, CommittedEntry};
use crate::members::GroupMember;
use crate::snapshot::SnapshotSource;
use crate::worker::{ApplyOutcome, ApplyProgress};

/// Parses one word per replica: its role (Voter, Learner, Incoming, Demoting), then its checksum or
/// `-`.
fn report(replicas: &str) -> CheckReport {
    let replica = |(id, word): (u64, &str)| {
        let role = match &word[..1] {
            "V" => Role::Voter,
            "L" => Role::Learner,
            "I" => Role::IncomingVoter,
            _ => Role::DemotingVoter,
        };
        let sum = word[1..].parse().map(|raw| StateChecksum { raw, ..StateChecksum::default() });
        let member = GroupMember { peer: PeerId(id), node: NodeId(id), role };
        checked_replica(&member, sum.map_err(|_| "no checksum".to_owned()))
    };
    CheckReport {
        region_id: 7,
        replicas: (1..).zip(replicas.split(' ')).map(replica).collect(),
        ..CheckReport::default()
    }
}

#[test]
fn only_a_minority_is_ever_rebuilt() {
    for (replicas, expected) in [
        ("V1", "consistent"),
        ("V1 V1 V1 L1", "consistent"),
        ("V1 V1 V-", "incomplete"),
        ("V- V- V-", "incomplete"),
        ("V2 V1 V1", "[p1]"),
        ("V1 V1 V- L2", "[p4]"),
        ("V1 V2 V1 V3 V1", "[p2, p4]"),
        ("V1 V2 V3", "unresolved"),
        ("V1 V2 V-", "unresolved"),
        ("V1 V1 V2 V- V-", "unresolved"),
        // Learners do not count toward a quorum, but they count as replicas: the quorum's checksum
        // wins only if more replicas have it than differ from it.
        ("V1 V2 V- L1 L1", "unresolved"),
        ("V1 L2", "unresolved"),
        ("V1 L1 L2", "[p3]"),
        // A joint configuration needs both quorums.
        ("V1 V1 D2 I1", "[p3]"),
        ("V1 V2 D1 I-", "unresolved"),
        ("V1 V2 D- I1", "unresolved"),
    ] {
        let found = match judge(&report(replicas)) {
            ConsistencyVerdict::Divergent { minority, .. } => format!("{minority:?}"),
            other => other.name().to_owned(),
        };
        assert_eq!(found, expected, "{replicas}");
    }
    let mut shifted = report("V2 V1 V1");
    shifted.replicas[0].checksum.as_mut().unwrap().index = 9;
    assert_eq!(judge(&shifted), ConsistencyVerdict::Incomplete);
}

#[test]
fn disputed_keys_follow_no_majority_and_a_repair_overwrites_only_what_was_saved() {
    let rebuilt = |replicas, saved: &[u64]| {
        let mut report = CheckReport { is_disputed: true, ..report(replicas) };
        let repair = quorate_proto::wire::consistency::RepairRequest {
            region_id: 7,
            source_peer_id: 1,
            saved_peer_ids: saved.to_vec(),
        };
        report.source_peer_id = repair_source(&report, &repair).map_or(0, |peer| peer.0);
        let ConsistencyVerdict::Divergent { minority, .. } = judge(&report) else {
            return Vec::new();
        };
        minority.iter().map(|peer| peer.0).collect()
    };
    assert_eq!(rebuilt("V1 V2 V2", &[2, 3]), [2, 3]);
    assert_eq!(rebuilt("V1 V1 V3", &[1, 2, 3]), [3]);
    assert!(rebuilt("V1 V2 V2", &[]).is_empty() && rebuilt("V1 V2 V3", &[2]).is_empty());
    for replicas in ["V- V2 V2", "V1 V2 V-", "L1 V2 V2"] {
        assert!(rebuilt(replicas, &[2, 3]).is_empty(), "{replicas}");
    }
}

#[test]
fn an_unresolved_group_stays_so_until_a_conclusive_check() {
    let (mut history, group) = (CheckHistory::default(), RegionId(7));
    for (replicas, changes, is_unresolved) in [
        ("V1 V2 V3", true, true),
        ("V1 V2 V3", false, true),
        ("V1 V- V-", false, true),
        ("V1 V1 V1", true, false),
    ] {
        assert_eq!(history.record(group, &judge(&report(replicas))), changes, "{replicas}");
        assert_eq!(history.condition().is_some_and(|it| it.text.contains("(r7)")), is_unresolved);
    }
}

#[test]
fn applying_pauses_after_the_markers_of_pending_checks() {
    let id = |number: u64| CheckId(number.try_into().unwrap());
    let command = Command { version: 3, time_ms: 5, ..Command::default() };
    let plain = Bytes::from(command.encode_length_delimited_to_vec());
    let marked = |number| mark(plain.clone(), id(number));
    assert_eq!(Command::decode_length_delimited(marked(1)).unwrap(), command);

    let task = |group, entries: Vec<Bytes>| {
        let entry = |(index, data)| CommittedEntry::<()> {
            index: LogIndex(index),
            term: Term(1),
            data,
            changes_members: false,
            tokens: Vec::new(),
        };
        ApplyTask { group: RegionId(group), entries: (1..).zip(entries).map(entry).collect() }
    };
    let both = [plain.clone(), marked(1), marked(2)].concat().into();
    let tasks = vec![
        task(1, vec![marked(1), plain.clone()]),
        task(2, vec![marked(9), both, plain.clone(), marked(3)]),
    ];
    let pending = [1, 2, 3].map(|number| PendingCheck { group: RegionId(2), id: id(number) });
    let apply = |log: &mut Vec<String>, tasks: Vec<ApplyTask<()>>| {
        let mut outcome = ApplyOutcome::default();
        for ApplyTask { group, entries } in tasks {
            let index = entries.last().unwrap().index;
            log.push(format!("{group} to {index}"));
            outcome.progress.push(ApplyProgress { group, index, term: Term(1) });
        }
        Ok(outcome)
    };
    let reached = |log: &mut Vec<String>, check: PendingCheck, index| {
        log.push(format!("check {} at {index}", check.id.0));
    };
    let mut log = Vec::new();
    let outcome = apply_with_markers(&mut log, &pending, tasks, apply, reached).unwrap();
    assert_eq!(
        log,
        ["r1 to i2", "r2 to i2", "check 1 at i2", "check 2 at i2", "r2 to i4", "check 3 at i4"]
    );
    let progress: Vec<_> = outcome.progress.iter().map(|it| (it.group.0, it.index.0)).collect();
    assert_eq!(progress, [(1, 2), (2, 4)]);
}

/// Returns a snapshot of the region from `b` to `y` in an engine with these entries.
fn source(entries: &[(Cf, &[u8], &[u8])]) -> SnapshotSource {
    let (engine, mut batch) = (MemoryEngine::new(), WriteBatch::new());
    for (cf, key, value) in entries {
        batch.put(*cf, key.to_vec(), value.to_vec());
    }
    engine.write(batch).unwrap();
    SnapshotSource {
        index: LogIndex(6),
        term: Term(6),
        members: Vec::new(),
        start: "b".into(),
        end: "y".into(),
        state: Bytes::new(),
        local_state: Bytes::new(),
        reader: engine.snapshot(),
    }
}

fn sum(source: &SnapshotSource) -> StateChecksum {
    checksum(source, |_| true, &mut |_| ControlFlow::Continue(())).unwrap().unwrap()
}

#[test]
fn a_checksum_covers_every_family_of_its_range_and_nothing_else() {
    let (empty, inside) = (sum(&source(&[])), memcomparable::encode(b"k"));
    let mut seen = vec![empty];
    for cf in Cf::REGIONAL {
        for value in [b"1", b"2"] {
            let found = sum(&source(&[(cf, &inside, value)]));
            assert!(!seen.contains(&found), "{cf:?}");
            assert!(!differing_parts(&found, &empty).contains(','), "{cf:?}");
            seen.push(found);
        }
        for outside in [b"a", b"z"].map(|key| memcomparable::encode(key)) {
            assert_eq!(sum(&source(&[(cf, &outside, b"1")])), empty, "{cf:?}");
        }
    }
    assert_ne!(sum(&source(&[(Cf::Data, b"ke", b"y")])), sum(&source(&[(Cf::Data, b"k", b"ey")])));
    let other_metadata = sum(&SnapshotSource { state: "other".into(), ..source(&[]) });
    assert_eq!(differing_parts(&other_metadata, &empty), "metadata");
}

#[test]
fn a_cancelled_computation_stops_reading_and_has_no_checksum() {
    let large = vec![0; 1 << 20];
    let source = source(&[(Cf::Data, b"c", &large), (Cf::Data, b"d", &large)]);
    let mut calls = 0;
    let mut cancel = |_| {
        calls += 1;
        ControlFlow::Break(())
    };
    assert_eq!(checksum(&source, |_| true, &mut cancel), Ok(None));
    assert_eq!(calls, 1);
}
