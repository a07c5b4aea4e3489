//! Tests the receiver's admission, queueing and expiry of transfers.

use std::time::Duration;

use quorate_proto::wire::peer::StagedTransfer;
use quorate_proto::{NodeId, PeerId, RegionId};

use super::{
    Arrival, ArrivalAnswer, COME_AGAIN, CallVerdict, Position, ReceiveDesk, ReceiveEnd, result,
};
use crate::time::Instant;

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn desk(places: usize) -> ReceiveDesk {
    ReceiveDesk::new(places, Duration::from_secs(60))
}

/// Returns the request of transfer `id` for a group.
fn arrival(id: &str, group: u64) -> Arrival {
    Arrival {
        id: id.to_owned(),
        group: RegionId(group),
        to: PeerId(9),
        from: NodeId(1),
        total_bytes: 1_000,
    }
}

fn position(next: u64) -> Position {
    Position { next, records: next * 10, bytes: next * 100, digest: next as u32 }
}

fn go_on(next: u64) -> ArrivalAnswer {
    ArrivalAnswer::GoOn { from: position(next), gone: Vec::new() }
}

fn busy() -> ArrivalAnswer {
    ArrivalAnswer::Busy(COME_AGAIN)
}

#[test]
fn who_was_refused_first_comes_in_first() {
    let mut desk = desk(2);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    assert_eq!(desk.arrive(arrival("b", 2), at(0)), go_on(0));
    assert_eq!(desk.arrive(arrival("c", 3), at(0)), busy());
    assert_eq!(desk.arrive(arrival("d", 4), at(100)), busy());
    assert_eq!(desk.running(), 2);
    desk.finished("a", at(200));
    // The slot is reserved for c, so d waits although it retries first.
    assert_eq!(desk.arrive(arrival("d", 4), at(300)), busy());
    assert_eq!(desk.arrive(arrival("c", 3), at(500)), go_on(0));
    desk.finished("b", at(600));
    assert_eq!(desk.arrive(arrival("d", 4), at(800)), go_on(0));
}

#[test]
fn who_comes_again_with_a_newer_snapshot_keeps_its_turn() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    assert_eq!(desk.arrive(arrival("b1", 2), at(0)), busy());
    assert_eq!(desk.arrive(arrival("c1", 3), at(0)), busy());
    assert_eq!(desk.arrive(arrival("b2", 2), at(500)), busy());
    assert_eq!(desk.arrive(arrival("c2", 3), at(500)), busy());
    desk.finished("a", at(600));
    assert_eq!(desk.arrive(arrival("c3", 3), at(900)), busy());
    let gone = vec!["b2".to_owned()];
    let from = position(0);
    assert_eq!(desk.arrive(arrival("b3", 2), at(1_000)), ArrivalAnswer::GoOn { from, gone });
    desk.finished("b3", at(1_100));
    let gone = vec!["c3".to_owned()];
    assert_eq!(desk.arrive(arrival("c4", 3), at(1_400)), ArrivalAnswer::GoOn { from, gone });
}

#[test]
fn who_does_not_come_again_holds_nobody_up() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    assert_eq!(desk.arrive(arrival("b", 2), at(0)), busy());
    desk.finished("a", at(1_000));
    assert_eq!(desk.arrive(arrival("c", 3), at(2_000)), busy(), "b may still come");
    assert_eq!(desk.arrive(arrival("c", 3), at(2_500)), go_on(0));
}

#[test]
fn a_broken_transfer_goes_on_and_keeps_its_turn() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    assert_eq!(desk.arrive(arrival("b", 2), at(100)), busy());
    desk.progressed("a", position(7), at(200));
    // Only five of the seven chunks are durable.
    assert!(desk.broke("a", position(5), at(300)));
    assert_eq!(desk.arrive(arrival("b", 2), at(400)), go_on(0), "a is not here");
    assert_eq!(desk.arrive(arrival("a", 1), at(500)), busy());
    assert_eq!(desk.arrive(arrival("c", 3), at(500)), busy());
    desk.finished("b", at(600));
    assert_eq!(desk.arrive(arrival("c", 3), at(700)), busy(), "a came before c");
    assert_eq!(desk.arrive(arrival("a", 1), at(1_000)), go_on(5));
}

#[test]
fn what_brought_nothing_is_not_remembered() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    assert!(!desk.broke("a", position(0), at(100)));
    assert!(desk.list().is_empty());
}

#[test]
fn a_call_that_its_sender_gave_up_is_taken_over() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    desk.progressed("a", position(3), at(100));
    assert_eq!(desk.arrive(arrival("a", 1), at(200)), ArrivalAnswer::TakeOver);
    assert!(desk.broke("a", position(3), at(300)));
    assert_eq!(desk.arrive(arrival("a", 1), at(300)), go_on(3));
}

