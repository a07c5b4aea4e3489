//! Tests of the token buckets that limit how many replicas a store gains and loses per minute.

use std::time::Duration;

use quorate_placement::core::changes::lifecycle::ReplicaRole;
use quorate_placement::core::changes::limit::{LimitKind, LimitRates, StoreLimits, cost};
use quorate_placement::core::changes::operators::OperatorGoal;
use quorate_placement::core::cluster::policy::FULL_REGION_BYTES;
use quorate_placement::core::replicated::settings::ClusterSettings;
use quorate_proto::StoreId;

use crate::support::seconds;

const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);

fn limits(additions: f64) -> StoreLimits {
    StoreLimits::new(LimitRates { additions, ..LimitRates::default() })
}

fn add(to: StoreId) -> OperatorGoal {
    OperatorGoal::add_replica(to, ReplicaRole::Standard)
}

#[test]
fn a_bucket_empties_and_fills_again() {
    let mut limits = limits(30.0);
    let tokens = |limits: &StoreLimits, now| limits.tokens(S1, LimitKind::Addition, now);
    assert_eq!(tokens(&limits, seconds(0)), 5.0, "a full bucket holds ten seconds of tokens");
    let mut started = 0;
    while tokens(&limits, seconds(0)) > 0.0 {
        limits.consume(&add(S1), FULL_REGION_BYTES, seconds(0));
        started += 1;
    }
    assert_eq!(started, 5);
    assert_eq!(
        limits.tokens(S2, LimitKind::Addition, seconds(0)),
        5.0,
        "each store has its own bucket"
    );
    assert!((tokens(&limits, seconds(3)) - 1.5).abs() < 1e-9);
    assert_eq!(tokens(&limits, seconds(60)), 5.0, "tokens are capped at the burst size");
}

#[test]
fn operators_per_minute_are_limited_to_rate_plus_burst() {
    let mut limits = limits(15.0);
    let mut started = 0;
    for tenth in 0..600 {
        let now = seconds(0) + Duration::from_millis(tenth * 100);
        if limits.tokens(S1, LimitKind::Addition, now) > 0.0 {
            limits.consume(&add(S1), FULL_REGION_BYTES, now);
            started += 1;
        }
    }
    assert!((15..=18).contains(&started), "{started}");
}

#[test]
fn token_cost_is_proportional_to_region_size_up_to_one() {
    assert_eq!(cost(0), 0.005);
    assert_eq!(cost(FULL_REGION_BYTES / 2), 0.5);
    assert_eq!(cost(10 * FULL_REGION_BYTES), 1.0);
}

#[test]
fn a_move_costs_both_stores_and_a_transfer_none() {
    let mut limits = StoreLimits::new(LimitRates::default());
    let full = limits.tokens(S1, LimitKind::Removal, seconds(0));
    limits.consume(&OperatorGoal::move_replica(S1, S2), FULL_REGION_BYTES, seconds(0));
    assert_eq!(limits.tokens(S1, LimitKind::Removal, seconds(0)), full - 1.0);
    assert_eq!(limits.tokens(S1, LimitKind::Addition, seconds(0)), full);
    assert_eq!(limits.tokens(S2, LimitKind::Addition, seconds(0)), full - 1.0);
    limits.consume(
        &OperatorGoal::TransferLeader { from: S1, to: S2 },
        FULL_REGION_BYTES,
        seconds(0),
    );
    limits.consume(&OperatorGoal::remove_replica(S2), 0, seconds(0));
    assert_eq!(limits.tokens(S2, LimitKind::Removal, seconds(0)), full - 0.005);
    assert_eq!(limits.tokens(S2, LimitKind::Addition, seconds(0)), full - 1.0);
}

#[test]
fn a_rate_of_zero_blocks_all_operators() {
    let mut limits = limits(0.0);
    assert_eq!(limits.tokens(S1, LimitKind::Addition, seconds(9_999)), 0.0);
    limits.set_rates(LimitRates::default());
    assert!(limits.tokens(S1, LimitKind::Addition, seconds(9_999)) > 0.0);
}

#[test]
fn only_the_default_rates_grow_with_a_stores_machine() {
    let bursts = |settings: &ClusterSettings| {
        let mut limits = StoreLimits::new(settings.limit_rates());
        limits.set_scale(S1, 8);
        limits.set_scale(S2, 0);
        [(S1, LimitKind::Addition), (S1, LimitKind::Removal), (S2, LimitKind::Removal)]
            .map(|(store, kind)| limits.tokens(store, kind, seconds(1)))
    };
    let mut settings = ClusterSettings::default();
    assert_eq!(bursts(&settings), [20.0, 20.0, 2.5]);
    settings.change(&[("store_limit.additions".into(), "30".into())]);
    assert_eq!(bursts(&settings), [5.0, 20.0, 2.5]);
}
