//! Keeps the cluster's last region, the sentinel, empty.
//!
//! TiKV's Rust client confuses the end of the key space with its start: a bounded scan that reaches
//! the last region with too few rows wraps around. So as soon as the sentinel has any keys, it is
//! split after them, which leaves them in an ordinary region.
//!
//! The new boundary is far beyond those keys, so this happens only a few times for any workload.
//! The first sentinel starts at `ff`, the next ones at `ff ff`, `ff ff ff` and so on, each in the
//! memcomparable form that transactional clients can decode.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, EngineError, Reader};
use quorate_proto::KeyRange;
use quorate_proto::limits::MAX_KEY_BYTES;

/// Returns the start of the next sentinel. Returns `None` if the current one is empty, or if a
/// boundary after its last key would exceed the key size limit.
pub(super) fn next_sentinel_start(
    reader: &dyn Reader,
    range: &KeyRange,
) -> Result<Option<Bytes>, EngineError> {
    let mut longest_ff_prefix = None;
    for (cf, range) in Cf::user_data_ranges(&range.start, &range.end) {
        reader.scan(cf, &range.start, &range.end, Direction::Reverse, &mut |key, _| {
            longest_ff_prefix =
                longest_ff_prefix.max(Some(key.iter().take_while(|byte| **byte == 0xff).count()));
            ControlFlow::Break(())
        })?;
    }
    let encoded = longest_ff_prefix.map(|highest| boundary(highest + 1));
    Ok(encoded.filter(|encoded| encoded.len() <= MAX_KEY_BYTES))
}

/// Returns the memcomparable form of `length` bytes `ff`: groups of eight, the last one padded with
/// zeros, each followed by a marker that encodes the padding.
fn boundary(length: usize) -> Bytes {
    const GROUP: usize = 8;
    let mut encoded = Vec::new();
    let mut rest = length;
    loop {
        let part = rest.min(GROUP);
        encoded.extend([0xff; GROUP].into_iter().take(part));
        encoded.extend([0; GROUP].into_iter().skip(part));
        encoded.push(0xff - (GROUP - part) as u8);
        if part < GROUP {
            return encoded.into();
        }
        rest -= GROUP;
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::limits::SENTINEL_START;

    use super::*;

    #[test]
    fn boundary_sorts_after_keys_with_a_shorter_ff_prefix() {
        assert_eq!(boundary(1), SENTINEL_START, "the first sentinel");
        assert_eq!(boundary(8)[..], [&[0xff; 9][..], &[0; 8], &[0xf7]].concat()[..]);
        for length in 0..40 {
            let (below, above) = (vec![0xff; length], boundary(length + 1));
            let highest = [&below[..], &[0xfe], &[0xff; 99]].concat();
            assert!(above > below && above > highest, "{length}");
            // Keys after the boundary start with more `ff` bytes, so the next boundary is higher.
            assert!(above.iter().take_while(|byte| **byte == 0xff).count() > length);
        }
    }
}