#[test]
fn a_new_leader_begins_anew_and_takes_the_place_of_the_old() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("old", 1), at(0)), go_on(0));
    desk.progressed("old", position(3), at(100));
    let gone = vec!["old".to_owned()];
    assert_eq!(
        desk.arrive(arrival("new", 1), at(200)),
        ArrivalAnswer::GoOn { from: position(0), gone }
    );
    // The old transfer is not readmitted while its RPC is still writing.
    assert_eq!(desk.arrive(arrival("old", 1), at(250)), ArrivalAnswer::TakeOver);
    assert_eq!((desk.running(), desk.list().len()), (1, 1), "it holds no slot");
    // The old RPC ends, and its staged data is discarded.
    assert!(!desk.broke("old", position(3), at(300)));
    assert!(!desk.runs("old") && desk.runs("new"));
    // A transfer that was already interrupted is superseded too.
    assert!(desk.broke("new", position(2), at(400)));
    let gone = vec!["new".to_owned()];
    assert_eq!(
        desk.arrive(arrival("newer", 1), at(500)),
        ArrivalAnswer::GoOn { from: position(0), gone }
    );
}

#[test]
fn what_follows_from_how_a_call_ended() {
    let never = || -> bool { panic!("unexpected delivery") };
    let broken = || ReceiveEnd::Broken("cut".to_owned());
    let abort = |keep| CallVerdict { answer: Err("cut".to_owned()), keep };
    let refused = |why: &str| CallVerdict { answer: Ok(result(Err(why.to_owned()))), keep: false };
    let mut desk = desk(2);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    assert_eq!(
        desk.ended("a", broken(), position(0), at(1), never),
        abort(false),
        "nothing to keep"
    );
    assert_eq!(desk.arrive(arrival("a", 1), at(2)), go_on(0));
    assert_eq!(desk.ended("a", broken(), position(3), at(3), never), abort(true));
    assert_eq!(desk.arrive(arrival("a", 1), at(4)), go_on(3));
    let full = ReceiveEnd::Failed("the disk is full".to_owned());
    assert_eq!(desk.ended("a", full, position(3), at(5), never), refused("the disk is full"));
    assert_eq!(desk.running(), 0);
    // A complete snapshot is delivered once, and is finished only if the group accepts it.
    assert_eq!(desk.arrive(arrival("a", 1), at(6)), go_on(0));
    let verdict = desk.ended("a", ReceiveEnd::Finished, position(9), at(7), || false);
    assert_eq!(verdict, refused("Raft worker queue is full"));
    assert_eq!(desk.arrive(arrival("a", 1), at(9)), go_on(0));
    let verdict = desk.ended("a", ReceiveEnd::Finished, position(9), at(10), || true);
    assert_eq!(verdict, CallVerdict { answer: Ok(result(Ok(()))), keep: true });
    assert_eq!(desk.arrive(arrival("a", 1), at(12)), ArrivalAnswer::Finished);
    // A superseded transfer is not delivered.
    assert_eq!(desk.arrive(arrival("old", 2), at(13)), go_on(0));
    let gone = vec!["old".to_owned()];
    let from = position(0);
    assert_eq!(desk.arrive(arrival("new", 2), at(14)), ArrivalAnswer::GoOn { from, gone });
    let verdict = desk.ended("old", ReceiveEnd::Finished, position(9), at(15), never);
    assert_eq!(verdict, refused("superseded by another transfer"));
}

#[test]
fn a_lost_last_answer_is_given_again() {
    let mut desk = desk(1);
    assert_eq!(desk.arrive(arrival("a", 1), at(0)), go_on(0));
    desk.progressed("a", position(9), at(100));
    desk.finished("a", at(200));
    assert_eq!(desk.arrive(arrival("a", 1), at(300)), ArrivalAnswer::Finished);
    assert_eq!(desk.expire(at(60_199)), [""; 0]);
    assert_eq!(desk.arrive(arrival("a", 1), at(60_199)), ArrivalAnswer::Finished);
    // The group now owns the file, so it is not listed for removal.
    assert_eq!(desk.expire(at(60_200)), [""; 0]);
}

#[test]
fn what_nobody_goes_on_with_is_removed_in_time() {
    let mut desk = desk(2);
    let staged = StagedTransfer {
        group: 1,
        to_peer: 9,
        from_node: 1,
        next_sequence: 4,
        records: 40,
        bytes: 400,
        digest: 4,
        total_bytes: 1_000,
    };
    desk.restore("a".to_owned(), &staged, at(0));
    desk.restore("b".to_owned(), &StagedTransfer { group: 2, ..staged }, at(0));
    let shown = &desk.list()[0];
    assert_eq!(
        (shown.group.0, shown.bytes, shown.total_bytes, shown.running),
        (1, 400, 1_000, false)
    );
    assert_eq!(desk.arrive(arrival("a", 1), at(30_000)), go_on(4));
    assert_eq!(desk.expire(at(59_999)), [""; 0]);
    assert_eq!(desk.expire(at(60_000)), ["b"]);
    // A running transfer never expires, however slow it is.
    assert_eq!(desk.expire(at(600_000)), [""; 0]);
    assert!(desk.broke("a", position(6), at(600_000)));
    assert_eq!(desk.expire(at(660_000)), ["a"]);
    assert!(desk.list().is_empty());
}
