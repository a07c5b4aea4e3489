//! Two slow serializable transactions scan ranges into which others insert without pause. The
//! cluster is healthy, so every call must commit: neither side may starve the other.

use futures::future::{join, join_all};
use quorate_client::{Isolation, Transaction, prefix};

use crate::client::environment::{SdkEnvironment, TTL_MS};
use crate::client::host::SimHandle;

/// These lie on both sides of all other keys, so any split puts them into different regions.
const TABLES: [&str; 2] = ["!/", "~/"];

pub(super) async fn run(sim: SimHandle) {
    let scanners = join_all((0..2).map(|number| scan(number, &sim)));
    join(scanners, join_all((0..3).map(|number| insert(number, &sim)))).await;
}

async fn scan(number: usize, sim: &SimHandle) {
    let sdk = SdkEnvironment::new(sim).client().with_isolation(Isolation::Serializable);
    let body = |txn: Transaction| async move {
        for table in TABLES.map(prefix) {
            txn.scan(table.start, table.end, 5).await?;
        }
        sim.sleep(2 * TTL_MS).await;
        // This also conflicts with the other scanner.
        txn.put(TABLES[number], sim.now().to_string())
    };
    while !sim.is_stopped() {
        match sdk.transaction(body).await {
            Ok(()) => sim.count("slow commits"),
            Err(error) => return sim.fail(format!("a slow transaction starved: {error}")),
        }
    }
}

/// Inserts at the start of the tables: into one, into both, or into both after taking a lock.
async fn insert(number: usize, sim: &SimHandle) {
    let sdk = SdkEnvironment::new(sim).client();
    let body = |txn: Transaction| async move {
        let keys = TABLES.map(|table| format!("{table}{}.{number}", u64::MAX - sim.now()));
        if number == 2 {
            txn.get_for_update(keys[0].clone()).await?;
            sim.sleep(50).await;
        }
        keys.into_iter().take(number + 1).try_for_each(|key| txn.put(key, "row"))
    };
    while !sim.is_stopped() {
        if let Err(error) = sdk.transaction(body).await {
            return sim.fail(format!("a writer starved: {error}"));
        }
        sim.sleep(sim.random_below(100)).await;
    }
}
