//! The [`RawKv`] implementation of the in-memory fake client.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_proto::KeyRange;
use quorate_proto::checksum::Checksum;

use super::{Fake, FakeState, FakeWatch};
use crate::{
    base::{
        deletion::RAW_DELETIONS,
        error::Result,
        limits::{check_key, check_pair, check_range},
        range::IntoKeyRange,
    },
    dispatch::client::KvPair,
    raw::{
        batch::{check_count, last_of_each},
        scan::{Scan, ScanRequest},
        single::{Swap, Ttl, check_swap, ttl_to_seconds},
    },
    raw_kv::RawKv,
    watch::Revision,
};

impl RawKv for Fake {
    type Watcher = FakeWatch;

    async fn get(&self, key: impl Into<Bytes> + Send) -> Result<Option<Bytes>> {
        let key = checked_key(key)?;
        self.read(|state| state.get(&key)).await
    }

    async fn put(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
    ) -> Result<()> {
        self.put_all("put", vec![(key.into(), value.into())], 0).await
    }

    async fn put_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        value: impl Into<Bytes> + Send,
        ttl: Duration,
    ) -> Result<()> {
        self.put_all("put", vec![(key.into(), value.into())], ttl_to_seconds(ttl)?).await
    }

    async fn ttl(&self, key: impl Into<Bytes> + Send) -> Result<Option<Ttl>> {
        let key = checked_key(key)?;
        self.read(|state| state.ttl(&key)).await
    }

    async fn delete(&self, key: impl Into<Bytes> + Send) -> Result<()> {
        let key = checked_key(key)?;
        self.write("delete", |state| state.delete(key)).await
    }

    async fn compare_and_swap(
        &self,
        key: impl Into<Bytes> + Send,
        expected: Option<Bytes>,
        value: impl Into<Bytes> + Send,
    ) -> Result<Swap> {
        self.swap((key.into(), value.into()), expected, 0).await
    }

    async fn compare_and_swap_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        expected: Option<Bytes>,
        value: impl Into<Bytes> + Send,
        ttl: Duration,
    ) -> Result<Swap> {
        self.swap((key.into(), value.into()), expected, ttl_to_seconds(ttl)?).await
    }

    async fn compare_and_delete(
        &self,
        key: impl Into<Bytes> + Send,
        expected: impl Into<Bytes> + Send,
    ) -> Result<Swap> {
        let (key, expected) = (key.into(), expected.into());
        check_pair(&key, &expected)?;
        self.write("compare_and_delete", |state| state.delete_if(key, &expected)).await
    }

    async fn increment(&self, key: impl Into<Bytes> + Send, by: i64) -> Result<i64> {
        let key = checked_key(key)?;
        self.write("increment", |state| state.increment(key, by, 0)).await?
    }

    async fn increment_with_ttl(
        &self,
        key: impl Into<Bytes> + Send,
        by: i64,
        ttl: Duration,
    ) -> Result<i64> {
        let key = checked_key(key)?;
        let seconds = ttl_to_seconds(ttl)?;
        self.write("increment", |state| state.increment(key, by, seconds)).await?
    }

    async fn batch_get(&self, keys: Vec<Bytes>) -> Result<Vec<(Bytes, Option<Bytes>)>> {
        check_keys(&keys)?;
        self.read(|state| keys.iter().map(|key| (key.clone(), state.get(key))).collect()).await
    }

    async fn batch_put(&self, pairs: Vec<KvPair>) -> Result<()> {
        self.put_all("batch_put", pairs, 0).await
    }

    async fn batch_put_with_ttl(&self, pairs: Vec<KvPair>, ttl: Duration) -> Result<()> {
        self.put_all("batch_put", pairs, ttl_to_seconds(ttl)?).await
    }

    async fn batch_delete(&self, keys: Vec<Bytes>) -> Result<()> {
        check_keys(&keys)?;
        let keys = last_of_each(keys, |key| key).into_iter();
        self.write("batch_delete", |state| keys.for_each(|key| state.delete(key))).await
    }

    async fn delete_range(
        &self,
        start: impl Into<Bytes> + Send,
        end: impl Into<Bytes> + Send,
    ) -> Result<()> {
        self.delete_key_range(RAW_DELETIONS.between(start.into(), end.into())?).await
    }

    async fn delete_from(&self, start: impl Into<Bytes> + Send) -> Result<()> {
        self.delete_key_range(RAW_DELETIONS.starting_at(start.into())?).await
    }

    async fn delete_before(&self, end: impl Into<Bytes> + Send) -> Result<()> {
        self.delete_key_range(RAW_DELETIONS.ending_at(end.into())?).await
    }

    async fn delete_all(&self) -> Result<()> {
        self.delete_key_range(KeyRange::default()).await
    }

    async fn checksum(&self, range: impl IntoKeyRange + Send) -> Result<Checksum> {
        let range = checked_range(range.into_key_range())?;
        let mut sum = Checksum::default();
        let add = |(key, value): KvPair| sum += Checksum::of(&key, &value);
        self.read(|state| state.range(&range).for_each(add)).await?;
        Ok(sum)
    }

    async fn watch(&self, range: impl IntoKeyRange + Send) -> Result<Self::Watcher> {
        let range = checked_range(range.into_key_range())?;
        Ok(self.watch_from(range, self.read(FakeState::change_count).await?))
    }

    fn resume_watch(&self, revision: &Revision) -> FakeWatch {
        let cursor = revision.0.cursors.first().cloned().unwrap_or_default();
        self.watch_from(KeyRange::new(cursor.start, cursor.end), cursor.revision.saturating_sub(1))
    }

    fn range(&self, range: impl IntoKeyRange) -> Scan {
        let fake = self.clone();
        Scan::new(range.into_key_range(), move |scan| {
            let fake = fake.clone();
            stream::try_unfold(scan, move |scan| fake.clone().page(scan)).boxed()
        })
    }
}

