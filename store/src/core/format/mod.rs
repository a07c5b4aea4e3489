//! Encodings in the engine, in the Raft log and on the wire.
//!
//! * [`keys`] and [`value`]: the key layout in the engine and the encoding of raw values.
//! * [`command`]: the commands in a region's Raft log.
//! * [`region_error`]: the rejections that make a client retry.
//! * `route_tag`: the key encoding with which a client routed its request.

pub mod command;
pub mod keys;
pub mod region_error;
pub(crate) mod route_tag;
pub mod value;
