//! Tests the receiver's admission, queueing and expiry of transfers.

use std::time::Duration;

use quorate_proto::wire::peer::StagedTransfer;
use quorate_proto::{NodeId, PeerId, RegionId};

use super::{
    Admission, CallOutcome, MAX_RETRY_AFTER, ReceiveOutcome, ReceiveRegistry, TransferPosition,
    TransferRequest, result,
};
use crate::time::Instant;

fn at(millis: u64) -> Instant {
    Instant::from_millis(millis)
}

fn registry(slots: usize) -> ReceiveRegistry {
    ReceiveRegistry::new(slots, Duration::from_secs(60))
}

/// Returns the request of transfer `id` for a group.
fn request(id: &str, group: u64) -> TransferRequest {
    TransferRequest {
        id: id.to_owned(),
        group: RegionId(group),
        to: PeerId(9),
        from: NodeId(1),
        total_bytes: 96 << 20,
    }
}

fn position(next: u64) -> TransferPosition {
    TransferPosition {
        next_chunk: next,
        records: next * 10,
        bytes: next * 100,
        digest: next as u32,
    }
}

fn resume_at(next: u64) -> Admission {
    Admission::Resume { from: position(next), superseded: Vec::new() }
}

fn busy() -> Admission {
    Admission::Busy(MAX_RETRY_AFTER)
}

#[test]
fn a_rejected_sender_waits_only_as_long_as_the_transfers_ahead_take() {
    for (total_bytes, now_ms, wait_ms) in [(0, 0, 20), (4 << 20, 0, 125), (0, 400, 200)] {
        let mut receiver = registry(1);
        receiver.admit(TransferRequest { total_bytes, ..request("a", 1) }, at(0));
        let wait = Duration::from_millis(wait_ms);
        assert_eq!(receiver.admit(request("b", 2), at(now_ms)), Admission::Busy(wait));
    }
}

#[test]
fn rejected_senders_are_admitted_in_order() {
    let mut receiver = registry(2);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    assert_eq!(receiver.admit(request("b", 2), at(0)), resume_at(0));
    assert_eq!(receiver.admit(request("c", 3), at(0)), busy());
    assert_eq!(receiver.admit(request("d", 4), at(100)), busy());
    assert_eq!(receiver.running(), 2);
    receiver.mark_delivered("a", at(200));
    // The slot is reserved for c, so d waits although it retries first.
    assert_eq!(receiver.admit(request("d", 4), at(300)), busy());
    assert_eq!(receiver.admit(request("c", 3), at(500)), resume_at(0));
    receiver.mark_delivered("b", at(600));
    assert_eq!(receiver.admit(request("d", 4), at(800)), resume_at(0));
}

#[test]
fn a_retry_with_a_newer_snapshot_keeps_its_place_in_the_queue() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    assert_eq!(receiver.admit(request("b1", 2), at(0)), busy());
    assert_eq!(receiver.admit(request("c1", 3), at(0)), busy());
    assert_eq!(receiver.admit(request("b2", 2), at(500)), busy());
    assert_eq!(receiver.admit(request("c2", 3), at(500)), busy());
    receiver.mark_delivered("a", at(600));
    assert_eq!(receiver.admit(request("c3", 3), at(900)), busy());
    let superseded = vec!["b2".to_owned()];
    let from = position(0);
    assert_eq!(receiver.admit(request("b3", 2), at(1_000)), Admission::Resume { from, superseded });
    receiver.mark_delivered("b3", at(1_100));
    let superseded = vec!["c3".to_owned()];
    assert_eq!(receiver.admit(request("c4", 3), at(1_400)), Admission::Resume { from, superseded });
}

#[test]
fn a_sender_that_does_not_retry_loses_its_place_in_the_queue() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    assert_eq!(receiver.admit(request("b", 2), at(0)), busy());
    receiver.mark_delivered("a", at(1_000));
    assert_eq!(receiver.admit(request("c", 3), at(2_000)), busy(), "the slot is reserved for b");
    assert_eq!(receiver.admit(request("c", 3), at(2_500)), resume_at(0));
}

#[test]
fn an_interrupted_transfer_resumes_and_keeps_its_place_in_the_queue() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    assert_eq!(receiver.admit(request("b", 2), at(100)), busy());
    receiver.record_progress("a", position(7), at(200));
    // Only five of the seven chunks are durable.
    assert!(receiver.record_interruption("a", position(5), at(300)));
    assert_eq!(
        receiver.admit(request("b", 2), at(400)),
        resume_at(0),
        "transfer a has not retried yet"
    );
    assert_eq!(receiver.admit(request("a", 1), at(500)), busy());
    assert_eq!(receiver.admit(request("c", 3), at(500)), busy());
    receiver.mark_delivered("b", at(600));
    assert_eq!(receiver.admit(request("c", 3), at(700)), busy(), "transfer a is queued ahead of c");
    assert_eq!(receiver.admit(request("a", 1), at(1_000)), resume_at(5));
}

#[test]
fn a_transfer_without_chunks_is_forgotten() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    assert!(!receiver.record_interruption("a", position(0), at(100)));
    assert!(receiver.list().is_empty());
}

#[test]
fn a_new_call_replaces_an_abandoned_one() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    receiver.record_progress("a", position(3), at(100));
    assert_eq!(receiver.admit(request("a", 1), at(200)), Admission::TakeOver);
    assert!(receiver.record_interruption("a", position(3), at(300)));
    assert_eq!(receiver.admit(request("a", 1), at(300)), resume_at(3));
}

