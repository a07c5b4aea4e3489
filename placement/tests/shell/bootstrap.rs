//! Tests of a group's bootstrap, and of members that restart with an empty disk.

use std::time::Duration;

use quorate_engine::{RocksEngine, RocksOptions};

use crate::support::{
    Member, cluster_id, eventually, free_address, group, single_member_config, within,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sole_initial_member_uses_its_advertised_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = single_member_config(dir.path());
    let port = config.listen.rsplit(':').next().unwrap().to_owned();
    config.listen = format!("0.0.0.0:{port}");
    // A sole member may change its address between starts.
    for host in ["127.0.0.1", "localhost"] {
        config.advertise = format!("{host}:{port}");
        let mut member = Member::start(config.clone());
        member.address = config.advertise.clone();
        member.wait_until_ready().await;
        let known = member.members().await.unwrap().members;
        assert_eq!(known.len(), 1);
        assert!(known[0].client_urls[0].ends_with(&config.advertise), "{:?}", known[0].client_urls);
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_bootstraps_once_all_its_members_have_started() {
    let dir = tempfile::tempdir().unwrap();
    let configs = group(dir.path(), 3);
    // Two of three members are a majority, but must wait: they cannot tell a first start from the
    // loss of both their disks.
    let first = Member::start(configs[0].clone());
    let second = Member::start(configs[1].clone());
    for member in [&first, &second] {
        eventually("the member reports that it is waiting", async || {
            let page = crate::support::page(&member.status_address, "/ready").await;
            page.is_some_and(|(status, message)| {
                status == 503 && message.contains("all of its members")
            })
        })
        .await;
    }
    // A member that restarts while waiting keeps its identity.
    second.stop().await;
    let second = Member::start(configs[1].clone());
    let third = Member::start(configs[2].clone());
    for member in [&first, &second, &third] {
        member.wait_until_ready().await;
    }
    for member in [first, second, third] {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lost_its_disk_does_not_vote_again() {
    let dir = tempfile::tempdir().unwrap();
    let configs = group(dir.path(), 3);
    let mut members: Vec<Option<Member>> =
        configs.iter().map(|config| Some(Member::start(config.clone()))).collect();
    for member in members.iter().flatten() {
        member.wait_until_ready().await;
    }
    let cluster = cluster_id(&mut members[0].as_ref().unwrap().pd()).await;

    // The second member loses its disk while the other two are down, so no running member knows
    // what was acknowledged.
    for number in [2, 1, 0] {
        members[number].take().unwrap().stop().await;
    }
    eventually("the second member's engine is closed", async || {
        RocksEngine::open(&configs[1].data, &RocksOptions::default()).is_ok()
    })
    .await;
    std::fs::remove_dir_all(&configs[1].data).unwrap();
    let empty = Member::start(configs[1].clone());
    eventually("the second member waits", async || {
        let page = crate::support::page(&empty.status_address, "/ready").await;
        page.is_some_and(|(status, _)| status == 503)
    })
    .await;
    let third = Member::start(configs[2].clone());
    let error = tokio::time::timeout(Duration::from_secs(30), empty.wait_for_exit()).await.unwrap();
    let error = error.unwrap_err().to_string();
    assert!(error.contains("already bootstrapped"), "{error}");
    assert!(error.contains("quorate member replace placement/2 --with"), "{error}");

    // The members with intact disks continue as the same cluster. The refused one joins as a new
    // member, with the same data directory.
    let first = Member::start(configs[0].clone());
    for member in [&first, &third] {
        member.wait_until_ready().await;
        assert_eq!(cluster_id(&mut member.pd()).await, cluster);
    }
    let mut newcomer = configs[1].clone();
    (newcomer.members, newcomer.join) = (Vec::new(), vec![configs[0].listen.clone()]);
    (newcomer.listen, newcomer.id) = (free_address(), 1);
    let newcomer = Member::start(newcomer);
    within(Duration::from_secs(60), "the refused member has joined with a new id", async || {
        let header = newcomer.members().await.ok().and_then(|members| members.header);
        header.is_some_and(|header| header.cluster_id == cluster)
    })
    .await;
    for member in [newcomer, first, third] {
        member.stop().await;
    }
}
