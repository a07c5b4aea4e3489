//! Tests of the timestamps that are issued without the driver.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use quorate_placement::core::driver::DriverEffect;
use quorate_placement::core::driver::requests::tso::Timestamps;
use quorate_placement::core::leader::oracle::{CEILING_AHEAD_MS, ClockReading, GrantedTimestamp};
use quorate_proto::{PeerId, Term};

use super::TestMember;

fn leader_with_lease() -> TestMember {
    let mut node = TestMember::leader(6);
    node.advance(100);
    let until = node.clock.now + Duration::from_secs(60);
    node.view.grant(until, until);
    node
}

fn issue(node: &TestMember, request: &Timestamps) -> Option<GrantedTimestamp> {
    Some(node.driver.timestamps().issue(request, || node.clock)?.granted[0])
}

fn one() -> Timestamps {
    Timestamps::new(vec![1])
}

#[test]
fn the_issuer_continues_the_drivers_timestamps_until_the_ceiling() {
    let mut node = leader_with_lease();
    let first = node.request(one()).unwrap()[0];
    let second = issue(&node, &one()).unwrap();
    let third = node.request(one()).unwrap()[0];
    assert!(first < second && second < third);

    // The driver makes no step from here on, as if one took very long.
    let issuer = Arc::clone(node.driver.timestamps());
    let later = |ms| ClockReading {
        now: node.clock.now + Duration::from_millis(ms),
        wall_ms: node.clock.wall_ms + ms,
    };
    let issued = issuer.issue(&one(), || later(200)).unwrap();
    assert_eq!((issued.cluster_id, issued.granted[0].physical_ms), (9, third.physical_ms + 200));
    let beyond = issuer.issue(&one(), || later(5 * CEILING_AHEAD_MS)).unwrap().granted[0];
    assert!(beyond.physical_ms < node.state.counters().time_ceiling_ms);
}

#[test]
fn the_issuer_needs_the_lease_of_its_own_term_before_and_after() {
    let node = leader_with_lease();
    let readings = Cell::new(0);
    let revoked_meanwhile = || {
        if readings.replace(1) == 1 {
            node.view.revoke();
        }
        node.clock
    };
    assert!(node.driver.timestamps().issue(&one(), revoked_meanwhile).is_none());
    assert_eq!(issue(&node, &one()), None);

    // Another member has led in term 7, and the driver has not noticed either change.
    let node = leader_with_lease();
    node.view.set_leader(Term(8), Some(PeerId(1)));
    let until = node.clock.now + Duration::from_secs(60);
    node.view.grant(until, until);
    assert_eq!(issue(&node, &one()), None);
}

#[test]
fn the_issuer_stops_while_the_log_is_stalled() {
    let mut node = leader_with_lease();
    node.log_stalled = true;
    node.advance(2 * CEILING_AHEAD_MS);
    assert_eq!(issue(&node, &one()), None);
    assert!(!node.driver.timestamps().is_serving());
}

#[test]
fn the_driver_renews_a_lease_only_if_the_issuer_has_used_it() {
    let mut node = leader_with_lease();
    node.view.grant(node.clock.now + Duration::from_secs(60), node.clock.now);
    let renews = |node: &mut TestMember| {
        node.advance(40);
        node.take_effects().iter().any(|effect| matches!(effect, DriverEffect::RenewLease))
    };
    assert!(!renews(&mut node));
    issue(&node, &one()).unwrap();
    assert!(renews(&mut node));
}

#[test]
fn a_small_request_is_a_block_only_if_it_is_marked() {
    let node = leader_with_lease();
    let block = issue(&node, &Timestamps { counts: vec![130], is_block: true }).unwrap();
    assert_eq!(block.last_block, block.composed());
    let busy_client = issue(&node, &Timestamps::new(vec![2_000])).unwrap();
    assert_eq!(busy_client.last_block, block.composed());
}

#[test]
fn small_blocks_have_a_supply_of_a_million_a_second_and_then_wait() {
    let mut node = leader_with_lease();
    let block = Timestamps { counts: vec![130], is_block: true };
    let mut issued = 0;
    for _ in 0..110 {
        node.advance(20);
        issued += std::iter::from_fn(|| issue(&node, &block)).take(100_000).count();
    }
    assert!((2_200_000..2_400_000).contains(&issued), "{issued} in 2.2 s");
    let percent = |node: &TestMember| node.driver.timestamps().used_percent(node.clock.now);
    assert!(percent(&node) >= 95, "{}", percent(&node));
    node.advance(10_000);
    assert!(percent(&node) < 10, "{}", percent(&node));
}
