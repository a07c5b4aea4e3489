//! The interfaces for operators and tools: status pages, the console's samples, dynamic settings,
//! consistency checks, exports of replicas, reservations, the uploads of a restore, and unsafe
//! recovery.

pub(crate) mod consistency;
pub(crate) mod performance;
pub(crate) mod readiness;
pub(crate) mod recovery;
pub(crate) mod replicas;
pub(crate) mod reservations;
pub(crate) mod settings;
pub(crate) mod status_pages;
pub(crate) mod upload;
