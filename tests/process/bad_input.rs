//! Bad input and bad environments give one clear error and the right exit code, and lose no data.

use std::time::Duration;

use quorate_engine::{Cf, Engine, Reader, RocksEngine, RocksOptions, WriteBatch};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::command::StoreIdent;
use quorate_proto::wire::placement_state;
use quorate_test_support::tikv::{
    RawGetRequest, RawGetResponse, RawPutRequest, RawPutResponse, TikvConnection,
};
use quorate_test_support::{
    Cluster, ClusterShape, TestProcess, copy_dir, free_pair, free_port, members_flag, run, until,
};

use crate::RECOVERY_TIMEOUT;

/// How long to wait for a process to exit after a startup failure.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Prepares another store of this cluster without starting it.
fn another_store(cluster: &Cluster, name: &str, more: &[String]) -> TestProcess {
    let mut flags = vec![format!("--placement={}", cluster.placement_addresses().join(","))];
    flags.extend_from_slice(more);
    TestProcess::at(cluster.home(), "store", name, free_pair(), flags)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_failures_report_their_cause() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("kept", "value").await.unwrap();

    // A port in use.
    let (taken, (_, status)) = (cluster.stores[0].address.clone(), free_pair());
    let placement = format!("--placement={}", cluster.placements[0].address);
    let pair = (taken.clone(), status);
    let mut node = TestProcess::at(cluster.home(), "store", "port", pair, vec![placement]);
    node.start();
    node.assert_exits_with_error(
        EXIT_TIMEOUT,
        &[&taken, "is taken by another process", "free port"],
    );

    // A data directory in use.
    let in_use = format!("--data={}", cluster.stores[0].data.display());
    let mut node = another_store(&cluster, "folder", &[]);
    node.replace_flag(&in_use);
    node.start();
    node.assert_exits_with_error(
        EXIT_TIMEOUT,
        &["in use by another process", "another data directory"],
    );

    // Invalid settings.
    let config = cluster.home().join("bad.toml");
    for (text, words) in [
        (
            "raft = { tick_ms = 100 }\nlisten = 7\n",
            vec!["bad.toml line 2", "`listen` must be a string"],
        ),
        (
            "[split]\nregion_byte = 7\n",
            vec!["line 2", "unknown key", "did you mean `split.region_bytes`"],
        ),
        ("[split\n", vec!["bad.toml line 1", "correct it"]),
        ("[split]\nconcurrent = 0\n", vec!["split.concurrent is 0", "set it to 1 or more"]),
    ] {
        std::fs::write(&config, text).unwrap();
        let mut node =
            another_store(&cluster, "config", &[format!("--config={}", config.display())]);
        node.start();
        node.assert_exits_with_error(EXIT_TIMEOUT, &words);
        std::fs::remove_file(node.log_path()).unwrap();
    }

    // Bootstrap settings cannot change later.
    cluster.placements[0].terminate();
    assert_eq!(cluster.placements[0].wait_for_exit(EXIT_TIMEOUT).code(), Some(0));
    cluster.placements[0].replace_flag("--initial-stores=3");
    cluster.placements[0].start();
    cluster.placements[0].assert_exits_with_error(
        EXIT_TIMEOUT,
        &["set up to start with 1 store,", "remove initial_stores"],
    );
    cluster.placements[0].replace_flag("--initial-stores=1");
    cluster.placements[0].start();
    cluster.wait_healthy().await;
    assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_directories_are_refused_and_left_unchanged() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("kept", "value").await.unwrap();

    // Another cluster's placement, which has a cluster id before any store joins.
    let (address, status) = free_pair();
    let members = vec![members_flag(&[&address]), "--initial-stores=1".to_owned()];
    let mut other =
        TestProcess::at(cluster.home(), "placement", "other", (address, status), members);
    other.start();
    other.wait_ready(EXIT_TIMEOUT);

    let store = &mut cluster.stores[0];
    store.terminate();
    assert_eq!(store.wait_for_exit(Duration::from_secs(30)).code(), Some(0));
    let copy = cluster.home().join("copy");
    copy_dir(&cluster.stores[0].data, &copy);
    let mut wrong_cluster = another_store(&cluster, "lost", &[]);
    wrong_cluster.replace_flag(&format!("--data={}", copy.display()));
    wrong_cluster.replace_flag(&format!("--placement={}", other.address));
    wrong_cluster.start();
    wrong_cluster.assert_exits_with_error(RECOVERY_TIMEOUT, &["belongs to cluster", "placement"]);

    // A copied directory, while the original store is running.
    cluster.stores[0].start();
    cluster.wait_healthy().await;
    let mut duplicate = another_store(&cluster, "twin", &[]);
    duplicate.replace_flag(&format!("--data={}", copy.display()));
    duplicate.start();
    duplicate.assert_exits_with_error(RECOVERY_TIMEOUT, &["is in use", "empty"]);
    cluster.wait_healthy().await;
    assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));

    // A newer version has written the directory.
    let found_format = format!("has format {}", KNOWN_VERSION + 1);
    let supported_format = format!("reads up to {KNOWN_VERSION}");
    rewrite_meta_record(
        &copy,
        |bytes| {
            let mut ident: StoreIdent = prost::Message::decode(bytes).unwrap();
            ident.format = KNOWN_VERSION + 1;
            prost::Message::encode_to_vec(&ident)
        },
        b"i",
    );
    let mut newer = another_store(&cluster, "newer", &[]);
    newer.replace_flag(&format!("--data={}", copy.display()));
    newer.start();
    newer.assert_exits_with_error(
        EXIT_TIMEOUT,
        &[&found_format, &supported_format, "start the newer version"],
    );

    other.kill();
    rewrite_meta_record(
        &other.data,
        |bytes| {
            let mut identity: placement_state::Identity = prost::Message::decode(bytes).unwrap();
            identity.format = KNOWN_VERSION + 1;
            prost::Message::encode_to_vec(&identity)
        },
        b"identity",
    );
    other.start();
    other.assert_exits_with_error(
        EXIT_TIMEOUT,
        &[&found_format, &supported_format, "newer version"],
    );

    // A placement member does not start on a store's directory.
    let mut misconfigured =
        TestProcess::new(cluster.home(), "placement", 9, vec!["--id=1".to_owned()]);
    misconfigured.replace_flag(&format!("--data={}", copy.display()));
    misconfigured.start();
    misconfigured
        .assert_exits_with_error(EXIT_TIMEOUT, &["not a placement member's", "another directory"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unwritable_log_does_not_stop_a_store() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let full = std::path::Path::new("/dev/full");
    if !full.exists() {
        return crate::skip("this system has no /dev/full");
    }
    let store = &mut cluster.stores[0];
    store.terminate();
    assert_eq!(store.wait_for_exit(Duration::from_secs(30)).code(), Some(0));
    store.log_to(full);
    store.start();
    cluster.wait_healthy().await;
    let client = cluster.client().await;
    client.put("kept", "value").await.unwrap();
    assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));
    // Shutdown also writes to the log.
    let store = &mut cluster.stores[0];
    store.terminate();
    assert_eq!(store.wait_for_exit(Duration::from_secs(30)).code(), Some(0));
}

