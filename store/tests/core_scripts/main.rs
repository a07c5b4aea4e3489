//! Scenario and property tests of the store's deterministic core, on the memory engine. Some, such
//! as those of merges, also run on RocksDB.
#![allow(clippy::unwrap_used)]

mod agent;
mod agent_orders;
mod aligned_commits;
mod apply;
mod blind_commits;
mod change_feed;
mod cluster_cache;
mod codec;
mod crash;
mod directory;
mod disk;
mod disputes;
mod erased_attempts;
mod extremes;
mod forks;
mod gc;
mod ingest;
mod install;
mod load_split;
mod merge;
mod merge_catch_up;
mod merge_steps;
mod missed_merge;
mod offered_commit_ts;
mod paged;
mod parallel_apply;
mod peers;
mod quarantine;
mod raw;
mod read;
mod recovery;
mod report;
mod request;
mod reservations;
mod sizes;
mod spans;
mod split;
mod split_plan;
mod stale;
mod transactions;
mod txn_scheduler;
mod validated_reads;
mod watched;
mod world;
