//! A cache of what scans have learned about key ranges, so that the cost of a scan follows its live
//! keys and not the deleted ones (`docs/design/transactions.md#scans`).
//!
//! A *span* is a range of memcomparable keys and a fact about it: see [`SpanKind`]. Its bounds never
//! separate the records of one key. Scans add spans (`skip`, and `mvcc::count`), the applier removes
//! the keys that it writes from them (`map`), and `cache` orders the two.
//!
//! Spans are only an optimization. They are local to a replica, live in memory, and may be dropped
//! at any time.

mod cache;
mod map;
mod skip;

use std::sync::Arc;

use quorate_proto::{KeyRange, Tso};

pub use self::cache::{ScanSpans, SpanBudget, SpanCache};
pub(super) use self::skip::{PartEnd, SkippingScan};

/// Number of records that a scan steps over in the time of one seek. A span must save that much.
pub(super) const SEEK_RECORDS: usize = 32;

/// The fact that a span states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SpanKind {
    /// No key has a lock.
    Unlocked,
    /// No key has a committed value.
    Deleted,
    /// [`Span::size`] keys have a committed value.
    Counted,
}

/// A key range about which a fact is known.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) range: KeyRange,
    /// The fact holds for reads at or above this timestamp.
    pub(super) valid_from: Tso,
    /// The number of live keys if they are counted. Otherwise an estimate of the records to skip.
    pub(super) size: usize,
    /// The size before writes divided the span, shared by its pieces. It limits their number,
    /// because each costs a seek. `None` for a count, which cannot be divided.
    pub(super) whole: Option<Arc<usize>>,
}

/// A span that a scan has reached.
pub(super) enum NextSpan {
    /// Its fact holds for the scan.
    Valid(Span),
    /// It describes a later state than the one that the scan reads.
    Newer(KeyRange),
}