impl Fake {
    async fn delete_key_range(&self, range: KeyRange) -> Result<()> {
        let range = checked_range(range)?;
        self.write("delete_range", |state| state.delete_range(range)).await
    }

    async fn put_all(&self, operation: &'static str, pairs: Vec<KvPair>, ttl: u64) -> Result<()> {
        check_count(pairs.len())?;
        pairs.iter().try_for_each(|(key, value)| check_pair(key, value))?;
        let pairs = last_of_each(pairs, |pair| &pair.0).into_iter();
        self.write(operation, |state| pairs.for_each(|(key, value)| state.put(key, value, ttl)))
            .await
    }

    async fn swap(&self, pair: KvPair, expected: Option<Bytes>, ttl: u64) -> Result<Swap> {
        check_swap(&pair.0, expected.as_ref(), &pair.1)?;
        self.write("compare_and_swap", |state| state.swap(pair, expected, ttl)).await
    }

    /// Returns one pair and the remaining scan. Pages of one pair keep tests from treating a scan
    /// as a snapshot.
    async fn page(self, mut scan: ScanRequest) -> Result<Option<(Vec<KvPair>, ScanRequest)>> {
        let range = checked_range(KeyRange::new(scan.start.clone(), scan.end.clone()))?;
        let Some(left) = scan.limit.checked_sub(1) else { return Ok(None) };
        let first = |state: &FakeState| match scan.reverse {
            false => state.range(&range).next(),
            true => state.range(&range).next_back(),
        };
        let Some(pair) = self.read(first).await? else { return Ok(None) };
        scan.limit = left;
        scan.skip_past(&pair.0);
        Ok(Some((vec![pair], scan)))
    }
}

fn checked_key(key: impl Into<Bytes>) -> Result<Bytes> {
    let key = key.into();
    check_key(&key).map(|()| key)
}

fn check_keys(keys: &[Bytes]) -> Result<()> {
    check_count(keys.len())?;
    keys.iter().try_for_each(|key| check_key(key))
}

fn checked_range(range: KeyRange) -> Result<KeyRange> {
    check_range(&range.start, &range.end).map(|()| range)
}
