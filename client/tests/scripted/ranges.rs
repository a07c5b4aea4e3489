//! Tests of `range` and `batch_get` in transactions and snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::Excluded;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use quorate_client::{
    Client, ClientOptions, Error, Isolation, KeyRange, KvPair, Transaction, TxnError, prefix,
};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};

use crate::{
    cluster::MockCluster,
    transactions::{abandon, wait_until_unlocked, write},
};

/// Keys in three regions, some of them adjacent.
const KEYS: [&str; 12] = ["a", "a\0", "a\0\0", "b", "f", "g", "g\0", "h", "o", "p", "q", "z"];

fn start(options: ClientOptions) -> (MockCluster, Client) {
    let cluster = MockCluster::without_servers(&["g", "p"]);
    let client = cluster.virtual_client(options);
    (cluster, client)
}

/// A transaction, and what it must see and conflict with.
struct Model {
    random: SmallRng,
    txn: Transaction,
    view: BTreeMap<Bytes, Bytes>,
    written: BTreeSet<Bytes>,
    /// The keys whose existence was read, and those whose value was.
    seen_keys: BTreeSet<Bytes>,
    seen_values: BTreeSet<Bytes>,
}

impl Model {
    fn key(&mut self) -> Bytes {
        Bytes::from(*KEYS.choose(&mut self.random).unwrap())
    }

    fn range(&mut self) -> KeyRange {
        let mut bounds = [self.key(), self.key()];
        bounds.sort();
        let [start, end] =
            bounds.map(|key| if self.random.random_bool(0.3) { Bytes::new() } else { key });
        KeyRange { start, end }
    }

    fn limit(&mut self) -> usize {
        *[0, 1, 2, 5, usize::MAX, usize::MAX].choose(&mut self.random).unwrap()
    }

    fn write(&mut self) {
        let key = self.key();
        if self.random.random() {
            let value = Bytes::from(self.random.random::<u32>().to_string());
            self.txn.put(&key, &value).unwrap();
            self.view.insert(key.clone(), value);
        } else {
            self.txn.delete(&key).unwrap();
            self.view.remove(&key);
        }
        self.written.insert(key);
    }

    async fn batch_get(&mut self) -> Vec<Bytes> {
        let keys: Vec<_> = (0..self.random.random_range(0..4)).map(|_| self.key()).collect();
        let expected = keys.iter().map(|key| (key.clone(), self.view.get(key).cloned()));
        assert_eq!(self.txn.batch_get(&keys).await.unwrap(), Vec::from_iter(expected));
        self.seen_keys.extend(keys.clone());
        self.seen_values.extend(keys.clone());
        keys
    }

    /// Reads part of a range, and writes or turns around between its items.
    async fn scan(&mut self) {
        let (range, mut limit) = (self.range(), self.limit());
        let mut ahead: Vec<_> =
            KEYS.map(Bytes::from).into_iter().rev().filter(|key| range.contains(key)).collect();
        let mut scan = self.txn.range(range).limit(limit);
        for turn in 0..self.limit().min(KEYS.len() + 1) {
            if self.random.random_bool(if turn == 0 { 0.5 } else { 0.1 }) {
                scan = scan.rev();
                ahead.reverse();
            }
            if self.random.random_bool(0.2) {
                let mut keys = scan.keys();
                for _ in 0..self.limit().min(KEYS.len() + 1) {
                    let expected = self.next(&mut ahead, &mut limit).map(|(key, _)| key);
                    assert_eq!(keys.try_next().await.unwrap(), expected);
                }
                return;
            }
            let expected = self.next(&mut ahead, &mut limit);
            self.seen_values.extend(expected.iter().map(|(key, _)| key.clone()));
            assert_eq!(scan.try_next().await.unwrap(), expected);
            if self.random.random_bool(0.1) {
                self.write();
            }
        }
    }

    /// Deletes the first or the last keys of a range, each after a scan of its own.
    async fn pop(&mut self) {
        let (range, reverse) = (self.range(), self.random.random());
        for _ in 0..self.random.random_range(1..5) {
            let mut ahead: Vec<_> =
                KEYS.map(Bytes::from).into_iter().rev().filter(|key| range.contains(key)).collect();
            let mut scan = self.txn.range(range.clone()).limit(1);
            if reverse {
                scan = scan.rev();
                ahead.reverse();
            }
            let expected = self.next(&mut ahead, &mut 1);
            assert_eq!(scan.try_next().await.unwrap(), expected);
            let Some((key, _)) = expected else { return };
            self.txn.delete(&key).unwrap();
            self.view.remove(&key);
            self.written.insert(key);
        }
    }

