//! Tests of parsing, validating and matching placement rules.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_placement::core::cluster::rule::fit::{fills_slot, fit, role_of};
use quorate_placement::core::cluster::rule::{BadRules, Rule, RuleRole, RuleScope, RuleSet};
use quorate_proto::{KeyRange, Peer, PeerId, Role, StoreId};

type Stores = BTreeMap<StoreId, BTreeMap<String, String>>;

/// Stores 1, 2, … with the labels given.
fn stores(labels: &[&[(&str, &str)]]) -> Stores {
    let to_map = |labels: &&[(&str, &str)]| {
        labels.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
    };
    (1..).map(StoreId).zip(labels.iter().map(to_map)).collect()
}

fn peers(voters: &[u64], learners: &[u64]) -> Vec<Peer> {
    let peer = |role| move |store: &u64| Peer { id: PeerId(*store), store: StoreId(*store), role };
    let voters = voters.iter().map(peer(Role::Voter));
    voters.chain(learners.iter().map(peer(Role::Learner))).collect()
}

fn store_ids(peers: &[Peer]) -> Vec<u64> {
    peers.iter().map(|peer| peer.store.0).collect()
}

#[test]
fn rules_round_trip_through_text() {
    for text in [
        "3 voters",
        "3 voters for raw to \"b\"",
        "3 voters for txn from \"for etcd\"",
        "3 voters for etcd",
        "1 learner for keyspace \"shop\" from \"a\" where gpu",
        "1 voter from \"a\" to \"b c\"",
        "2 learners to \"\\x00\\xff\" where tier=analytics",
        "1 learner from \"say \\x22x\\x22\" where disk!=hdd|tape, zone=a|b, gpu, !old",
    ] {
        assert_eq!(Rule::parse(text).unwrap().to_string(), text);
    }
    let set = RuleSet::parse("1 voter where a=1\n 2 voters where a=2 ;; 1 learner\n", 3).unwrap();
    assert_eq!(set.to_string(), "1 voter where a=1; 2 voters where a=2; 1 learner");
    assert_eq!(RuleSet::parse(&set.to_string(), 3), Ok(set));
}

#[test]
fn syntax_errors_explain_the_syntax() {
    for (text, why) in [
        ("voters", "it begins with \"voters\", not a number"),
        ("0 voters", "the count must be at least 1"),
        ("3 peers", "replicas are voters or learners, not \"peers\""),
        ("3 voters in zone", "expected for, from, to or where, found \"in\""),
        ("3 voters for", "`for` takes raw, txn, etcd or keyspace"),
        ("3 voters for txn for raw", "it has `for` twice"),
        ("3 voters for keyspace \"a b\"", "a keyspace name must have"),
        ("3 voters from a", "a key must be in quotation marks"),
        ("3 voters from \"b\" to \"a\"", "its range ends before it begins"),
        ("3 voters from \"\\y\"", "bad escape at byte 0"),
        ("3 voters where zone=", "\"\" is not a valid label value"),
        ("3 voters where =a", "\"\" is not a valid label name"),
        ("3 voters where", "\"\" is not a valid label name"),
    ] {
        let error = RuleSet::parse(text, 3).unwrap_err().to_string();
        assert!(error.contains(why) && error.contains("write one as `3 voters`"), "{error}");
    }
}

#[test]
fn invalid_rule_sets_are_refused() {
    let parse_error = |text: &str| RuleSet::parse(text, 3).unwrap_err();
    assert!(matches!(parse_error("2 voters"), BadRules::Voters(_, 2)));
    assert!(matches!(parse_error("9 voters"), BadRules::Voters(_, 9)));
    assert!(matches!(parse_error("9 learners"), BadRules::Learners(_, 9)));
    assert!(matches!(
        parse_error("3 voters from \"a\" to \"c\"; 3 voters from \"b\" to \"d\""),
        BadRules::Crossing(..)
    ));
    let first_range_only = parse_error("2 voters from \"\" to \"c\"").to_string();
    assert!(first_range_only.starts_with("the first region would have 2"), "{first_range_only}");
    let many = "3 voters\n".repeat(65);
    assert_eq!(parse_error(&many), BadRules::TooMany(65));
    assert!(matches!(RuleSet::of_replicas(4), Err(BadRules::Voters(_, 4))));
    assert_eq!(
        parse_error("1 voter from \"m\" to \"n\"; 1 voter from \"m\" to \"n\"").to_string(),
        "the region that begins at m would have 2 voters: a region has 1, 3, 5 or 7, as even \
         counts add no fault tolerance"
    );
}

