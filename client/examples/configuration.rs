//! Keeps a local copy of all keys under a prefix up to date with a watch.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::TryStreamExt;
use quorate_client::{Client, ClientOptions, Result, WatchEvent, prefix};

async fn load(client: &Client) -> Result<BTreeMap<Bytes, Bytes>> {
    client.range(prefix("config/")).try_collect().await
}

#[tokio::main]
async fn main() -> Result<()> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    client.put("config/level", "info").await?;

    // Watch, then read: a change between the two is seen twice, but none is missed.
    let mut changes = client.watch(prefix("config/")).await?;
    let mut config = load(&client).await?;
    println!("{config:?}");

    // Simulate changes by an operator.
    client.put("config/level", "debug").await?;
    client.delete("config/level").await?;

    while let Some(change) = changes.try_next().await? {
        match change {
            WatchEvent::Put { key, value } => drop(config.insert(key, value)),
            WatchEvent::Delete { key } | WatchEvent::Expire { key } => drop(config.remove(&key)),
            WatchEvent::DeleteRange { range } => config.retain(|key, _| !range.contains(key)),
            WatchEvent::Missed { .. } => config = load(&client).await?,
        }
        println!("{config:?}");
        // A real service would keep watching.
        if !config.contains_key("config/level".as_bytes()) {
            break;
        }
    }
    Ok(())
}
