//! Monitored connections to stores and placement members, direct or through a relay. **Not part of
//! the stable API.**

pub(crate) mod grpc;
pub mod link;
pub mod path;
pub(crate) mod runtime;
