//! A backup holds roles and passwords, and a restore sets them or refuses.

use serde_json::{Value, json};

use super::revocation::TlsCluster;
use super::*;

const GRANTS: &str = "admin=admin shop=read vault=write:etcd:";

impl TlsCluster {
    fn home(&self) -> &Path {
        self.store.data.parent().unwrap()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run("admin", line).with_code(0).stdout
    }

    /// Returns the first password as a node sees it.
    async fn password(&self) -> quorate_proto::wire::access::Password {
        let addresses = [self.members[0].address.clone()];
        let node = connect(dialer(&self.home().join("certs"), "node"), &addresses).await;
        node.placement().passwords(0).await.unwrap().passwords.remove(0)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_sets_the_roles_and_passwords_or_refuses_before_it_writes() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("key"), "5a".repeat(32)).unwrap();
    let root = dir.path().display();
    let plain = format!("{root}/plain");
    let [by_reader, by_admin] =
        ["reader", "admin"].map(|name| format!("{root}/{name} --key-file {root}/key"));

    let source = TlsCluster::start(1).await;
    source.role(&format!("grant {GRANTS}"));
    fs::write(source.home().join("password"), "sesame").unwrap();
    source.ok("password set vault --file=password");
    source.ok(&format!("backup create {plain}"));
    source.run("shop", &format!("backup create {by_reader}")).with_code(0);
    source.ok(&format!("backup create {by_admin}"));
    let (roles, password) = (source.ok("role list"), source.password().await);
    drop(source);

    let open = Cluster::start(ClusterShape::small()).await;
    let restore = format!("backup restore {plain} latest");
    crate::run_cli(&open, &restore).assert_fails(1, &["tls.mode=require", "--data-only"]);
    assert_eq!(open.client().await.scan("", "", 9).await.unwrap(), []);
    crate::run_cli(&open, &format!("{restore} --data-only")).with_code(0);
    drop(open);

    let target = TlsCluster::start(1).await;
    let no_roles = target.ok("role list");
    for flags in ["--overwrite", "--into-prefix old/"] {
        target.ok(&format!("{restore} {flags}"));
        assert_eq!(target.ok("role list"), no_roles);
    }
    target.run("admin", &restore).assert_fails(1, &["not empty", "sets the backup's roles"]);
    target.admin.delete_range("a", "z").await.unwrap();
    target.run("shop", &restore).assert_fails(1, &["lock \"shop\" out", "--data-only"]);
    target.role("grant admin=admin other=read");
    target
        .run("admin", &restore)
        .assert_fails(1, &["other=read", "`quorate role clear --yes`", "--data-only"]);
    assert_eq!(target.admin.scan("", "", 9).await.unwrap(), []);
    target.role("clear --yes");

    for (repository, missing) in
        [(&plain, json!(["vault"])), (&by_reader, json!(["vault"])), (&by_admin, json!([]))]
    {
        let restored = target.ok(&format!("backup restore {repository} latest -o json"));
        assert_eq!(serde_json::from_str::<Value>(&restored).unwrap()["passwords_to_set"], missing);
        assert_eq!(target.ok("role list"), roles);
        assert!(target.shop.put("first", "other").await.unwrap_err().is_permission_denied());
        target.admin.delete("first").await.unwrap();
    }
    let restored = target.password().await;
    assert_eq!(restored.hash, password.hash);
    assert_ne!(restored.secret, password.secret);
}
