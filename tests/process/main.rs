//! End-to-end tests on real processes: the CLI and the SDK as users run them, and the guarantees
//! that must hold while processes are killed, paused and terminated.
//!
//! Build the binary first (`cargo build --release -p quorate-cli`); `scripts/test.sh` does so.

#![allow(clippy::unwrap_used)]

mod addresses;
mod admin;
mod alone;
mod attended;
mod background;
mod backup;
mod batches;
mod bench;
mod browser;
mod bucket;
mod bursts;
mod cache;
mod clocks;
mod commands;
mod conditions;
mod consistency;
mod console;
mod copies;
mod damaged_files;
mod data;
mod demos;
mod disk;
mod dynamic;
mod fields;
mod grow;
mod handover;
mod health;
mod import;
mod install;
mod key_forms;
mod kills;
mod kv;
mod large_responses;
mod lasting;
mod log_rotation;
mod membership;
mod merges;
mod metrics;
mod numbers;
mod older_copies;
mod once;
mod pages;
mod pd_service;
mod placement;
mod quorum;
mod rebuild;
mod recovery;
mod released;
mod sdk;
mod security;
mod settings;
mod snapshots;
mod splits;
mod stale;
mod standstill;
mod steps;
mod terminal;
mod transactions;
mod trouble;
mod up;
mod upgrade;
mod wire;

use std::fmt::Display;
use std::time::Duration;

use quorate_client::Client;
use quorate_proto::StoreId;
use quorate_tests::process::{Cluster, LoadOptions, Ran, TestLoad, eventually, letters};

/// A generous timeout for writes to resume after a fault.
const RECOVERY: Duration = Duration::from_secs(20);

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
    load.progress(&all_letters(), 20, RECOVERY).await;
    load
}

/// Retries `call` until it succeeds.
async fn retried<T, E: Display, F>(what: &str, patience: Duration, call: impl Fn() -> F) -> T
where
    F: IntoFuture<Output = Result<T, E>>,
{
    eventually(what, patience, || async { call().await.map_err(|error| error.to_string()) }).await
}

/// Runs a command whose arguments have no spaces.
#[track_caller]
fn ask(cluster: &Cluster, line: &str) -> Ran {
    cluster.quorate(&line.split(' ').collect::<Vec<_>>())
}

fn all_letters() -> Vec<u8> {
    letters().collect()
}

/// Returns the key prefixes whose regions `store` leads.
async fn led_by(cluster: &Cluster, store: StoreId) -> Vec<u8> {
    let leaders = cluster.leaders().await.into_iter();
    leaders.filter_map(|(letter, leader)| (leader == store).then_some(letter)).collect()
}
