//! Simulator, checkers, process tests.

pub mod linearize;
pub mod process;
pub mod sim;
pub mod snapshot_isolation;

pub use quorate_tidy as tidy;
