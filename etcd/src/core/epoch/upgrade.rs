//! Moves an epoch that release 0.1.4 founded from layout 1 to layout 2, before a gateway serves it
//! (`docs/design/etcd.md#data-of-layout-1`).
//!
//! In layout 1, every commit has a revision, every lease has a renewal record, and the index of
//! leases is exact. Such data is valid in layout 2, so only the epoch record changes. That record
//! holds all the progress, so any gateway continues after a crash, and several can do so at once.

use tracing::info;

use super::claim;
use super::state::Epoch;
use crate::core::context::Context;
use crate::core::error::Result;

/// Takes the next step of an open epoch's upgrade. Returns true if the epoch may be served.
pub(super) async fn advance(context: &Context, epoch: &Epoch) -> Result<bool> {
    if epoch.has_layout_1() {
        write_upgraded(context).await?;
        return Ok(false);
    }
    let Some(steady_from) = epoch.steady_from() else { return Ok(true) };
    let io = context.io();
    if io.timestamp().await? < steady_from {
        return Ok(false);
    }
    // In layout 1 the current revision advanced with time, so clients have seen those up to here.
    if io.last_block() < steady_from {
        io.allocate_block().await?;
    }
    Ok(true)
}

async fn write_upgraded(context: &Context) -> Result<()> {
    let cluster_id = context.identity.cluster_id;
    // A quota must not refuse this write, because no client can delete keys until it is done.
    let client = context.client.ignoring_quotas();
    let upgraded = context.transact_with(client, move |txn| async move {
        let stored = claim::read(&txn, cluster_id).await?;
        let Some(epoch) = stored.filter(|it| it.closure.is_none() && it.has_layout_1()) else {
            return Ok(false);
        };
        claim::write(&txn, &epoch.upgraded(txn.start()))?;
        Ok(true)
    });
    if upgraded.await?.0 {
        info!("upgraded etcd's keys to layout 2; serving once other gateways have noticed");
    }
    Ok(())
}
