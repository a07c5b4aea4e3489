//! Listening sockets: address validation, the file descriptor limit, and connection limits.
//!
//! Stores and placement members both listen on two sockets: one for gRPC from clients and other
//! nodes, and one for the status pages.

mod address;
mod caller;
mod descriptors;
mod grpc;
mod incoming;
mod preface;
mod stall;
mod thread_groups;
mod transport;

pub use address::{
    ListenError, advertised, bind, check_dialable, has_only_ipv4, host_and_port, resolve_all,
};
pub use caller::{Caller, LivePermissions};
pub(crate) use descriptors::max_descriptors;
pub use descriptors::{count_descriptors, reserve_descriptors, reserve_descriptors_for};
pub use grpc::grpc_server;
pub use incoming::{Connection, Incoming, ListenerLimits};
pub use stall::StallDetector;
pub use thread_groups::ThreadGroups;
