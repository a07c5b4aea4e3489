//! A placement rule, quotas and a password that the older release has stored keep their meaning
//! at each step of a rolling upgrade.
//!
//! Passwords need TLS and roles, which [`Cluster`](quorate_test_support::Cluster) does not support, so this test has its own
//! cluster: three machines, each with a store, a placement member and an etcd gateway.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use bytes::Bytes;
use quorate_client::{Client, Dialer, ErrorCategory, TlsFiles, TxnError};
use quorate_etcd::pb::{self, kv_client::KvClient};
use quorate_proto::memcomparable::encode;
use quorate_proto::version::KNOWN_VERSION;
use quorate_test_support::{
    ClusterPermit, ClusterShape, CommandOutput, TestProcess, eventually, isolated, program,
    run_to_exit, until,
};
use serde_json::Value;
use tempfile::TempDir;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::{TIMEOUT, older_program, raise_version, restart};
use crate::etcd::session::call;
use crate::security::passwords::{DENIED, NO_NAME, WRONG, log_in, with_token};
use crate::security::{await_text, connect, dialer, https, make_certificates, use_certificates};

const MACHINES: usize = 3;

/// The prefix has over eight bytes, so its raw and transactional keys are in different regions.
const RULE: &str = r#"1 voter from "customers/eu/" to "customers/eu0""#;
/// The prefixes before, inside and after the rule's range, with their numbers of voters.
const VOTERS: [(&str, usize); 3] =
    [("customers/de/", 3), ("customers/eu/", 1), ("customers/us/", 3)];

/// The limit of each quota, in bytes.
const LIMIT: usize = 100_000;
/// A prefix that exceeds its quota only if old versions count.
const REWRITTEN: &str = "rewritten/";
/// A prefix whose live data exceeds its quota.
const FULL: &str = "full/";
/// Like [`FULL`], for etcd's keys.
const ETCD_FULL: &str = "/shop/full/";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

const USER: &str = "shop";
const PASSWORD: &str = "open sesame";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an older program: scripts/upgrade.sh"]
async fn rules_quotas_and_passwords_hold_through_a_rolling_upgrade() {
    let older = older_program();
    let mut cluster = SecureCluster::start(&older).await;
    let version = cluster.version().await;
    cluster.configure(&older);
    let first_token = cluster.etcd_user(0).await.token;
    cluster.exceed_quotas().await;
    cluster.check_step("start").await;

    // The last member is upgraded last, so the two releases take turns to lead placement.
    for machine in 0..MACHINES {
        cluster.make_placement_leader(MACHINES - 1).await;
        restart(&mut cluster.stores[machine], &program());
        cluster.check_step(&format!("store-{machine}")).await;
        cluster.check_new_records(&older, &format!("store-{machine}"));

        restart(&mut cluster.placements[machine], &program());
        cluster.make_placement_leader(machine).await;
        cluster.check_step(&format!("placement-{machine}")).await;
        cluster.check_new_records(&older, &format!("placement-{machine}"));

        restart(&mut cluster.gateways[machine], &program());
        cluster.check_step(&format!("gateway-{machine}")).await;
    }
    assert_eq!(cluster.version().await, version);
    raise_version(KNOWN_VERSION, |arguments| cluster.run(&program(), arguments));
    assert_eq!(cluster.version().await, KNOWN_VERSION);
    // The raise does not convert quotas that count old versions by choice.
    cluster.check_step("raised").await;
    cluster.set_quotas(&program(), &["--yes"]);
    cluster.await_quota(REWRITTEN, "live", "ok");
    cluster.await_puts(REWRITTEN, Ok(())).await;
    cluster.assert_quota_is_exceeded(FULL, "live");
    cluster.assert_quota_is_exceeded(ETCD_FULL, "live");
    assert_eq!(cluster.try_puts(FULL).await, [Err(ErrorCategory::QuotaExceeded); 2]);
    // The token that the older release issued is still valid.
    let user = EtcdUser { token: first_token, ..cluster.etcd_user(0).await };
    assert_eq!(refusal(user.probe(ETCD_FULL).await), NO_SPACE);

    // A deletion makes room although GC has not removed the deleted values.
    cluster.delete_large_values(&user).await;
    cluster.await_puts(FULL, Ok(())).await;
    eventually("etcd's puts resume", TIMEOUT, async || {
        user.probe(ETCD_FULL).await.map_err(|status| status.to_string())
    })
    .await;
    for prefix in [REWRITTEN, FULL, ETCD_FULL] {
        let quota = cluster.await_quota(prefix, "live", "ok");
        assert!(quota["used"].as_u64().unwrap() >= LIMIT as u64, "{quota}");
    }
    cluster.check_rule().await;
    let users = cluster.check_password().await;
    cluster.check_data("end", &users).await;
}

