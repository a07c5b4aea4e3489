//! Named keyspaces with TiKV's unmodified Rust client, TLS and roles: from creation to removal, and
//! through a restore and a rebuild of placement.

use std::fmt::Debug;

use quorate_proto::wire::placement::KeyspaceChange;
use quorate_proto::wire::placement::keyspace_entry::State;
use quorate_test_support::ClusterPermit;
use tikv_client::{CheckLevel, Config, RawClient, TransactionClient, TransactionOptions};

use super::*;

/// One placement member and one store, with TLS.
struct SmallCluster {
    member: TestProcess,
    store: TestProcess,
    dir: tempfile::TempDir,
    _permit: ClusterPermit,
}

impl SmallCluster {
    async fn start() -> (Self, Client) {
        let _permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (home, certs) = (dir.path(), dir.path().join("certs"));
        make_certificates(home);
        quorate(home, "cert client app").with_code(0);
        let single_store_flags = ["--initial-stores=1", "--replicas=1"].map(str::to_owned);
        let mut member = TestProcess::new(home, "placement", 1, single_store_flags.into());
        let flags = vec![format!("--placement={}", member.address)];
        let mut store = TestProcess::new(home, "store", 1, flags);
        for node in [&mut member, &mut store] {
            use_certificates(node, &certs);
            node.start();
        }
        let cluster = Self { member, store, dir, _permit };
        cluster.await_output("kv put other kept", "code: 0");
        let admin = connect(dialer(&certs, "admin"), &cluster.members()).await;
        (cluster, admin)
    }

    fn members(&self) -> Vec<String> {
        vec![self.member.address.clone()]
    }

    fn run_as(&self, name: &str, line: &str) -> CommandOutput {
        let tls =
            format!("--tls-ca=certs/ca.crt --tls-cert=certs/{name}.crt --tls-key=certs/{name}.key");
        quorate(self.dir.path(), &format!("{line} --placement={} {tls}", self.member.address))
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.run_as("admin", line)
    }

    /// Runs a command that succeeds, and returns its output.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).with_code(0).stdout
    }

    #[track_caller]
    fn await_output(&self, line: &str, wanted: &str) {
        await_text(wanted, || format!("{:?}", self.run(line)));
    }

    /// Opens a keyspace with the certificate `app`.
    async fn open(&self, keyspace: &str) -> tikv_client::Result<App> {
        let certs = self.dir.path().join("certs");
        let [ca, cert, key] = ["ca.crt", "app.crt", "app.key"].map(|file| certs.join(file));
        let config = Config::default().with_security(ca, cert, key).with_timeout(TIMEOUT);
        let config = config.with_keyspace(keyspace);
        let raw = RawClient::new_with_config(self.members(), config.clone()).await?;
        Ok(App { raw, txn: TransactionClient::new_with_config(self.members(), config).await? })
    }
}

struct App {
    raw: RawClient,
    txn: TransactionClient,
}

impl App {
    async fn begin(&self) -> tikv_client::Transaction {
        let options = TransactionOptions::new_optimistic().drop_check(CheckLevel::None);
        self.txn.begin_with_options(options).await.unwrap()
    }

    async fn put_raw(&self, key: &str, value: &str) -> tikv_client::Result<()> {
        self.raw.put(key.to_owned(), value).await
    }

    async fn put_txn(&self, key: &str, value: &str) -> tikv_client::Result<()> {
        let mut txn = self.begin().await;
        txn.put(key.to_owned(), value).await?;
        txn.commit().await.map(drop)
    }

    async fn put(&self, key: &str, value: &str) {
        self.put_raw(key, value).await.unwrap();
        self.put_txn(key, value).await.unwrap();
    }

    /// Returns all raw values, then all transactional values.
    async fn values(&self) -> Vec<String> {
        let raw = self.raw.scan(.., 100).await.unwrap();
        let txn = self.begin().await.scan(.., 100).await.unwrap();
        raw.into_iter().chain(txn).map(|pair| String::from_utf8(pair.1).unwrap()).collect()
    }
}

