//! Reads back the records that an import wrote and compares them with the file.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream::{FuturesOrdered, StreamExt as _};
use quorate_client::bulk::BulkRecord;
use quorate_client::{Client, Ttl};
use quorate_proto::key;
use tokio::sync::mpsc;

use super::batches::ImportEvent;
use crate::exit::{CliFailure, CliResult};
use crate::kv::kind::KvKind;
use crate::kv::progress::FileProgress;
use crate::kv::view::ReadView;

/// Number of batches read concurrently.
const CONCURRENCY: usize = 16;
/// Maximum number of differences tracked. Beyond that, verification fails immediately.
const MAX_MISMATCHES: u64 = 100_000;

/// Compares every record with the cluster, and returns the number of those that have not expired
/// and that no later line replaces. `repeats` is the number of such later lines that the import
/// found.
///
/// # Errors
/// Records are missing or differ, or cannot be read.
pub(super) async fn verify(
    client: &Client,
    kind: KvKind,
    mut events: mpsc::Receiver<ImportEvent>,
    repeats: u64,
    mut progress: FileProgress,
) -> CliResult<u64> {
    let mut mismatches = Mismatches { repeats, ..Mismatches::default() };
    let mut reads = FuturesOrdered::new();
    loop {
        let next = if reads.len() < CONCURRENCY { next_batch(&mut events).await? } else { None };
        match next {
            Some((batch, position)) => reads.push_back(read(client.clone(), kind, batch, position)),
            None => {
                let Some(done) = reads.next().await else { break };
                let ReadBack { batch, found, expiries, position } = done?;
                mismatches.compare(&batch, &found, &expiries)?;
                progress.advance(batch.len() as u64, position);
            }
        }
    }
    let records = progress.records();
    drop(progress);
    mismatches.result(records)
}

/// Returns the file's next records and the offset after them, or `None` at its end.
async fn next_batch(
    events: &mut mpsc::Receiver<ImportEvent>,
) -> CliResult<Option<(Vec<BulkRecord>, u64)>> {
    while let Some(event) = events.recv().await {
        match event {
            ImportEvent::Batch(batch, position) => return Ok(Some((batch, position))),
            // The import has already reported these.
            ImportEvent::Bad(..) | ImportEvent::Repeat(_) => {}
            ImportEvent::ReadError(error) => {
                return Err(CliFailure::error(format!(
                    "the records were imported, but not verified: the file {error}"
                )));
            }
        }
    }
    Ok(None)
}

/// A batch of the file, and what the cluster has under its keys.
struct ReadBack {
    batch: Vec<BulkRecord>,
    found: Vec<(Bytes, Option<Bytes>)>,
    expiries: Expiries,
    position: u64,
}

/// The state of the records of a batch that have an expiry time.
#[derive(Default)]
struct Expiries {
    /// Placement's time after the values were read.
    now_ms: u64,
    /// The keys that do not expire in the cluster.
    permanent: BTreeSet<Bytes>,
}

impl Expiries {
    async fn read(client: &Client, batch: &[BulkRecord]) -> CliResult<Self> {
        let expiring = Vec::from_iter(batch.iter().filter(|record| record.expires_ms.is_some()));
        if expiring.is_empty() {
            return Ok(Self::default());
        }
        let ttls =
            try_join_all(expiring.iter().map(|record| client.ttl(record.key.clone()))).await?;
        let permanent = expiring.iter().zip(ttls).filter(|(_, ttl)| *ttl == Some(Ttl::Forever));
        let permanent = permanent.map(|(record, _)| record.key.clone()).collect();
        Ok(Self { now_ms: client.placement().timestamp().await?.physical_ms, permanent })
    }
}

async fn read(
    client: Client,
    kind: KvKind,
    batch: Vec<BulkRecord>,
    position: u64,
) -> CliResult<ReadBack> {
    let keys = batch.iter().map(|record| record.key.clone()).collect();
    let found = ReadView::newest(&client, kind).await?.batch_get(keys).await?;
    let expiries = Expiries::read(&client, &batch).await?;
    Ok(ReadBack { batch, found, expiries, position })
}

/// Keys whose stored value differs from the file. Lines are compared in file order, so a later line
/// with the same key overrides an earlier mismatch.
#[derive(Default)]
struct Mismatches {
    keys: BTreeMap<Bytes, Difference>,
    /// The number of lines that are known to repeat a key. Each can explain one mismatch.
    repeats: u64,
    /// The number of lines that have expired or differed, even if a later line has overridden them.
    unequal: u64,
}

/// How a record differs.
enum Difference {
    Missing,
    OtherValue,
    Permanent,
}

