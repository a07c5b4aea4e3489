//! The client and operator commands of the `quorate` binary.
//!
//! Each group of commands has a module with its arguments and a function that runs them. [`exit`]
//! defines the exit codes and [`output`] formats the data on stdout. [`settings`] and [`logging`]
//! configure a server process; `quorate up` and `quorate config show` read the same settings.
//! [`node`] composes a store and a placement member for `quorate start`.
//!
//! The commands have no cluster logic of their own. Items are public only if the binary or the
//! workloads need them, and are not a stable API.

#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod admin;
pub mod backup;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod cert;
mod clock;
pub mod cluster;
mod cutoff;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod dispatch;
mod duration;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod etcd;
pub mod exit;
pub mod kv;
pub mod logging;
pub mod node;
pub mod output;
pub mod screen;
pub mod settings;
pub mod terminal;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod txn;
