//! Checkers of recorded histories, which the simulator and the tests on real processes share.

pub mod change_feed;
pub mod etcd;
pub mod linearize;
pub mod serializability;
pub mod snapshot_isolation;
