//! The client side of `JoinPlacement`: joins a group, or checks that this process is still a member.

use std::error::Error as _;
use std::time::Duration;

use quorate_proto::tls::Dialer;
use quorate_proto::wire::placement::{
    JoinPlacementRequest, JoinPlacementResponse, placement_client::PlacementClient,
};

use super::refusals::refused;
use crate::core::driver::{Inquiry, MemberAnswer};

/// Timeout for one member's response.
const PATIENCE: Duration = Duration::from_secs(5);
/// Interval between rounds of attempts.
const PAUSE: Duration = Duration::from_millis(500);

/// Retries the join request until the leader responds.
///
/// # Errors
/// Returns the leader's error message if it rejects the request.
pub(crate) async fn join(
    dialer: &Dialer,
    seeds: &[String],
    request: &JoinPlacementRequest,
) -> Result<JoinPlacementResponse, String> {
    let mut said = String::new();
    loop {
        let mut inquiry = Inquiry::new(seeds.iter().cloned());
        while let Some(address) = inquiry.ask() {
            if let Some(answer) = inquiry.heard(call(dialer, &address, request).await) {
                return answer.map_err(|refusal| refusal.words);
            }
        }
        if said != inquiry.why() {
            inquiry.why().clone_into(&mut said);
            tracing::warn!(reason = said, "cannot join the placement group yet; retrying");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends the request to one member.
pub(crate) async fn call(
    dialer: &Dialer,
    address: &str,
    request: &JoinPlacementRequest,
) -> MemberAnswer<JoinPlacementResponse> {
    let call = async {
        let channel = match dialer.dial(address).await {
            Ok(channel) => channel,
            Err(why) => return MemberAnswer::Silence(why),
        };
        match PlacementClient::new(channel).join_placement(request.clone()).await {
            Ok(answer) => MemberAnswer::Yes(answer.into_inner()),
            // The connection broke.
            Err(status) if status.source().is_some() => MemberAnswer::Silence(status.to_string()),
            Err(status) => refused(&status, &request.address),
        }
    };
    let answered = tokio::time::timeout(PATIENCE, call).await;
    answered.unwrap_or_else(|_| MemberAnswer::Silence("request timed out".to_owned()))
}
