//! Tests that operator outcomes survive a failover: the next placement leader lists them and keeps
//! the retry backoffs of failed operators.

use quorate_placement::core::changes::operators::{EndedOperator, MAX_ENDED, OperatorOutcome};
use quorate_placement::core::replicated::command::Command;
use quorate_placement::core::replicated::operator_history::EndedOperators;
use quorate_proto::StoreId;

use super::moves::move_replica;
use super::{Cluster, FIRST};

fn ended(cluster: &Cluster) -> Vec<EndedOperator> {
    cluster.leader.operators().ended().cloned().collect()
}

fn operator_ids(history: &EndedOperators) -> Vec<u64> {
    history.iter().map(|ended| ended.operator.id).collect()
}

/// Runs three moves: one completes, one is aborted after its store refuses it, one is cancelled.
fn with_history() -> (Cluster, [u64; 3]) {
    let mut cluster = Cluster::settled(4, 1);
    let done = move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(20);
    let leader = cluster.regions[&FIRST].leader.0;
    cluster.stores.get_mut(&leader).unwrap().refusal_reason =
        Some("a change is pending".to_owned());
    let refused = move_replica(&mut cluster, 3, 2);
    cluster.run_seconds(60);
    cluster.stores.get_mut(&leader).unwrap().refusal_reason = None;
    cluster.stores.get_mut(&2).unwrap().stuck = true;
    cluster.run_seconds(60);
    let cancelled = move_replica(&mut cluster, 4, 2);
    cluster.run_seconds(5);
    cluster.leader.cancel(cancelled, cluster.now).unwrap();
    cluster.run_seconds(20);
    (cluster, [done, refused, cancelled])
}

#[test]
fn operator_outcomes_survive_a_failover() {
    let (mut cluster, ids) = with_history();
    let before = ended(&cluster);
    cluster.failover();
    assert_eq!(ended(&cluster), before);
    let ends: Vec<(OperatorOutcome, String, String)> = ids
        .iter()
        .map(|id| before.iter().find(|entry| entry.operator.id == *id).unwrap().clone())
        .map(|entry| (entry.outcome, entry.operator.proposer, entry.operator.reason))
        .collect();
    let requested = |end| (end, "request".to_owned(), "on request".to_owned());
    let refused = OperatorOutcome::Refused("a change is pending".to_owned());
    assert_eq!(
        ends,
        [
            requested(OperatorOutcome::Done),
            requested(refused),
            requested(OperatorOutcome::Cancelled)
        ]
    );
    let decisions = cluster.decisions(FIRST);
    for expected in [
        "request: move a replica from s2 to s4: done",
        "request: move a replica from s3 to s2: refused: a change is pending",
        "request: move a replica from s4 to s2: cancelled",
    ] {
        assert!(
            decisions.iter().any(|text| text == expected),
            "{expected} is not in {decisions:#?}"
        );
    }
    // The outcomes also survive a second failover, although that leader ended no operator itself.
    cluster.failover();
    assert_eq!(ended(&cluster), before);
    assert_eq!(
        cluster.machine.reloaded().ended_operators(),
        cluster.machine.state.ended_operators()
    );
}

#[test]
fn outcomes_alone_do_not_cause_a_log_entry() {
    let (cluster, _) = with_history();
    let all = cluster.machine.state.ended_operators().iter().cloned().collect();
    let plan =
        quorate_placement::core::replicated::command::Plan { outcomes: all, ..Default::default() };
    assert!(plan.is_empty());
}

#[test]
fn outcomes_are_deduplicated_and_bounded() {
    let (mut cluster, _) = with_history();
    let template = ended(&cluster).pop().unwrap();
    let save = |cluster: &mut Cluster, batch: Vec<EndedOperator>| {
        let plan = quorate_placement::core::replicated::command::Plan {
            outcomes: batch,
            ..Default::default()
        };
        cluster.machine.apply(Command::SavePlan(plan));
    };
    let before = operator_ids(cluster.machine.state.ended_operators());
    save(&mut cluster, vec![template.clone()]);
    assert_eq!(operator_ids(cluster.machine.state.ended_operators()), before);
    for id in 1..=MAX_ENDED as u64 + 10 {
        let mut another = template.clone();
        another.operator.id = id;
        save(&mut cluster, vec![another]);
    }
    let last: Vec<u64> = (11..=MAX_ENDED as u64 + 10).collect();
    assert_eq!(operator_ids(cluster.machine.state.ended_operators()), last);
    assert_eq!(operator_ids(cluster.machine.reloaded().ended_operators()), last);
}

#[test]
fn long_messages_are_truncated_at_a_char_boundary() {
    let mut cluster = Cluster::settled(4, 1);
    let message = "ä".repeat(1_000);
    let leader = cluster.regions[&FIRST].leader.0;
    cluster.stores.get_mut(&leader).unwrap().refusal_reason = Some(message);
    move_replica(&mut cluster, 3, 4);
    cluster.run_seconds(60);
    let entry =
        ended(&cluster).into_iter().find(|entry| entry.outcome != OperatorOutcome::Done).unwrap();
    assert_eq!(entry.outcome, OperatorOutcome::Refused(format!("{}…", "ä".repeat(128))));
    cluster.failover();
    assert!(ended(&cluster).contains(&entry));
}

#[test]
fn backoff_survives_a_failover() {
    let mut cluster = Cluster::new(4, 1);
    cluster.set("store.down_ms", "60000");
    cluster.run_seconds(2);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    cluster.stores.get_mut(&3).unwrap().dead = true;
    let failures = |cluster: &Cluster| {
        let failed = |entry: &&EndedOperator| {
            let targets_s4 = entry.operator.goal.moves_replica().1 == Some(StoreId(4));
            targets_s4
                && entry.operator.region == FIRST
                && matches!(entry.outcome, OperatorOutcome::Failed(_))
        };
        cluster.leader.operators().ended().filter(failed).count()
    };
    while failures(&cluster) < 4 {
        cluster.run_seconds(1);
    }
    let backoff = |cluster: &Cluster| {
        let now_ms = cluster.leader.time_ms(cluster.now);
        cluster.leader.operators().failed_additions(now_ms).get(&(FIRST, StoreId(4))).copied()
    };
    // The fourth backoff is 15 s doubled three times.
    let (times, before_ms) = backoff(&cluster).unwrap();
    assert_eq!(times, 4);
    assert!((110_000..=120_000).contains(&before_ms), "{before_ms}");
    cluster.failover();
    let (times, after_ms) = backoff(&cluster).unwrap();
    assert_eq!(times, 4, "the failure count must survive the failover");
    assert!((before_ms - 5_000..=before_ms).contains(&after_ms), "{before_ms}, then {after_ms}");
    let steps_before = cluster.executed.len();
    cluster.run_seconds(after_ms / 1_000 - 5);
    assert_eq!(
        cluster.executed[steps_before..].iter().filter(|step| step.contains("r100 add")).count(),
        0
    );
    cluster.run_seconds(120);
    assert_eq!(backoff(&cluster).map(|(times, _)| times), Some(5));
}
