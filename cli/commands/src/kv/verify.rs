//! Reads back the records that an import wrote and compares them with the file.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::stream::{FuturesOrdered, StreamExt as _};
use quorate_client::{Client, KvPair};
use quorate_proto::key;
use tokio::sync::mpsc;

use super::batches::ImportEvent;
use super::kind::KvKind;
use super::progress::FileProgress;
use super::view::ReadView;
use crate::exit::{CliFailure, CliResult};

/// Number of batches read concurrently.
const CONCURRENCY: usize = 16;
/// Maximum number of differences tracked. Beyond that, verification fails immediately.
const MAX_MISMATCHES: usize = 100_000;

/// Compares every record with the cluster and returns their number.
///
/// # Errors
/// Records are missing or differ, or cannot be read.
pub(super) async fn verify(
    client: &Client,
    kind: KvKind,
    mut events: mpsc::Receiver<ImportEvent>,
    mut progress: FileProgress,
) -> CliResult<u64> {
    let mut mismatches = Mismatches::default();
    let mut reads = FuturesOrdered::new();
    loop {
        let batch = if reads.len() < CONCURRENCY { next_batch(&mut events).await? } else { None };
        match batch {
            Some((pairs, position)) => reads.push_back(read(client.clone(), kind, pairs, position)),
            None => {
                let Some(done) = reads.next().await else { break };
                let (pairs, found, position) = done?;
                mismatches.compare(&pairs, &found)?;
                progress.advance(pairs.len() as u64, position);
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
) -> CliResult<Option<(Vec<KvPair>, u64)>> {
    while let Some(event) = events.recv().await {
        match event {
            ImportEvent::Batch(pairs, position) => return Ok(Some((pairs, position))),
            // The import has already reported these.
            ImportEvent::Bad(..) | ImportEvent::Warning(..) => {}
            ImportEvent::ReadError(error) => {
                return Err(CliFailure::error(format!(
                    "the records were imported, but rereading the file to verify them failed: {error}"
                )));
            }
        }
    }
    Ok(None)
}

type ReadBack = (Vec<KvPair>, Vec<(Bytes, Option<Bytes>)>, u64);

async fn read(
    client: Client,
    kind: KvKind,
    pairs: Vec<KvPair>,
    position: u64,
) -> CliResult<ReadBack> {
    let keys = pairs.iter().map(|(key, _)| key.clone()).collect();
    let found = ReadView::newest(&client, kind).await?.batch_get(keys).await?;
    Ok((pairs, found, position))
}

/// Keys whose stored value differs from the file. Lines are compared in file order, so a later line
/// with the same key overrides an earlier mismatch.
#[derive(Default)]
struct Mismatches {
    keys: BTreeMap<Bytes, Difference>,
}

/// How a record differs.
enum Difference {
    Missing,
    OtherValue,
}

impl Mismatches {
    fn compare(&mut self, pairs: &[KvPair], found: &[(Bytes, Option<Bytes>)]) -> CliResult {
        for (at, (key, wanted)) in pairs.iter().enumerate() {
            let value = found.get(at).filter(|(found, _)| found == key);
            match value.and_then(|(_, value)| value.as_ref()) {
                Some(value) if value == wanted => self.keys.remove(key),
                Some(_) => self.keys.insert(key.clone(), Difference::OtherValue),
                None => self.keys.insert(key.clone(), Difference::Missing),
            };
        }
        if self.keys.len() > MAX_MISMATCHES {
            return Err(CliFailure::error(format!(
                "more than {MAX_MISMATCHES} records differ from the file: is another client writing?"
            )));
        }
        Ok(())
    }

    fn result(&self, records: u64) -> CliResult<u64> {
        let Some((key, first)) = self.keys.first_key_value() else { return Ok(records) };
        let what = match first {
            Difference::Missing => "is missing",
            Difference::OtherValue => "has another value",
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

    fn pair(key: &'static str, value: &'static str) -> KvPair {
        (Bytes::from(key), Bytes::from(value))
    }
    fn found(key: &'static str, value: Option<&'static str>) -> (Bytes, Option<Bytes>) {
        (Bytes::from(key), value.map(Bytes::from))
    }

    #[test]
    fn missing_and_different_records_are_reported() {
        let mut mismatches = Mismatches::default();
        let pairs = [pair("a", "1"), pair("b", "2")];
        mismatches.compare(&pairs, &[found("a", Some("1")), found("b", None)]).unwrap();
        let message = mismatches.result(2).unwrap_err().message;
        assert!(message.contains("1 of 2") && message.contains("b is missing"), "{message}");
        mismatches.compare(&[pair("0", "1")], &[found("0", Some("x"))]).unwrap();
        let message = mismatches.result(3).unwrap_err().message;
        assert!(message.contains("2 of 3") && message.contains("0 has another value"), "{message}");
    }

    #[test]
    fn the_last_line_of_a_key_counts() {
        let mut mismatches = Mismatches::default();
        mismatches.compare(&[pair("a", "old")], &[found("a", Some("new"))]).unwrap();
        mismatches.compare(&[pair("a", "new")], &[found("a", Some("new"))]).unwrap();
        assert_eq!(mismatches.result(2), Ok(2));
        let mut lost = Mismatches::default();
        lost.compare(&[pair("a", "old")], &[found("a", Some("old"))]).unwrap();
        lost.compare(&[pair("a", "new")], &[found("a", Some("old"))]).unwrap();
        assert!(lost.result(2).is_err());
    }

    #[tokio::test]
    async fn a_read_error_is_not_taken_for_the_end_of_the_file() {
        let (sender, mut events) = mpsc::channel(1);
        sender.try_send(ImportEvent::ReadError(std::io::Error::other("bad sector"))).unwrap();
        drop(sender);
        assert!(next_batch(&mut events).await.unwrap_err().message.contains("bad sector"));
    }
}