#[test]
fn the_narrowest_rule_applies_separately_for_each_role() {
    let text = "5 voters from \"b\" to \"y\"; 1 voter from \"c\" to \"d\"; 2 learners from \"c\" \
                to \"m\" where tier=analytics";
    let set = RuleSet::parse(text, 3).unwrap();
    let at = |key: &str| {
        let rules = set.at(key.as_bytes());
        rules.iter().map(|rule| rule.to_string()).collect::<Vec<_>>()
    };
    assert_eq!(at(""), ["3 voters"]);
    assert_eq!(at("b"), ["5 voters from \"b\" to \"y\""]);
    assert_eq!(at("c")[0], "1 voter from \"c\" to \"d\"");
    assert_eq!(at("d")[0], "5 voters from \"b\" to \"y\"");
    assert_eq!(at("d").len(), 2, "the learner rule still applies");
    assert_eq!(at("y"), ["3 voters"]);
    assert_eq!((set.voters_at(b"x"), set.voters_at(b"z")), (5, 3));
    let keys = set.split_keys(&KeyRange::new("bb", "d"));
    assert_eq!(keys, ["c"]);
    let keys = set.split_keys(&KeyRange::default());
    assert_eq!(keys, ["b", "c", "d", "m", "y"]);
}

#[test]
fn missing_and_surplus_replicas_are_found() {
    let stores = stores(&[&[], &[], &[], &[], &[]]);
    let set = RuleSet::of_replicas(3).unwrap();
    let rules = set.at(b"");
    let three_voters = peers(&[1, 2, 3], &[]);
    let exact = fit(rules, &three_voters, &stores);
    assert_eq!(exact.lacking().count(), 0);
    assert!(exact.surplus_voters.is_empty() && exact.misplaced.is_empty());
    assert_eq!(fit(rules, &peers(&[1, 2], &[]), &stores).lacking_voters(), 1);
    let oversized = peers(&[1, 2, 3, 4], &[5]);
    let oversized = fit(rules, &oversized, &stores);
    assert_eq!(
        (store_ids(&oversized.surplus_voters), store_ids(&oversized.surplus_learners)),
        (vec![4], vec![5])
    );
    assert!(oversized.misplaced.is_empty());
}

#[test]
fn a_voter_that_matches_no_rule_is_misplaced() {
    let stores = stores(&[
        &[("disk", "ssd")],
        &[("disk", "ssd")],
        &[("disk", "hdd")],
        &[("disk", "ssd")],
        &[("disk", "hdd"), ("tier", "analytics")],
    ]);
    let set = RuleSet::parse("3 voters where disk=ssd; 1 learner where tier=analytics", 3).unwrap();
    let rules = set.at(b"");
    let current = peers(&[1, 2, 3], &[4]);
    let current = fit(rules, &current, &stores);
    assert_eq!(
        (store_ids(&current.misplaced), store_ids(&current.surplus_learners)),
        (vec![3], vec![4])
    );
    let lacking: Vec<(RuleRole, u32)> =
        current.lacking().map(|(rule, missing)| (rule.role, missing)).collect();
    assert_eq!(lacking, [(RuleRole::Voters, 1), (RuleRole::Learners, 1)]);
    let two_voters = peers(&[1, 2], &[]);
    let wanted = |role, store| fills_slot(rules, role, two_voters.iter(), StoreId(store), &stores);
    assert!(wanted(RuleRole::Voters, 4) && !wanted(RuleRole::Voters, 5));
    assert!(wanted(RuleRole::Learners, 5) && !wanted(RuleRole::Learners, 4));
    assert!(!wanted(RuleRole::Voters, 9), "the store is unknown");
}