    /// Passes the keys at the end of `ahead` until one has a value.
    fn next(&mut self, ahead: &mut Vec<Bytes>, limit: &mut usize) -> Option<KvPair> {
        *limit = limit.checked_sub(1)?;
        loop {
            let key = ahead.pop()?;
            self.seen_keys.insert(key.clone());
            if let Some(value) = self.view.get(&key) {
                return Some((key, value.clone()));
            }
        }
    }
}

/// Runs one transaction beside a rival that changes one key. Returns true if it conflicts.
async fn run_model(seed: u64, isolation: Isolation) -> bool {
    let mut random = SmallRng::seed_from_u64(seed);
    let scan_page = *[1, 2, 3, 1_024].choose(&mut random).unwrap();
    let (cluster, client) = start(ClientOptions { scan_page, ..ClientOptions::default() });
    // The mock stores do not validate point reads in a one-phase commit.
    cluster.state().mvcc.falls_back = true;
    let keys: Vec<_> = KEYS.into_iter().filter(|_| random.random_bool(0.6)).collect();
    write(&client, &keys, "old").await;
    let stored = BTreeMap::from_iter(keys.iter().map(|key| ((*key).into(), Bytes::from("old"))));
    let txn = client.with_isolation(isolation).begin().await.unwrap();
    let (written, seen_keys, seen_values) = Default::default();
    let mut model = Model { random, txn, view: stored.clone(), written, seen_keys, seen_values };

    let (changed, new) = (model.key(), model.random.random_bool(0.7).then(|| Bytes::from("new")));
    client.write_blind(&[(changed.clone(), new.clone())]).await.unwrap();

    let snapshot = client.snapshot(model.txn.start());
    for _ in 0..model.random.random_range(1..10) {
        match model.random.random_range(0..6) {
            0 | 1 => model.write(),
            2 | 3 => model.scan().await,
            4 => model.pop().await,
            _ => {
                let keys = model.batch_get().await;
                let expected = keys.iter().map(|key| (key.clone(), stored.get(key).cloned()));
                assert_eq!(snapshot.batch_get(&keys).await.unwrap(), Vec::from_iter(expected));
            }
        }
    }
    let (range, limit) = (model.range(), model.limit());
    let expected = stored.clone().into_iter().rev().filter(|(key, _)| range.contains(key));
    let found: Vec<_> =
        snapshot.range(range.clone()).rev().limit(limit).try_collect().await.unwrap();
    assert_eq!(found, Vec::from_iter(expected.take(limit)));

    let is_stale = match (stored.contains_key(&changed), new.is_some()) {
        (true, true) => model.seen_values.contains(&changed),
        (true, false) | (false, true) => model.seen_keys.contains(&changed),
        (false, false) => false,
    };
    let must_conflict =
        model.written.contains(&changed) || (isolation == Isolation::Serializable && is_stale);
    model.txn.put("zz", "").unwrap();
    match model.txn.commit().await {
        Ok(_) => assert!(!must_conflict, "a change of {changed:?} was missed"),
        Err(TxnError::Conflict { key }) => assert!(must_conflict && key == changed, "{key:?}"),
        Err(error) => panic!("{error}"),
    }
    wait_until_unlocked(&cluster).await;
    must_conflict
}

#[tokio::test(start_paused = true)]
async fn reads_and_conflicts_match_a_model() {
    let mut conflicts = [0, 0];
    for seed in 0..400 {
        for (at, isolation) in
            [Isolation::Snapshot, Isolation::Serializable].into_iter().enumerate()
        {
            let result = tokio::spawn(run_model(seed, isolation)).await;
            conflicts[at] +=
                u32::from(result.unwrap_or_else(|_| panic!("seed {seed}, {isolation:?}")));
        }
    }
    assert!(conflicts[0] > 20 && conflicts[1] > conflicts[0] + 20, "{conflicts:?}");
}

