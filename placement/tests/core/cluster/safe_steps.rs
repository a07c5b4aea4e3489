//! Tests that no automatic step breaks the rule of any key of a region.
//!
//! The split checker is paused, so the only region keeps the keys on both sides of a rule's bound.

use quorate_proto::StoreId;

use super::moves::request;
use super::preemption::balance;
use super::stores::label;
use super::{Cluster, FIRST};
use crate::support::moves;

/// Creates stores whose `zone` labels are the letters of `zones`. The replicas are on the first three.
fn cluster_in(zones: &str) -> Cluster {
    let mut cluster = Cluster::settled(zones.len() as u64, 1);
    for (store, zone) in (1..).zip(zones.chars()) {
        label(&mut cluster, store, &[("zone", &zone.to_string())]);
    }
    cluster.set("schedule.paused", "balance-leader,balance-region,hot-region,split-checker");
    cluster.set("placement.levels", "host");
    cluster.set("store.down_ms", "30000");
    cluster
}

/// Returns the changes of the region's replicas that the stores have executed.
fn changes(cluster: &Cluster) -> Vec<&str> {
    let steps = cluster.executed.iter().filter_map(|step| step.strip_prefix("r100 "));
    steps.filter(|step| !step.starts_with("leader") && !step.contains("destroys")).collect()
}

fn lose(cluster: &mut Cluster, store: u64) {
    cluster.stores.get_mut(&store).unwrap().dead = true;
    cluster.run_seconds(60);
}

fn overrides(cluster: &Cluster) -> usize {
    cluster.events().iter().filter(|text| text.contains("only some of its placement rules")).count()
}

