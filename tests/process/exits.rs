//! A process exits cleanly whatever its background threads are doing.

use std::io::Read as _;
use std::process::Command;

use quorate_test_support::{
    BackgroundCommand, Cluster, ClusterShape, isolated, preload, program, send_signal, until,
};
use rustix::process::Signal;

use crate::conditions::TIMEOUT;

/// Always crashes, as RocksDB's static destructors do if another thread still uses a database.
const CRASHING_DESTRUCTOR: &str = "
#include <stdlib.h>
__attribute__((destructor)) static void crash(void) { abort(); }
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_exit_without_running_static_destructors() {
    let dir = tempfile::tempdir().unwrap();
    let library = match preload::build(dir.path(), "destructor", CRASHING_DESTRUCTOR) {
        Ok(library) => library,
        Err(error) => return crate::skip(error),
    };
    let shape = ClusterShape::small();
    let mut cluster = Cluster::start_with(shape, |it| it.preload(&library)).await;
    for server in cluster.stores.iter_mut().chain(&mut cluster.placements) {
        server.terminate();
        let status = server.wait_for_exit(TIMEOUT);
        assert!(status.success(), "{} ended with {status}", server.name);
        server.replace_flag(&format!("--data={}", library.display()));
        server.start();
        server.assert_exits_with_error(TIMEOUT, &["cannot be used"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_exits_while_its_output_is_blocked() {
    let cluster = Cluster::start(ClusterShape::small()).await;
    let started = cluster.quorate(&["kv", "watch", "key", "--limit", "0"]).with_code(0).stderr;
    let revision = started.split_whitespace().last().unwrap();
    // More than a pipe holds.
    cluster.client().await.put("key", vec![b'v'; 200_000]).await.unwrap();
    let (mut reader, writer) = std::io::pipe().unwrap();
    let mut command = isolated(Command::new(program()), cluster.home());
    command.args(["kv", "watch", "--revision", revision]);
    command.args(["--placement", &cluster.placements[0].address]).stdout(writer);
    let mut watch = BackgroundCommand::start(command);
    reader.read_exact(&mut [0]).unwrap();
    send_signal(watch.id(), Signal::TERM);
    let status = until("the watch exits", TIMEOUT, || watch.exit_status());
    assert!(status.success(), "{status}");
}
