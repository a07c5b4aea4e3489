//! Asks the cluster what has happened to the gateway's keys while no feed was reading them.

use std::time::Duration;

use futures::TryStreamExt as _;
use quorate_client::change_feed::{Blocked, ChangeFeed, FeedError, FeedEvent, FeedOptions};
use quorate_client::{KeyRange, Timestamp};
use quorate_proto::Tso;

use crate::core::context::Context;
use crate::core::error::Result;
use crate::core::layout;

/// A region counts as unavailable if it has not responded after this time.
const PATIENCE: Duration = Duration::from_secs(1);

/// Returns why the history after `since` is broken outside the `skipped` ranges, if it is.
///
/// Stores forget a gap behind the GC safe point, but all earlier revisions are compacted by then.
pub(crate) async fn find_break(
    context: &Context,
    since: Timestamp,
    skipped: &[KeyRange],
) -> Result<Option<&'static str>> {
    match open_retained(context, layout::all(), skipped, since).await {
        Ok(_) => Ok(None),
        Err(FeedError::HistoryGap { .. }) => {
            Ok(Some("a restore, a recovery or a range deletion has changed the data"))
        }
        Err(FeedError::Forked) => Ok(Some("the cluster's history has forked")),
        Err(error) => Err(error.into()),
    }
}

/// Returns the ranges of stored keys that would stall a feed, or `None` if all would.
pub(crate) async fn unavailable_ranges(context: &Context) -> Option<Blocked> {
    let blocked = context.client.blocked_ranges(layout::all(), PATIENCE).await.ok()?;
    (blocked.all != [layout::all()]).then_some(blocked)
}

/// Returns true if the retained history shows that an epoch may have existed.
pub(super) async fn may_have_had_epoch(context: &Context) -> Result<bool> {
    let (now, key) = (context.io().timestamp().await?, quorate_client::only(layout::epoch_key()));
    let mut feed = match open_retained(context, key, &[], Timestamp::from_u64(1)).await {
        Err(FeedError::HistoryGap { .. }) => return Ok(true),
        feed => feed?,
    };
    while feed.position() < now {
        if !matches!(feed.try_next().await?, Some(FeedEvent::Resolved(_))) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Makes all existing gaps end before this call returns. A recovery leaves that to the first feed.
pub(super) async fn close_gaps(context: &Context) -> Result<()> {
    context.client.change_feed(layout::all(), options()).await?;
    Ok(())
}

/// Returns true if placement had no leader at `at`, so that a client can have a revision of that
/// time only from a history that was lost when a copy of the cluster was put back.
pub async fn is_lost(context: &Context, at: Timestamp) -> Result<bool> {
    let Some(placement) = context.io().placement() else { return Ok(false) };
    // A rounded timestamp has no valid tag, so ask about an untagged one of the same millisecond.
    let at = Tso(Tso::of_ms(at.physical_ms).0 + quorate_proto::history::OVERFLOW_START);
    let history = placement.history(at).await?.history;
    Ok(history.is_some_and(|it| at.physical_ms() <= it.now_ms && it.excludes(at)))
}

/// Opens a feed at `after`, or at the GC safe point if that is later.
async fn open_retained(
    context: &Context,
    range: KeyRange,
    skipped: &[KeyRange],
    mut after: Timestamp,
) -> Result<ChangeFeed, FeedError> {
    loop {
        match context
            .client
            .change_feed_except(range.clone(), skipped, options().after(after))
            .await
        {
            // The start of a millisecond belongs to every history (`docs/design/damage.md#eras`).
            Err(FeedError::TooOld { safe_point }) => {
                after = Timestamp::from_u64(Tso::of_ms(safe_point.physical_ms + 1).0);
            }
            result => return result,
        }
    }
}

fn options() -> FeedOptions {
    FeedOptions::default().buffer_bytes(64 << 10)
}
