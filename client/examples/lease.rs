//! A lease: a lock that expires if its holder dies.
//!
//! A stalled holder can lose the lease without noticing. It must therefore renew well before the
//! expiry, and stop working if a renewal fails.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_client::{Client, ClientOptions, RawKv, Result, Swap, only};

/// The lease duration. It is short so that the example shows an expiry. In production, use several
/// times the longest pause that a holder may suffer.
const TTL: Duration = Duration::from_secs(2);

struct Lease<K> {
    kv: K,
    key: &'static str,
    holder: Bytes,
}

impl<K: RawKv> Lease<K> {
    /// Waits until the lease is free, and acquires it. Holder names must be unique.
    async fn acquire(kv: K, key: &'static str, holder: Bytes) -> Result<Self> {
        // Start the watch first, so that a release right after an attempt is not missed.
        let mut changes = kv.watch(only(key)).await?;
        while kv.compare_and_swap_with_ttl(key, None, holder.clone(), TTL).await? != Swap::Swapped {
            changes.try_next().await?;
        }
        Ok(Self { kv, key, holder })
    }

    /// Renews the lease. Returns false if it has been lost.
    async fn renew(&self) -> Result<bool> {
        let (held, holder) = (Some(self.holder.clone()), self.holder.clone());
        Ok(self.kv.compare_and_swap_with_ttl(self.key, held, holder, TTL).await? == Swap::Swapped)
    }

    /// Releases the lease. Returns false if it had already been lost: a plain delete would then
    /// remove the next holder's lease.
    async fn release(self) -> Result<bool> {
        Ok(self.kv.compare_and_delete(self.key, self.holder).await? == Swap::Swapped)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;

    let ada = Lease::acquire(client.clone(), "lease/report", "ada".into()).await?;
    println!("ada has the lease, and stalls");
    let bob = Lease::acquire(client, "lease/report", "bob".into()).await?;
    println!("bob has the lease");
    println!("ada renews: {}", ada.renew().await?);
    bob.release().await?;
    Ok(())
}
