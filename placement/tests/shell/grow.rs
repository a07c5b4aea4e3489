//! Tests of changing the placement group's members while it serves.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_placement::PlacementConfig;
use quorate_proto::metadata::KNOWN_MEMBERS;
use quorate_proto::wire::pdpb::GetMembersRequest;
use quorate_proto::wire::pdpb::pd_client::PdClient;
use quorate_proto::wire::placement as wire;
use quorate_proto::wire::placement::admin_client::AdminClient;
use quorate_proto::wire::placement::change_member_request::Action;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::group::timestamp;
use crate::support::{
    Member, channel, cluster_id, eventually, free_address, run_once_unlocked, single_member_config,
    within,
};

/// Timeout for a membership change, allowing for a busy machine.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the configuration of a member that joins.
pub fn joining_config(dir: &Path, name: &str, seeds: &[&Member]) -> PlacementConfig {
    PlacementConfig {
        listen: free_address(),
        status_address: free_address(),
        data: dir.join(name),
        join: seeds.iter().map(|member| member.address.clone()).collect(),
        ..PlacementConfig::default()
    }
}

/// Tries each address until the leader responds.
pub async fn at_leader<T>(
    addresses: &[String],
    call: impl AsyncFn(AdminClient<Channel>) -> Result<T, Status>,
) -> Result<T, Status> {
    let mut last = Status::unavailable("no address was tried");
    for address in addresses {
        match call(AdminClient::new(channel(address))).await {
            Err(status) if status.code() == Code::Unavailable => last = status,
            result => return result,
        }
    }
    Err(last)
}

/// Returns the id and state of each member, as the leader lists them.
pub async fn members(addresses: &[String]) -> Vec<(u64, String)> {
    let listed = at_leader(addresses, async |mut admin| {
        admin.members(wire::MembersRequest { region_id: 0, placement: true }).await
    });
    let listed = listed.await.map(|response| response.into_inner().members).unwrap_or_default();
    listed.into_iter().map(|member| (member.node_id, member.state)).collect()
}

/// Returns the voters' ids once all members are active. Recently removed members are ignored.
pub async fn active_voters(addresses: &[String]) -> Vec<u64> {
    let mut members = members(addresses).await;
    members.retain(|(_, state)| state != "Removed");
    match members.iter().all(|(_, state)| state == "Active") {
        true => members.into_iter().map(|(id, _)| id).collect(),
        false => Vec::new(),
    }
}

pub async fn change(
    addresses: &[String],
    node: u64,
    action: Action,
    replacement: u64,
) -> Result<(), Status> {
    let request = wire::ChangeMemberRequest {
        region_id: 0,
        node_id: node,
        action: action.into(),
        with_node_id: replacement,
        force: false,
        preview: false,
    };
    let mut changed = Ok(());
    eventually("a leader responds", async || {
        changed = at_leader(addresses, async |mut admin| admin.change_member(request).await)
            .await
            .map(drop);
        !matches!(&changed, Err(status) if status.code() == Code::Unavailable)
    })
    .await;
    changed
}

