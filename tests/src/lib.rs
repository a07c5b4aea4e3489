//! Checkers of histories and end states, which simulations and the tests on real processes share.

pub mod change_feed;
pub mod end_state;
pub mod etcd;
pub mod linearize;
pub mod serializability;
pub mod snapshot_isolation;
