//! The last region of a cluster, the sentinel, which is kept empty.
//!
//! TiKV's Rust client takes the end of the key space for its beginning: a bounded scan that reaches the
//! last region there and finds too little begins anew. So nobody's keys stay in it: as soon as there are
//! any, it is split behind them, and what they are in is a region like any other.
//!
//! The new border is far behind them, so that this happens a few times at most, whatever is written: the
//! first sentinel begins at `ff`, the next ones at `ff ff`, `ff ff ff` and so on, each in the form that
//! transactional clients can decode.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_consensus::engine::{Cf, Direction, EngineError, Reader};
use quorate_proto::KeyRange;
use quorate_proto::limits::MAX_KEY_BYTES;

/// Where the next sentinel begins, if the present one has any keys; `None` too where the last key leaves no
/// room for a border behind it.
pub(super) fn border_behind(
    reader: &dyn Reader,
    range: &KeyRange,
) -> Result<Option<Bytes>, EngineError> {
    let mut last = None;
    for (cf, range) in Cf::contents(&range.start, &range.end) {
        reader.scan(cf, &range.start, &range.end, Direction::Reverse, &mut |key, _| {
            last = last.max(Some(key.iter().take_while(|byte| **byte == 0xff).count()));
            ControlFlow::Break(())
        })?;
    }
    let border = last.map(|highest| border(highest + 1));
    Ok(border.filter(|border| border.len() <= MAX_KEY_BYTES))
}

/// The memcomparable form of so many bytes `ff`: groups of eight, the last one filled up with zeros, each
/// with a marker that says with how many.
fn border(length: usize) -> Bytes {
    const GROUP: usize = 8;
    let mut border = Vec::new();
    let mut rest = length;
    loop {
        let part = rest.min(GROUP);
        border.extend([0xff; GROUP].into_iter().take(part));
        border.extend([0; GROUP].into_iter().skip(part));
        border.push(0xff - (GROUP - part) as u8);
        if part < GROUP {
            return border.into();
        }
        rest -= GROUP;
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::limits::SENTINEL_START;

    use super::*;

    #[test]
    fn each_border_is_above_all_keys_that_begin_with_less() {
        assert_eq!(border(1), SENTINEL_START, "the first sentinel");
        assert_eq!(border(8)[..], [&[0xff; 9][..], &[0; 8], &[0xf7]].concat()[..]);
        for length in 0..40 {
            let (below, above) = (vec![0xff; length], border(length + 1));
            let highest = [&below[..], &[0xfe], &[0xff; 99]].concat();
            assert!(above > below && above > highest, "{length}");
            // What lies behind it begins with more of them, so that the next border is further.
            assert!(above.iter().take_while(|byte| **byte == 0xff).count() > length);
        }
    }
}
