//! The gateway's server: gRPC, etcd's JSON and the status pages, all on one port
//! (`docs/design/etcd.md#the-server`).
//!
//! The modules are layers. Each imports only from those after it.
//!
//! | Module | Contents |
//! |---|---|
//! | `server` | the listener and the background tasks |
//! | `connection` | one connection's handshake, shutdown and eviction |
//! | `pages` | health checks and metrics |
//! | `routes` | the table of methods |
//! | `lists`, `events` | the calls whose responses are read while they are sent |
//! | `call` | one call: its admission, its authorization and its responses |
//! | `pacing` | delays calls and messages until there is memory for them |
//! | `peer` | one connection's users and shares |
//! | `user` | the permissions of a certificate or a token |
//! | `node` | the state that all connections share |
//! | `quota` | the quota of all keys, as etcd's alarm, status and metrics |
//! | `outcome` | a call's result in the metrics |
//! | `logins` | the checks of passwords and tokens |
//! | `unsent` | the memory of responses that wait for their sockets |
//! | `parts` | the encoding of a large response in parts |
//! | `inbound`, `outbound` | requests and responses in either protocol |
//! | `grpc`, `json` | the framing and the encoding of each protocol |
//! | `flow` | edits HTTP/2 frames, to limit what a client sends and to accept any `:authority` |
//! | `cork` | joins small writes |

mod call;
mod connection;
mod cork;
mod events;
mod flow;
mod grpc;
mod inbound;
mod json;
mod lists;
mod logins;
mod node;
mod outbound;
mod outcome;
mod pacing;
mod pages;
mod parts;
mod peer;
mod quota;
mod routes;
mod server;
mod unsent;
mod user;

pub use server::{Config, Server};
