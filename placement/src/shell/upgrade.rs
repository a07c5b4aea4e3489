//! Queries the versions that the other members support, before `cluster_version` is raised.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::wire::placement::ChangeSettingsRequest;
use tonic::Status;

use super::bootstrap;
use super::context::ServiceContext;
use crate::core::driver::requests::upgrade::CheckUpgrade;
use crate::core::replicated::settings::CLUSTER_VERSION_NAME;

/// Timeout for another member's response.
const RPC_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the running binaries support the `cluster_version` that the request sets, if any.
///
/// # Errors
/// Fails if a process blocks the upgrade (the message names it), or this member is not the leader.
pub(super) async fn check(
    context: &ServiceContext,
    request: &ChangeSettingsRequest,
) -> Result<(), Status> {
    let versions = request.settings.iter().filter(|setting| setting.name == CLUSTER_VERSION_NAME);
    let versions = versions.filter_map(|setting| setting.value.trim().parse().ok());
    let Some(version) = versions.max() else { return Ok(()) };
    let me = context.local.me.id;
    let members: Vec<_> = context.local.members(&context.state.read()).cloned().collect();
    let dialer = &context.security.dialer();
    let queries = members.into_iter().filter(|member| member.id != me).map(|member| async move {
        let response = tokio::time::timeout(RPC_TIMEOUT, bootstrap::call(dialer, &member, me))
            .await
            .ok()?
            .ok()?;
        (response.fingerprint == context.local.fingerprint)
            .then_some((member.id, response.known_version))
    });
    let members = join_all(queries).await.into_iter().flatten().collect();
    context.execute(CheckUpgrade { version, members }).await
}
