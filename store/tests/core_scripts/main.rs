//! Golden scripts and properties of the store's deciding cores, on the memory engine; those of merges on
//! RocksDB as well.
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
