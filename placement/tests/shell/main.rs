//! Tests of placement's IO layer (`shell`), with real members on the loopback interface.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub)]

mod bootstrap;
mod clients;
mod group;
mod grow;
mod merges;
mod moves;
mod startup_errors;
mod stores;
mod support;