#[tokio::test(start_paused = true)]
async fn a_reverse_range_ends_at_the_empty_key() {
    for limit in [3, 4, 5, usize::MAX] {
        let (cluster, client) = start(ClientOptions::default());
        // TiKV's clients can write this key.
        cluster.state().mvcc.add_version("", 1);
        write(&client, &["b"], "old").await;
        let txn = client.with_isolation(Isolation::Serializable).begin().await.unwrap();
        txn.put("c", "own").unwrap();
        txn.put("z", "own").unwrap();
        let found: Vec<_> = txn.range(.."m").rev().limit(limit).try_collect().await.unwrap();
        assert_eq!(Vec::from_iter(found.into_iter().map(|(key, _)| key)), ["c", "b", ""]);
        write(&client, &["b"], "new").await;
        assert!(matches!(txn.commit().await, Err(TxnError::Conflict { key }) if key == "b"));
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_between_a_key_and_itself_is_empty() {
    let (_cluster, client) = start(ClientOptions::default());
    write(&client, &KEYS, "value").await;
    let mut scan = client.begin().await.unwrap().range((Excluded("a"), Excluded("a")));
    assert_eq!(scan.try_next().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn stores_send_only_what_a_range_asks_for() {
    let (cluster, client) = start(ClientOptions::default());
    write(&client, &KEYS, "value").await;
    wait_until_unlocked(&cluster).await;
    let txn = client.begin().await.unwrap();
    let last: Vec<_> = txn.range(..).rev().limit(2).keys().try_collect().await.unwrap();
    assert_eq!(last, ["z", "q"]);
    assert_eq!(cluster.state().mvcc.scanned_bytes, 2);
}

#[tokio::test(start_paused = true)]
async fn many_keys_take_few_requests() {
    let (cluster, client) = start(ClientOptions::default());
    let keys: Vec<_> = (0..200).map(|number| format!("h{number:03}")).collect();
    let txn = client.begin().await.unwrap();
    keys.iter().for_each(|key| txn.put(key, "").unwrap());
    txn.commit().await.unwrap();

    let (txn, before) = (client.begin().await.unwrap(), cluster.state().requests);
    assert!(txn.batch_get(&keys).await.unwrap().iter().all(|(_, value)| value.is_some()));
    assert_eq!(cluster.state().requests - before, 1);
    keys[..199].iter().for_each(|key| txn.delete(key).unwrap());
    let first = txn.range(prefix("h")).limit(1).keys().try_next().await.unwrap();
    assert_eq!(first.unwrap(), "h199");
    assert_eq!(cluster.state().requests - before, 1 + 8, "pages double past deleted keys");
}

#[tokio::test(start_paused = true)]
async fn taking_the_first_rows_does_not_fetch_the_deleted_ones_again() {
    for (reverse, batch) in [(false, 1), (true, 1), (false, 5), (true, 5)] {
        let (cluster, client) = start(ClientOptions::default());
        let txn = client.begin().await.unwrap();
        (0..400).for_each(|row| txn.put(format!("h{row:03}"), vec![0; 996]).unwrap());
        txn.commit().await.unwrap();
        let txn = client.with_isolation(Isolation::Serializable).begin().await.unwrap();
        for _ in 0..200 / batch {
            let scan = txn.range(..).limit(batch);
            let scan = if reverse { scan.rev() } else { scan };
            let rows: Vec<_> = scan.try_collect().await.unwrap();
            assert_eq!(rows.len(), batch);
            rows.iter().for_each(|(key, _)| txn.delete(key).unwrap());
        }
        // The commit repeats the reads.
        txn.commit().await.unwrap();
        let rows = cluster.state().mvcc.scanned_bytes / 1_000;
        assert!(rows <= if batch == 1 { 410 } else { 1_000 }, "{reverse}, {batch}: {rows}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_resolves_locks_and_follows_a_split() {
    let (cluster, client) = start(ClientOptions::default());
    write(&client, &["a", "h", "j", "q"], "1").await;
    wait_until_unlocked(&cluster).await;
    abandon(&cluster, &["a", "h"], &["a", "h"], true);
    cluster.state().clock_ms += 3_001;
    cluster.state().split("i");
    let found = client.begin().await.unwrap().batch_get(["q", "h", "j", "x", "a"]).await.unwrap();
    let values: Vec<_> = found.into_iter().map(|(_, value)| value.unwrap_or("-".into())).collect();
    assert_eq!(values, ["1", "left", "1", "-", "left"]);
}

#[tokio::test(start_paused = true)]
async fn a_range_ends_after_an_error() {
    let (_cluster, client) = start(ClientOptions::default());
    write(&client, &["a", "b"], "1").await;
    let txn = client.begin().await.unwrap();
    let items: Vec<_> = txn.range("b".."a").collect().await;
    assert!(matches!(items[..], [Err(TxnError::Failed(Error::InvalidArgument(_)))]), "{items:?}");
    assert!(matches!(txn.batch_get([""]).await, Err(TxnError::Failed(Error::InvalidArgument(_)))));
    let mut scan = txn.range(..);
    scan.try_next().await.unwrap();
    txn.commit().await.unwrap();
    assert!(matches!(scan.collect::<Vec<_>>().await[..], [Err(TxnError::Ended)]));
}
