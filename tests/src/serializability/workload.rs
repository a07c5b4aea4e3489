//! Random transactions that produce write skew and phantoms unless they are serializable. The
//! simulator and the process tests both run them.

use quorate_client::{Transaction, TxnResult};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::snapshot_isolation::{Key, Step};

/// Reads, locks, scans and writes some of the sorted `keys`, and returns the steps. A transaction
/// that writes puts the value `name` at least once, so that its outcome can be inferred.
///
/// # Errors
/// A call of the transaction failed.
pub async fn run(txn: &Transaction, name: &str, keys: &[Key], seed: u64) -> TxnResult<Vec<Step>> {
    let (mut rng, mut steps) = (SmallRng::seed_from_u64(seed), Vec::new());
    for _ in 0..rng.random_range(1..=2) {
        steps.push(read(txn, keys, &mut rng).await?);
    }
    if rng.random_ratio(1, 8) {
        return Ok(steps);
    }
    for remaining in (0..rng.random_range(1..=2)).rev() {
        let key = keys[rng.random_range(0..keys.len())].clone();
        let value = (remaining == 0 || rng.random_ratio(1, 4)).then(|| name.as_bytes().to_vec());
        match &value {
            Some(value) => txn.put(key.clone(), value.clone())?,
            None => txn.delete(key.clone())?,
        }
        steps.push(Step::Write { key, since: txn.start().as_u64(), value });
    }
    if rng.random_ratio(1, 5) {
        // This read may include the transaction's own writes.
        steps.push(read(txn, keys, &mut rng).await?);
    }
    Ok(steps)
}

async fn read(txn: &Transaction, keys: &[Key], rng: &mut SmallRng) -> TxnResult<Step> {
    let first = rng.random_range(0..keys.len());
    let key = keys[first].clone();
    let value = match rng.random_range(0..10) {
        0 if rng.random() => {
            let other = keys[rng.random_range(0..keys.len())].clone();
            txn.batch_get_for_update([key.clone(), other]).await?.swap_remove(0)
        }
        0 => txn.get_for_update(key.clone()).await?,
        1..7 => txn.get(key.clone()).await?,
        _ => {
            let last = &keys[rng.random_range(first..keys.len())];
            return scan(txn, key, key_after(last), rng.random_range(1..=4)).await;
        }
    };
    Ok(Step::Read { key, at: txn.start().as_u64(), value: value.map(Vec::from) })
}

async fn scan(txn: &Transaction, start: Key, end: Key, limit: usize) -> TxnResult<Step> {
    let pairs = txn.scan(start.clone(), end.clone(), limit).await?;
    let end = pairs.get(limit - 1).map_or(end, |(last, _)| key_after(last));
    let found = pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
    Ok(Step::Scan { start, end, at: txn.start().as_u64(), found })
}

fn key_after(key: &[u8]) -> Key {
    [key, &[0]].concat()
}
