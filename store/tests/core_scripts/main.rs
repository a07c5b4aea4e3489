//! Scenario and property tests of the store's deterministic core, on the memory engine. Some, such
//! as those of merges, also run on RocksDB.
#![allow(clippy::unwrap_used)]

mod agent;
mod agent_orders;
mod apply;
mod catching_up;
mod codec;
mod collecting;
mod crash;
mod directory;
mod disk;
mod extremes;
mod ingest;
mod install;
mod known;
mod merge;
mod merge_steps;
mod merged;
mod offers;
mod paged;
mod peers;
mod plan;
mod quarantine;
mod raw;
mod read;
mod recovery;
mod report;
mod serving;
mod split;
mod stale;
mod transacting;
mod transactions;
mod watched;
mod world;
