//! Tests the decoders with the messages that 0.1.8 sends.

use super::*;
use crate::wire::peer::SupportEcho;

#[test]
fn the_entries_of_reserved_nodes_leave_a_heartbeat() {
    let base = 1 << 62;
    let entries = [(3, 77), (base, 5), (base + 1, 6), (base + 2, 8), (u64::MAX - 64, 40), (0, 9)];
    let vouches = entries.map(|(node, time_ms)| Vouch { node, time_ms }).to_vec();
    let mut beat = Beat { vouches, ..Beat::default() };
    decode_beat(&mut beat);
    let expected = Beat {
        vouches: vec![Vouch { node: 3, time_ms: 77 }],
        support: Some(SupportEcho { epoch: 5, incarnation: 6, sequence: 8 }),
        write_pressure: 40,
        sync_number: 9,
        ..Beat::default()
    };
    assert_eq!(beat, expected);
}

#[test]
fn a_support_epoch_is_not_confused_with_a_merge() {
    for (kind, support_epoch, merged_into) in [(4, 9, 0), (101, 9, 0), (103, 0, 9)] {
        let mut envelope = Envelope { kind, support_epoch, merged_into: 9, ..Envelope::default() };
        decode_envelope(&mut envelope);
        assert_eq!((envelope.support_epoch, envelope.merged_into), (support_epoch, merged_into));
    }
}

#[test]
fn empty_keys_stand_for_a_split_by_load() {
    let mut step = SplitStep { keys: vec![Bytes::new(); 2], ..SplitStep::default() };
    assert_eq!(step.keys, load_split_keys(3));
    decode_split(&mut step);
    assert_eq!(step, SplitStep { load_parts: 3, ..SplitStep::default() });
}

#[test]
fn a_tagged_watch_is_served_only_with_the_named_field() {
    let tagged = u64::from_be_bytes(*b"TIME\0\0\0\x07");
    for (limit_bytes, is_timed, is_served) in
        [(tagged, true, true), (tagged, false, false), (7, true, true), (7, false, true)]
    {
        let mut request = WatchRequest { limit_bytes, is_timed, ..WatchRequest::default() };
        assert_eq!(decode_watch_request(&mut request), is_served);
        assert_eq!((request.limit_bytes, request.is_timed), (7, is_timed));
    }
}
