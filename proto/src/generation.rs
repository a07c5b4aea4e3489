//! Generations of epoch counters (`docs/design/damage.md#generations`).
//!
//! A region whose replicas have lost part of their history raises its epoch to the start of the
//! next *generation*. That is above every epoch of the lost history, including those that placement
//! never saw, and it lets a process recognize a descriptor from before the raise.

/// The number of values in a generation. Ten million successive merges fit into one.
const LENGTH: u64 = 1_000_000_000_000;
/// The highest value to which an epoch counter or a term may be raised. It leaves room to count on.
pub const MAX_RAISED: u64 = 1 << 62;

/// Returns the generation of an epoch counter.
pub const fn of(counter: u64) -> u64 {
    counter / LENGTH
}

/// Returns the first value of the generation after that of `counter`, or `None` if it is too high.
pub fn after(counter: u64) -> Option<u64> {
    (of(counter) + 1).checked_mul(LENGTH).filter(|first| *first <= MAX_RAISED)
}
