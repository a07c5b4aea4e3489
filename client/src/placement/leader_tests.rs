//! Tests of the eviction of former members' addresses.

use quorate_proto::wire::pdpb;

use super::{LeaderClient, MAX_ENDPOINTS};
use crate::placement::PlacementOptions;

#[tokio::test]
async fn former_member_addresses_are_evicted() {
    let client = LeaderClient::new(
        &["given:1".to_owned()],
        PlacementOptions::default(),
        quorate_proto::tls::Dialer::default(),
    )
    .unwrap();
    let moves = 3 * MAX_ENDPOINTS;
    for number in 0..moves {
        let member =
            pdpb::Member { client_urls: vec![format!("http://m{number}:1")], ..Default::default() };
        client.update_members(&pdpb::GetMembersResponse {
            members: vec![member],
            ..Default::default()
        });
    }
    let known = client.endpoints();
    assert!(known.contains(&format!("m{}:1", moves - 1)), "{known:?}");
    assert!(known.contains(&"given:1".to_owned()) && known.len() <= MAX_ENDPOINTS, "{known:?}");

    let many: Vec<String> = (0..=MAX_ENDPOINTS).map(|number| format!("given:{number}")).collect();
    let refused = LeaderClient::new(
        &many,
        PlacementOptions::default(),
        quorate_proto::tls::Dialer::default(),
    )
    .err()
    .unwrap()
    .to_string();
    assert!(refused.contains("list only the placement members"), "{refused}");
}
