//! Tests of the footprint meter on `BatchCommands` messages.

use prost::bytes::Bytes;

use super::FootprintError::{Malformed, TooLarge};
use super::*;
use crate::wire::kvrpcpb::{KeyError, KvPair, Mutation};
use crate::wire::tikvpb::batch_commands_request::Request;

const LIMIT: usize = 4 << 20;

/// Nests `content` in length-delimited fields with these tags, the outermost first.
fn nest(tags: &[u32], content: &[u8]) -> Vec<u8> {
    tags.iter().rfold(content.to_vec(), |inner, tag| {
        let mut outer = Vec::new();
        prost::encoding::bytes::encode(*tag, &inner, &mut outer);
        outer
    })
}

/// Measures a message, and checks that the result does not depend on how it is cut into pieces.
fn measure(message: &[u8]) -> Result<usize, FootprintError> {
    let results = [usize::MAX, 1, 7].map(|piece| {
        let request = request_type("/tikvpb.Tikv/BatchCommands").unwrap();
        let mut meter = FootprintMeter::new(request, LIMIT);
        message.chunks(piece).try_for_each(|it| meter.feed(it)).map(|()| meter.total())
    });
    assert_eq!(results, [results[0]; 3]);
    results[0]
}

#[test]
fn every_kind_of_item_counts_with_its_decoded_size() {
    for (path, item, size) in [
        (&[][..], nest(&[1], b""), size_of::<Request>()),
        // Request ids, packed and unpacked.
        (&[2], vec![0x81, 1], 8),
        (&[], vec![0x10, 1], 8),
        // `Get.context.resolved_locks`.
        (&[1, 1, 1, 13], vec![1], 8),
        (&[1, 14], nest(&[2], b"key"), size_of::<Bytes>()),
        (&[1, 3], nest(&[2, 2], b"key"), size_of::<Mutation>()),
        // Pairs with a boxed error, in a `RawBatchPut` inside `Once`.
        (&[1, 2006, 2, 16], nest(&[2, 1], b""), size_of::<KvPair>() + size_of::<KeyError>()),
    ] {
        let with = |count| measure(&nest(path, &item.repeat(count)));
        assert_eq!(with(101).unwrap() - with(1).unwrap(), 100 * size, "{path:?}");
        assert!(matches!(with(LIMIT / size), Err(TooLarge(_))), "{path:?}");
    }
}

#[test]
fn values_and_unknown_fields_do_not_count() {
    let put = |value: &[u8]| nest(&[1, 16, 2, 3], value);
    let items = b"\x0a\x00".repeat(1_000);
    let unknown = [&nest(&[99], &items)[..], b"\x79eight by", b"\x7dfour"].concat();
    assert_eq!(measure(&[unknown, put(&items)].concat()).unwrap(), measure(&put(b"v")).unwrap());
}

#[test]
fn one_request_gets_a_quarter_of_the_limit_even_if_it_is_sent_in_parts() {
    let get = nest(&[14], &nest(&[2], b"k").repeat(LIMIT / 6 / size_of::<Bytes>()));
    assert!(measure(&nest(&[1], &get).repeat(5)).is_ok());
    assert_eq!(measure(&nest(&[1], &get).repeat(6)), Err(TooLarge(LIMIT)));
    assert_eq!(measure(&nest(&[1], &get.repeat(2))), Err(TooLarge(LIMIT / 4)));
}

#[test]
fn malformed_messages_are_refused() {
    let deep = nest(&[1], &nest(&[2006, 2].repeat(60), b""));
    let endless = [&[0x0a][..], &[0xff; 9], &[1]].concat();
    let (long_field, long_integer) = (b"\x0a\x02\x72\x05", b"\x0a\x01\x78\x01");
    for message in [&deep[..], &endless, &[0x80; 11], b"\x0b", long_field, long_integer] {
        assert_eq!(measure(message), Err(Malformed), "{message:?}");
    }
}
