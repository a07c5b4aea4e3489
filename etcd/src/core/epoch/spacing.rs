//! Gives data without keys or leases fine revisions, if a gateway's settings ask for them
//! (`docs/design/etcd.md#revisions`).
//!
//! Other gateways may be serving the empty data. If the numbering changed under them, they would
//! acknowledge writes with revisions that the keys do not have. So the epoch is closed first, and an
//! ordinary reset opens the next one after they have all stopped. That reset also keeps a key that
//! one of them has written in the meantime.

use std::time::Duration;

use tracing::{info, warn};

use super::claim;
use super::reset::finish_refining;
use super::state::{Epoch, NOTICE_MS, REFINING};
use crate::core::context::Context;
use crate::core::error::Result;
use crate::core::revision::Spacing;

/// Gives the data fine revisions if that is possible, and otherwise says why not. A gateway calls
/// this once, before it serves. It can be repeated after an error.
pub(super) async fn choose_fine(context: &Context) -> Result<()> {
    let Some(epoch) = close_if_empty(context).await? else {
        claim::found(context, Spacing::Fine).await?;
        // Another gateway may have founded it first.
        return Box::pin(choose_fine(context)).await;
    };
    if epoch.is_refining() {
        context.io().sleep(Duration::from_millis(NOTICE_MS)).await;
        finish_refining(&context.client).await?;
        info!("etcd's data now has fine revisions");
    } else if epoch.next_spacing() == Spacing::Default {
        warn!(
            "fine_revisions has no effect, because etcd's data already has keys or leases, or is \
             being imported or restored: copy it into a new cluster with `quorate etcd import \
             --fine-revisions`"
        );
    }
    Ok(())
}

/// Closes an open epoch with default revisions and without data. Returns the record, if there is one.
async fn close_if_empty(context: &Context) -> Result<Option<Epoch>> {
    let cluster_id = context.identity.cluster_id;
    let closed = context.client.transaction(|txn| async move {
        let Some(epoch) = claim::read(&txn, cluster_id).await? else { return Ok(None) };
        let is_default = epoch.next_spacing() == Spacing::Default;
        if !is_default || epoch.closure.is_some() || claim::has_data(&txn).await? {
            return Ok(Some(epoch));
        }
        let epoch = epoch.wanting(Spacing::Fine).broken(REFINING);
        claim::write(&txn, &epoch)?;
        Ok(Some(epoch))
    });
    Ok(closed.await?)
}
