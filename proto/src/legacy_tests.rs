//! Tests the old encodings against the public types, which have exactly the fields that older
//! releases read and write.

use crate::wire as old;

use super::*;
use crate::transcode;
use crate::wire::peer::SupportEcho;
use crate::wire::placement::Order;

/// Returns `message` as an older release sees it, and checks that it decodes to `message` again.
fn seen_by_older<Old, New>(message: &New, encode: fn(&mut New), decode: fn(&mut New)) -> Old
where
    Old: prost::Message + Default,
    New: prost::Message + Default + Clone + PartialEq + std::fmt::Debug,
{
    let mut encoded = message.clone();
    encode(&mut encoded);
    let old: Old = transcode(&encoded).unwrap();
    for mut received in [transcode(&old).unwrap(), encoded, message.clone()] {
        decode(&mut received);
        assert_eq!(&received, message);
    }
    old
}

#[test]
fn heartbeat_fields_become_entries_with_the_sync_number_last() {
    let entries = |beat: &Beat| {
        let old: old::peer::Beat = seen_by_older(beat, encode_beat, decode_beat);
        Vec::from_iter(old.vouches.iter().map(|it| (it.node, it.time_ms)))
    };
    let plain = Beat { vouches: vec![Vouch { node: 3, time_ms: 77 }], ..Beat::default() };
    assert_eq!(entries(&plain), [(3, 77)]);
    let support = Some(SupportEcho { epoch: 5, incarnation: 6, sequence: 0 });
    let full = Beat { support, write_pressure: 40, sync_number: Some(0), ..plain };
    let base = 1 << 62;
    assert_eq!(
        entries(&full),
        [(3, 77), (base, 5), (base + 1, 6), (base + 2, 0), (u64::MAX - 64, 40), (0, 0)]
    );
}

#[test]
fn a_support_epoch_is_not_confused_with_a_merge() {
    for (kind, support_epoch, merged_into) in [(4, 9, 0), (101, 9, 0), (103, 0, 9)] {
        let envelope = Envelope { kind, support_epoch, merged_into, ..Envelope::default() };
        let old: old::peer::Envelope = seen_by_older(&envelope, encode_envelope, decode_envelope);
        assert_eq!(old.merged_into, 9);
    }
}

#[test]
fn a_load_split_has_empty_keys_until_every_store_reads_the_field() {
    let split = SplitStep { load_parts: 3, ..SplitStep::default() };
    for (cluster_version, keys) in [(None, 2), (Some(12), 2), (Some(13), 0)] {
        let orders = vec![Order { step: Some(Step::Split(split.clone())), ..Order::default() }];
        let mut orders = StoreOrders { orders, cluster_version, ..StoreOrders::default() };
        encode_orders(&mut orders);
        let Some(Step::Split(step)) = &mut orders.orders[0].step else { panic!("not a split") };
        assert_eq!(step.keys, vec![Bytes::new(); keys]);
        decode_split(step);
        assert_eq!(*step, split);
    }
}

#[test]
fn only_an_older_client_gets_its_times_in_an_extra_change() {
    let mut request = WatchRequest { is_timed: true, limit_bytes: 7, ..WatchRequest::default() };
    let old: old::raw::WatchRequest = seen_by_older(&request, encode_watch_request, |request| {
        decode_watch_request(request);
    });
    assert_eq!(&old.limit_bytes.to_be_bytes(), b"TIME\0\0\0\x07");
    assert!(decode_watch_request(&mut transcode(&old).unwrap()));
    encode_watch_request(&mut request);
    assert!(!decode_watch_request(&mut request));

    let response = WatchResponse {
        changes: vec![Change { revision: 1, ..Change::default() }],
        times: Some(WatchTimes { times: Vec::new(), is_current: true }),
        ..WatchResponse::default()
    };
    let old: old::raw::WatchResponse =
        seen_by_older(&response, encode_watch_response, decode_watch_response);
    assert_eq!((old.changes[1].revision, &old.changes[1].value[..]), (0, &[0x10, 1][..]));
}
