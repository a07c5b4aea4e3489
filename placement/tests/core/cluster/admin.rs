//! Tests of administrative requests and their responses.

use quorate_placement::core::changes::operators::{OperatorOutcome, progress};
use quorate_placement::core::leader::{Leader, MemberAction};
use quorate_proto::StoreId;

use super::moves::{move_replica, request};
use super::{Cluster, FIRST};
use crate::support::{self, adds, demotes, removes};

fn member_action(cluster: &mut Cluster, store: u64, action: MemberAction) -> Result<u64, String> {
    let (state, now) = (&cluster.machine.state, cluster.now);
    let started = cluster.leader.change_member(state, FIRST, StoreId(store), action, false, now);
    started.map_err(|refused| refused.to_string())
}

#[test]
fn refusals_suggest_a_remedy() {
    let mut cluster = Cluster::settled(4, 1);
    for (change, message) in [
        (adds(9), "s9 is not known to this cluster: name a store that is up"),
        (adds(2), "s2 has a replica of r100 already"),
        (removes(4), "s4 has no replica of r100"),
        (removes(2), "r100 has 3 voters and needs 3"),
    ] {
        let refused = request(&mut cluster, change).unwrap_err();
        assert!(refused.starts_with(message), "{refused}");
    }
    assert_eq!(cluster.leader.operators().iter().count(), 0);
    let decisions = cluster.decisions(FIRST);
    assert!(
        decisions
            .last()
            .unwrap()
            .starts_with("request: remove the replica on s2: on request; refused")
    );
    let id = move_replica(&mut cluster, 2, 4);
    let busy = request(&mut cluster, adds(4)).unwrap_err();
    assert!(busy.starts_with(&format!("r100 is busy with operator {id}")), "{busy}");
}

#[test]
fn an_operator_can_be_cancelled_until_its_joint_change() {
    let mut cluster = Cluster::new(4, 1);
    cluster.stores.get_mut(&4).unwrap().stuck = true;
    let id = move_replica(&mut cluster, 2, 4);
    cluster.run_seconds(5);
    assert_eq!(cluster.learners(FIRST), [4]);
    cluster.leader.cancel(id, cluster.now).unwrap();
    cluster.run_seconds(20);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![]));
    let cancelled = cluster.leader.operators().ended().find(|ended| ended.operator.id == id);
    assert_eq!(cancelled.unwrap().outcome, OperatorOutcome::Cancelled);
    let gone = cluster.leader.cancel(id, cluster.now).unwrap_err().to_string();
    assert_eq!(gone, format!("operator {id} is not running"));

    cluster.stores.get_mut(&4).unwrap().stuck = false;
    let id = move_replica(&mut cluster, 2, 4);
    cluster.run_until("r100 enter +1 -1");
    let refused = cluster.leader.cancel(id, cluster.now).unwrap_err().to_string();
    assert!(refused.ends_with("a joint configuration is always completed"), "{refused}");
    cluster.run_seconds(10);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
}

#[test]
fn members_are_held_promoted_and_demoted() {
    let mut cluster = Cluster::settled(5, 1);
    let refused = member_action(&mut cluster, 2, MemberAction::Hold).unwrap_err();
    assert_eq!(refused, "s2 is not a member with a pending change of r100");
    for store in [4, 5] {
        request(&mut cluster, adds(store)).unwrap();
        cluster.run_seconds(10);
        member_action(&mut cluster, store, MemberAction::Hold).unwrap();
    }
    cluster.set("replicas", "5");
    cluster.run_seconds(600);
    assert_eq!((cluster.voters(FIRST), cluster.learners(FIRST)), (vec![1, 2, 3], vec![4, 5]));
    member_action(&mut cluster, 4, MemberAction::Release).unwrap();
    member_action(&mut cluster, 5, MemberAction::Release).unwrap();
    cluster.run_seconds(20);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3, 4, 5]);
    // Shrink again with a manual demotion.
    cluster.set("replicas", "3");
    request(&mut cluster, demotes([4])).unwrap();
    cluster.run_seconds(20);
    assert_eq!(cluster.voters(FIRST).len(), 3);
    assert!(cluster.learners(FIRST).contains(&4));
}

#[test]
fn an_operator_reports_its_progress_as_steps() {
    let mut cluster = Cluster::new(4, 1);
    let id = move_replica(&mut cluster, 1, 4);
    let mut seen = Vec::new();
    for _ in 0..300 {
        cluster.tick();
        let Some(running) = cluster.leader.operator(id) else { continue };
        let info = cluster.leader.tree().get(FIRST).unwrap();
        let records = cluster.leader.lifecycles().of(FIRST);
        let operator_progress = progress(&running.operator.goal, &info.region, records);
        if seen.last() != Some(&operator_progress.steps_done) {
            seen.push(operator_progress.steps_done);
        }
        assert_eq!(operator_progress.steps.len(), 6, "{:?}", operator_progress.steps);
    }
    assert!(seen.is_sorted(), "{seen:?}");
    assert!(seen.len() >= 4, "{seen:?}");
}

#[test]
fn region_health_is_described() {
    let mut cluster = Cluster::settled(4, 1);
    let health = |cluster: &Cluster| {
        let info = cluster.leader.tree().get(FIRST).unwrap();
        cluster.leader.health(&cluster.machine.state, info, cluster.now)
    };
    assert_eq!(health(&cluster), "healthy");
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_seconds(3);
    assert_eq!(health(&cluster), "2 of 3 voters are alive");
    cluster.set("replicas", "5");
    cluster.run_seconds(1);
    assert_eq!(health(&cluster), "2 of 3 voters are alive; 3 voters, 5 required");
    let counts = support::health(&cluster.leader, &cluster.machine.state, cluster.now).counts;
    assert_eq!((counts.regions, counts.under_replicated), (2, 2));
}