/// Requests timestamps from the leader until stopped, and checks that they increase.
async fn request_timestamps(addresses: Vec<String>, stop: Arc<AtomicBool>) -> usize {
    let mut pds: Vec<PdClient<Channel>> =
        addresses.iter().map(|address| PdClient::new(channel(address))).collect();
    let (mut last, mut granted) = (0, 0);
    while !stop.load(Ordering::Relaxed) {
        for pd in &mut pds {
            let Some(timestamp) = timestamp(pd).await else { continue };
            assert!(timestamp > last, "{timestamp} after {last}");
            (last, granted) = (timestamp, granted + 1);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    granted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_group_grows_under_load_and_replaces_a_member_that_died() {
    let (dir, first) = Member::start_single().await;
    let id = cluster_id(&mut first.pd()).await;
    let configs: Vec<PlacementConfig> =
        ["b", "c", "d"].map(|name| joining_config(dir.path(), name, &[&first])).into();
    let stop = Arc::new(AtomicBool::new(false));
    let addresses = [first.address.clone()].into_iter();
    let addresses = addresses.chain(configs.iter().map(|config| config.listen.clone()));
    let all: Vec<String> = addresses.collect();
    let timestamp_load = tokio::spawn(request_timestamps(all.clone(), Arc::clone(&stop)));

    let second = Member::start(configs[0].clone());
    within(CHANGE_TIMEOUT, "the new learner waits for a second one", async || {
        let listed = members(&all).await;
        listed.iter().any(|(_, state)| state == "Pairing")
    })
    .await;
    let third = Member::start(configs[1].clone());
    within(CHANGE_TIMEOUT, "the group has three voters", async || {
        active_voters(&all).await.len() == 3
    })
    .await;
    let voter_ids = active_voters(&all).await;
    // Followers apply the change after the leader.
    eventually("the new member knows the cluster id", async || {
        cluster_id(&mut third.pd()).await == id
    })
    .await;
    eventually("a joined member lists the whole group", async || {
        second.members().await.unwrap().members.len() == 3
    })
    .await;

    // The second member dies and is replaced.
    let refused = change(&all, voter_ids[1], Action::Remove, 0).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("only in exchange for another one"), "{refused}");
    let dead = eventually_listed(&first, &configs[0].listen).await;
    second.stop().await;
    let fourth = Member::start(configs[2].clone());
    let mut replacement_id = 0;
    within(CHANGE_TIMEOUT, "the fourth member is ready", async || {
        let listed = members(&all).await;
        let ready = listed.iter().find(|(id, state)| {
            !voter_ids.contains(id) && (state == "Pairing" || state == "Ready")
        });
        replacement_id = ready.map_or(0, |(id, _)| *id);
        replacement_id != 0
    })
    .await;
    change(&all, dead, Action::Replace, replacement_id).await.unwrap();
    within(CHANGE_TIMEOUT, "the new member has replaced the dead one", async || {
        let voters = active_voters(&all).await;
        voters.len() == 3 && voters.contains(&replacement_id) && !voters.contains(&dead)
    })
    .await;

    stop.store(true, Ordering::Relaxed);
    let granted = timestamp_load.await.unwrap();
    assert!(granted > 50, "only {granted} timestamps were granted");
    for member in [fourth, third, first] {
        member.stop().await;
    }
}

/// Returns the id of the member at `address`.
async fn eventually_listed(member: &Member, address: &str) -> u64 {
    let mut found = 0;
    eventually("the member is listed", async || {
        let members = member.members().await.unwrap_or_default().members;
        let url = format!("http://{address}");
        let matching = members.iter().find(|member| member.client_urls.contains(&url));
        found = matching.map_or(0, |member| member.member_id);
        found != 0
    })
    .await;
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_join_reports_the_reason() {
    let (dir, first) = Member::start_single().await;
    let refused = async |config: PlacementConfig| {
        let run = run_once_unlocked(config, std::future::pending());
        tokio::time::timeout(crate::support::TIMEOUT, run).await.unwrap().unwrap_err().to_string()
    };
    // The data directory of another group's initial member.
    let other_group = single_member_config(&dir.path().join("founded"));
    let other = Member::start_ready(other_group.clone()).await;
    other.stop().await;
    let mut config = other_group;
    config.join = vec![first.address.clone()];
    let message = refused(config).await;
    assert!(message.contains("remove --join, or use an empty data directory"), "{message}");
    // A live member has that address.
    let mut config = joining_config(dir.path(), "taken", &[&first]);
    config.advertise = first.address.clone();
    let message = refused(config).await;
    assert!(message.contains("is the address of placement-1, which is alive"), "{message}");
    // Both `members` and `join` are set.
    let mut config = joining_config(dir.path(), "both", &[&first]);
    config.members = vec![format!("1={}", config.listen)];
    let message = refused(config).await;
    assert!(message.contains("remove one of them"), "{message}");
    first.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_with_the_current_members_is_held_until_they_change() {
    let (dir, first) = Member::start_single().await;
    let count_members = |known: &str| {
        let mut request = tonic::Request::new(GetMembersRequest::default());
        request.metadata_mut().insert(KNOWN_MEMBERS, known.parse().unwrap());
        let mut pd = first.pd();
        tokio::spawn(async move { pd.get_members(request).await.unwrap().get_ref().members.len() })
    };
    let held = count_members(&first.address);
    assert_eq!(count_members("former:1").await.unwrap(), 1);
    let _second = Member::start(joining_config(dir.path(), "b", &[&first]));
    assert_eq!(tokio::time::timeout(CHANGE_TIMEOUT, held).await.unwrap().unwrap(), 2);
}
