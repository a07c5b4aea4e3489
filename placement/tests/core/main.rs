//! Golden scripts and property tests of placement's core.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub)]

mod applied;
mod cluster;
mod driver;
mod encoding;
mod found;
mod heat;
mod holes;
mod keyspaces;
mod labels;
mod lifecycle;
mod limits;
mod loads;
mod operators;
mod oracle;
mod own;
mod recovery;
mod rules;
mod schedule;
mod split;
mod state;
mod support;
mod tree;
