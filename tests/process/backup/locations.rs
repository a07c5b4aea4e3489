//! Where a repository may be, and the names that must not become a local directory.

use std::fs;

use super::point_in_time::*;
use super::*;

#[test]
fn a_name_that_was_meant_as_something_else_creates_nothing() {
    let home = tempfile::tempdir().unwrap();
    fs::write(home.path().join("node.toml"), "data = \"~/data\"\n").unwrap();
    for (line, error) in [
        ("backup create s3:vault/prod", "s3://BUCKET/PREFIX"),
        ("backup stream ada@host:/srv", "remote location"),
        ("backup create vault/prod --s3-endpoint http://127.0.0.1:1", "local directory"),
        ("backup create vault/prod --s3-retry 5", "local directory"),
        ("backup create -", "pipe"),
        ("start --config node.toml", "`./~/data`"),
        ("store --data=$HOME/data", "variable"),
        ("placement --data data --log-file=~/log", "`./~/log`"),
        ("up --data=~/data", "`./~/data`"),
        ("cert ca --dir=~/certs", "`./~/certs`"),
        ("kv export host:dump.tsv", "remote location"),
    ] {
        quorate_test_support::run(home.path(), &Vec::from_iter(line.split(' ')))
            .assert_fails(1, &[error]);
        assert_eq!(home.path().read_dir().unwrap().count(), 1, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_under_nohup_survives_a_hangup_and_writes_across_file_systems() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let other_disk = match tempfile::tempdir_in("/dev/shm") {
        Ok(dir) => dir,
        Err(error) => return crate::skip(error),
    };
    for dir in ["chunks", "log"] {
        fs::create_dir(other_disk.path().join(dir)).unwrap();
        std::os::unix::fs::symlink(other_disk.path().join(dir), repository.path().join(dir))
            .unwrap();
    }
    client.put("base", "1").await.unwrap();
    // The package and the chart pass `--new-window`, and their users may repeat it.
    let line = format!("exec nohup $Q backup {STREAM} --new-window --new-window >/dev/null");
    let stream = Stream::of(crate::interactive::script("sh", &cluster, &line));
    stream.wait_for("builds on backup");
    stream.signal(Signal::HUP);
    // A stream that is ending stores one more segment.
    for _ in 0..3 {
        caught_up(&cluster, &client).await;
    }
    stream.stop();
    backup(&cluster, "verify repo").with_code(0);
}
