//! Decides whether a timestamp belongs to a cluster's history (`docs/design/damage.md#eras`).
//!
//! Each placement leader issues timestamps in an *era*: a period with a random *tag*. The logical
//! part of a timestamp determines what can be checked:
//!
//! | Logical part | Origin | Checked |
//! |---|---|---|
//! | [`tagged_range`] | the first timestamps of each millisecond | period and tag |
//! | from [`OVERFLOW_START`] | further timestamps of a busy millisecond | period |
//! | low, or nearly the maximum | an older cluster version, or a time of day | nothing |

use std::ops::Range;

use crate::Tso;
pub use crate::wire::placement::{TimestampEra, TimestampHistory};

/// The first logical value for timestamps that do not fit into their era's [`tagged_range`].
pub const OVERFLOW_START: u64 = TAGGED.end + MARGIN;
/// The number of distinct tags.
pub const TAGS: u32 = ((TAGGED.end - TAGGED.start) / VALUES_PER_TAG) as u32;
/// Maximum number of recorded eras. Positions in older ones are accepted without a check.
pub const MAX_ERAS: usize = 1_024;

const TAGGED: Range<u64> = 1 << 15..1 << 17;
const CHECKED: Range<u64> = TAGGED.start..(1 << 18) - MARGIN;
const VALUES_PER_TAG: u64 = 64;
/// Unissued values at both ends of a range. Commit timestamps and resolved timestamps can be
/// derived from an issued timestamp by adding or subtracting one, and must keep its tag.
const MARGIN: u64 = 8;

/// Returns the logical values that an era with this tag issues first in each millisecond.
pub fn tagged_range(tag: u32) -> Range<u64> {
    let start = TAGGED.start + u64::from(tag % TAGS) * VALUES_PER_TAG;
    start + MARGIN..start + VALUES_PER_TAG - MARGIN
}

/// Returns the tag of a timestamp, if it has one.
pub fn tag_of(at: Tso) -> Option<u32> {
    TAGGED.contains(&logical(at)).then(|| ((logical(at) - TAGGED.start) / VALUES_PER_TAG) as u32)
}

fn logical(at: Tso) -> u64 {
    at.0 - Tso::of_ms(at.physical_ms()).0
}

impl TimestampHistory {
    /// Returns true if `at` was issued in another history.
    pub fn excludes(&self, at: Tso) -> bool {
        let has_issued = |era: &TimestampEra| {
            (era.start_ms..=era.end_ms).contains(&at.physical_ms())
                && tag_of(at).is_none_or(|tag| tag == era.tag)
        };
        CHECKED.contains(&logical(at))
            && at.physical_ms() >= self.since_ms
            && !self.eras.iter().any(has_issued)
    }

    /// Returns the tag of the current era.
    pub fn tag(&self) -> Option<u32> {
        self.eras.last().map(|era| era.tag)
    }

    /// Returns a timestamp that identifies this history as of `now_ms`.
    pub fn position(&self) -> Tso {
        Tso(Tso::of_ms(self.now_ms).0 + self.tag().map_or(0, |tag| tagged_range(tag).start))
    }
}
