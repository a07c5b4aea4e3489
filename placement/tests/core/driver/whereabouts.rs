//! Tests of how a member's new address reaches the other members.

use quorate_placement::core::driver::{Certainty, DriverEffect, DriverEvent, MemberAnswer};
use quorate_proto::wire::peer::Whereabouts;
use quorate_proto::{LogIndex, NodeId};

use super::Bench;

#[test]
fn a_member_says_where_it_is_once_its_leader_has_said_so() {
    let mut bench = Bench::new(Certainty::Asks, 5);
    bench.pass(20);
    let wanted = bench.wanted();
    let [DriverEffect::Ask(number, ..)] = wanted[..] else { panic!("{wanted:?}") };
    assert_eq!(bench.driver.whereabouts(), None);
    bench.happens(DriverEvent::Told(number, MemberAnswer::Yes(LogIndex(12))));
    let at = Whereabouts { address: "m1:1".to_owned(), as_of: 12 };
    assert_eq!(bench.driver.whereabouts(), Some(at));
}

#[test]
fn what_a_member_says_of_itself_counts_until_the_log_says_it() {
    let mut bench = Bench::new(Certainty::Known, 0);
    bench.view.set_applied(LogIndex(10));
    let mut says = |address: &str, as_of| {
        let at = Whereabouts { address: address.to_owned(), as_of };
        bench.happens(DriverEvent::Heard(NodeId(2), at));
        bench.driver.address(NodeId(2), &bench.state).unwrap().to_owned()
    };
    assert_eq!(says("old:1", 10), "m2:1", "the log is as new");
    assert_eq!(says("new:1", 12), "new:1");
    assert_eq!(says("old:1", 11), "new:1", "a process that ran before it moved");
    assert_eq!(says("newer:1", 15), "newer:1");
    bench.view.set_applied(LogIndex(15));
    assert_eq!(bench.driver.address(NodeId(2), &bench.state), Some("m2:1"));
}
