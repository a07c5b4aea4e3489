//! Data directories that are copied, reused, cluttered or unwritable, and a low open-file limit.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use quorate_proto::StoreId;
use quorate_test_support::{
    Cluster, ClusterShape, TestProcess, copy_dir, eventually, free_pair, members_flag, program,
    until,
};

use crate::RECOVERY_TIMEOUT;

const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Copies the directory of a running process as of one moment, like a volume snapshot.
fn copy_running(process: &TestProcess, to: &Path) {
    process.pause();
    copy_dir(&process.data, to);
    process.resume();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_a_running_placement_member_refuses_to_start() {
    let mut cluster =
        Cluster::start(ClusterShape { placements: 3, stores: 1, ..ClusterShape::default() }).await;
    let client = cluster.client().await;
    client.put("kept", "value").await.unwrap();
    let copy = cluster.home().join("copy");
    copy_running(&cluster.placements[1], &copy);
    let original_address = cluster.placements[1].address.clone();
    // Start the copy with the original member list, and with only its data directory.
    for list in [vec![members_flag(&cluster.placement_addresses())], Vec::new()] {
        let flags = [&list[..], &["--id=2".to_owned()]].concat();
        let mut duplicate =
            TestProcess::at(cluster.home(), "placement", "twin", free_pair(), flags);
        duplicate.replace_flag(&format!("--data={}", copy.display()));
        duplicate.start();
        let words = ["placement-2", "runs at", &original_address, "stop that one first", "--join"];
        duplicate.assert_exits_with_error(EXIT_TIMEOUT, &words);
    }
    cluster.wait_healthy().await;
    assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_placement_member_is_started_at_another_port() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    cluster.client().await.put("kept", "value").await.unwrap();
    // The minimal flags: no member list and no id.
    let (address, status) = free_pair();
    let flags = vec!["--initial-stores=1".to_owned(), "--replicas=1".to_owned()];
    let mut lone = TestProcess::at(cluster.home(), "placement", "lone", (address, status), flags);
    lone.start();
    lone.wait_ready(RECOVERY_TIMEOUT);
    let status_lists_address = |node: &TestProcess| {
        let flag = format!("--placement={}", node.address);
        let status = cluster.quorate(&["status", "-o", "json", &flag, "--timeout", "3"]);
        if status.stdout.contains(&node.address) {
            Ok(())
        } else {
            Err(status.stdout + &status.stderr)
        }
    };
    until("the member reports its address", RECOVERY_TIMEOUT, || status_lists_address(&lone));
    for _ in 0..2 {
        lone.terminate();
        assert_eq!(lone.wait_for_exit(RECOVERY_TIMEOUT).code(), Some(0));
        lone.move_to(free_pair());
        lone.start();
        lone.wait_ready(RECOVERY_TIMEOUT);
        until("the member reports its new address", RECOVERY_TIMEOUT, || {
            status_lists_address(&lone)
        });
    }
    // A copy is rejected while the original runs.
    let copy = cluster.home().join("copy");
    copy_running(&lone, &copy);
    let mut duplicate =
        TestProcess::at(cluster.home(), "placement", "twin", free_pair(), Vec::new());
    duplicate.replace_flag(&format!("--data={}", copy.display()));
    duplicate.start();
    duplicate.assert_exits_with_error(EXIT_TIMEOUT, &["placement-1", "runs at", &lone.address]);
    cluster.wait_healthy().await;
}

async fn remove_store(cluster: &Cluster, store: StoreId) {
    eventually("a store leaves", RECOVERY_TIMEOUT * 3, || async {
        let output = cluster.quorate(&["store", "remove", &store.to_string(), "--watch"]);
        if output.code == 0 { Ok(()) } else { Err(output.stderr) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_store_takes_the_address_of_one_that_has_left() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("kept", "value").await.unwrap();
    let first = cluster.store_ids()[0];
    let second = cluster.join_store(&[]);
    remove_store(&cluster, first).await;
    let mut removed = cluster.stores.remove(0);
    removed.terminate();
    assert_eq!(removed.wait_for_exit(RECOVERY_TIMEOUT * 2).code(), Some(0));
    removed.start();
    removed.assert_exits_with_error(
        EXIT_TIMEOUT,
        &["was removed from this cluster", "empty data directory"],
    );

    let placement = format!("--placement={}", cluster.placement_addresses().join(","));
    let addresses = (removed.address.clone(), removed.status_address.clone());
    let mut new = TestProcess::at(cluster.home(), "store", "new", addresses, vec![placement]);
    new.start();
    new.wait_ready(RECOVERY_TIMEOUT);
    cluster.stores.push(new);
    assert_ne!(cluster.store_ids()[1], first);
    // The client remembers another store at that address.
    remove_store(&cluster, second).await;
    assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));
    client.put("kept", "goes on").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_files_are_left_alone() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let client = cluster.client().await;
    client.put("kept", "value").await.unwrap();
    let stray_files =
        ["notes.txt", "lost+found/inode", "db/notes.txt", ".nfs0001", "db/old.sst.bak"];
    for node in cluster.placements.iter_mut().chain(&mut cluster.stores) {
        node.terminate();
        assert_eq!(node.wait_for_exit(RECOVERY_TIMEOUT * 2).code(), Some(0), "{}", node.log_text());
        for name in stray_files {
            let path = node.data.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "mine").unwrap();
        }
        node.start();
    }
    cluster.wait_healthy().await;
    assert_eq!(client.get("kept").await.unwrap().as_deref(), Some(&b"value"[..]));
    for node in cluster.placements.iter().chain(&cluster.stores) {
        for name in stray_files {
            assert_eq!(std::fs::read(node.data.join(name)).unwrap(), b"mine", "{name}");
        }
    }
}

#[test]
fn an_unwritable_directory_is_reported() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("file");
    std::fs::write(&file, "a file").unwrap();
    // A path that even root cannot write.
    let system = Path::new("/sys/quorate");
    for (role, data) in
        [("store", file.as_path()), ("placement", &file.join("below")), ("store", system)]
    {
        if data == system && !cfg!(target_os = "linux") {
            continue;
        }
        let mut node = TestProcess::at(home.path(), role, "node", free_pair(), Vec::new());
        node.replace_flag(&format!("--data={}", data.display()));
        node.start();
        node.assert_exits_with_error(
            EXIT_TIMEOUT,
            &[&data.display().to_string(), "cannot be used", "another directory"],
        );
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"a file");
}

#[test]
fn a_low_open_file_limit_is_refused_with_a_remedy() {
    let home = tempfile::tempdir().unwrap();
    for role in ["store", "placement"] {
        let data = format!("--data={}", home.path().join(role).display());
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -n 700 && exec \"$0\" \"$@\""]).arg(program());
        let output = command.args([role, &data, "--listen=127.0.0.1:0"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        let last = stderr.lines().last().unwrap_or_default();
        for message in ["open files", "the system allows this process 700", "raise its hard limit"]
        {
            assert!(last.contains(message), "{message:?} is not in {last}");
        }
    }
}
