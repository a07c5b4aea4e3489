//! Placement rules decide which learners may become voters.

use quorate_placement::core::replicated::command::{Command, StoreJoinRequest};

use super::{Cluster, FIRST};
use crate::support::store_join_request;

/// Creates five stores, with a learner of each region on s4 that a rule has asked for.
fn cluster_with_learners() -> Cluster {
    let mut cluster = Cluster::settled(5, 1);
    let labels = [("tier".to_owned(), "cold".to_owned())].into();
    cluster.machine.apply(Command::JoinStore(StoreJoinRequest { labels, ..store_join_request(4) }));
    cluster.set("placement.rules", "1 learner where tier=cold");
    cluster.run_seconds(20);
    assert_eq!(cluster.learners(FIRST), [4]);
    cluster
}

#[test]
fn a_learner_can_be_promoted_once_its_rule_is_gone() {
    let mut cluster = cluster_with_learners();
    cluster.set("placement.rules", "1 learner where tier=cold; 5 voters where tier!=cold");
    cluster.set("replicas", "5");
    cluster.run_seconds(30);
    assert_eq!(cluster.voters(FIRST), [1, 2, 3]);
    cluster.set("placement.rules", "");
    cluster.failover();
    cluster.run_seconds(30);
    cluster.assert_all_on([1, 2, 3, 4, 5]);
}

#[test]
fn a_standby_learner_replaces_no_voter_against_the_rules() {
    let mut cluster = cluster_with_learners();
    cluster.set("placement.rules", "3 voters where tier!=cold");
    cluster.set("store.down_ms", "30000");
    cluster.stores.get_mut(&3).unwrap().dead = true;
    for _ in 0..600 {
        cluster.tick();
        assert!(!cluster.voters(FIRST).contains(&4), "{:?}", cluster.decisions(FIRST));
    }
    assert_eq!(cluster.voters(FIRST), [1, 2, 5]);
}
