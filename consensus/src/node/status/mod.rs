//! What a process tells of itself: status pages over HTTP, with metrics, and the health service of
//! gRPC. Both roles tell it the same way; what is particular to one comes through [`StatusPages`].

mod exposition;
mod health;
mod pages;
pub mod supervisor;

pub use exposition::Exposition;
pub use health::HealthService;
pub use pages::{StatusPages, serve_pages};
