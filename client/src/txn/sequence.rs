//! Sequences: successive values of one key that commit together, each at its own timestamp
//! (`docs/design/transactions.md#aligned-commits`).

use bytes::Bytes;
use quorate_proto::Tso;
use quorate_proto::alignment::{MAX_SEQUENCE_BYTES, MAX_SEQUENCE_VALUES};
use quorate_proto::wire::kvrpcpb::atomic_write::Update;
use quorate_proto::wire::kvrpcpb::{SequenceValue, ValueSequence};

use super::{AtomicOutcome, AtomicWrite, TxnResult, Versioned};
use crate::{
    base::{bytes::IntoBytes, error::Error, limits::check_pair},
    dispatch::client::Client,
    placement::Timestamp,
};

/// The result of [`Client::write_sequence`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "the key may have had another version"]
pub enum SequenceOutcome {
    /// The values are committed, at these increasing timestamps.
    Committed(Vec<Timestamp>),
    /// The key was not in the expected state, and nothing was written.
    Mismatch {
        /// The key's value, or `None` if it was absent.
        found: Option<Versioned>,
        /// A timestamp from the start of the call. The key had a found value at the later of this
        /// and its commit timestamp.
        start: Timestamp,
    },
}

impl Client {
    /// Commits `values` as successive versions of `key`, where `None` deletes it. The key's current
    /// value must have been committed at `expected`, or be absent if that is `None`.
    ///
    /// Like an [atomic write](Self::write_atomic), this takes one Raft round trip and is applied
    /// entirely and once, or not at all. A caller can thus batch updates of a hot key that each
    /// depend on the previous value.
    ///
    /// # Errors
    /// As [`Self::write_atomic`]. [`Error::InvalidArgument`] unless
    /// there are 1 to [`MAX_SEQUENCE_VALUES`] values, or if several exceed 4 MiB together.
    pub async fn write_sequence<K>(
        &self,
        key: impl IntoBytes<K>,
        expected: Option<Timestamp>,
        values: Vec<Option<Bytes>>,
    ) -> TxnResult<SequenceOutcome> {
        self.write_fenced_sequence(key.into_owned_bytes(), expected, None, values).await
    }

    /// Like [`Self::write_sequence`]. With `since`, it is also a mismatch if a transaction that
    /// wrote, deleted or locked the key has committed after that. This is not a stable API.
    #[doc(hidden)]
    pub async fn write_fenced_sequence(
        &self,
        key: Bytes,
        expected: Option<Timestamp>,
        since: Option<Timestamp>,
        values: Vec<Option<Bytes>>,
    ) -> TxnResult<SequenceOutcome> {
        check(&key, &values)?;
        let count = values.len() as u32;
        let values = values.into_iter().map(|value| SequenceValue { value }).collect();
        let write = AtomicWrite::new(key, Update::Sequence(ValueSequence { values }));
        let write = match (expected, since) {
            (_, Some(since)) => write.with_fence(expected, since),
            (Some(at), None) => write.if_committed_at(at),
            (None, None) => write.if_absent(),
        };
        let timestamps = self.allocate_atomic(count).await?;
        Ok(match self.run_atomic(timestamps, write).await? {
            AtomicOutcome::Committed { at, .. } => {
                let all = (0..count).map(|index| self.inner.alignment.nth(Tso(at.as_u64()), index));
                SequenceOutcome::Committed(all.map(|at| Timestamp::from_u64(at.0)).collect())
            }
            AtomicOutcome::Mismatch { found } => SequenceOutcome::Mismatch {
                found: found.map(|(value, commit_ts)| Versioned { value, commit_ts }),
                start: Timestamp::from_u64(timestamps.start.0),
            },
        })
    }
}

fn check(key: &[u8], values: &[Option<Bytes>]) -> Result<(), Error> {
    let bytes: usize = values.iter().flatten().map(Bytes::len).sum();
    let count = values.len();
    if !(1..=MAX_SEQUENCE_VALUES).contains(&count) || (count > 1 && bytes > MAX_SEQUENCE_BYTES) {
        return Err(Error::InvalidArgument(format!(
            "a sequence has 1 to {MAX_SEQUENCE_VALUES} values of at most {MAX_SEQUENCE_BYTES} \
             bytes together, not {count} of {bytes}"
        )));
    }
    values.iter().try_for_each(|value| check_pair(key, value.as_deref().unwrap_or_default()))
}
