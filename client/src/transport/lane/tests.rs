//! Tests of the request queue.

use std::time::{Duration, Instant};

use futures::FutureExt as _;

use super::queue::{AttemptDeadline, LaneLimits, LaneQueue, LaneRequest, NotQueued, SendState};
use super::{ClientOptions, Lane, Outcome, RequestCmd};

const LIMITS: LaneLimits =
    LaneLimits { max_queued: 4, in_flight: 3, max_batch_requests: 2, bytes: 100 };

struct Script {
    lane: LaneQueue<&'static str, &'static str>,
    now: Instant,
}

impl Script {
    fn new() -> Self {
        Self { lane: LaneQueue::new(LIMITS), now: Instant::now() }
    }
    fn push(&mut self, name: &'static str, bytes: usize, deadline_ms: u64) -> Result<bool, &str> {
        let attempt = self.now + Duration::from_millis(deadline_ms);
        let deadline = AttemptDeadline { attempt, operation: self.now + Duration::from_secs(1) };
        self.lane.push(LaneRequest { command: name, bytes, deadline, reply: name }).map_err(
            |refused| match refused {
                NotQueued::Full(_) => "full",
                NotQueued::Closed(_) => "closed",
            },
        )
    }
    fn drain(&mut self) -> (Vec<&'static str>, Vec<u64>) {
        let (mut commands, mut ids) = (Vec::new(), Vec::new());
        self.lane.drain(
            |reply| *reply == "abandoned",
            |command, _| commands.push(command),
            &mut ids,
        );
        (commands, ids)
    }
}

#[test]
fn only_the_first_queued_request_wakes_the_sender() {
    let mut script = Script::new();
    assert_eq!(script.push("a", 1, 9), Ok(true));
    assert_eq!(script.push("b", 1, 9), Ok(false));
    script.drain();
    assert_eq!(script.push("c", 1, 9), Ok(true));
}

#[test]
fn a_message_is_bounded_in_requests_and_bytes_but_one_request_always_fits() {
    let mut script = Script::new();
    for (name, bytes) in [("large", 500), ("a", 60), ("b", 60), ("c", 10)] {
        script.push(name, bytes, 9).unwrap();
    }
    assert_eq!(script.push("too many", 1, 9), Err("full"));
    assert_eq!(script.drain().0, ["large"]);
    assert_eq!(script.drain().0, ["a"]);
    assert_eq!(script.drain().0, ["b"], "three in flight: the fourth waits");
    let (commands, ids) = script.drain();
    assert!(commands.is_empty() && ids.is_empty() && !script.lane.can_send());
}

#[test]
fn response_frees_an_in_flight_slot() {
    let mut script = Script::new();
    for name in ["a", "b", "c", "d"] {
        script.push(name, 1, 9).unwrap();
    }
    let (_, first) = script.drain();
    script.drain();
    assert!(!script.lane.can_send());
    assert_eq!(script.lane.complete(first[1]), Some("b"));
    assert_eq!(script.lane.complete(first[1]), None, "a duplicate response is ignored");
    assert!(script.lane.can_send());
    assert_eq!(script.drain().0, ["d"]);
}

#[test]
fn cancelled_requests_are_not_sent() {
    let mut script = Script::new();
    script.push("abandoned", 1, 9).unwrap();
    script.push("a", 1, 9).unwrap();
    assert_eq!(script.drain().0, ["a"]);
}

#[test]
fn requests_wait_until_the_operation_deadline_while_a_large_message_is_in_transit() {
    let mut script = Script::new();
    script.push("sent", 1, 5).unwrap();
    script.drain();
    script.push("queued", 1, 5).unwrap();
    assert!(script.lane.expire(script.now + Duration::from_millis(999), true).is_empty());
    assert_eq!(script.lane.expire(script.now + Duration::from_secs(1), true).len(), 2);
}

