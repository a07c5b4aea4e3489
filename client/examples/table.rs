//! A table of people, with a secondary index by city and age. The keys are tuples in FoundationDB's
//! encoding, which keeps their order: 9 sorts before 10, and "York" is no prefix of "Yorkton".
//!
//! | Key | Value |
//! |---|---|
//! | `("people", id)` | `(name, city, age)` |
//! | `("people by city", city, age, id)` | `1`, because TiKV's Go client takes an empty value for a missing key |

use std::error::Error;

use foundationdb_tuple::{pack, unpack};
use futures::TryStreamExt;
use quorate_client::{Client, ClientOptions, Transaction};

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

const ROWS: &str = "people";
const BY_CITY: &str = "people by city";

/// Inserts or replaces a row. Two writers of one row conflict, so the index needs no locks.
async fn save(txn: &Transaction, id: u64, name: &str, city: &str, age: u32) -> Result<()> {
    let key = pack(&(ROWS, id));
    if let Some(row) = txn.get(&key).await? {
        let (_, city, age): (String, String, u32) = unpack(&row)?;
        txn.delete(pack(&(BY_CITY, city, age, id)))?;
    }
    txn.put(&key, pack(&(name, city, age)))?;
    Ok(txn.put(pack(&(BY_CITY, city, age, id)), "1")?)
}

/// Describes the `count` oldest people of a city.
async fn oldest(txn: &Transaction, city: &str, count: usize) -> Result<String> {
    let ages = pack(&(BY_CITY, city, 0))..pack(&(BY_CITY, city, u64::MAX));
    let mut entries = txn.range(ages).rev().limit(count).keys();
    let mut keys = Vec::new();
    while let Some(entry) = entries.try_next().await? {
        let (_, _, _, id): (String, String, u32, u64) = unpack(&entry)?;
        keys.push(pack(&(ROWS, id)));
    }
    let mut people = Vec::new();
    for (_, row) in txn.batch_get(&keys).await? {
        let row = row.ok_or("an index entry has no row")?;
        let (name, _, age): (String, String, u32) = unpack(&row)?;
        people.push(format!("{name} ({age})"));
    }
    Ok(format!("{city}: {}", people.join(", ")))
}

#[tokio::main]
async fn main() -> Result<()> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    let people =
        [("Ada", "York", 36), ("Bob", "York", 9), ("Cy", "Yorkton", 70), ("Di", "York", 101)];
    let loaded: Result<()> = client
        .try_transaction(|txn| async move {
            for (id, (name, city, age)) in (1..).zip(people) {
                save(&txn, id, name, city, age).await?;
            }
            Ok(())
        })
        .await;
    loaded?;
    println!("{}", oldest(&client.begin().await?, "York", 2).await?);

    // Di moves. The query sees that before it is committed.
    let query = client.try_transaction(|txn| async move {
        save(&txn, 4, "Di", "Yorkton", 101).await?;
        oldest(&txn, "York", 2).await
    });
    println!("{}", query.await?);
    println!("{}", oldest(&client.begin().await?, "Yorkton", 2).await?);
    Ok(())
}