/// Rewrites one record in a data directory that no process has open.
fn rewrite_meta_record(dir: &std::path::Path, change: impl Fn(&[u8]) -> Vec<u8>, key: &[u8]) {
    let engine = RocksEngine::open(dir, &RocksOptions::default()).unwrap();
    let before = engine.get(Cf::Meta, key).unwrap().expect("every data directory has an identity");
    let mut batch = WriteBatch::default();
    batch.put(Cf::Meta, key.to_vec(), change(&before));
    engine.write_synced(batch).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_beyond_a_limit_is_refused_by_the_command_and_by_the_store() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let long = "k".repeat(8 * 1024 + 1);
    cluster.quorate(&["kv", "put", &long, "v"]).assert_fails(1, &["8193 bytes", "limit of 8192"]);
    cluster.quorate(&["kv", "get", &long]).assert_fails(1, &["limit of 8192"]);
    cluster.quorate(&["kv", "put", "", "v"]).assert_fails(1, &["empty key", "at least one byte"]);
    cluster.quorate(&["kv", "put", "a\\x0", "v"]).assert_fails(1, &["cannot be read", "\\xNN"]);
    cluster.quorate(&["kv", "put", "a"]).assert_fails(1, &["VALUE"]);
    cluster
        .quorate(&["kv", "import", "no-such-file"])
        .assert_fails(1, &["cannot read", "check the path"]);
    cluster.quorate(&["region", "show", "999"]).assert_fails(1, &["no region r999", "region list"]);
    // An oversized value does not fit on a command line, so use a file.
    let file = cluster.home().join("large.tsv");
    std::fs::write(&file, format!("large\t{}\n", "v".repeat(8 * 1024 * 1024 + 1))).unwrap();
    let import = cluster.quorate(&["kv", "import", file.to_str().unwrap(), "--strict"]);
    import.assert_fails(1, &["line 1", "8388609 bytes", "limit of 8388608"]);

    let client = cluster.client().await;
    let error = client.put("large", vec![0; 8 * 1024 * 1024 + 1]).await.unwrap_err().to_string();
    assert!(error.contains("8388609 bytes is over the limit of 8388608"), "{error}");
    client.put("largest", vec![7; 8 * 1024 * 1024]).await.unwrap();
    assert_eq!(
        client.get("largest").await.unwrap().map(|value| value.len()),
        Some(8 * 1024 * 1024)
    );

    // The store itself rejects invalid keys and values, in case a client does not check them.
    let route = client.locate("large").await.unwrap();
    let context = crate::handover::context_of(&route.region, route.leader);
    let mut store = TikvConnection::connect(&cluster.stores[0].address).await.unwrap();
    for (key, value, message) in [
        (b"large".to_vec(), vec![0; 8 * 1024 * 1024 + 1], "limit"),
        (vec![b'k'; 8 * 1024 + 1], b"v".to_vec(), "limit"),
        (Vec::new(), b"v".to_vec(), "empty key"),
    ] {
        let request =
            RawPutRequest { context: Some(context.clone()), key, value, cf: String::new() };
        let output = match store.kv::<_, RawPutResponse>("RawPut", request).await {
            Ok(response) => response.error,
            Err(status) => status.message().to_owned(),
        };
        assert!(output.contains(message), "{message:?} is not in {output:?}");
    }
    let request =
        RawGetRequest { context: Some(context), key: b"large".to_vec(), cf: String::new() };
    assert!(store.kv::<_, RawGetResponse>("RawGet", request).await.unwrap().not_found);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_placement_gives_a_clear_error() {
    let home = tempfile::tempdir().unwrap();
    let unused_address = format!("127.0.0.1:{}", free_port());
    let arguments = ["kv", "get", "a", "--placement", &unused_address, "--timeout", "1"];
    run(home.path(), &arguments)
        .assert_fails(3, &[&unused_address, "unreachable", "check that it runs"]);
    run(home.path(), &["status", "--placement", &unused_address, "--timeout", "1"])
        .assert_fails(3, &[&unused_address]);
    run(home.path(), &["status"]).assert_fails(3, &["no cluster is known", "quorate up"]);
    run(home.path(), &["down"]).assert_fails(3, &["no cluster is known"]);

    // A store that waits for placement reports that, and can be terminated meanwhile.
    let mut store =
        TestProcess::new(home.path(), "store", 1, vec![format!("--placement={unused_address}")]);
    store.start();
    let page = until("the store responds", EXIT_TIMEOUT, || {
        store.page("/ready").map_err(|error| error.to_string())
    });
    assert_eq!(
        (page.status, page.body.contains("waiting for a response from placement")),
        (503, true)
    );
    store.terminate();
    assert_eq!(store.wait_for_exit(EXIT_TIMEOUT).code(), Some(0), "{}", store.log_text());
}
