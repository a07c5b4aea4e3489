//! What a store caches for each change feed that reads from it.
//!
//! `index` has a feed's unread commits and locks in timestamp order, because the engine has them in
//! key order. `scan` and `log_pass` fill it from the engine, and `subscribers` updates it when
//! writes are applied. `recent` has the newest changes themselves, once for all feeds.

pub(crate) mod index;
mod log_pass;
pub(crate) mod recent;
pub(crate) mod scan;
pub(crate) mod subscribers;

use parking_lot::Mutex;
use quorate_budgets::Reservation;
use quorate_proto::KeyRange;

use self::index::FeedIndex;

/// The state that a store caches for one feed.
#[derive(Debug)]
pub(in crate::core) struct CachedFeed {
    /// The watched user keys.
    pub(in crate::core) range: KeyRange,
    /// Held during a read, so that a retry cannot change the index under an earlier attempt.
    pub(in crate::core) reading: Mutex<()>,
    /// Never held during IO, because the applier needs it.
    pub(in crate::core) index: Mutex<FeedIndex>,
    /// The caller against whose shares the feed counts.
    pub(in crate::core) caller: Option<String>,
    pub(in crate::core) _slot: Reservation,
}