#[test]
fn a_new_leaders_transfer_supersedes_the_old_one() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("old", 1), at(0)), resume_at(0));
    receiver.record_progress("old", position(3), at(100));
    let superseded = vec!["old".to_owned()];
    assert_eq!(
        receiver.admit(request("new", 1), at(200)),
        Admission::Resume { from: position(0), superseded }
    );
    // The old transfer is not readmitted while its RPC is still writing.
    assert_eq!(receiver.admit(request("old", 1), at(250)), Admission::TakeOver);
    assert_eq!(
        (receiver.running(), receiver.list().len()),
        (1, 1),
        "the superseded transfer holds no slot"
    );
    // The old RPC ends, and its staged data is discarded.
    assert!(!receiver.record_interruption("old", position(3), at(300)));
    assert!(!receiver.is_active("old") && receiver.is_active("new"));
    // A transfer that was already interrupted is superseded too.
    assert!(receiver.record_interruption("new", position(2), at(400)));
    let superseded = vec!["new".to_owned()];
    assert_eq!(
        receiver.admit(request("newer", 1), at(500)),
        Admission::Resume { from: position(0), superseded }
    );
}

#[test]
fn rpc_results_map_to_transfer_outcomes() {
    let must_not_deliver = || -> bool { panic!("unexpected delivery") };
    let broken = || ReceiveOutcome::Interrupted("cut".to_owned());
    let abort = |keep| CallOutcome { response: Err("cut".to_owned()), keep_staged: keep };
    let refused =
        |why: &str| CallOutcome { response: Ok(result(Err(why.to_owned()))), keep_staged: false };
    let mut receiver = registry(2);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    assert_eq!(
        receiver.on_call_ended("a", broken(), position(0), at(1), must_not_deliver),
        abort(false),
        "no chunk was staged"
    );
    assert_eq!(receiver.admit(request("a", 1), at(2)), resume_at(0));
    assert_eq!(
        receiver.on_call_ended("a", broken(), position(3), at(3), must_not_deliver),
        abort(true)
    );
    assert_eq!(receiver.admit(request("a", 1), at(4)), resume_at(3));
    let full = ReceiveOutcome::Failed("the disk is full".to_owned());
    assert_eq!(
        receiver.on_call_ended("a", full, position(3), at(5), must_not_deliver),
        refused("the disk is full")
    );
    assert_eq!(receiver.running(), 0);
    // A complete snapshot is delivered once, and is finished only if the group accepts it.
    assert_eq!(receiver.admit(request("a", 1), at(6)), resume_at(0));
    let outcome =
        receiver.on_call_ended("a", ReceiveOutcome::Finished, position(9), at(7), || false);
    assert_eq!(outcome, refused("Raft worker queue is full"));
    assert_eq!(receiver.admit(request("a", 1), at(9)), resume_at(0));
    let outcome =
        receiver.on_call_ended("a", ReceiveOutcome::Finished, position(9), at(10), || true);
    assert_eq!(outcome, CallOutcome { response: Ok(result(Ok(()))), keep_staged: true });
    assert_eq!(receiver.admit(request("a", 1), at(12)), Admission::Finished);
    // A superseded transfer is not delivered.
    assert_eq!(receiver.admit(request("old", 2), at(13)), resume_at(0));
    let superseded = vec!["old".to_owned()];
    let from = position(0);
    assert_eq!(receiver.admit(request("new", 2), at(14)), Admission::Resume { from, superseded });
    let outcome = receiver.on_call_ended(
        "old",
        ReceiveOutcome::Finished,
        position(9),
        at(15),
        must_not_deliver,
    );
    assert_eq!(outcome, refused("superseded by another transfer"));
}

#[test]
fn a_lost_final_response_is_repeated() {
    let mut receiver = registry(1);
    assert_eq!(receiver.admit(request("a", 1), at(0)), resume_at(0));
    receiver.record_progress("a", position(9), at(100));
    receiver.mark_delivered("a", at(200));
    assert_eq!(receiver.admit(request("a", 1), at(300)), Admission::Finished);
    assert_eq!(receiver.expire(at(60_199)), [""; 0]);
    assert_eq!(receiver.admit(request("a", 1), at(60_199)), Admission::Finished);
    // The group now owns the file, so it is not listed for removal.
    assert_eq!(receiver.expire(at(60_200)), [""; 0]);
}

#[test]
fn abandoned_transfers_expire() {
    let mut receiver = registry(2);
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
    receiver.restore("a".to_owned(), &staged, at(0));
    receiver.restore("b".to_owned(), &StagedTransfer { group: 2, ..staged }, at(0));
    let listed = &receiver.list()[0];
    assert_eq!(
        (listed.group.0, listed.bytes, listed.total_bytes, listed.running),
        (1, 400, 1_000, false)
    );
    assert_eq!(receiver.admit(request("a", 1), at(30_000)), resume_at(4));
    assert_eq!(receiver.expire(at(59_999)), [""; 0]);
    assert_eq!(receiver.expire(at(60_000)), ["b"]);
    // A running transfer never expires, however slow it is.
    assert_eq!(receiver.expire(at(600_000)), [""; 0]);
    assert!(receiver.record_interruption("a", position(6), at(600_000)));
    assert_eq!(receiver.expire(at(660_000)), ["a"]);
    assert!(receiver.list().is_empty());
}
