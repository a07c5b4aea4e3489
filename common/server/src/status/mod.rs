//! Status reporting: HTTP status pages, the gRPC health service and systemd notifications.
//! Stores and placement members share this code and supply their contents through [`StatusPages`].

mod health;
mod pages;
mod probes;
pub mod supervisor;

pub use health::ProcessHealth;
pub use pages::{StatusPages, serve_pages};
pub use probes::{RaftStart, share_readiness};