#[test]
fn a_served_read_postpones_only_the_retries_of_later_requests() {
    let mut script = Script::new();
    for name in ["overtaken", "served", "later"] {
        script.push(name, 1, 5).unwrap();
    }
    let served = script.drain().1[1];
    script.drain();
    script.lane.record_read(served);
    script.lane.complete(served);
    let mut expire = |millis| script.lane.expire(script.now + Duration::from_millis(millis), false);
    assert_eq!(expire(5), [("overtaken", SendState::Sent)]);
    assert!(expire(999).is_empty());
    assert_eq!(expire(1_000), [("later", SendState::Sent)]);
}

#[test]
fn the_store_is_told_once_of_cancelled_and_expired_requests() {
    let mut script = Script::new();
    for (name, deadline_ms) in [("cancelled", 50), ("expired", 5), ("awaited", 50)] {
        script.push(name, 1, deadline_ms).unwrap();
    }
    let (_, ids) = script.drain();
    script.drain();
    script.lane.cancel(|reply| *reply == "cancelled");
    script.lane.expire(script.now + Duration::from_millis(5), false);
    assert!(script.lane.can_send());
    assert_eq!(script.lane.take_cancelled(), ids);
    assert!(!script.lane.can_send() && script.lane.in_flight() == 1);
}

#[test]
fn expired_requests_report_whether_they_were_sent() {
    let mut script = Script::new();
    script.push("sent", 1, 5).unwrap();
    script.push("long deadline", 1, 50).unwrap();
    script.drain();
    script.push("queued", 1, 5).unwrap();
    script.push("later", 1, 50).unwrap();
    assert!(script.lane.expire(script.now + Duration::from_millis(4), false).is_empty());
    let expired = script.lane.expire(script.now + Duration::from_millis(5), false);
    assert_eq!(expired, [("queued", SendState::NotSent), ("sent", SendState::Sent)]);
    assert_eq!((script.lane.next_batch_len(), script.lane.in_flight()), (1, 1));
}

#[test]
fn close_fails_all_requests_and_rejects_new_ones() {
    let mut script = Script::new();
    script.push("a", 1, 9).unwrap();
    script.drain();
    script.push("b", 1, 9).unwrap();
    assert_eq!(script.lane.close(), [("b", SendState::NotSent), ("a", SendState::Sent)]);
    assert_eq!(script.push("c", 1, 9), Err("closed"));
    assert!(script.lane.close().is_empty());
}

#[test]
fn retire_fails_unsent_requests_and_keeps_those_in_flight() {
    let mut script = Script::new();
    script.push("sent", 1, 9).unwrap();
    let (_, ids) = script.drain();
    script.push("queued", 1, 9).unwrap();
    assert_eq!(script.lane.retire(), [("queued", SendState::NotSent)]);
    assert_eq!(script.push("late", 1, 9), Err("closed"));
    assert_eq!(script.lane.complete(ids[0]), Some("sent"));
}

#[test]
fn responses_with_old_or_unknown_ids_are_ignored() {
    let mut script = Script::new();
    script.push("first", 1, 9).unwrap();
    let old = script.drain().1[0];
    assert_eq!(script.lane.complete(old), Some("first"));
    script.push("second", 1, 9).unwrap();
    let id = script.drain().1[0];
    assert!(old != 0 && id != 0);

    let flipped_bits = (0..64).map(|bit| id ^ (1 << bit));
    for unknown in flipped_bits.chain([old, 0, 1 << 32, u64::MAX]) {
        assert_eq!(script.lane.complete(unknown), None, "{unknown:#x}");
    }
    assert_eq!(script.lane.complete(id), Some("second"));
}

#[tokio::test]
async fn a_request_that_waits_for_queue_space_fails_as_soon_as_the_lane_closes() {
    let lane = Lane::new(&ClientOptions { max_queued: 1, ..ClientOptions::default() }, 1);
    let attempt = Instant::now() + Duration::from_secs(3_600);
    let deadline = AttemptDeadline { attempt, operation: attempt };
    let send = || lane.send(RequestCmd::Empty(Default::default()), 1, deadline);
    let _queued = send().ok().unwrap();
    let mut waiting = lane.send_later(send().unwrap_err());
    assert!((&mut waiting).now_or_never().is_none());
    lane.close("connection reset");
    let outcome = waiting.now_or_never();
    assert!(matches!(outcome, Some(Outcome::NotSent(_))), "{outcome:?}");
}