#[test]
fn settings_are_checked_before_they_are_changed() {
    let mut cluster = Cluster::new(3, 1);
    let check = |name: &str, value: &str| {
        let changes = vec![(name.to_owned(), value.to_owned())];
        let checked = cluster.machine.state.check_settings(&changes);
        checked.map_err(|bad| bad.to_string())
    };
    assert_eq!(check("replicas", "5"), Ok(()));
    assert_eq!(check("replicas", "4"), Err("replicas must be 1, 3, 5 or 7, not \"4\"".into()));
    assert_eq!(
        check("lifecycle.pairing_ms", "soon"),
        Err("lifecycle.pairing_ms must be a whole number from 1 to 86400000, not \"soon\"".into())
    );
    assert_eq!(
        check("colour", "red"),
        Err("there is no setting colour; `quorate settings list` shows all settings".into())
    );
    assert_eq!(
        check("store.suspect_ms", "86400000"),
        Err("store.down_ms must exceed store.suspect_ms".into())
    );
    cluster.set("lifecycle.pairing_ms", "5000");
    assert_eq!(cluster.machine.reloaded().settings().limits().pairing_ms, 5_000);
    cluster.set("lifecycle.pairing_ms", "120000");
    cluster.set("schedule.paused", "");
    assert!(cluster.machine.state.settings().overrides().is_empty(), "a default was stored");
}

#[test]
fn a_forced_removal_names_the_second_removed_voter_in_preview_and_reason() {
    let mut cluster = Cluster::settled(3, 1);
    let (state, now) = (&cluster.machine.state, cluster.now);
    let partners = |leader: &Leader, change, force| {
        leader.voters_leaving_with(state, FIRST, &change, force, now)
    };
    let also_removed = partners(&cluster.leader, removes(2), true).unwrap();
    let [partner] = also_removed[..] else { panic!("expected one voter: {also_removed:?}") };
    let partner = StoreId::from(partner);
    assert_ne!(partner, StoreId(2));
    assert_eq!(cluster.leader.operators().iter().count(), 0, "the preview started an operator");
    assert!(partners(&cluster.leader, removes(2), false).is_err());
    assert_eq!(partners(&cluster.leader, demotes([2]), true).unwrap(), also_removed);
    cluster.leader.change_replica(state, FIRST, removes(2), true, now).unwrap();
    let operator = cluster.leader.operators().iter().next().unwrap();
    let reason = format!("on request, together with {partner}: voters change in pairs");
    assert_eq!(operator.reason, reason);
    cluster.run_seconds(30);
    // Both are removed as previewed. The missing replicas are repaired afterwards.
    let events = cluster.events();
    for gone in [StoreId(2), partner] {
        let removed = format!("{FIRST} {gone} removed");
        assert!(events.contains(&removed), "{removed} is not among {events:?}");
    }
}

#[test]
fn checkers_are_listed_and_a_paused_one_repairs_nothing() {
    let mut cluster = Cluster::new(4, 1);
    cluster.set("store.down_ms", "30000");
    cluster.set("schedule.paused", "replica-checker,balance-region");
    cluster.stores.get_mut(&2).unwrap().dead = true;
    cluster.run_seconds(90);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    let status = |cluster: &Cluster| cluster.leader.checkers().list()[0].clone();
    let paused = status(&cluster);
    assert_eq!(
        (paused.name, paused.paused, paused.operators_started),
        ("replica-checker", true, 0)
    );
    assert_eq!(paused.last_summary, "is paused");
    cluster.set("schedule.paused", "balance-region");
    cluster.run_seconds(90);
    assert_eq!(cluster.voters(FIRST), [1, 3, 4]);
    let resumed = status(&cluster);
    assert!(!resumed.paused && resumed.operators_started >= 1, "{resumed:?}");
    assert!(resumed.last_summary.contains("r10"), "{}", resumed.last_summary);
    let names: Vec<&str> =
        cluster.leader.checkers().list().iter().map(|checker| checker.name).collect();
    assert_eq!(names, ["replica-checker", "split-checker", "merge-checker"]);
}

#[test]
fn cancelling_a_member_is_refused_unless_the_operator_involves_it() {
    let mut cluster = Cluster::new(4, 1);
    let id = move_replica(&mut cluster, 2, 4);
    assert_eq!(
        member_action(&mut cluster, 3, MemberAction::Cancel).unwrap_err(),
        format!(
            "operator {id} of r100 (move a replica from s2 to s4) does not involve s3; cancel it with \
             `quorate operator cancel {id}`"
        )
    );
    assert_eq!(member_action(&mut cluster, 4, MemberAction::Cancel), Ok(id));
    assert_eq!(
        member_action(&mut cluster, 4, MemberAction::Cancel).unwrap_err(),
        "r100 has no running operator"
    );
}

#[test]
fn max_lag_is_capped_at_the_stores_limit() {
    let mut cluster = Cluster::new(3, 1);
    let lag = |cluster: &Cluster| cluster.machine.state.settings().limits().max_lag;
    assert_eq!(lag(&cluster), 1_024);
    cluster.set("lifecycle.max_lag", "4096");
    assert_eq!(lag(&cluster), 1_024);
    cluster.set("lifecycle.max_lag", "10");
    assert_eq!(lag(&cluster), 10);
}
