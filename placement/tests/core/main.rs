//! Scenario and property tests of placement's core.
#![allow(clippy::unwrap_used, missing_docs, unreachable_pub)]

mod applied;
mod cluster;
mod driver;
mod encoding;
mod forks;
mod heat;
mod holes;
mod hosted_replicas;
mod keyspaces;
mod labels;
mod lifecycle;
mod limits;
mod links;
mod loads;
mod operators;
mod oracle;
mod performance;
mod placement_membership;
mod quotas;
mod recovery;
mod replay;
mod rule_scopes;
mod rules;
mod schedule;
mod split;
mod state;
mod support;
mod tree;
