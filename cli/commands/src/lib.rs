//! The client and operator commands of the `quorate` binary.
//!
//! Each group of commands has a module with its arguments and a function that runs them. Each layer
//! imports only from those below it:
//!
//! | Modules | Contents |
//! |---|---|
//! | [`dispatch`] | the list of commands, with synchronous entry points |
//! | [`admin`], [`etcd`], [`backup`], [`txn`], [`kv`], `stream_gaps`, [`init`] | the commands for a running cluster |
//! | [`cluster`] | finding a cluster, and running a local one |
//! | [`health`] | the health verdict, and whether a process may stop |
//! | [`names`] | the names of nodes, stores and placement members |
//! | [`cert`] | certificates |
//! | [`settings`], [`logging`] | the configuration of a server process, which `quorate up` and `quorate config show` read too |
//! | [`terminal`], [`screen`], `cutoff`, [`dashes`], [`duration`], [`id`], [`local_path`], [`bounds`], [`output`] | arguments, time limits and output |
//! | [`exit`] | the exit codes |
//!
//! The backup engine is in [`quorate_backup`], and the server processes are in `quorate-node`. Items
//! are public only if the binary, the node or the workloads need them, and are not a stable API.

#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod admin;
pub mod backup;
pub mod bounds;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod cert;
pub mod cluster;
mod cutoff;
pub mod dashes;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod dispatch;
pub mod duration;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod etcd;
pub mod exit;
pub mod health;
pub mod id;
pub mod init;
pub mod kv;
pub mod local_path;
pub mod logging;
pub mod names;
pub mod output;
pub mod runtime;
pub mod screen;
pub mod settings;
mod stream_gaps;
pub mod terminal;
#[allow(missing_docs, reason = "clap would show doc comments of its types as help")]
pub mod txn;
