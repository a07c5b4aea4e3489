//! Tests of the errors with which a member refuses to start.

use std::future::{pending, ready};

use quorate_engine::{Cf, Engine, RocksEngine, RocksOptions, WriteBatch};
use quorate_placement::PlacementConfig;

use crate::support::{Member, free_address, group, run, run_once_unlocked, single_member_config};

async fn startup_error(config: PlacementConfig) -> String {
    run_once_unlocked(config, pending()).await.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_settings_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let single_member = single_member_config(dir.path());
    let list = |members: &[&str]| PlacementConfig {
        members: members.iter().map(|member| (*member).to_owned()).collect(),
        ..single_member.clone()
    };
    for (config, message) in [
        (list(&["1=a:1", "2=b:1"]), "list 1, 3 or 5: an even number"),
        (list(&["2=a:1"]), "this member's id is 1"),
        (list(&["1=a:1", "1=b:1", "2=c:1"]), "make them unique"),
        (list(&["1=a:1", "2=a:1", "3=c:1"]), "make them unique"),
        (list(&["a:1"]), "write it as 1=10.0.0.1:2379"),
        (list(&["1=http://a:1"]), "scheme or a path"),
        (list(&["1=0.0.0.0:1"]), "every address"),
        (
            PlacementConfig { advertise: "b:1".to_owned(), ..list(&["1=a:1"]) },
            "advertise is b:1, but members lists a:1",
        ),
        (PlacementConfig { advertise: "http://a:1".to_owned(), ..single_member.clone() }, "scheme"),
        (
            PlacementConfig { listen: "0.0.0.0:0".to_owned(), ..single_member.clone() },
            "set advertise",
        ),
        (PlacementConfig { replicas: 2, ..single_member.clone() }, "set it to 1, 3 or 5"),
        (PlacementConfig { save_interval_ms: 0, ..single_member.clone() }, "save_interval_ms is 0"),
        (
            PlacementConfig { listen: "nonsense".to_owned(), ..single_member.clone() },
            "write HOST:PORT",
        ),
    ] {
        let error = startup_error(config).await;
        assert!(error.contains(message), "{error}");
    }
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = taken.local_addr().unwrap().to_string();
    let error = startup_error(PlacementConfig { listen, ..single_member }).await;
    assert!(error.contains("is taken by another process"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_data_directories_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let first = group(dir.path(), 1)[0].clone();
    let member = Member::start_ready(first.clone()).await;
    let (listen, status_address) = (free_address(), String::new());
    let second = PlacementConfig { listen, status_address, ..first.clone() };
    let error = run(second, Box::pin(pending())).await.unwrap_err().to_string();
    assert!(error.contains("in use by another process"), "{error}");
    member.stop().await;

    let other = PlacementConfig { members: vec!["1=127.0.0.1:9".to_owned()], ..first.clone() };
    let error = startup_error(other).await;
    assert!(error.contains("was first started with members 1="), "{error}");
    let error = startup_error(PlacementConfig { initial_stores: 3, ..first.clone() }).await;
    assert!(error.contains("set up to start with 1 store,"), "{error}");
    let other = PlacementConfig { id: 2, members: Vec::new(), ..first.clone() };
    let error = startup_error(other).await;
    assert!(error.contains("belongs to placement member 1"), "{error}");
    // `members` and `initial_stores` may be omitted on a restart.
    let bare = PlacementConfig { members: Vec::new(), initial_stores: 0, ..first };
    run_once_unlocked(bare, ready(())).await.unwrap();

    let store = dir.path().join("store");
    {
        let engine = RocksEngine::open(&store, &RocksOptions::default()).unwrap();
        let mut batch = WriteBatch::new();
        batch.put(Cf::Meta, "store's identity", "7");
        engine.write_synced(batch).unwrap();
    }
    let error =
        startup_error(PlacementConfig { data: store, ..single_member_config(dir.path()) }).await;
    assert!(error.contains("perhaps a store's"), "{error}");
}
