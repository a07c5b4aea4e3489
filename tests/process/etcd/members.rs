//! Stopped gateways stay in the member list until they, or their nodes, are removed.

use quorate_etcd::pb::{
    self, cluster_client::ClusterClient, maintenance_client::MaintenanceClient,
};
use quorate_test_support::{ClusterPermit, eventually, free_port, run};
use tonic::transport::Channel;

use super::channel;
use super::session::{TIMEOUT, call, start};
use crate::nodes::node;
use crate::run_cli;

/// Waits until the list has exactly these addresses.
async fn await_members(channel: &Channel, addresses: &[&str]) {
    let mut wanted = Vec::from_iter(addresses.iter().map(|address| format!("http://{address}")));
    wanted.sort();
    eventually("the members are listed", TIMEOUT, || async {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = ClusterClient::new(channel.clone()).member_list(request).await;
        let members = listed.map_err(|status| status.to_string())?.into_inner().members;
        let mut urls = Vec::from_iter(members.into_iter().flat_map(|member| member.client_ur_ls));
        urls.sort();
        if urls == wanted { Ok(()) } else { Err(format!("{urls:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_gateway_is_listed_until_a_command_removes_it() {
    let (cluster, first, session) = start().await;
    let mut gateways = [first, cluster.start_gateway(2, &[])];
    gateways.sort_by_key(|it| quorate_etcd::core::members::member_id(&it.address));
    let [mut leader, other] = gateways;
    let (both, channel) = ([leader.address.clone(), other.address.clone()], channel(&other));
    await_members(&channel, &[&both[0], &both[1]]).await;
    session.put("a", 0).await;
    leader.terminate();
    assert!(leader.wait_for_exit(TIMEOUT).success());

    await_members(&channel, &[&both[0], &both[1]]).await;
    let status =
        async || MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await;
    let before = call(status).await.unwrap();
    assert_eq!(before.leader, before.header.unwrap().member_id);
    let listed = run_cli(&cluster, "etcd member list -o plain").with_code(0).stdout;
    assert!(listed.contains(&format!("{}\tabsent", both[0])), "{listed}");
    assert!(listed.contains(&format!("{}\trunning", both[1])), "{listed}");

    run_cli(&cluster, "etcd member remove nowhere:1").assert_fails(1, &["etcd member list"]);
    run_cli(&cluster, &format!("etcd member remove http://{}", both[0])).with_code(0);
    await_members(&channel, &[&both[1]]).await;
    leader.start();
    await_members(&channel, &[&both[0], &both[1]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_takes_its_gateway_out_of_the_list() {
    let (_permit, dir) = (ClusterPermit::take(), tempfile::tempdir().unwrap());
    let gateways = [(); 4].map(|()| format!("127.0.0.1:{}", free_port()));
    let (mut nodes, mut role) = (Vec::new(), "--init".to_owned());
    for (name, gateway) in ["a", "b", "c", "d"].into_iter().zip(&gateways) {
        let mut node = node(dir.path(), name, &format!("{role} --etcd-listen={gateway}"));
        node.replace_flag("--memory-mib=640");
        node.start();
        nodes.push(node);
        role = format!("--join={}", nodes[0].address);
    }
    let (channel, all) = (super::channel_to(&gateways[0]), gateways.each_ref().map(String::as_str));
    await_members(&channel, &all).await;
    let placement = format!("--placement={}", nodes[0].address);
    run(dir.path(), &["node", "remove", &nodes[3].address, "--timeout=60", &placement])
        .with_code(0);
    await_members(&channel, &all[..3]).await;
}
