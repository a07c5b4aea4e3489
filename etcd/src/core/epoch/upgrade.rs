//! Moves an epoch from layout 1 to layout 2 while gateways serve
//! (`docs/design/etcd.md#attaching-keys`).
//!
//! The data of layout 1 is valid in layout 2, so only the epoch record changes. A gateway of an older
//! release that starts later reads that record, and refuses to serve.

use std::time::Duration;

use quorate_client::{ErrorCategory, Timestamp, TxnError};
use tracing::{debug, info};

use super::claim;
use crate::core::context::Context;
use crate::core::error::Result;
use crate::core::layout::{self, Layout};
use crate::core::members;

const INTERVAL: Duration = Duration::from_secs(2);
/// Consecutive checks that must succeed. After an outage, gateways need a while to show again that
/// they are live.
const CHECKS: u32 = 8;

/// Upgrades the epoch once the stores and all gateways support that. Never returns.
pub(super) async fn run(context: &Context) {
    let mut successes = 0;
    loop {
        context.io().sleep(INTERVAL).await;
        let io = context.io();
        let is_ready = context.layout() == Layout::One
            && context.revisions().is_ok()
            && io.timeout_at(io.now() + INTERVAL, is_supported(context)).await == Some(Ok(true));
        successes = if is_ready { successes + 1 } else { 0 };
        if successes >= CHECKS
            && let Err(error) = upgrade(context).await
        {
            debug!(?error, "cannot upgrade the layout");
        }
    }
}

async fn is_supported(context: &Context) -> Result<bool> {
    Ok(stores_support_layout_2(context).await? && members::all_support_layout_2(context).await?)
}

async fn upgrade(context: &Context) -> Result<()> {
    let cluster_id = context.identity.cluster_id;
    let upgraded = context.transact_with(context.client.clone(), move |txn| async move {
        let stored = claim::read(&txn, cluster_id).await?;
        let Some(epoch) = stored.filter(|it| it.closure.is_none() && it.layout() == Layout::One)
        else {
            return Ok(false);
        };
        claim::write(&txn, &epoch.upgraded(txn.start()))?;
        Ok(true)
    });
    if upgraded.await?.0 {
        info!("upgraded etcd's keys to layout 2");
    }
    Ok(())
}

/// Returns true if the cluster version allows fenced writes.
pub(super) async fn stores_support_layout_2(context: &Context) -> Result<bool> {
    // No value was committed at this timestamp, so nothing is written.
    let never = Some(Timestamp::from_u64(1));
    let probe = context.client.write_fenced_sequence(layout::seal_key(), never, never, vec![None]);
    match probe.await {
        Ok(_) => Ok(true),
        Err(TxnError::Failed(error))
            if matches!(error.category(), ErrorCategory::VersionTooLow)
                || matches!(error, quorate_client::Error::Refused { .. }) =>
        {
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}
