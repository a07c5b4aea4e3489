//! Test infrastructure: the deterministic simulator, history checkers and the end-to-end harness.

pub mod etcd;
pub mod linearize;
pub mod power;
pub mod process;
pub mod serializability;
pub mod sim;
pub mod snapshot_isolation;

pub use quorate_tidy as tidy;
