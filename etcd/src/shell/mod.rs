//! The gateway's server: gRPC, etcd's JSON and the status pages, all on one port (ADR 0101).
//!
//! The modules are layers. Each imports only from those after it.
//!
//! | Module | Contents |
//! |---|---|
//! | `server` | the listener, the connections and the background tasks |
//! | `pages` | health checks and metrics |
//! | `routes` | the table of methods |
//! | `call` | one call: its admission, its authorization and its responses |
//! | `peer` | one connection's permissions and unsent responses |
//! | `node` | the state that all connections share |
//! | `inbound`, `outbound` | requests and responses in either protocol |
//! | `grpc`, `json` | the framing and the encoding of each protocol |
//! | `authority` | makes h2 accept the invalid `:authority` that some clients send |
//! | `cork` | joins small writes |

mod authority;
mod call;
mod cork;
mod grpc;
mod inbound;
mod json;
mod node;
mod outbound;
mod pages;
mod peer;
mod routes;
mod server;

pub use server::{Config, Server};