#[track_caller]
fn assert_fails<T, E: Debug>(result: Result<T, E>, expected: &str) {
    let error = format!("{:?}", result.err().expect("the call should have failed"));
    assert!(error.contains(expected), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_are_isolated_granted_and_removed() {
    let (cluster, admin) = SmallCluster::start().await;
    // Keys of API V1 under the prefixes of ids 1 and 2.
    admin.put(&b"r\0\0\x01old"[..], "v1").await.unwrap();
    admin.transaction(|txn| async move { txn.put(&b"x\0\0\x02old"[..], "v1") }).await.unwrap();
    cluster.run("keyspace create shop").assert_fails(1, &[r"r\x00\x00\x01old", "--id 1 --adopt"]);
    cluster.run("keyspace create shop --id 2").assert_fails(1, &[r"x\x00\x00\x02old"]);
    cluster.ok("keyspace create shop --id 255");
    let bank: serde_json::Value =
        serde_json::from_str(&cluster.ok("keyspace create bank -o json")).unwrap();
    assert_eq!(bank[0]["id"], 256);
    cluster.run("keyspace create bank").assert_fails(1, &["exists already"]);
    assert!(cluster.run("keyspace create a/b").with_code(1).stderr.contains("1 to 64"));
    assert!(cluster.run("keyspace remove DEFAULT --yes").with_code(1).stderr.contains("built in"));

    let (shop, bank) = (cluster.open("shop").await.unwrap(), cluster.open("bank").await.unwrap());
    shop.put("a", "tea").await;
    shop.put("z", "milk").await;
    bank.put("a", "gold").await;
    // Split so that the raw and the transactional keys of `shop` each span two regions.
    cluster.ok(r"region split r\x00\x00\xffm\x00\x00\x00\xfc");
    cluster.ok(r"region split x\x00\x00\xffm\x00\x00\x00\xfc");
    assert_eq!(bank.values().await, ["gold", "gold"]);

    cluster.ok("role grant admin=admin");
    cluster.ok("role grant reports=read:r");
    cluster.run("keyspace create wide").assert_fails(1, &["would cover its keys", "--adopt"]);
    cluster.ok("role revoke reports=read:r");
    cluster.run("role grant app=admin --keyspace shop").assert_fails(1, &["whole cluster"]);
    cluster.run("role grant app=write --keyspace shp").assert_fails(1, &["no keyspace"]);
    let grants = cluster.ok("role grant app=write --keyspace shop -o json");
    assert_eq!(grants.matches(r#""keyspace":"shop""#).count(), 2, "{grants}");
    let shop = cluster.open("shop").await.unwrap();
    shop.put("z", "rice").await;
    assert_eq!(shop.values().await, ["tea", "rice", "tea", "rice"]);
    // For keyspace 255, the client sends an end key just past the end of the granted prefix.
    shop.txn.unsafe_destroy_range(..).await.unwrap();
    assert_eq!(shop.values().await, ["tea", "rice"]);
    shop.put_txn("a", "tea").await.unwrap();
    shop.put_txn("z", "rice").await.unwrap();
    assert_fails(bank.txn.unsafe_destroy_range(..).await, "lacks the role write");
    assert_fails(bank.raw.get("a".to_owned()).await, "lacks the role read");
    assert_fails(bank.put_txn("a", "lead").await, "lacks the role write");
    cluster.ok("role grant app=write:own/ --keyspace bank");
    bank.put("own/1", "coin").await;
    assert_fails(bank.put_raw("a", "lead").await, "lacks the role write");
    cluster.ok("role revoke app=write:own/ --keyspace bank");
    assert_fails(bank.put_raw("own/1", "lead").await, "lacks the role write");
    cluster.run_as("app", "keyspace remove bank --yes").assert_fails(1, &["lacks the role admin"]);

    // A removal that is interrupted after its first step.
    cluster.run("keyspace remove shop").assert_fails(1, &["add --yes"]);
    let (name, state) = ("shop".to_owned(), State::Removing.into());
    let begin = KeyspaceChange { id: 255, name, state, at_ms: 0 };
    admin.placement().change_keyspace(&begin).await.unwrap();
    assert!(cluster.ok("keyspace list").contains("shop\t255\tremoving"));
    assert!(!cluster.ok("role list").contains("app"));
    cluster.run("role grant app=write --keyspace shop").assert_fails(1, &["being removed"]);
    cluster.ok("role grant app=write --keyspace bank");
    assert_fails(shop.put_raw("a", "late").await, "lacks the role write");
    assert_fails(shop.put_txn("a", "late").await, "lacks the role write");
    cluster.ok("keyspace remove shop --yes");
    assert!(!cluster.ok("keyspace list").contains("shop"));
    assert_eq!(admin.scan(&b"r\0\0\xff"[..], &b"r\0\x01"[..], 9).await.unwrap(), []);
    let txn = admin.begin().await.unwrap();
    assert_eq!(txn.scan(&b"x\0\0\xff"[..], &b"x\0\x01"[..], 9).await.unwrap(), []);
    assert_eq!(bank.values().await, ["gold", "coin", "gold", "coin"]);
    cluster.run("keyspace create next --id 255").assert_fails(1, &["not reused"]);
    assert!(cluster.ok("keyspace create shop").starts_with("shop\t257\t"));
    cluster.await_output("events", "asked to remove the keyspace");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspaces_survive_a_restore_and_a_placement_rebuild() {
    let (mut cluster, _) = SmallCluster::start().await;
    cluster.ok("keyspace create shop --id 7");
    cluster.open("shop").await.unwrap().put("a", "tea").await;
    cluster.ok("backup create repo");
    cluster.ok("keyspace remove shop --yes");
    cluster.ok("keyspace create shop");
    cluster.run("backup restore repo latest --overwrite").assert_fails(1, &["with id 7", "id 8"]);
    cluster.ok("keyspace remove shop --yes");
    cluster.ok("kv delete other");
    cluster.ok("backup restore repo latest");
    assert_eq!(cluster.open("shop").await.unwrap().values().await, ["tea", "tea"]);

    cluster.member.kill();
    let (address, store) = (&cluster.member.address, &cluster.store.address);
    let rebuild = format!("recover placement --data=new --advertise={address} --stores={store}");
    cluster.await_output(&format!("{rebuild} --apply"), "Rebuilt");
    cluster.member.replace_flag("--data=new");
    cluster.member.start();
    cluster.await_output("keyspace create shop --id 7", "--id 7 --adopt");
    cluster.ok("keyspace create shop --id 7 --adopt");
    assert_eq!(cluster.open("shop").await.unwrap().values().await, ["tea", "tea"]);
}
