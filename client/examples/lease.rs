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
/// The value of a released lease. A delete is unconditional, so releasing an expired lease with one
/// could remove the next holder's lease.
const FREE: Bytes = Bytes::new();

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
        let mut expected = None;
        loop {
            match kv.compare_and_swap_with_ttl(key, expected.take(), holder.clone(), TTL).await? {
                Swap::Swapped => return Ok(Self { kv, key, holder }),
                Swap::Found(Some(other)) if other != FREE => drop(changes.try_next().await?),
                Swap::Found(free) => expected = free,
            }
        }
    }

    /// Renews the lease. Returns false if it has been lost.
    async fn renew(&self) -> Result<bool> {
        self.replace(self.holder.clone()).await
    }

    /// Releases the lease. Returns false if it had already been lost.
    async fn release(self) -> Result<bool> {
        self.replace(FREE).await
    }

    async fn replace(&self, value: Bytes) -> Result<bool> {
        let held = Some(self.holder.clone());
        Ok(self.kv.compare_and_swap_with_ttl(self.key, held, value, TTL).await? == Swap::Swapped)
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
