//! Tests an address change of a placement member that joined a group and is now its only member.
//! Address changes within a larger group are covered by the process tests, where connections close
//! when a process exits.

use quorate_placement::PlacementConfig;
use quorate_proto::wire::placement::change_member_request::Action;

use crate::grow::{CHANGE_TIMEOUT, active_voters, change, joining_config, members};
use crate::support::{Member, cluster_id, free_address, within};

/// Returns the addresses of all members, as `member` knows them.
async fn addresses_known_to(member: &Member) -> Vec<String> {
    let members = member.members().await.unwrap_or_default().members;
    let urls = members.into_iter().flat_map(|member| member.client_urls);
    urls.map(|url| url.trim_start_matches("http://").to_owned()).collect()
}

fn at_new_address(config: &PlacementConfig) -> PlacementConfig {
    PlacementConfig { listen: free_address(), status_address: free_address(), ..config.clone() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_lone_member_is_replaced_and_its_replacement_changes_address() {
    let (dir, first) = Member::start_single().await;
    let id = cluster_id(&mut first.pd()).await;
    let config = joining_config(dir.path(), "b", &[&first]);
    let all = [first.address.clone(), config.listen.clone()];
    let second = Member::start(config.clone());
    let mut replacement_id = 0;
    within(CHANGE_TIMEOUT, "the second member is ready", async || {
        let listed = members(&all).await;
        let ready = listed.iter().find(|(_, state)| state == "Pairing" || state == "Ready");
        replacement_id = ready.map_or(0, |(id, _)| *id);
        replacement_id != 0
    })
    .await;
    change(&all, 1, Action::Replace, replacement_id).await.unwrap();
    within(CHANGE_TIMEOUT, "the replacement is the only member", async || {
        active_voters(&all[1..]).await == [replacement_id]
    })
    .await;
    let exit_error = first.wait_for_exit().await.unwrap_err().to_string();
    assert!(exit_error.contains("was removed from its placement group"), "{exit_error}");
    assert_eq!(cluster_id(&mut second.pd()).await, id);
    second.stop().await;

    // A sole member records its new address without confirmation from other members.
    let config = at_new_address(&config);
    let to = config.listen.clone();
    let moved = Member::start(config);
    within(CHANGE_TIMEOUT, "the replacement leads at its new address", async || {
        addresses_known_to(&moved).await == [to.clone()]
            && active_voters(std::slice::from_ref(&to)).await == [replacement_id]
    })
    .await;
    assert_eq!(cluster_id(&mut moved.pd()).await, id);
    moved.stop().await;
}
