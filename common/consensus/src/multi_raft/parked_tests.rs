//! Tests the buffer of messages for groups that are not hosted.

use quorate_proto::wire::peer::{Entry, SnapshotMeta};

use super::*;

const GROUP: RegionId = RegionId(4);

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn with_bytes(bytes: usize) -> Envelope {
    let entry = Entry { data: vec![0; bytes].into(), ..Entry::default() };
    Envelope { entries: vec![entry], ..Envelope::default() }
}

fn with_file(id: &str) -> Envelope {
    let meta = SnapshotMeta { id: id.to_owned(), ..SnapshotMeta::default() };
    Envelope { snapshot: Some(Box::new(meta)), ..Envelope::default() }
}

#[test]
fn buffered_messages_are_delivered_once_and_in_order() {
    let mut parked = Parked::default();
    for sender in 1..=3 {
        assert_eq!(parked.park(GROUP, NodeId(sender), with_bytes(1), at(0)).discarded_file, None);
    }
    let senders: Vec<u64> = parked.take(GROUP).into_iter().map(|(from, _)| from.0).collect();
    assert_eq!(senders, [1, 2, 3]);
    assert!(parked.take(GROUP).is_empty());
}

#[test]
fn a_missing_group_is_reported_with_backoff() {
    let mut parked = Parked::default();
    let mut reported =
        |millis| parked.park(GROUP, NodeId(1), with_bytes(0), at(millis)).should_report;
    assert!(reported(0) && !reported(99) && reported(100) && !reported(299) && reported(300));
    assert!(
        reported(600) && reported(1_000) && reported(1_500) && !reported(1_999) && reported(2_000)
    );
}

#[test]
fn a_dropped_message_returns_its_staged_file() {
    let mut parked = Parked::default();
    for _ in 0..MAX_PER_GROUP - 1 {
        parked.park(GROUP, NodeId(1), with_bytes(0), at(0));
    }
    assert_eq!(parked.park(GROUP, NodeId(1), with_file("a"), at(0)).discarded_file, None);
    assert_eq!(
        parked.park(GROUP, NodeId(1), with_file("b"), at(0)).discarded_file,
        Some("b".into())
    );
    assert_eq!(parked.park(GROUP, NodeId(1), with_bytes(1), at(0)).discarded_file, None);
    assert!(parked.expire(at(2_999)).is_empty());
    assert_eq!(parked.expire(at(3_000)), ["a"]);
    assert!(parked.take(GROUP).is_empty());
}

#[test]
fn buffered_bytes_and_groups_are_bounded_and_released() {
    let mut parked = Parked::default();
    parked.park(GROUP, NodeId(1), with_bytes(MAX_BYTES), at(0));
    let other = RegionId(5);
    parked.park(other, NodeId(1), with_bytes(1), at(0));
    assert!(parked.take(other).is_empty(), "the buffer is full");
    parked.take(GROUP);
    parked.park(other, NodeId(1), with_bytes(MAX_BYTES), at(0));
    parked.expire(at(9_000));
    assert_eq!(parked.bytes, 0);
    for group in 0..MAX_GROUPS as u64 + 1 {
        parked.park(RegionId(100 + group), NodeId(1), with_bytes(0), at(9_000));
    }
    assert_eq!(parked.groups.len(), MAX_GROUPS);
    assert_eq!(parked.take(RegionId(100)).len(), 1);
}
