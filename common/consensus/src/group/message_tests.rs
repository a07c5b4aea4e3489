//! Tests that messages round-trip and that malformed envelopes are rejected.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn network_message() -> impl Strategy<Value = Message> {
    let kinds: Vec<u32> = (0..20).filter(|kind| kind_of(*kind).is_some() && *kind != 7).collect();
    let data = || vec(any::<u8>(), 0..20).prop_map(Bytes::from);
    let numbers = (
        1..=MAX_TERM_OR_INDEX,
        1..=MAX_TERM_OR_INDEX,
        1..1_000_000u64,
        0..=MAX_TERM_OR_INDEX,
        0..=MAX_TERM_OR_INDEX,
    );
    let rest =
        (any::<bool>(), 0..=MAX_TERM_OR_INDEX, any::<i64>(), data(), vec((data(), data()), 0..4));
    (proptest::sample::select(kinds), numbers, rest).prop_map(|(kind, numbers, rest)| {
        let (term, log_term, index, commit, commit_term) = numbers;
        let (reject, reject_hint, priority, context, entries) = rest;
        let mut message = Message::default();
        let kind = kind_of(kind).unwrap();
        message.set_msg_type(kind);
        (message.from, message.to) = (3, 4);
        message.term = if kind == MessageType::MsgReadIndex { 0 } else { term };
        // An entry's term lies between `log_term` and the message's term.
        message.log_term = log_term.min(term);
        message.index = index;
        message.commit = commit;
        message.commit_term = commit_term;
        message.reject = reject;
        message.reject_hint = reject_hint;
        message.priority = priority;
        message.context = context;
        let entries = entries.into_iter().zip(1..).map(|((data, context), at)| {
            let mut entry = Entry { term, index: index + at, ..Entry::default() };
            (entry.data, entry.context) = (data, context);
            entry
        });
        let entries: Vec<Entry> = match kind {
            MessageType::MsgAppend => entries.collect(),
            MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => vec![Entry::default()],
            _ => Vec::new(),
        };
        message.entries = entries.into();
        message
    })
}

proptest! {
    #[test]
    fn messages_round_trip(message in network_message()) {
        let envelope = pack(RegionId(9), message.clone());
        prop_assert_eq!(envelope.group, 9);
        prop_assert_eq!(unpack(envelope).unwrap(), message);
    }
}

fn vote() -> Envelope {
    Envelope { from_peer: 1, to_peer: 2, kind: 5, term: 6, ..Envelope::default() }
}

fn append() -> Envelope {
    let entry = |index, term| peer::Entry { index, term, ..peer::Entry::default() };
    Envelope { kind: 3, index: 9, log_term: 5, entries: vec![entry(10, 5), entry(11, 6)], ..vote() }
}

fn snapshot() -> Envelope {
    let conf = peer::ConfState { voters: vec![1, 2], ..peer::ConfState::default() };
    let meta = peer::SnapshotMeta {
        id: "r1-p2-9".into(),
        index: 9,
        term: 6,
        conf: Some(conf),
        state: Bytes::from_static(b"state"),
    };
    Envelope { kind: 7, snapshot: Some(Box::new(meta)), ..vote() }
}

/// Returns the error with which a valid envelope is rejected after `change`.
fn refusal(mut envelope: Envelope, change: impl FnOnce(&mut Envelope)) -> EnvelopeError {
    assert!(unpack(envelope.clone()).is_ok(), "the envelope must be valid before the change");
    change(&mut envelope);
    unpack(envelope).unwrap_err()
}

#[test]
fn invalid_messages_are_rejected_before_raft() {
    use EnvelopeError as Bad;
    assert_eq!(refusal(vote(), |e| e.kind = 0), Bad::Kind(0));
    assert_eq!(refusal(vote(), |e| e.kind = 2), Bad::Kind(2));
    assert_eq!(refusal(vote(), |e| e.kind = 13), Bad::Kind(13));
    assert_eq!(refusal(vote(), |e| e.from_peer = 0), Bad::NoPeer);
    assert_eq!(refusal(vote(), |e| e.term = 0), Bad::InvalidTermOrIndex);
    assert_eq!(refusal(vote(), |e| e.term = u64::MAX), Bad::InvalidTermOrIndex);
    assert_eq!(refusal(vote(), |e| e.request_snapshot = 1), Bad::InvalidTermOrIndex);
    assert_eq!(refusal(append(), |e| e.entries[1].index = 12), Bad::Entries);
    assert_eq!(refusal(append(), |e| e.entries[1].term = 4), Bad::Entries);
    assert_eq!(refusal(append(), |e| e.entries[1].term = 7), Bad::Entries);
    assert_eq!(refusal(append(), |e| e.entries[1].kind = 3), Bad::EntryKind(3));
    assert_eq!(refusal(append(), |e| e.log_term = 0), Bad::Entries);
    assert_eq!(refusal(snapshot(), |e| e.snapshot = None), Bad::NoSnapshot);
}

#[test]
fn snapshots_of_impossible_configurations_are_refused() {
    let refusal_after = |change: fn(&mut peer::ConfState)| {
        refusal(snapshot(), |envelope| {
            change(envelope.snapshot.as_mut().unwrap().conf.as_mut().unwrap());
        })
    };
    assert_eq!(refusal_after(|conf| conf.voters.clear()), EnvelopeError::Configuration);
    assert_eq!(refusal_after(|conf| conf.voters.push(1)), EnvelopeError::Configuration);
    assert_eq!(refusal_after(|conf| conf.voters.push(0)), EnvelopeError::Configuration);
    assert_eq!(refusal_after(|conf| conf.learners.push(1)), EnvelopeError::Configuration);
    assert_eq!(refusal_after(|conf| conf.learners_next.push(3)), EnvelopeError::Configuration);
    assert_eq!(refusal_after(|conf| conf.auto_leave = true), EnvelopeError::Configuration);
}

#[test]
fn a_snapshot_with_an_unsafe_file_name_is_rejected() {
    assert_eq!(staged_snapshot(&snapshot()).unwrap().id, "r1-p2-9");
    assert_eq!(staged_snapshot(&snapshot()).unwrap().state, "state");
    for name in ["", "../etc", "a b", &"x".repeat(101)] {
        let mut envelope = snapshot();
        envelope.snapshot.as_mut().unwrap().id = name.to_owned();
        assert!(staged_snapshot(&envelope).is_none());
        assert_eq!(unpack(envelope).unwrap_err(), EnvelopeError::Configuration);
    }
}

#[test]
fn entries_and_heartbeats_use_separate_planes() {
    assert_eq!(plane_of(MessageType::MsgAppend), Plane::Data);
    assert_eq!(plane_of(MessageType::MsgAppendResponse), Plane::Data);
    assert_eq!(plane_of(MessageType::MsgHeartbeat), Plane::Control);
    assert_eq!(plane_of(MessageType::MsgRequestVote), Plane::Control);
    assert_eq!(plane_of(MessageType::MsgSnapshot), Plane::Bulk);
}
