//! The server processes of the `quorate` binary, and the web console.
//!
//! Each module imports only from those below it:
//!
//! | Module | Contents |
//! |---|---|
//! | [`standalone`] | a process with only a store, a placement member or an etcd gateway |
//! | [`start`] | the production node, which runs them in one process |
//! | `process` | the settings, logging and signals of any server process |
//! | `console` | the console, which every placement member and node serves |
//!
//! This crate builds on [`quorate_commands`]: the console shows the documents that the commands
//! print, and `quorate up` and `quorate config` read the same settings as the servers. The entry
//! points are synchronous (`CONTRIBUTING.md#build-time`), and are not a stable API.

mod console;
mod process;
pub mod standalone;
pub mod start;
