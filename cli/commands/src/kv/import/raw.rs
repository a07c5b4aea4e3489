//! Writes a batch of raw keys, with the expiry times of the file and of `--ttl`.
//!
//! Only placement's clock decides what has expired, so the local clock may be wrong.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::bulk::BulkRecord;
use quorate_client::{Client, Result};

/// Writes `records`, and returns the number of those that were skipped because they have expired.
/// An earlier line of the file has written the keys in `repeated`.
pub(super) async fn write(
    client: &Client,
    mut records: Vec<BulkRecord>,
    repeated: &HashSet<Bytes>,
    ttl: Option<Duration>,
) -> Result<usize> {
    if records.iter().all(|record| record.expires_ms.is_none()) {
        let pairs = records.into_iter().map(|record| (record.key, record.value)).collect();
        match ttl {
            Some(ttl) => client.batch_put_with_ttl(pairs, ttl).await?,
            None => client.batch_put(pairs).await?,
        }
        return Ok(0);
    }
    // The last line wins even if it is skipped, so the value of the earlier line must go.
    let replaced =
        records.iter().filter(|it| it.expires_ms.is_some() && repeated.contains(&it.key));
    client.batch_delete(replaced.map(|record| record.key.clone()).collect()).await?;
    if let Some(ttl) = ttl {
        let now_ms = client.placement().timestamp().await?.physical_ms;
        let latest_ms = now_ms.saturating_add(ttl.as_secs().saturating_mul(1_000));
        for record in &mut records {
            record.expires_ms = Some(record.expires_ms.map_or(latest_ms, |ms| ms.min(latest_ms)));
        }
    }
    client.load_raw(records).await
}
