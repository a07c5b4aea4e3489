//! Tests that a removal with `--shrink` obeys the placement rules.

use quorate_placement::core::leader::RemovalOptions;

use super::Nodes;
use crate::cluster::FIRST;

const SHRINK: RemovalOptions = RemovalOptions { cancel: false, dead: false, shrink: true };

/// Returns three nodes in the zones `a`, `b` and `c`.
fn three_zones() -> (Nodes, [u64; 3]) {
    let mut nodes = Nodes::founded();
    let stores = [1, nodes.add(2, "b"), nodes.add(3, "c")];
    nodes.run_seconds(40);
    assert_eq!(nodes.cluster.voters(FIRST), stores);
    (nodes, stores)
}

#[test]
fn the_only_node_that_a_rule_allows_stays_also_before_the_rule_has_taken_effect() {
    for seconds in [0, 30] {
        let (mut nodes, [.., c]) = three_zones();
        nodes.cluster.set("placement.rules", r#"1 voter to "k000001" where zone=c"#);
        nodes.tick();
        nodes.run_seconds(seconds);
        let refusal = nodes.remove_with(c, SHRINK).unwrap_err();
        assert!(refusal.contains("does not match the placement rules"), "{refusal}");
    }
}

#[test]
fn the_last_vote_cannot_go_to_a_node_that_the_rules_forbid() {
    let (mut nodes, [.., c]) = three_zones();
    nodes.cluster.set("placement.rules", "3 voters where zone!=a");
    nodes.tick();
    let refusal = nodes.remove_with(c, SHRINK).unwrap_err();
    assert!(refusal.contains("s1 does not match the placement rules"), "{refusal}");
}

#[test]
fn a_single_voter_moves_to_the_other_node_that_its_rule_allows() {
    let (mut nodes, [_, b, c]) = three_zones();
    nodes.cluster.set("placement.rules", r#"1 voter to "k000001" where zone=c"#);
    nodes.run_seconds(30);
    nodes.cluster.set("placement.rules", r#"1 voter to "k000001" where zone=b|c"#);
    nodes.tick();
    nodes.remove_with(c, SHRINK).unwrap();
    nodes.run_seconds(90);
    assert!(nodes.has_left(c), "{:#?}", nodes.cluster.decisions(FIRST));
    assert_eq!(nodes.cluster.voters(FIRST), [b]);
}