impl Mismatches {
    fn compare(
        &mut self,
        batch: &[BulkRecord],
        found: &[(Bytes, Option<Bytes>)],
        expiries: &Expiries,
    ) -> CliResult {
        for (at, BulkRecord { key, value: wanted, expires_ms }) in batch.iter().enumerate() {
            let value = found.get(at).filter(|(found, _)| found == key);
            let value = value.and_then(|(_, value)| value.as_ref());
            let has_expired = expires_ms.is_some_and(|ms| ms <= expiries.now_ms);
            let difference = match value {
                None => Some(Difference::Missing),
                Some(value) if value != wanted => Some(Difference::OtherValue),
                Some(_) => expiries.permanent.contains(key).then_some(Difference::Permanent),
            };
            self.unequal += u64::from(has_expired || difference.is_some());
            match difference.filter(|_| !has_expired) {
                Some(difference) => self.keys.insert(key.clone(), difference),
                None => self.keys.remove(key),
            };
        }
        if self.keys.len() as u64 > MAX_MISMATCHES + self.repeats {
            return Err(CliFailure::error(format!(
                "more than {MAX_MISMATCHES} records differ from the file: is another client writing?"
            )));
        }
        Ok(())
    }

    fn result(&self, records: u64) -> CliResult<u64> {
        let Some((key, first)) = self.keys.first_key_value() else {
            // In a very large file, the import does not find every repeated key.
            return Ok(records.saturating_sub(self.repeats.max(self.unequal)));
        };
        let what = match first {
            Difference::Missing => "is missing",
            Difference::OtherValue => "has another value",
            Difference::Permanent => "does not expire",
        };
        let key = key::display(key);
        let count = self.keys.len();
        Err(CliFailure::error(format!(
            "{count} of {records} records differ from the file: {key} {what}; is another client \
             writing? If not, keep the data directory and report this"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &'static str, value: &'static str) -> BulkRecord {
        BulkRecord { key: key.into(), value: value.into(), expires_ms: None }
    }
    fn found(key: &'static str, value: Option<&'static str>) -> (Bytes, Option<Bytes>) {
        (Bytes::from(key), value.map(Bytes::from))
    }

    #[test]
    fn missing_and_different_records_are_reported() {
        let mut mismatches = Mismatches::default();
        let batch = [pair("a", "1"), pair("b", "2")];
        mismatches
            .compare(&batch, &[found("a", Some("1")), found("b", None)], &Expiries::default())
            .unwrap();
        let message = mismatches.result(2).unwrap_err().message;
        assert!(message.contains("1 of 2") && message.contains("b is missing"), "{message}");
        mismatches
            .compare(&[pair("0", "1")], &[found("0", Some("x"))], &Expiries::default())
            .unwrap();
        let message = mismatches.result(3).unwrap_err().message;
        assert!(message.contains("2 of 3") && message.contains("0 has another value"), "{message}");
    }

    #[test]
    fn the_last_line_of_a_key_counts() {
        let mut mismatches = Mismatches::default();
        mismatches
            .compare(&[pair("a", "old")], &[found("a", Some("new"))], &Expiries::default())
            .unwrap();
        mismatches
            .compare(&[pair("a", "new")], &[found("a", Some("new"))], &Expiries::default())
            .unwrap();
        assert_eq!(mismatches.result(2), Ok(1));
        let mut lost = Mismatches::default();
        lost.compare(&[pair("a", "old")], &[found("a", Some("old"))], &Expiries::default())
            .unwrap();
        lost.compare(&[pair("a", "new")], &[found("a", Some("old"))], &Expiries::default())
            .unwrap();
        assert!(lost.result(2).is_err());
    }

    #[test]
    fn a_record_may_have_expired_but_must_not_be_permanent() {
        let expiring = |key, ms| BulkRecord { expires_ms: Some(ms), ..pair(key, "1") };
        let expiries = Expiries { now_ms: 10, permanent: [Bytes::from("c")].into() };
        let result = |record: BulkRecord, found| {
            let mut mismatches = Mismatches::default();
            mismatches.compare(&[record], &[found], &expiries).unwrap();
            mismatches.result(1).map_err(|failure| failure.message)
        };
        assert_eq!(result(expiring("a", 10), found("a", None)), Ok(0));
        assert!(result(expiring("b", 11), found("b", None)).unwrap_err().contains("is missing"));
        assert!(
            result(expiring("c", 11), found("c", Some("1")))
                .unwrap_err()
                .contains("does not expire")
        );
    }

    #[tokio::test]
    async fn a_read_error_is_not_taken_for_the_end_of_the_file() {
        let (sender, mut events) = mpsc::channel(1);
        sender
            .try_send(ImportEvent::ReadError(std::io::Error::other("bad sector").into()))
            .unwrap();
        drop(sender);
        assert!(next_batch(&mut events).await.unwrap_err().message.contains("bad sector"));
    }
}