/// A cluster with TLS, and the data that it has acknowledged.
struct SecureCluster {
    placements: Vec<TestProcess>,
    stores: Vec<TestProcess>,
    gateways: Vec<TestProcess>,
    admin: Client,
    written: Written,
    home: TempDir,
    _permit: ClusterPermit,
}

/// The expected values of each kind of key.
#[derive(Default)]
struct Written {
    raw: BTreeMap<String, Bytes>,
    transactional: BTreeMap<String, Bytes>,
    etcd: BTreeMap<String, Bytes>,
}

impl SecureCluster {
    async fn start(program: &Path) -> Self {
        let permit = tokio::task::spawn_blocking(ClusterPermit::take).await.unwrap();
        let home = tempfile::tempdir().unwrap();
        let certs = home.path().join("certs");
        make_certificates(home.path());
        let prepare = |process: &mut TestProcess| {
            use_certificates(process, &certs);
            process.program = program.to_owned();
        };
        let shape = ClusterShape { placements: MACHINES, stores: MACHINES, ..Default::default() };
        let (mut placements, mut stores) = shape.processes(home.path(), prepare);
        let members = Vec::from_iter(placements.iter().map(|member| member.address.clone()));
        let flags = vec![format!("--placement={}", members.join(","))];
        let gateway = |number| TestProcess::gateway(home.path(), number, flags.clone());
        let mut gateways = Vec::from_iter((1..=MACHINES).map(gateway));
        gateways.iter_mut().for_each(prepare);
        placements.iter_mut().chain(&mut stores).chain(&mut gateways).for_each(TestProcess::start);

        let admin = dialer(&certs, "admin");
        await_ready(&admin, placements.iter().chain(&stores).chain(&gateways));
        let admin = connect(admin, &members).await;
        let written = Written::default();
        Self { placements, stores, gateways, admin, written, home, _permit: permit }
    }

    /// Sets the rule, the quotas and the password with the CLI of the older release.
    fn configure(&self, older: &Path) {
        let run = |arguments: &[&str]| self.run(older, arguments).with_code(0);
        // GC must not free any room, however long the test takes.
        run(&["settings", "set", "gc.retention_ms=86400000"]);
        run(&["settings", "set", &format!("placement.rules={RULE}")]);
        self.set_quotas(older, &["--count-old-versions"]);
        run(&["role", "grant", "admin=admin", &format!("{USER}=write:etcd:/shop/")]);
        fs::write(self.home.path().join("password"), PASSWORD).unwrap();
        run(&["password", "set", USER, "--file=password", "--token-ttl=1h"]);
    }

    fn set_quotas(&self, program: &Path, flags: &[&str]) {
        let size = format!("--size={LIMIT}");
        for keys in [&[REWRITTEN][..], &[FULL], &[ETCD_FULL, "--etcd"]] {
            self.run(program, &[&["quota", "set", &size], keys, flags].concat()).with_code(0);
        }
    }

