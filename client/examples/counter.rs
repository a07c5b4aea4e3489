//! Concurrent atomic counters, and an increment that is applied once however often it is requested.

use futures::future::try_join_all;
use quorate_client::{Client, ClientOptions, Result};

#[tokio::main]
async fn main() -> Result<()> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;

    try_join_all((0..100).map(|_| client.increment("counter/visits", 1))).await?;
    println!("visits: {}", client.increment("counter/visits", 0).await?);

    // A queue delivers a message twice. Its id is the idempotency key, so the second delivery
    // changes nothing, even in another process.
    for (order, items) in [("order-17", 3), ("order-17", 3), ("order-18", 2)] {
        let sold = client.operation(order).increment("counter/sold", items).await?;
        println!("sold with {order}: {sold}");
    }
    Ok(())
}
