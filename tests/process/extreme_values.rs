//! Tests of extreme user-supplied numbers: units and limits in settings, and locks that would never
//! expire.

use bytes::Bytes;
use quorate_client::Client;
use quorate_proto::wire::kvrpcpb::{CommitRequest, Mutation, PrewriteRequest, TxnContext};
use quorate_proto::wire::metapb;
use quorate_proto::wire::tikvpb::tikv_client::TikvClient;
use quorate_test_support::{Cluster, ClusterShape, CommandOutput, eventually};
use tonic::transport::Channel;

use crate::RECOVERY_TIMEOUT;

const DAY_MS: u64 = 86_400_000;

fn run(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.quorate(&line.split(' ').chain(["-o", "plain"]).collect::<Vec<_>>())
}

/// A client that sends single requests to the only store, and never finishes a transaction.
struct AbandoningClient {
    client: Client,
    store: TikvClient<Channel>,
    context: Option<TxnContext>,
}

impl AbandoningClient {
    async fn connect(cluster: &Cluster) -> Self {
        let client = cluster.client().await;
        // Once this returns, the region has a leader that serves transactions.
        client.txn_locks("", "", 1).await.unwrap();
        let region =
            metapb::Region::from(&client.placement().get_region("a").await.unwrap().region);
        let (region_id, region_epoch) = (region.id, region.region_epoch);
        let peer = Some(region.peers[0]);
        let context = Some(TxnContext { region_id, region_epoch, peer, ..Default::default() });
        let address = cluster.stores[0].address.to_string();
        let store = TikvClient::new(client.placement().dialer().dial(&address).await.unwrap());
        Self { client, store, context }
    }

    async fn now(&self) -> u64 {
        self.client.placement().timestamp().await.unwrap().as_u64()
    }

    /// Locks `keys` for a day.
    async fn prewrite(&mut self, start: u64, primary: &str, keys: &[&str], min_commit_ts: u64) {
        let bytes = |key: &str| Bytes::copy_from_slice(key.as_bytes());
        let put =
            |key: &&str| Mutation { key: bytes(key), value: "v".into(), ..Default::default() };
        let request = PrewriteRequest {
            context: self.context.clone(),
            mutations: keys.iter().map(put).collect(),
            primary_lock: bytes(primary),
            start_version: start,
            lock_ttl: DAY_MS,
            min_commit_ts,
            ..Default::default()
        };
        assert_eq!(self.store.kv_prewrite(request).await.unwrap().into_inner(), Default::default());
    }

    /// Commits `key` at the timestamp `at`. Returns the reason if the store refuses.
    async fn commit(&mut self, start_version: u64, key: &'static str, at: u64) -> Option<String> {
        let (context, keys) = (self.context.clone(), vec![key.into()]);
        let request = CommitRequest { context, start_version, keys, commit_version: at };
        self.store.kv_commit(request).await.unwrap().into_inner().error.map(|error| error.abort)
    }

    async fn has_value(&self, key: &'static str) -> bool {
        self.client.begin().await.unwrap().get(key).await.unwrap().is_some()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_transaction_is_resolved_through_its_primary() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let mut dead_client = AbandoningClient::connect(&cluster).await;
    let (open, committed) = (dead_client.now().await, dead_client.now().await);
    dead_client.prewrite(open, "a", &["a", "b", "c"], 0).await;
    dead_client.prewrite(committed, "x", &["x", "y", "z"], 0).await;
    let now = dead_client.now().await;
    let refusal = dead_client.commit(committed, "x", now + (DAY_MS << 18)).await;
    assert!(refusal.unwrap().contains("in the future"));
    assert_eq!(dead_client.commit(committed, "x", now).await, None);

    run(&cluster, "txn resolve nothing").assert_fails(1, &["no transaction holds"]);
    run(&cluster, "txn resolve b").assert_fails(1, &["may still be running", "--force"]);
    assert_eq!(dead_client.client.txn_locks("", "", 9).await.unwrap().len(), 5);
    let shown = run(&cluster, "txn resolve b --force").with_code(0).stdout;
    assert!(shown.starts_with(&format!("{open}\trolled back\t")), "{shown}");
    let shown = run(&cluster, "txn resolve z --force").with_code(0).stdout;
    assert_eq!(shown, format!("{committed}\tcommitted\t{now}\t2\n"));

    assert_eq!(dead_client.client.txn_locks("", "", 9).await.unwrap(), []);
    assert!(
        dead_client.commit(open, "a", dead_client.now().await).await.is_some(),
        "a commit after the rollback must fail"
    );
    assert!(!dead_client.has_value("c").await && dead_client.has_value("y").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gc_resolves_malformed_transactions() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let mut dead_client = AbandoningClient::connect(&cluster).await;
    // Two locks that name each other as the primary.
    let start = dead_client.now().await;
    dead_client.prewrite(start, "b", &["a"], 0).await;
    dead_client.prewrite(start, "a", &["b"], 0).await;
    // A primary that commits below the `min_commit_ts` of its secondary.
    let (start, commit) = (dead_client.now().await, dead_client.now().await);
    dead_client.prewrite(start, "x", &["x"], 0).await;
    dead_client.prewrite(start, "x", &["y"], commit + 1).await;
    assert_eq!(dead_client.commit(start, "x", commit).await, None);

    run(&cluster, "settings set gc.retention_ms=1000").with_code(0);
    eventually("all locks are resolved", RECOVERY_TIMEOUT, || async {
        let locks = dead_client.client.txn_locks("", "", 9).await.unwrap();
        if locks.is_empty() { Ok(()) } else { Err(format!("{locks:?}")) }
    })
    .await;
    let values = async |key| dead_client.client.key_versions(key, 1).await.unwrap().len();
    assert_eq!([values("a").await, values("b").await, values("y").await], [0, 0, 1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_take_units_have_limits_and_can_be_reset() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    for (line, shown) in [
        ("settings set gc.retention_ms=2h", "gc.retention_ms\t7200000\t3600000"),
        ("settings reset gc.retention_ms", "gc.retention_ms\t3600000\t3600000"),
        ("config set s1 split.region_bytes=10MiB", "split.region_bytes\t10485760\tconfig set"),
    ] {
        let stdout = run(&cluster, line).with_code(0).stdout;
        assert!(stdout.contains(shown), "{line}: {stdout}");
    }
    for (line, reason) in [
        ("settings reset cluster_version", "cannot be reset"),
        ("settings reset nothing", "no setting nothing"),
        ("settings set gc.retention_ms=10MiB", "a duration such as"),
        ("config set s1 split.region_bytes=96", "4096 or more"),
        ("config set s1 snapshot.send_mib_per_sec=17592186044416", "or less"),
        ("bench --seconds 1e19", "exceeds"),
    ] {
        run(&cluster, line).assert_fails(1, &[reason]);
    }
    let rules = "placement.rules=4294967295 learners; 1 learner";
    cluster.quorate(&["settings", "set", rules]).assert_fails(1, &["at most 8"]);
}