    /// Writes until all quotas refuse writes.
    async fn exceed_quotas(&mut self) {
        let large = Bytes::from(vec![b'l'; 2 * LIMIT]);
        self.commit(&format!("{FULL}large"), &large).await.unwrap();
        self.written.transactional.insert(format!("{FULL}large"), large.clone());
        let user = self.etcd_user(0).await;
        user.put(&format!("{ETCD_FULL}large"), &large).await.unwrap();
        self.written.etcd.insert(format!("{ETCD_FULL}large"), large);

        let key = format!("{REWRITTEN}small");
        let small = Bytes::from(vec![b's'; LIMIT / 10]);
        eventually("old versions fill the quota", TIMEOUT, async || {
            let result = self.commit(&key, &small).await;
            (result == Err(ErrorCategory::QuotaExceeded)).then_some(()).ok_or(format!("{result:?}"))
        })
        .await;
        self.written.transactional.insert(key, small);

        self.await_puts(FULL, Err(ErrorCategory::QuotaExceeded)).await;
        eventually("etcd's puts are refused", TIMEOUT, async || {
            user.probe(ETCD_FULL).await.err().ok_or_else(|| "accepted".to_owned())
        })
        .await;
    }

    async fn delete_large_values(&mut self, user: &EtcdUser) {
        let key = &format!("{FULL}large");
        self.admin.transaction(|txn| async move { txn.delete(key.clone()) }).await.unwrap();
        self.written.transactional.remove(key);
        let key = format!("{ETCD_FULL}large");
        user.delete(&key).await;
        self.written.etcd.remove(&key);
    }

    /// Checks everything that the older release has stored, while the quotas count old versions.
    async fn check_step(&mut self, step: &str) {
        println!("checking the step {step}");
        let processes = self.placements.iter().chain(&self.stores).chain(&self.gateways);
        await_ready(self.admin.placement().dialer(), processes);
        self.check_rule().await;
        let users = self.check_password().await;

        // These checks do not poll, because no restart may lift a refusal, even briefly.
        for prefix in [REWRITTEN, FULL, ETCD_FULL] {
            self.assert_quota_is_exceeded(prefix, "used");
        }
        for prefix in [REWRITTEN, FULL] {
            let results = self.try_puts(prefix).await;
            assert_eq!(results, [Err(ErrorCategory::QuotaExceeded); 2], "{prefix}");
        }
        for user in &users {
            assert_eq!(refusal(user.probe(ETCD_FULL).await), NO_SPACE);
        }
        self.check_data(step, &users).await;
    }

    /// Has placement write records of several kinds, and asserts that its members have stored the
    /// same bytes, whichever release they run.
    fn check_new_records(&self, older: &Path, name: &str) {
        let run = |arguments: &[&str]| self.run(older, arguments).with_code(0);
        run(&["settings", "set", &format!("placement.rules={RULE}"), "merge.at_once=7"]);
        run(&["keyspace", "create", name]);
        run(&["role", "grant", &format!("{name}=read:{name}/")]);
        run(&["password", "set", name, "--file=password"]);
        run(&["quota", "set", &format!("{name}/"), "--size=1GB"]);
        let rows = self.json(&["region", "check", "placement"]);
        assert_eq!(rows[0]["verdict"], "consistent", "{rows}");
        assert_eq!(rows[0]["checked"].as_array().unwrap().len(), MACHINES, "{rows}");
    }

    async fn check_rule(&self) {
        // A leader that misreads the rule changes the replicas before the cluster settles.
        let status = self.json(&["status", "--wait-settled=60"]);
        assert_eq!(status["rule_warnings"], Value::Array(Vec::new()));
        assert_eq!(self.row("settings", "setting", "placement.rules")["value"], RULE);
        for (prefix, voters) in VOTERS {
            for bound in [prefix.as_bytes().to_vec(), encode(prefix.as_bytes())] {
                let region = self.admin.placement().get_region(bound).await.unwrap().region;
                assert_eq!(region.voters(), (voters, voters), "{prefix}: {region:?}");
            }
        }
    }

    /// Checks the password and its grant on each gateway, and returns a user of each.
    async fn check_password(&self) -> Vec<EtcdUser> {
        let mut users = Vec::new();
        for gateway in 0..MACHINES {
            let user = self.etcd_user(gateway).await;
            assert_eq!(refusal(token_for(&user.channel, "wrong").await), WRONG);
            assert_eq!(refusal(user.probe("/bank/").await), DENIED);
            let nameless = EtcdUser { channel: user.channel.clone(), token: String::new() };
            // Older gateways report a missing name as a missing permission.
            let message = refusal(nameless.probe("/shop/").await);
            let is_upgraded = self.gateways[gateway].program == program();
            assert!(message == NO_NAME || (!is_upgraded && message == DENIED), "{message}");
            users.push(user);
        }
        users
    }

