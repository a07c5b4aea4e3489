//! The gateway's logic. It reaches time, randomness and tasks only through the SDK's client, so the
//! simulator runs it unchanged. All durable state is in transactional keys.
//!
//! Each layer imports only from those below it:
//!
//! 1. [`gateway`] composes the services. The shell also uses [`access`].
//! 2. [`concurrency`], then the services with background work: [`watch`], [`epoch`], [`lease`] and
//!    [`members`].
//! 3. [`kv`] reads and writes keys.
//! 4. [`context`] is the state that all services share, such as the turn of [`large`] writes.
//! 5. [`record`], [`layout`] and [`revision`] define the stored format, and `headers` reads a part of it.
//! 6. [`limits`] and [`error`].

pub mod access;
pub mod concurrency;
pub mod context;
pub mod epoch;
pub mod error;
pub mod gateway;
mod headers;
pub mod kv;
pub mod large;
pub mod layout;
pub mod lease;
pub mod limits;
pub mod members;
pub mod passwords;
pub mod record;
pub mod revision;
pub mod watch;
