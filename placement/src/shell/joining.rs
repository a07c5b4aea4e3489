//! The client side of `JoinPlacement`: joins a group, or checks that this process is still a
//! member.

use std::error::Error as _;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::identity::Recipient;
use quorate_proto::tls::Dialer;
use quorate_proto::wire::placement::placement_client::PlacementClient;
use quorate_proto::wire::placement::{JoinPlacementRequest, JoinPlacementResponse};

use super::grpc_errors::from_status;
use crate::core::driver::{LeaderSearch, MemberResponse};

/// Timeout for one member's response.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between rounds of attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Retries the join request until the leader responds.
///
/// # Errors
/// Returns the leader's error message if it rejects the request.
pub(crate) async fn join(
    dialer: &Dialer,
    seeds: &[String],
    request: &JoinPlacementRequest,
) -> Result<JoinPlacementResponse, String> {
    let mut logged_reason = String::new();
    loop {
        let mut search = LeaderSearch::new(seeds.iter().cloned());
        while let Some(address) = search.next_address() {
            if let Some(response) = search.on_response(call_name(dialer, &address, request).await) {
                return response.map_err(|refusal| refusal.message);
            }
        }
        if logged_reason != search.last_error() {
            search.last_error().clone_into(&mut logged_reason);
            tracing::warn!(reason = logged_reason, "cannot join the placement group yet; retrying");
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Sends the request to `name`, and to each of its addresses if that leads to no leader. One name
/// may stand for all members, including this one.
async fn call_name(
    dialer: &Dialer,
    name: &str,
    request: &JoinPlacementRequest,
) -> MemberResponse<JoinPlacementResponse> {
    let leads_on = |response: &MemberResponse<JoinPlacementResponse>| match response {
        MemberResponse::Accepted(_) => true,
        MemberResponse::Refused(refusal) => refusal.is_final() || refusal.leader.is_some(),
        MemberResponse::NoResponse(_) => false,
    };
    let first = call(dialer, name, request).await;
    if leads_on(&first) {
        return first;
    }
    let resolved = dialer.resolve(name).await.ok();
    let Some((sockets, dialer)) = resolved.filter(|(sockets, _)| sockets.len() > 1) else {
        return first;
    };
    let addresses = Vec::from_iter(sockets.iter().map(ToString::to_string));
    let responses = join_all(addresses.iter().map(|address| call(&dialer, address, request))).await;
    responses.into_iter().find(leads_on).unwrap_or(first)
}

/// Sends the request to one member.
pub(crate) async fn call(
    dialer: &Dialer,
    address: &str,
    request: &JoinPlacementRequest,
) -> MemberResponse<JoinPlacementResponse> {
    let call = async {
        let channel = match dialer.dial(address).await {
            Ok(channel) => channel,
            Err(why) => return MemberResponse::NoResponse(why),
        };
        let message = Recipient::any_member(request.cluster_id).request(request.clone());
        match PlacementClient::new(channel).join_placement(message).await {
            Ok(response) => MemberResponse::Accepted(response.into_inner()),
            // The connection broke.
            Err(status) if status.source().is_some() => {
                MemberResponse::NoResponse(status.to_string())
            }
            Err(status) => from_status(&status),
        }
    };
    let result = tokio::time::timeout(RPC_TIMEOUT, call).await;
    result.unwrap_or_else(|_| MemberResponse::NoResponse("request timed out".to_owned()))
}
