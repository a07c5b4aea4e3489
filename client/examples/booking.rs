//! Books a meeting room, whose bookings must not overlap. Serializable transactions, which are the
//! default, ensure that. Snapshot isolation does not: each booking writes a key of its own, and the
//! booking that it collides with does not exist yet, so there is no key to lock.

use std::ops::Range;

use futures::TryStreamExt;
use quorate_client::{Client, ClientOptions, Isolation, Transaction, TxnError, TxnResult, prefix};

/// Books `hours` unless they are taken. A booking is stored as `ROOM/START` with the value `END`.
async fn book(txn: &Transaction, room: &str, hours: Range<u8>) -> TxnResult<bool> {
    let key = |hour: u8| format!("{room}/{hour:02}");
    let previous = txn.range(key(0)..key(hours.end)).rev().limit(1).try_next().await?;
    let start = format!("{:02}", hours.start);
    let is_free = previous.is_none_or(|(_, end)| end <= start);
    if is_free {
        txn.put(key(hours.start), format!("{:02}", hours.end))?;
    }
    Ok(is_free)
}

async fn cancel_all(txn: Transaction, room: &str) -> TxnResult<()> {
    let mut bookings = txn.range(prefix(format!("{room}/"))).keys();
    while let Some(key) = bookings.try_next().await? {
        txn.delete(key)?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> TxnResult<()> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    let room = "booking/attic";
    for isolation in [Isolation::Snapshot, Isolation::Serializable] {
        let client = client.with_isolation(isolation);
        client.transaction(|txn| cancel_all(txn, room)).await?;

        // Ada and Bob both find the room free before either commits.
        let (ada, bob) = (client.begin().await?, client.begin().await?);
        book(&ada, room, 9..11).await?;
        book(&bob, room, 10..12).await?;
        ada.commit().await?;
        match bob.commit().await {
            Ok(_) => println!("{isolation:?}: the room is booked twice"),
            // `Client::transaction` would run Bob's booking again, and he would find the room taken.
            Err(TxnError::Conflict { key }) => {
                println!("{isolation:?}: bob conflicts with {}", key.escape_ascii());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
