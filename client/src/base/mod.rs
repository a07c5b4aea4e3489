//! The types that all layers share: errors, options, limits, keys, key ranges and backoff.

pub(crate) mod backoff;
pub(crate) mod bytes;
pub(crate) mod category;
pub(crate) mod deletion;
pub(crate) mod entropy;
pub(crate) mod error;
pub(crate) mod limits;
pub(crate) mod on_behalf;
pub(crate) mod options;
pub(crate) mod range;
pub(crate) mod record;
pub(crate) mod task;
pub(crate) mod trace;
