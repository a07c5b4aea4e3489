//! State of the whole process: the store's identity, role bindings, metrics and fatal errors.

pub(crate) mod fatal;
pub mod identity;
pub(crate) mod metrics;
pub mod roles;
