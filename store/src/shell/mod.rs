//! Runs the [core](crate::core) with threads, sockets and clocks.
//!
//! The modules are layers. Each imports only from those below it in this table, and a `tidy` test
//! enforces that.
//!
//! | Layer | Contents |
//! |---|---|
//! | [`run`] | startup and shutdown |
//! | [`admin`] | the services for operators and tools, status pages and dynamic settings |
//! | [`tasks`] | background work: the agent's driver, disk probes and damage handling |
//! | [`service`] | the gRPC service for clients, which is the hot path |
//! | [`cluster`] | calls to the Raft node, to placement and to other stores |
//! | [`in_flight`] | what a pending request holds: its budget, timeline and completion handle |
//! | [`process`] | the store's identity, role bindings, metrics and fatal errors |
//!
//! The shell deliberately has no region state of its own, no per-region timers, and no connection
//! to placement other than the SDK's client.

mod admin;
mod cluster;
mod in_flight;
pub(crate) mod process;
pub(crate) mod run;
mod service;
mod tasks;