#[test]
fn a_replica_that_fits_two_rules_is_matched_to_the_free_one() {
    let stores = stores(&[&[("zone", "a"), ("disk", "ssd")], &[("zone", "b"), ("disk", "ssd")]]);
    let set = RuleSet::parse("1 voter where disk=ssd; 2 voters where zone=a", 3).unwrap();
    // Greedy matching would give the first replica the only slot that the second can fill.
    let both = peers(&[1, 2], &[]);
    let both = fit(set.at(b""), &both, &stores);
    assert!(both.misplaced.is_empty() && both.surplus_voters.is_empty());
    assert_eq!(both.lacking_voters(), 1);
    let assigned: Vec<Vec<u64>> = both.matched.iter().map(|(_, peers)| store_ids(peers)).collect();
    assert_eq!(assigned, [vec![2], vec![1]]);
}

#[test]
fn joint_roles_count_as_their_target_roles() {
    let peer = |role| Peer { id: PeerId(1), store: StoreId(1), role };
    assert_eq!(role_of(&peer(Role::IncomingVoter)), RuleRole::Voters);
    assert_eq!(role_of(&peer(Role::DemotingVoter)), RuleRole::Learners);
}

/// Returns the size of a maximum matching, by brute force.
fn max_matching_size(
    rules: &[Rule],
    peers: &[Peer],
    stores: &Stores,
    free_slots: &mut Vec<u32>,
) -> usize {
    let Some((peer, rest)) = peers.split_first() else { return 0 };
    let mut best = max_matching_size(rules, rest, stores, free_slots);
    for at in 0..rules.len() {
        let rule = &rules[at];
        if free_slots[at] > 0 && rule.role == role_of(peer) && rule.allows(&stores[&peer.store]) {
            free_slots[at] -= 1;
            best = best.max(1 + max_matching_size(rules, rest, stores, free_slots));
            free_slots[at] += 1;
        }
    }
    best
}

proptest! {
    #[test]
    fn the_matching_is_maximal(
        zones in proptest::collection::vec(0u8..3, 6),
        disks in proptest::collection::vec(0u8..2, 6),
        learners in proptest::collection::vec(any::<bool>(), 6),
        rules in proptest::collection::vec((1u32..3, any::<bool>(), 0u8..4, 0u8..3), 1..5),
    ) {
        let labels = |(zone, disk): (&u8, &u8)| BTreeMap::from([
            ("zone".to_owned(), zone.to_string()), ("disk".to_owned(), disk.to_string()),
        ]);
        let stores: Stores =
            (1..).map(StoreId).zip(zones.iter().zip(&disks).map(labels)).collect();
        let peers: Vec<Peer> = (1..).zip(&learners).map(|(store, learner)| Peer {
            id: PeerId(store),
            store: StoreId(store),
            role: if *learner { Role::Learner } else { Role::Voter },
        }).collect();
        let rules: Vec<Rule> = rules.iter().map(|(count, learner, zone, disk)| {
            let role = if *learner { "learners" } else { "voters" };
            let mut conditions = Vec::new();
            if *zone < 3 { conditions.push(format!("zone={zone}")) }
            if *disk < 2 { conditions.push(format!("disk={disk}")) }
            let where_keyword = if conditions.is_empty() { "" } else { " where " };
            Rule::parse(&format!("{count} {role}{where_keyword}{}", conditions.join(", "))).unwrap()
        }).collect();
        let found = fit(&rules, &peers, &stores);
        let assigned: usize = found.matched.iter().map(|(_, peers)| peers.len()).sum();
        let mut free_slots = rules.iter().map(|rule| rule.count).collect();
        prop_assert_eq!(assigned, max_matching_size(&rules, &peers, &stores, &mut free_slots));
        let unmatched = found.surplus_voters.len() + found.misplaced.len() + found.surplus_learners.len();
        prop_assert_eq!(assigned + unmatched, peers.len());
    }

    #[test]
    fn arbitrary_rules_round_trip(
        count in 1u32..9,
        learner in any::<bool>(),
        start in proptest::collection::vec(any::<u8>(), 0..6),
        end_suffix in proptest::collection::vec(any::<u8>(), 0..6),
    ) {
        let mut end = start.clone();
        end.extend(&end_suffix);
        // An empty end key means unbounded, so the range is never empty.
        let end = if end_suffix.is_empty() { Vec::new() } else { end };
        let role = if learner { RuleRole::Learners } else { RuleRole::Voters };
        let range = KeyRange::new(start, end);
        let rule = Rule { role, count, scope: RuleScope::Bounds, range, conditions: Vec::new() };
        prop_assert_eq!(Rule::parse(&rule.to_string()).unwrap(), rule);
    }
}
