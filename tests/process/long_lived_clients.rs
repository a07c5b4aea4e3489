//! A long-lived SDK client and a TiKV-style client survive splits, merges, restarts of every
//! process, address changes and a placement outage.

use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, ClientOptions};
use quorate_test_support::tikv::CachingClient;
use quorate_test_support::{
    Cluster, ClusterShape, TestProcess, eventually, free_pair, key_prefixes, until,
};

use crate::placement_growth::{PROMOTION_TIMEOUT, all_active, members};
use crate::{RECOVERY_TIMEOUT, retried};

/// The SDK client and the TiKV-style client.
struct Clients {
    sdk: Client,
    tikv: CachingClient,
}

impl Clients {
    /// Each client writes under every prefix and reads the other's write.
    async fn write_and_read(&mut self, when: &str) {
        for letter in key_prefixes() {
            let key = |who: &str| [&[letter], who.as_bytes()].concat();
            self.tikv.put(&key("/theirs"), when.as_bytes(), RECOVERY_TIMEOUT).await;
            retried(when, RECOVERY_TIMEOUT, || {
                self.sdk.put(key("/ours"), Bytes::from(when.to_owned()))
            })
            .await;
            let read = self.sdk.get(key("/theirs")).await;
            let read = read.unwrap_or_else(|error| panic!("{when}: {error}"));
            assert_eq!(read.as_deref(), Some(when.as_bytes()), "{when}");
            let read = self.tikv.get(&key("/ours"), RECOVERY_TIMEOUT).await;
            assert_eq!(read.as_deref(), Some(when.as_bytes()), "{when}");
        }
    }

    /// Checks that clients and stores discover a placement member's new address by themselves.
    async fn check_member_discovery(&mut self, cluster: &mut Cluster, number: usize, when: &str) {
        cluster.wait_healthy().await;
        let address = cluster.placements[number].address.as_str();
        let placement = self.sdk.placement();
        until(when, RECOVERY_TIMEOUT, || {
            let known = placement.known_members();
            if known.iter().any(|it| it == address) { Ok(()) } else { Err(known.join(",")) }
        });
        // Force placement requests, since reads and writes would use cached routes.
        retried(when, RECOVERY_TIMEOUT, || placement.timestamp()).await;
        self.tikv.refresh(address, RECOVERY_TIMEOUT).await;
        self.write_and_read(when).await;
        for store in &cluster.stores {
            until(&format!("{} has saved {address}", store.name), RECOVERY_TIMEOUT, || {
                let log = store.log_text();
                let last_saved =
                    log.lines().rfind(|line| line.contains("saving placement member list"));
                let last_saved = last_saved.unwrap_or_default();
                if last_saved.contains(address) { Ok(()) } else { Err(last_saved.to_owned()) }
            });
        }
    }
}

/// Replaces an initial (`--members`) member with a new one on new ports.
fn replace_initial_member(cluster: &mut Cluster, number: usize) {
    let all = cluster.placement_addresses().join(",");
    let flags = vec![format!("--join={all}")];
    let name = cluster.placements.len() + number + 1;
    let mut new = TestProcess::new(cluster.home(), "placement", name, flags);
    new.start();
    let replacement = until("the new member has caught up", PROMOTION_TIMEOUT, || {
        let members = members(cluster, &all)?;
        let ready = members.iter().find(|(_, state)| state == "Pairing");
        ready.map(|(name, _)| name.clone()).ok_or_else(|| format!("{members:?}"))
    });
    let initial_member = format!("placement/{}", number + 1);
    cluster.quorate(&["member", "replace", &initial_member, "--with", &replacement]).with_code(0);
    // A removed member exits by itself.
    cluster.placements[number].wait_for_exit(PROMOTION_TIMEOUT);
    cluster.placements[number] = new;
    let all = cluster.placement_addresses().join(",");
    until("three members are active", PROMOTION_TIMEOUT, || {
        let mut members = members(cluster, &all)?;
        members.retain(|(_, state)| state != "Removed");
        all_active(&members, 3)
    });
}

