//! The parts of a server process that do not depend on Raft or on storage, shared by stores and
//! placement members.
//!
//! A connection is accepted in [`listen`], authenticated and authorized in [`security`], and then
//! reaches the process's own gRPC services, the [`config`] service or the [`status`] pages.
//! [`inbound`] limits its messages. Stores and placement members plug in through the traits
//! [`status::StatusPages`], [`config::ConfigTarget`] and [`EventSink`].

pub mod background;
pub mod browser;
pub mod build_info;
pub mod config;
pub mod encryption;
mod events;
pub mod forward;
mod grpc_timeout;
pub mod identity;
pub mod inbound;
pub mod listen;
pub mod machine;
pub mod metrics;
pub mod security;
pub mod status;
mod usage;

pub use events::EventSink;
pub use grpc_timeout::grpc_timeout;
pub use quorate_settings::ranges;
pub use usage::{processor_time, resident_bytes};