#[test]
fn a_rule_for_the_first_keys_takes_no_voters_from_the_others() {
    let mut cluster = cluster_in("aaa");
    cluster.set("placement.rules", r#"1 voter to "m""#);
    cluster.run_seconds(20);
    assert_eq!(changes(&cluster), [""; 0]);
}

#[test]
fn a_rule_for_the_first_keys_moves_no_others_to_a_forbidden_store() {
    let mut cluster = cluster_in("aaabbb");
    cluster.set("placement.rules", r#"3 voters where zone=a; 3 voters to "m" where zone=b"#);
    cluster.run_seconds(20);
    assert_eq!(changes(&cluster), [""; 0]);
}

#[test]
fn a_move_is_rolled_back_once_a_rule_or_a_label_forbids_its_target() {
    for changes_label in [false, true] {
        let mut cluster = cluster_in("aaaa");
        cluster.set("placement.rules", r#"3 voters from "m" where zone=a"#);
        if !changes_label {
            label(&mut cluster, 4, &[("zone", "b")]);
            cluster.set("placement.rules", "");
        }
        cluster.stores.get_mut(&4).unwrap().slow = true;
        balance(&mut cluster, 3, 4);
        cluster.run_until("r100 add s4");

        label(&mut cluster, 4, &[("zone", "b")]);
        cluster.set("placement.rules", r#"3 voters from "m" where zone=a"#);
        cluster.run_seconds(3);
        assert_eq!(changes(&cluster), ["add s4", "remove"]);
        assert!(cluster.decisions(FIRST).iter().any(|it| it.contains("forbid s4")));
    }
}

#[test]
fn a_step_that_was_lost_is_not_sent_again_once_a_rule_forbids_it() {
    let mut cluster = cluster_in("aaa");
    cluster.stores.values_mut().for_each(|store| store.drops_changes = true);
    cluster.set("placement.rules", "1 voter");
    cluster.run_seconds(3);
    assert!(cluster.leader.operators().of(FIRST).is_some());

    cluster.stores.values_mut().for_each(|store| store.drops_changes = false);
    cluster.set("placement.rules", r#"1 voter to "m""#);
    cluster.failover();
    cluster.run_seconds(20);
    assert_eq!(changes(&cluster), [""; 0]);
    assert!(cluster.leader.operators().of(FIRST).is_none());
}

#[test]
fn a_joint_configuration_is_left_whatever_the_rules_have_become() {
    let mut cluster = cluster_in("aaab");
    balance(&mut cluster, 3, 4);
    cluster.run_until("r100 enter +1 -1");
    cluster.set("placement.rules", "3 voters where zone=a");
    cluster.run_seconds(2);
    assert_eq!(changes(&cluster)[..4], ["add s4", "enter +1 -1", "leave", "remove"]);
}

#[test]
fn a_requested_move_may_break_a_rule() {
    let mut cluster = cluster_in("aaab");
    cluster.set("placement.rules", "3 voters where zone=a");
    request(&mut cluster, moves(3, 4)).unwrap();
    cluster.run_until("r100 leave");
    assert_eq!(cluster.voters(FIRST), [1, 2, 4]);
}

#[test]
fn a_standby_on_a_forbidden_store_is_neither_promoted_nor_waited_for() {
    let mut cluster = cluster_in("aaabaa");
    cluster.set("placement.rules", "1 learner where zone=b");
    cluster.run_seconds(10);
    assert_eq!(cluster.learners(FIRST), [4]);

    cluster.set("placement.rules", "5 voters where zone=a");
    for _ in 0..300 {
        cluster.tick();
        assert!(!cluster.voters(FIRST).contains(&4), "{:?}", cluster.decisions(FIRST));
    }
    assert_eq!(cluster.voters(FIRST), [1, 2, 3, 5, 6]);
}

#[test]
fn a_lost_voter_is_replaced_on_a_store_that_suits_all_rules() {
    let mut cluster = cluster_in("aaabca");
    cluster.set("placement.rules", r#"3 voters where zone=a|b; 3 voters from "m" where zone=a|c"#);
    lose(&mut cluster, 3);
    assert_eq!(cluster.voters(FIRST), [1, 2, 6]);
    assert_eq!(overrides(&cluster), 0);
}

#[test]
fn a_lost_voter_is_replaced_on_a_store_that_suits_one_rule_if_none_suits_all() {
    let mut cluster = cluster_in("aaadc");
    cluster.set("placement.rules", r#"3 voters where zone=a|b; 3 voters from "m" where zone=a|c"#);
    cluster.stores.get_mut(&3).unwrap().dead = true;
    cluster.run_until("r100 add s5");
    // The next leader must not take the repair for a breach of the rules.
    cluster.failover();
    cluster.run_seconds(20);
    assert_eq!(changes(&cluster), ["add s5", "enter +1 -1", "leave", "remove"]);
    assert_eq!(cluster.voters(FIRST), [1, 2, 5]);
    assert_eq!(overrides(&cluster), 1);
}

#[test]
fn a_lost_voter_is_not_replaced_on_a_store_that_suits_no_rule() {
    let mut cluster = cluster_in("aaad");
    cluster.set("placement.rules", r#"3 voters where zone=a|b; 3 voters from "m" where zone=a|c"#);
    lose(&mut cluster, 3);
    assert_eq!(changes(&cluster), [""; 0]);
}

#[test]
fn a_store_may_leave_only_if_the_keys_of_each_rule_have_another() {
    let mut cluster = cluster_in("aaabc");
    let mut remove = |rules: &str| {
        cluster.set("placement.rules", rules);
        cluster.tick();
        let Cluster { leader, machine, now, .. } = &mut cluster;
        let approval = leader.remove_store(&machine.state, StoreId(3), false, false, *now);
        approval.map(|_| ()).map_err(|refusal| refusal.to_string())
    };
    let refusal = remove(r#"3 voters from "m" where zone=a"#).unwrap_err();
    assert!(refusal.contains("where zone=a"), "{refusal}");
    assert_eq!(remove(r#"3 voters where zone=a|b; 3 voters from "m" where zone=a|c"#), Ok(()));
}

#[test]
fn the_second_of_two_surplus_voters_is_on_the_store_with_the_most_replicas() {
    let mut cluster = Cluster::settled(5, 30);
    cluster.set("replicas", "5");
    cluster.run_seconds(30);
    cluster.assert_all_on([1, 2, 3, 4, 5]);

    cluster.set("replicas", "3");
    cluster.run_seconds(10);
    let replicas_on =
        |store| cluster.regions.keys().filter(|id| cluster.voters(**id).contains(&store)).count();
    let counts = [1, 2, 3, 4, 5].map(replicas_on);
    assert!(counts.iter().all(|count| (17..=20).contains(count)), "{counts:?}");
}
