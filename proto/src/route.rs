//! Route tags, which let a store check that a client received the right form of region boundaries.
//!
//! Raw clients need the exact boundaries. Transactional clients decode them, so they need them
//! rounded to valid memcomparable keys. A lookup does not always reveal the kind of client, so
//! placement guesses. If a wrong guess could go unnoticed, placement records the guess in the high
//! bits of the region id. Clients treat the id as opaque and send it with every request, and the
//! store checks it (`docs/design/routing.md#key-encodings`).
//!
//! | Bits | Content |
//! |---|---|
//! | 0–39 | the region's id |
//! | 40–60 | the number of the connection that made the lookup, or 0 |
//! | 61 | [`RouteTag::Exact`] |
//! | 62 | [`RouteTag::Rounded`] |
//! | 63 | zero, because Java's ids are signed |

use crate::RegionId;

/// The highest connection number.
pub const MAX_CONNECTION: u32 = (1 << 21) - 1;

const REGION_BITS: u32 = 40;
const MAX_REGION: u64 = (1 << REGION_BITS) - 1;
const KIND_SHIFT: u32 = 61;
const EXACT: u64 = 0b01;
const ROUNDED: u64 = 0b10;

/// The form of region boundaries that placement chose for a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteTag {
    /// The boundaries are rounded to valid memcomparable keys. The route is valid only for a client
    /// that decodes them.
    Rounded {
        /// The number of the connection that made the lookup, up to [`MAX_CONNECTION`]; 0 if
        /// several clients share that connection.
        connection: u32,
    },
    /// The boundaries are exact, and decoding them would yield different keys. The route is valid
    /// only for a client that does not decode them.
    Exact,
}

impl RouteTag {
    /// Returns the tagged id, or `None` for an id of more than 40 bits, which no cluster reaches.
    pub fn attach(self, region: RegionId) -> Option<RegionId> {
        let tag = match self {
            Self::Rounded { connection } => {
                ROUNDED << KIND_SHIFT | u64::from(connection & MAX_CONNECTION) << REGION_BITS
            }
            Self::Exact => EXACT << KIND_SHIFT,
        };
        (region.0 <= MAX_REGION).then_some(RegionId(tag | region.0))
    }

    /// Splits an id from a client into the region's id and its tag, if any.
    pub fn detach(id: u64) -> (RegionId, Option<Self>) {
        let tag = match id >> KIND_SHIFT {
            ROUNDED => Self::Rounded { connection: (id >> REGION_BITS) as u32 & MAX_CONNECTION },
            EXACT => Self::Exact,
            _ => return (RegionId(id), None),
        };
        (RegionId(id & MAX_REGION), Some(tag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip_and_stay_positive() {
        let rounded = [0, 1, MAX_CONNECTION].map(|connection| RouteTag::Rounded { connection });
        for tag in rounded.into_iter().chain([RouteTag::Exact]) {
            for region in [RegionId(1), RegionId(MAX_REGION)] {
                let id = tag.attach(region).map_or(0, |id| id.0);
                assert_eq!(RouteTag::detach(id), (region, Some(tag)));
                assert!(i64::try_from(id).is_ok());
            }
            assert_eq!(tag.attach(RegionId(MAX_REGION + 1)), None);
        }
        for id in [0, 7, MAX_REGION + 1, u64::MAX] {
            assert_eq!(RouteTag::detach(id), (RegionId(id), None));
        }
    }
}
