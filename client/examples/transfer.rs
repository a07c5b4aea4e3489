//! Transfers money between two accounts atomically, in a transaction.

use quorate_client::{Client, ClientOptions, Transaction, TxnError, TxnResult};

const ADA: &str = "account/ada";
const BOB: &str = "account/bob";

async fn balance(txn: &Transaction, account: &str) -> TxnResult<u64> {
    let value = txn.get(&account).await?.ok_or_else(|| TxnError::stop("no such account"))?;
    String::from_utf8_lossy(&value).parse().map_err(TxnError::stop)
}

/// Returns false if the balance is insufficient. After a conflict, the closure runs again.
async fn transfer(client: &Client, from: &str, to: &str, amount: u64) -> TxnResult<bool> {
    client
        .transaction(|txn| async move {
            let Some(left) = balance(&txn, from).await?.checked_sub(amount) else {
                return Ok(false);
            };
            txn.put(&from, left.to_string())?;
            txn.put(&to, (balance(&txn, to).await? + amount).to_string())?;
            Ok(true)
        })
        .await
}

#[tokio::main]
async fn main() -> TxnResult<()> {
    let placement = std::env::var("QUORATE_PLACEMENT").unwrap_or("127.0.0.1:2379".to_owned());
    let placement: Vec<String> = placement.split(',').map(str::to_owned).collect();
    let client = Client::connect(&placement, ClientOptions::default()).await?;
    client
        .transaction(|txn| async move {
            txn.put(ADA, "100")?;
            txn.put(BOB, "0")
        })
        .await?;

    // Run five transfers concurrently. The balance covers only three.
    let transfers = (0..5).map(|_| transfer(&client, ADA, BOB, 30));
    let done = futures::future::try_join_all(transfers).await?;
    println!("{} of 5 transfers done", done.into_iter().filter(|done| *done).count());

    let txn = client.begin().await?;
    println!("ada {}, bob {}", balance(&txn, ADA).await?, balance(&txn, BOB).await?);
    Ok(())
}