    /// Writes further keys outside the quotas, and reads back all keys.
    async fn check_data(&mut self, step: &str, users: &[EtcdUser]) {
        for (prefix, _) in VOTERS {
            let key = format!("{prefix}{step}");
            let raw = Bytes::from(format!("raw {key}"));
            self.admin.put(key.clone(), raw.clone()).await.unwrap();
            self.written.raw.insert(key.clone(), raw);
            let transactional = Bytes::from(format!("transactional {key}"));
            self.commit(&key, &transactional).await.unwrap();
            self.written.transactional.insert(key, transactional);
        }
        for (gateway, user) in users.iter().enumerate() {
            let key = format!("/shop/{step}/{gateway}");
            let value = Bytes::from(format!("etcd {key}"));
            user.put(&key, &value).await.unwrap();
            self.written.etcd.insert(key, value);
        }

        for (key, value) in &self.written.raw {
            assert_eq!(self.admin.get(key.clone()).await.unwrap().as_ref(), Some(value), "{key}");
        }
        let txn = self.admin.begin().await.unwrap();
        for (key, value) in &self.written.transactional {
            assert_eq!(txn.get(key.clone()).await.unwrap().as_ref(), Some(value), "{key}");
        }
        for user in users {
            for (key, value) in &self.written.etcd {
                assert_eq!(user.get(key).await.as_ref(), Some(value), "{key}");
            }
        }
    }

    /// Asserts that a quota is listed as exceeded, and that it limits the size named `counts`.
    #[track_caller]
    fn assert_quota_is_exceeded(&self, prefix: &str, counts: &str) {
        let quota = self.row("quota", "prefix", prefix);
        assert_eq!(quota["limit"], LIMIT, "{quota}");
        assert_eq!(quota["counts"], counts, "{quota}");
        assert_eq!(quota["state"], "exceeded", "{quota}");
    }

    /// Waits until a quota limits the size named `counts` and is in this state, and returns it.
    #[track_caller]
    fn await_quota(&self, prefix: &str, counts: &str, state: &str) -> Value {
        until(&format!("the quota of {prefix} is {state}"), TIMEOUT, || {
            let quota = self.row("quota", "prefix", prefix);
            let is_reached = quota["counts"] == counts && quota["state"] == state;
            if is_reached { Ok(quota) } else { Err(quota.to_string()) }
        })
    }

    /// Returns the results of a raw and a transactional put under `prefix`.
    async fn try_puts(&self, prefix: &str) -> [Result<(), ErrorCategory>; 2] {
        let key = format!("{prefix}probe");
        let raw = self.admin.put(key.clone(), "v").await.map_err(|error| error.category());
        [raw, self.commit(&key, &Bytes::from("v")).await]
    }

    async fn await_puts(&self, prefix: &str, expected: Result<(), ErrorCategory>) {
        eventually("the verdict reaches the stores", TIMEOUT, async || {
            let results = self.try_puts(prefix).await;
            (results == [expected; 2]).then_some(()).ok_or(format!("{prefix}: {results:?}"))
        })
        .await;
    }

    async fn commit(&self, key: &str, value: &Bytes) -> Result<(), ErrorCategory> {
        let put =
            self.admin.transaction(|txn| async move { txn.put(key.to_owned(), value.clone()) });
        put.await.map_err(|error| match error {
            TxnError::Failed(error) => error.category(),
            other => panic!("the put of {key} failed: {other}"),
        })
    }

    /// Connects to a gateway without a certificate, and logs in.
    async fn etcd_user(&self, gateway: usize) -> EtcdUser {
        let dialer = Dialer::tls(TlsFiles::new(self.home.path().join("certs/ca.crt"))).unwrap();
        let channel = dialer.dial(&self.gateways[gateway].address).await.unwrap();
        let token = token_for(&channel, PASSWORD).await.unwrap();
        EtcdUser { channel, token }
    }