/// How long the clients work without placement: `QUORATE_ABSENCE_SECONDS`, or 2 s.
fn outage_duration() -> Duration {
    let seconds = std::env::var("QUORATE_ABSENCE_SECONDS").ok();
    let parse = |text: String| text.parse().expect("QUORATE_ABSENCE_SECONDS must be an integer");
    Duration::from_secs(seconds.map_or(2, parse))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_lived_clients_survive_cluster_changes() {
    let mut cluster = Cluster::start(ClusterShape::default()).await;
    // Shorten the store address cache's TTL from a minute to a second.
    let options = ClientOptions { address_ttl: Duration::from_secs(1), ..ClientOptions::default() };
    let sdk = Client::connect(&cluster.placement_addresses(), options).await.unwrap();
    let tikv = CachingClient::new(cluster.placement_addresses());
    let mut clients = Clients { sdk, tikv };
    clients.write_and_read("one region").await;
    // Each step runs on the caches that the earlier ones have left in the clients and stores.
    split_and_merge(&mut cluster, &mut clients).await;
    restart_all_processes(&mut cluster, &mut clients).await;
    move_placement(&mut cluster, &mut clients).await;
    lose_placement(&mut cluster, &mut clients).await;
}

async fn split_and_merge(cluster: &mut Cluster, clients: &mut Clients) {
    cluster.split_and_spread_leaders().await;
    clients.write_and_read("twelve regions").await;
    for letter in ["b", "d", "f"] {
        let shown = cluster.quorate(&["region", "show", "--key", letter, "-o", "json"]);
        let shown: serde_json::Value = serde_json::from_str(&shown.with_code(0).stdout).unwrap();
        let region = shown["region"].as_str().unwrap().to_owned();
        eventually("regions are merged", RECOVERY_TIMEOUT * 3, || async {
            let output = cluster.quorate(&["region", "merge", &region, "--timeout=60"]);
            if output.code == 0 { Ok(()) } else { Err(output.stderr) }
        })
        .await;
    }
    clients.write_and_read("nine regions").await;
}

async fn restart_all_processes(cluster: &mut Cluster, clients: &mut Clients) {
    // Restart every store on new ports, one of them after a kill.
    for number in 0..cluster.stores.len() {
        let store = &mut cluster.stores[number];
        if number == 0 {
            store.kill();
        } else {
            store.terminate();
            assert_eq!(store.wait_for_exit(RECOVERY_TIMEOUT * 2).code(), Some(0));
        }
        store.move_to(free_pair());
        store.start();
        clients.write_and_read(&format!("store {number} moved")).await;
        cluster.wait_healthy().await;
    }
    for number in 0..cluster.placements.len() {
        cluster.placements[number].kill();
        cluster.placements[number].start();
        clients.write_and_read(&format!("placement {number} restarted")).await;
        cluster.wait_healthy().await;
    }
}

async fn move_placement(cluster: &mut Cluster, clients: &mut Clients) {
    // Change all of placement's ports twice, so that no configured address remains valid. Initial
    // members cannot change address and are replaced; members that joined later restart on new
    // ports.
    for number in 0..cluster.placements.len() {
        replace_initial_member(cluster, number);
        clients
            .check_member_discovery(cluster, number, &format!("placement {number} replaced"))
            .await;
    }
    for number in 0..cluster.placements.len() {
        let member = &mut cluster.placements[number];
        member.terminate();
        assert_eq!(member.wait_for_exit(RECOVERY_TIMEOUT * 2).code(), Some(0));
        member.move_to(free_pair());
        member.start();
        clients.write_and_read(&format!("placement {number} moves")).await;
        clients.check_member_discovery(cluster, number, &format!("placement {number} moved")).await;
    }
}

async fn lose_placement(cluster: &mut Cluster, clients: &mut Clients) {
    // Without placement, the client still finds the new leaders after a store dies.
    for node in &mut cluster.placements {
        node.kill();
    }
    let (started_at, outage) = (std::time::Instant::now(), outage_duration());
    while started_at.elapsed() < outage {
        clients.write_and_read("placement is gone").await;
    }
    cluster.stores[1].kill();
    for letter in key_prefixes() {
        retried("leader failover without placement", RECOVERY_TIMEOUT, || {
            clients.sdk.put(vec![letter], "without placement")
        })
        .await;
    }
    // The store returns and is needed again when another one dies.
    cluster.stores[1].start();
    cluster.stores[1].wait_ready(RECOVERY_TIMEOUT);
    cluster.stores[2].kill();
    for letter in key_prefixes() {
        retried("the client uses the restarted store again", RECOVERY_TIMEOUT, || {
            clients.sdk.put(vec![letter], "still without placement")
        })
        .await;
    }
    cluster.stores[2].start();
    for node in &mut cluster.placements {
        node.start();
    }
    clients.write_and_read("placement is back").await;
    cluster.wait_healthy().await;
}
