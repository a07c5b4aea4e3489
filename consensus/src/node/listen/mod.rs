//! The listening sockets of a process: addresses checked before anything is opened, descriptors
//! enough for all that is promised, connections bounded.
//!
//! Both roles listen the same way, on two sockets each: one for clients and for the other
//! processes of the cluster, one for the status pages.

mod address;
mod caller;
mod descriptors;
mod grpc;
mod incoming;
mod transport;

pub use address::{ListenError, advertised, bind, dialable, host_and_port, resolved};
pub use caller::{Caller, LivePermissions};
pub(super) use descriptors::count_descriptors;
pub use descriptors::reserve_descriptors;
pub use grpc::grpc_server;
pub use incoming::{Connection, Incoming, ListenerLimits};
