//! Sends one request to one store, without retries. Requests pass through [`io`], either to a
//! [`lane`] of [`stores`] or to a simulated [`environment`].

pub(crate) mod addresses;
pub(crate) mod command;
pub(crate) mod environment;
pub(crate) mod feed;
pub(crate) mod io;
pub(crate) mod lane;
mod long_polls;
pub(crate) mod region_error;
pub(crate) mod stores;
