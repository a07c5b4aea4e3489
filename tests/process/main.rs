//! End-to-end tests on real processes: the CLI and the SDK as users run them, and the guarantees
//! that must hold while processes are killed, paused and terminated.
//!
//! A test that needs root or another program is marked `#[ignore]`; `scripts/test.sh --ci` runs
//! those.

#![allow(clippy::unwrap_used)]
#![allow(clippy::result_large_err, reason = "the errors of TiKV's client are large")]

mod accepted_copies;
mod addresses;
mod admin;
mod admin_once;
mod admission;
mod background;
mod backup;
mod bad_input;
mod balance;
mod batches;
mod bench;
mod blobs;
mod browser;
mod bucket;
mod bursts;
mod cache;
mod clocks;
mod commands;
mod compression;
mod conditions;
mod consistency;
mod console;
mod containers;
mod copies;
mod damaged_files;
mod data;
mod demos;
mod disk;
mod disputes;
mod dynamic;
mod end_state;
mod etcd;
mod exits;
mod extreme_values;
mod fields;
mod handover;
mod hangs;
mod health;
mod http_endpoints;
mod idempotency;
mod identity;
mod import;
mod install;
mod interactive;
mod key_encodings;
mod key_kinds;
mod kills;
mod kv;
mod kv_expiry;
mod kv_listings;
mod kv_output;
mod kv_ranges;
mod kv_shell;
mod kv_tables;
mod kv_txn;
mod kv_values;
mod large_machines;
mod large_responses;
mod latency;
mod learners;
mod load;
mod load_report;
mod load_splits;
mod log_rotation;
mod long_lived_clients;
mod membership;
mod merges;
mod metrics;
mod nodes;
mod older_copies;
mod operator;
mod other_sites;
mod outcomes;
mod pd_service;
mod placement;
mod placement_growth;
mod power_cuts;
mod probes;
mod procedures;
mod prometheus;
mod quorum;
mod quotas;
mod rebuild;
mod recovery;
mod released;
mod rules;
mod sdk;
mod security;
mod settings;
mod settling;
mod single_replica;
mod sizes;
mod slow_store;
mod small_disk;
mod small_files;
mod snapshots;
mod splits;
mod stale;
mod starting;
mod steps;
mod terminal;
mod timeouts;
mod transactions;
mod tutorial;
mod unread_log;
mod up;
mod upgrade;
mod watch_revisions;
mod wire;
mod zones;

use std::fmt::Display;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::StoreId;
use quorate_test_support::{Cluster, CommandOutput, eventually, key_prefixes, skip};

use crate::load::{LoadOptions, TestLoad};

/// A generous timeout for writes to resume after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// Triples the election timeout, for tests that need the leader to survive a scheduling delay.
const SLOW_ELECTIONS: &str = "--raft-tick-ms=300";

/// Returns three clients, each with its own connections and caches.
async fn clients(cluster: &Cluster) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(cluster.client().await);
    }
    clients
}

/// Starts a workload and waits until it has written under every prefix.
async fn running_load(cluster: &Cluster) -> TestLoad {
    let load = TestLoad::start(&clients(cluster).await, LoadOptions::default());
    load.wait_for_progress(&all_prefixes(), 20, RECOVERY_TIMEOUT).await;
    load
}

/// Retries `call` until it succeeds.
async fn retried<T, E: Display, F>(what: &str, retry_for: Duration, call: impl Fn() -> F) -> T
where
    F: IntoFuture<Output = Result<T, E>>,
{
    eventually(what, retry_for, || async { call().await.map_err(|error| error.to_string()) }).await
}

/// Runs a command whose arguments have no spaces.
#[track_caller]
fn run_cli(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.quorate(&line.split(' ').collect::<Vec<_>>())
}

fn all_prefixes() -> Vec<u8> {
    key_prefixes().collect()
}

/// Returns the key prefixes whose regions `store` leads.
async fn led_by(cluster: &Cluster, store: StoreId) -> Vec<u8> {
    let leaders = cluster.leaders().await.into_iter();
    leaders.filter_map(|(letter, leader)| (leader == store).then_some(letter)).collect()
}
