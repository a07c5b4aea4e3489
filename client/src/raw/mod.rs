//! Operations on raw keys: one key, batches, ranges, checksums and named writes.

pub(crate) mod batch;
pub(crate) mod checksum;
mod delete_range;
pub(crate) mod operation;
pub(crate) mod scan;
pub(crate) mod single;
