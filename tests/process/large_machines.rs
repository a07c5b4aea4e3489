//! Servers derive their threads and limits from their machine.

use std::fs;

use quorate_test_support::{Cluster, ClusterShape, TestProcess, show_cores};

use crate::etcd::session::Session;
use crate::run_cli;

fn threads_called(process: &TestProcess, name: &str) -> usize {
    let tasks = fs::read_dir(format!("/proc/{}/task", process.pid().unwrap())).unwrap();
    let names = tasks.filter_map(|task| fs::read_to_string(task.ok()?.path().join("comm")).ok());
    names.filter(|found| found.trim_end() == name).count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn servers_use_a_large_machine_unless_their_settings_say_otherwise() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let mut gateway = cluster.start_gateway(1, &[]);
    let home = cluster.home().to_owned();
    cluster.stores[0].replace_flag("--memory-mib=16384");
    cluster.stores[0].replace_flag("--snapshot-send-mib-per-sec=32");
    for process in [&mut cluster.placements[0], &mut cluster.stores[0], &mut gateway] {
        process.kill();
        show_cores(process, &home, 32).unwrap();
        process.start();
    }
    cluster.wait_healthy().await;
    Session::new(&gateway).put("a", 0).await;
    assert!(threads_called(&cluster.placements[0], "placement") >= 16);
    assert!(threads_called(&gateway, "etcd") >= 16);

    let settings = run_cli(&cluster, "config get stores -o plain").with_code(0).stdout;
    for (name, value) in [
        ("limits.concurrent_disk_reads", 128),
        ("snapshot.receive_mib_per_sec", 256),
        ("snapshot.send_mib_per_sec", 32),
    ] {
        assert!(settings.contains(&format!("{name}\t{value}\t")), "{name}: {settings}");
    }
}
