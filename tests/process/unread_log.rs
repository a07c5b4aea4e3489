//! A process whose log is a full pipe keeps serving, and exits when it must.

use std::io::{ErrorKind, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;

use quorate_test_support::{Cluster, ClusterShape, until};
use rustix::fs::OFlags;

use crate::conditions::TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_serves_and_exits_while_its_log_is_unread() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let path = cluster.home().join("pipe");
    assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
    let mut options = std::fs::File::options();
    options.read(true).write(true).custom_flags(OFlags::NONBLOCK.bits().cast_signed());
    let pipe = options.open(&path).unwrap();
    let fill = || while (&pipe).write(b"\n").is_ok() {};
    let start = |cluster: &mut Cluster| {
        let store = &mut cluster.stores[0];
        let log = store.log_path().to_owned();
        store.kill();
        fill();
        store.log_to(&path);
        store.start();
        // A failing test reads the log, and would block on the pipe.
        store.log_to(&log);
    };
    start(&mut cluster);
    cluster.stores[0].wait_ready(TIMEOUT);
    cluster.client().await.put("key", "value").await.unwrap();

    let mut text = String::new();
    until("the queued lines", TIMEOUT, || {
        assert_eq!((&pipe).read_to_string(&mut text).unwrap_err().kind(), ErrorKind::WouldBlock);
        text.contains("INFO").then_some(()).ok_or(text.trim().to_owned())
    });

    // The error of a failed start goes to the same pipe.
    cluster.stores[0].replace_flag(&format!("--data={}/data", path.display()));
    start(&mut cluster);
    assert_eq!(cluster.stores[0].wait_for_exit(TIMEOUT).code(), Some(1));
}
