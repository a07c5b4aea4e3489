//! Status reporting: HTTP status pages, metrics, the gRPC health service and systemd notifications.
//! Stores and placement members share this code and supply their contents through [`StatusPages`].

mod exposition;
mod health;
mod pages;
pub mod supervisor;

pub use exposition::Exposition;
pub use health::HealthService;
pub use pages::{StatusPages, serve_pages};
