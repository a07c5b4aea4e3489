//! Tests that access control roles survive the loss of all placement members.

use quorate_test_support::ClusterPermit;

use super::*;

#[test]
fn a_placement_that_is_rebuilt_from_the_stores_has_their_roles() {
    let _permit = ClusterPermit::take();
    let dir = tempfile::tempdir().unwrap();
    let home = dir.path();
    make_certificates(home);
    quorate(home, "cert client shop").with_code(0);
    let single_store_flags = ["--initial-stores=1", "--replicas=1"].map(str::to_owned);
    let mut member = TestProcess::new(home, "placement", 1, single_store_flags.into());
    let address = member.address.clone();
    let mut store = TestProcess::new(home, "store", 1, vec![format!("--placement={address}")]);
    for node in [&mut member, &mut store] {
        use_certificates(node, &home.join("certs"));
        node.start();
    }
    let await_output = |name: &str, line: &str, wanted: &str| {
        let tls =
            format!("--tls-ca=certs/ca.crt --tls-cert=certs/{name}.crt --tls-key=certs/{name}.key");
        await_text(wanted, || {
            format!("{:?}", quorate(home, &format!("{line} --placement={address} {tls}")))
        });
    };
    await_output("admin", "kv put shop/1 kept", "code: 0");
    await_output("admin", "role grant admin=admin shop=write:shop/", "code: 0");
    member.kill();

    let line = format!(
        "recover placement --data=new --advertise={address} --stores={} --apply",
        store.address
    );
    await_output("shop", &line, "lacks the role admin");
    await_output("admin", &line, "Rebuilt");
    member.replace_flag("--data=new");
    member.start();
    await_output("shop", "kv get shop/1", "kept");
    await_output("shop", "settings set replicas=1", "lacks the role admin");
}
