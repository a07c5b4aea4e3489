//! Tests the assignment of groups to workers, and the limits of a mailbox.

use bytes::Bytes;
use quorate_proto::wire::peer::Entry;

use super::*;
use crate::api::LeaderChange;

#[test]
fn groups_spread_over_workers_whatever_the_gaps_of_their_ids() {
    for (workers, gap) in [(1, 4), (2, 4), (3, 3), (4, 4), (8, 6)] {
        let mut groups = vec![0; workers];
        for number in 0..1_000 {
            groups[worker_index(RegionId(2 + number * gap), workers)] += 1;
        }
        let fair_share = 1_000 / workers;
        let uneven =
            groups.iter().any(|count| count * 10 < fair_share * 9 || count * 10 > fair_share * 11);
        assert!(!uneven, "{workers} workers, every {gap}th id: {groups:?}");
    }
}

const MAX_BYTES: usize = 10_000;

fn command(bytes: usize) -> WorkerMsg<u64> {
    let command = Bytes::from(vec![0; bytes]);
    let group = RegionId(1);
    WorkerMsg::Event(RaftEvent::Propose { group, command, token: 0, suspends_lease: false })
}

fn read() -> WorkerMsg<u64> {
    WorkerMsg::Event(RaftEvent::Read { group: RegionId(1), token: 0 })
}

fn message(entry_bytes: &[usize]) -> Envelope {
    let entry = |bytes: &usize| Entry { data: vec![0; *bytes].into(), ..Entry::default() };
    Envelope { entries: entry_bytes.iter().map(entry).collect(), ..Envelope::default() }
}

/// Drains the mailbox and returns the entry count of each message, in order.
fn drain_counts(mailbox: &Mailbox<u64>) -> Vec<usize> {
    let mut msgs = Vec::new();
    mailbox.take(&mut msgs, None);
    let envelopes = msgs.into_iter().flat_map(|msg| match msg {
        WorkerMsg::Frame(_, envelopes) => envelopes,
        WorkerMsg::Event(_) | WorkerMsg::Snapshot(..) | WorkerMsg::Stop => Vec::new(),
    });
    envelopes.map(|envelope| envelope.entries.len()).collect()
}

#[test]
fn only_proposals_are_refused_at_the_byte_limit() {
    let mailbox = Mailbox::new(MAX_BYTES);
    assert!(mailbox.push(command(MAX_BYTES - 1), false).is_ok());
    assert!(mailbox.push(command(1), false).is_ok());
    assert!(mailbox.push(command(1), false).is_err(), "accepted beyond the byte limit");
    assert_eq!(mailbox.bytes(), MAX_BYTES);
    assert!(mailbox.push(read(), false).is_ok());
    assert!(mailbox.push(WorkerMsg::Stop, true).is_ok());
    assert_eq!(
        mailbox.push_messages(NodeId(2), vec![message(&[MAX_BYTES / 2])]),
        0,
        "proposals have a separate limit"
    );
    assert_eq!(drain_counts(&mailbox), [1]);
    assert_eq!(mailbox.bytes(), 0);
    assert!(mailbox.push(command(3 * MAX_BYTES), false).is_ok(), "an empty queue must accept it");
    assert!(mailbox.push(command(1), false).is_err());
    mailbox.take(&mut Vec::new(), None);
    assert!(mailbox.push(command(1), false).is_ok(), "rejected after draining");
}

#[test]
fn messages_with_entries_are_dropped_first() {
    let mailbox = Mailbox::<u64>::new(MAX_BYTES);
    let from = NodeId(2);
    let mixed = || vec![message(&[]), message(&[2_000, 2_000]), message(&[])];
    assert_eq!(mailbox.push_messages(from, mixed()), 0);
    assert_eq!(mailbox.push_messages(from, mixed()), 0);
    assert_eq!(
        mailbox.push_messages(from, mixed()),
        1,
        "the third message with entries is dropped"
    );
    assert!(mailbox.push(command(MAX_BYTES), false).is_ok(), "proposals have a separate limit");
    assert_eq!(drain_counts(&mailbox), [0, 2, 0, 0, 2, 0, 0, 0]);

    // Messages without entries are bounded too.
    assert_eq!(
        mailbox.push_messages(from, vec![message(&[3 * MAX_BYTES])]),
        0,
        "an empty queue must accept an oversized message"
    );
    assert_eq!(mailbox.push_messages(from, mixed()), 3);
    assert_eq!(drain_counts(&mailbox), [1]);
    let small = size_of(&message(&[]));
    let mut kept = 0;
    while mailbox.push_messages(from, vec![message(&[])]) == 0 {
        kept += 1;
        assert!(kept * small <= 2 * MAX_BYTES, "messages without entries exceed their limit");
    }
    assert_eq!(kept, 2 * MAX_BYTES / small);
    assert_eq!(drain_counts(&mailbox).len(), kept);
}

#[test]
fn a_closed_mailbox_rejects_events() {
    let mailbox = Mailbox::new(MAX_BYTES);
    assert!(mailbox.push(command(1), false).is_ok());
    assert_eq!(mailbox.close().len(), 1);
    assert!(mailbox.push(command(1), true).is_err());
    assert_eq!(mailbox.push_messages(NodeId(2), vec![message(&[]), message(&[1])]), 2);
}

struct NoCallbacks;

impl RaftCallbacks<u64> for NoCallbacks {
    fn reply(&self, _token: u64, _reply: Reply) {}
    fn leader_changed(&self, _change: LeaderChange) {}
}

#[test]
fn a_lease_renewal_wakes_its_worker_only_if_the_next_tick_may_be_too_late() {
    let defaults = RaftOptions::default();
    let slow = RaftOptions { tick_ms: defaults.lease_ms / 4 + 1, ..defaults.clone() };
    for (options, keeps_sleeping) in [(defaults, true), (slow, false)] {
        let mailbox = Arc::new(Mailbox::new(MAX_BYTES));
        let mailboxes = Mailboxes {
            workers: vec![Arc::clone(&mailbox)],
            callbacks: Arc::new(NoCallbacks),
            counters: Arc::default(),
            can_defer_renewals: can_defer_renewals(&options),
        };
        mailbox.queue.lock().sleeping = true;
        mailboxes.renew_lease(RegionId(1));
        assert_eq!(
            mailbox.queue.lock().sleeping,
            keeps_sleeping,
            "ticks of {} ms",
            options.tick_ms
        );
        assert!(mailbox.push(read(), false).is_ok());
        assert!(!mailbox.queue.lock().sleeping);
        let mut msgs = Vec::new();
        mailbox.take(&mut msgs, None);
        assert!(
            matches!(msgs[..], [WorkerMsg::Event(RaftEvent::RenewLease { .. }), _]),
            "{msgs:?}"
        );
    }
}
