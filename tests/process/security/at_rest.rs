//! Who can read a node's files, and its refusal to write them to a plain volume.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use quorate_test_support::{Cluster, ClusterPermit, ClusterShape, TestProcess, run, until};

use crate::nodes::node;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the permissions that anything in or below `path` has.
fn any_mode(path: &Path) -> u32 {
    let own = path.metadata().map_or(0, |found| found.permissions().mode() & 0o777);
    let below = fs::read_dir(path).into_iter().flatten().flatten();
    below.fold(own, |mode, entry| mode | any_mode(&entry.path()))
}

fn start_and_put(home: &Path, node: &mut TestProcess) {
    node.start();
    let placement = format!("--placement={}", node.address);
    until("a put", TIMEOUT, || {
        let put = run(home, &["kv", "put", "a", "secret", &placement]);
        if put.code == 0 { Ok(()) } else { Err(put.stderr) }
    });
}

#[test]
fn new_directories_and_exports_are_private_and_existing_directories_keep_their_group() {
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let home = home.path();
    fs::set_permissions(home, Permissions::from_mode(0o755)).unwrap();
    let mut new = node(home, "new", "--init --log-file=own.log");
    start_and_put(home, &mut new);
    run(home, &["kv", "export", "all.tsv", &format!("--placement={}", new.address)]).with_code(0);
    assert_eq!([any_mode(&home.join("new")), any_mode(&home.join("all.tsv"))], [0o700, 0o600]);
    assert_eq!(any_mode(&home.join("own.log")) & 0o007, 0);
    new.kill();

    let dir = home.join("shared");
    fs::create_dir(&dir).unwrap();
    // The node inherits this umask.
    let group = any_mode(&dir) & 0o070;
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).unwrap();
    let mut shared = node(home, "shared", "--init");
    start_and_put(home, &mut shared);
    assert_eq!(dir.metadata().unwrap().permissions().mode() & 0o777, 0o750);
    assert_eq!(any_mode(&dir.join("store")), 0o700 | group);
}

#[test]
#[cfg(target_os = "linux")]
fn require_encryption_creates_nothing_on_a_plain_volume() {
    // No test can assume a plain disk, but this file system has none.
    let (_permit, home) = (ClusterPermit::take(), tempfile::tempdir_in("/dev/shm").unwrap());
    let home = home.path();
    for command in ["start --init", "store", "placement"] {
        let line = format!("{command} --require-encryption --data=a --log-file=log");
        run(home, &Vec::from_iter(line.split(' '))).assert_fails(1, &["mount the volume"]);
        assert!(!home.join("a").exists() && !home.join("log").exists());
    }
    let mut misspelt = node(home, "a", "--init");
    misspelt.set_variable("QUORATE_REQUIRE_ENCRYPTON", "true");
    misspelt.start();
    misspelt.assert_exits_with_error(TIMEOUT, &["write QUORATE_REQUIRE_ENCRYPTION"]);
    fs::write(home.join("ENCRYPTED"), "").unwrap();
    let line = "start --require-encryption --data=a";
    run(home, &Vec::from_iter(line.split(' '))).assert_fails(1, &["belongs to no cluster"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_the_stores_that_do_not_require_encryption() {
    let mut cluster = Cluster::start(ClusterShape::small()).await;
    let status = |cluster: &Cluster| cluster.quorate(&["status"]).stdout;
    assert!(!status(&cluster).contains("require_encryption"));
    fs::write(cluster.home().join("ENCRYPTED"), "").unwrap();
    cluster.join_store(&["--require-encryption"]);
    until("the warning names the first store", TIMEOUT, || {
        let text = status(&cluster);
        text.contains("require_encryption is not set on s1, unlike").then_some(()).ok_or(text)
    });
}
