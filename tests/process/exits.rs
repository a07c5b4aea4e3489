//! A server's exit code does not depend on what its background threads are doing.

use quorate_tests::process::{Cluster, ClusterShape, preload};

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
    let mut cluster =
        Cluster::start_with(shape, |it| it.set_variable("LD_PRELOAD", &library)).await;
    for server in cluster.stores.iter_mut().chain(&mut cluster.placements) {
        server.terminate();
        let status = server.wait_for_exit(TIMEOUT);
        assert!(status.success(), "{} ended with {status}", server.name);
        server.replace_flag(&format!("--data={}", library.display()));
        server.start();
        server.assert_exits_with_error(TIMEOUT, &["cannot be used"]);
    }
}
