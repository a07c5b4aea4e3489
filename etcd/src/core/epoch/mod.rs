//! The epoch: a period in which the data has changed only through gateways
//! (`docs/design/etcd.md#epochs`).
//!
//! Its record gives the numbering of revisions. A restore, a recovery or any other change that bypasses
//! them *breaks* the epoch, because clients' caches no longer follow from their watches.
//! The first gateway to notice closes the record, and none serves until a [`reset`] has opened a new
//! epoch, in which all earlier revisions are compacted. Only evidence breaks an epoch: a timeout
//! never does.

mod claim;
mod history;
mod reset;
mod restore;
mod spacing;
mod stamp;
mod state;
mod upgrade;

use std::time::Duration;

use prost::Message as _;
use quorate_client::{Client, Timestamp};
use tracing::{debug, info, warn};

pub use self::claim::outside_context;
pub(crate) use self::claim::{Claim, Writes, refusal};
pub use self::history::is_lost;
pub(crate) use self::history::{find_break, unavailable_ranges};
pub use self::reset::{Reset, ResetOptions, reset};
pub use self::restore::admit_restored;
pub use self::stamp::Stamper;
pub(crate) use self::state::Closure;
use self::state::{DELETED, Epoch, RESTORED};
use super::context::Context;
use super::error::{Error, Result};
use super::layout::{self, StoredKey};
use super::revision::{Revisions, Spacing};

/// Interval at which a gateway reads the record.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns true for the records that gateways write even if they have no clients.
pub fn is_bookkeeping(key: &bytes::Bytes) -> bool {
    use StoredKey::{Epoch, Member, MemberStore, Pulse, Quiet, Readiness};
    matches!(
        layout::parse(key),
        Some(Epoch | Member(_) | Readiness(_) | MemberStore(_) | Pulse | Quiet)
    )
}

/// Returns true if a change of the epoch record or its seal leaves `revisions` in force.
pub(crate) fn survives(revisions: Revisions, value: Option<&[u8]>, commit_ts: Timestamp) -> bool {
    value.is_some_and(|value| {
        Epoch::numbering_from(value, commit_ts) == Some(revisions)
            && Epoch::decode(value).is_ok_and(|epoch| epoch.closure.is_none())
    })
}

/// Returns why gateways await a [`reset`], if the record says that they do.
pub async fn reset_reason(client: &Client) -> Result<Option<String>> {
    // Without a record, this one read replaces a timestamp and several scans.
    if client.cluster_id() == 0 || client.key_versions(layout::epoch_key(), 1).await?.is_empty() {
        return Ok(None);
    }
    let epoch = claim::read(&client.begin().await?, client.cluster_id()).await?;
    Ok(match epoch.and_then(|epoch| epoch.closure) {
        Some(Closure::Broken(reason)) => Some(reason),
        Some(Closure::Importing(_)) | None => None,
    })
}

/// Founds the first epoch if necessary, and tells `context` whether to serve. Data without
/// keys or leases first gets the `wanted` revisions. Never returns.
pub async fn run(context: &Context, wanted: Spacing) {
    let must_choose = wanted == Spacing::Fine;
    let mut monitor =
        Monitor { context, must_choose, served: None, is_verified: false, published: None };
    loop {
        match monitor.poll().await {
            Ok(()) => {}
            // This says why the epoch has ended, if a newer gateway has changed the data's format.
            Err(error @ Error::NotServing(_)) if context.revisions().is_err() => {
                monitor.publish(Err(error));
            }
            Err(error) if monitor.served.is_some() => debug!(?error, "cannot read the epoch"),
            Err(Error::NoLeader) => {}
            Err(Error::Timeout(cause) | Error::Undetermined(cause)) => {
                warn!(cause, "waiting for the cluster");
            }
            Err(error) => monitor.publish(Err(Error::NotServing(error.to_string()))),
        }
        context.io().sleep(POLL_INTERVAL).await;
    }
}

struct Monitor<'a> {
    context: &'a Context,
    /// True until the gateway has tried to give the data fine revisions.
    must_choose: bool,
    /// The last epoch that this gateway has accepted.
    served: Option<Epoch>,
    /// False if some regions were unavailable when the history of that epoch was checked.
    is_verified: bool,
    published: Option<Result<Revisions>>,
}

impl Monitor<'_> {
    async fn poll(&mut self) -> Result<()> {
        let (context, cluster_id) = (self.context, self.context.identity.cluster_id);
        if self.must_choose {
            spacing::choose_fine(context).await?;
            self.must_choose = false;
        }
        let stored = claim::read(&context.client.begin().await?, cluster_id).await?;
        context.on_contact();
        let mut epoch = match (&self.served, stored) {
            (None, None) => return claim::found(context, Spacing::Default).await,
            (None, Some(stored)) => stored,
            (Some(served), Some(stored)) if context.revisions().is_ok() && stored == *served => {
                if self.is_verified {
                    return Ok(());
                }
                stored
            }
            (Some(served), _) => {
                let reason = match context.revisions() {
                    Ok(revisions) => {
                        context.invalidate(revisions, "the epoch has ended");
                        RESTORED.to_owned()
                    }
                    Err(error) => error.to_string(),
                };
                record_break(context, served, &reason).await?
            }
        };
        if let Ok(Revisions { origin, .. }) = epoch.service() {
            if !upgrade::advance(context, &epoch).await? {
                return Ok(());
            }
            let skipped = unavailable_ranges(context).await.ok_or(Error::NoLeader)?.all;
            let is_served = self.served.as_ref() == Some(&epoch);
            if is_served && !skipped.is_empty() {
                return Ok(());
            }
            if let Some(reason) = find_break(context, origin, &skipped).await? {
                epoch = record_break(context, &epoch, reason).await?;
                // A reset may have opened a newer epoch, which the next poll checks.
                if epoch.closure.is_none() {
                    return Ok(());
                }
            } else {
                context.set_imported(epoch.imported);
                (self.served, self.is_verified) = (Some(epoch.clone()), skipped.is_empty());
            }
        }
        self.publish(epoch.service());
        Ok(())
    }

    fn publish(&mut self, service: Result<Revisions>) {
        if self.published.as_ref() != Some(&service) {
            match &service {
                Ok(revisions) => info!(first_revision = revisions.base, "serving etcd's API"),
                Err(error) => warn!("{error}"),
            }
            self.context.set_revisions(service.clone());
            self.published = Some(service);
        }
    }
}

/// Closes the stored epoch, unless it is newer than the broken one, and returns it.
async fn record_break(context: &Context, broken: &Epoch, reason: &str) -> Result<Epoch> {
    let cluster_id = context.identity.cluster_id;
    let recorded = context.client.transaction(|txn| async move {
        let stored = claim::read(&txn, cluster_id).await?;
        let epoch = stored.clone().unwrap_or_else(|| Epoch::new(cluster_id).broken(DELETED));
        let epoch = epoch.after_break(broken, reason);
        if stored.as_ref() != Some(&epoch) {
            claim::write(&txn, &epoch)?;
        }
        Ok(epoch)
    });
    Ok(recorded.await?)
}
