//! Routes and retries requests. [`client`] has the shared state, [`execute`] and [`retry`] run one
//! operation on one region, and [`parts`] divides a batch among regions.

pub(crate) mod client;
pub(crate) mod client_io;
pub(crate) mod execute;
mod fallback;
pub(crate) mod parts;
mod retry;
pub(crate) mod undetermined;
