//! The repositories that release 617739bb wrote are restored: `vault` is encrypted (format 3),
//! `plain` is not, and each has a full backup and a change log of format 1.

use super::point_in_time::contents_under;
use super::*;

fn pairs(pairs: &[(&'static str, &'static str)]) -> BTreeMap<Bytes, Bytes> {
    pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_backup_and_a_change_log_of_format_1_are_restored() {
    let repository = tempfile::tempdir().unwrap();
    let (cluster, client) = start(1, &repository).await;
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../released/617739b-backup.tar.gz");
    let tar = Command::new("tar").args(["-xzf", archive, "-C"]).arg(cluster.home()).status();
    assert!(tar.unwrap().success());
    std::fs::write(cluster.home().join("key"), "5a".repeat(32)).unwrap();
    backup(&cluster, "list vault").assert_fails(1, &["is encrypted"]);

    let base =
        pairs(&[("changed", "old"), ("deleted", "old"), ("kept", "old"), ("range/1", "old")]);
    let raw = pairs(&[("changed", "new"), ("kept", "old"), ("lease", "new")]);
    let logged = [raw, pairs(&[("changed", "new"), ("kept", "old")])];
    for (name, flags) in [("plain", ""), ("vault", " --key-file key")] {
        let run = |line: String| backup(&cluster, &(line + flags)).with_code(0);
        assert_eq!(json(run(format!("verify {name}")))[1]["name"], "log");
        let listed = json(run(format!("list {name}")));
        let full = listed[0]["name"].as_str().unwrap();
        run(format!("restore {name} {full} --into-prefix {name}/base/"));
        assert_eq!(
            contents_under(&client, &format!("{name}/base/")).await,
            [base.clone(), base.clone()]
        );
        run(format!("restore {name} latest --into-prefix {name}/log/"));
        assert_eq!(contents_under(&client, &format!("{name}/log/")).await, logged);
        assert!(matches!(client.ttl(format!("{name}/log/lease")).await, Ok(Some(Ttl::Left(_)))));
    }
}
