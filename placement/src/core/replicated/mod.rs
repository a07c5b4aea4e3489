//! Placement's Raft state machine: everything that survives a failover.
//!
//! [`state::ClusterState`] applies [`command::Command`]s in log order, and returns a result and a
//! write batch in the format of [`record`]. It includes the cluster [`settings`] and the
//! [`operator_history`].

pub mod command;
pub mod operator_history;
pub mod record;
pub mod settings;
pub mod state;
