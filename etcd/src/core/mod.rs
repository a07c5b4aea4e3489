//! The gateway's logic. It reaches time, randomness and tasks only through the SDK's client.

pub mod error;
pub mod limits;