    async fn make_placement_leader(&self, index: usize) {
        let placement = self.admin.placement();
        let address = &self.placements[index].status_address;
        eventually("the chosen member leads", TIMEOUT, async || {
            let page = https(placement.dialer(), address, "/health");
            let body = page.split_once("\r\n\r\n").map_or("", |(_, body)| body);
            let health: Value = serde_json::from_str(body).unwrap_or_default();
            if health["role"] == "leader" && health["lease"] == true {
                return Ok(());
            }
            let transfer = placement.transfer_placement_leader(index as u64 + 1).await;
            Err(format!("{transfer:?}: {page}"))
        })
        .await;
    }

    async fn version(&self) -> u32 {
        self.admin.placement().status().await.unwrap().cluster_version
    }

    /// Returns the row of `quorate COMMAND list` that has `value` in `column`.
    #[track_caller]
    fn row(&self, command: &str, column: &str, value: &str) -> Value {
        let rows = self.json(&[command, "list"]);
        let row = rows.as_array().unwrap().iter().find(|row| row[column] == value);
        row.unwrap_or_else(|| panic!("{value} is not listed: {rows}")).clone()
    }

    #[track_caller]
    fn json(&self, arguments: &[&str]) -> Value {
        let output = self.run(&program(), &[arguments, &["-o", "json"]].concat());
        serde_json::from_str(&output.with_code(0).stdout).unwrap()
    }

    /// Runs a command of `program` with the certificate `admin`.
    #[track_caller]
    fn run(&self, program: &Path, arguments: &[&str]) -> CommandOutput {
        let members = Vec::from_iter(self.placements.iter().map(|member| member.address.as_str()));
        let mut command = isolated(Command::new(program), self.home.path());
        command.args(arguments).arg(format!("--placement={}", members.join(",")));
        command.args(["--tls-ca=certs/ca.crt", "--tls-cert=certs/admin.crt"]);
        command.args(["--tls-key=certs/admin.key", "--timeout=60"]);
        run_to_exit(&mut command, arguments)
    }
}

impl Drop for SecureCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for process in self.placements.iter().chain(&self.stores).chain(&self.gateways) {
                let log = process.log_text();
                let lines = Vec::from_iter(log.lines());
                let end = lines[lines.len().saturating_sub(25)..].join("\n");
                eprintln!("--- end of the log of {}\n{end}", process.name);
            }
        }
    }
}

/// A client of one gateway. It repeats a request only while the gateway is unavailable.
struct EtcdUser {
    channel: Channel,
    token: String,
}

impl EtcdUser {
    async fn put(&self, key: &str, value: &Bytes) -> Result<(), Status> {
        let key = key.to_owned().into();
        let put = pb::PutRequest { key, value: value.clone(), ..Default::default() };
        call(async || self.kv().put(with_token(&self.token, put.clone())).await).await.map(drop)
    }

    /// Puts a small value under `prefix`.
    async fn probe(&self, prefix: &str) -> Result<(), Status> {
        self.put(&format!("{prefix}probe"), &Bytes::from("v")).await
    }

    async fn get(&self, key: &str) -> Option<Bytes> {
        let range = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let found = call(async || self.kv().range(with_token(&self.token, range.clone())).await);
        found.await.unwrap().kvs.pop().map(|pair| pair.value)
    }

    async fn delete(&self, key: &str) {
        let delete = pb::DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        let request = || with_token(&self.token, delete.clone());
        call(async || self.kv().delete_range(request()).await).await.unwrap();
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }
}

async fn token_for(channel: &Channel, password: &str) -> Result<String, Status> {
    call(async || log_in(channel, USER, password).await.map(Response::new)).await
}

/// Returns the message of a request that must have failed.
#[track_caller]
fn refusal<T: std::fmt::Debug>(result: Result<T, Status>) -> String {
    result.unwrap_err().message().to_owned()
}

fn await_ready<'a>(dialer: &Dialer, processes: impl Iterator<Item = &'a TestProcess>) {
    for process in processes {
        await_text("200 OK", || https(dialer, &process.status_address, "/ready?local=1"));
    }
}
