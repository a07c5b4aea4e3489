//! Collects the rows of a response in one buffer, up to a size limit.

use bytes::Bytes;
use quorate_proto::RegionId;
use quorate_proto::limits::PAIR_OVERHEAD;
use quorate_proto::wire::kvrpcpb::KvPair;

use super::AdmittedRead;
use crate::core::format::region_error::RegionError;

/// Receives the pairs of a raw scan.
pub(super) trait PairSink {
    /// Takes the next pair. An error ends the scan.
    fn push(&mut self, key: &[u8], value: &[u8], expires_ms: u64) -> Result<(), RegionError>;
}

impl PairSink for Collector {
    fn push(&mut self, key: &[u8], value: &[u8], expires_ms: u64) -> Result<(), RegionError> {
        self.add(key, value)?;
        self.add_expiry(expires_ms)
    }
}

/// Tracks the size of a response against its limit.
pub(super) struct ResponseSize {
    region: RegionId,
    bytes: usize,
    limit: usize,
}

impl ResponseSize {
    pub(super) fn new(permit: &AdmittedRead) -> Self {
        Self { region: permit.region(), bytes: 0, limit: permit.max_bytes }
    }
    /// Counts a pair.
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), RegionError> {
        self.bytes += bytes + PAIR_OVERHEAD;
        if self.bytes <= self.limit {
            return Ok(());
        }
        Err(RegionError::ResponseTooLarge { region: self.region, limit: self.limit })
    }
}

/// Pairs in the order in which they were found.
pub(super) struct Collector {
    size: ResponseSize,
    bytes: Vec<u8>,
    /// The end offsets in `bytes` of each key and its value.
    ends: Vec<(usize, usize)>,
    /// Whether each value is followed by its expiry time.
    pub(super) with_expiry: bool,
}

impl Collector {
    pub(super) fn new(permit: &AdmittedRead) -> Self {
        Self {
            size: ResponseSize::new(permit),
            bytes: Vec::new(),
            ends: Vec::new(),
            with_expiry: false,
        }
    }
    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), RegionError> {
        self.size.add(key.len() + value.len())?;
        self.bytes.extend_from_slice(key);
        let key_end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.ends.push((key_end, self.bytes.len()));
        Ok(())
    }
    /// Appends the expiry time to the last pair, if requested.
    pub(super) fn add_expiry(&mut self, expires_ms: u64) -> Result<(), RegionError> {
        if self.with_expiry
            && let Some(last) = self.ends.last_mut()
        {
            self.size.add(size_of::<u64>())?;
            self.bytes.extend_from_slice(&expires_ms.to_be_bytes());
            last.1 = self.bytes.len();
        }
        Ok(())
    }
    /// Returns the number of pairs and an upper bound on their encoded size.
    pub(super) fn count_and_size(&self) -> (usize, usize) {
        (self.ends.len(), self.size.bytes)
    }
    /// Returns the pairs, which share one allocation.
    pub(super) fn finish(self) -> Vec<KvPair> {
        let bytes = Bytes::from(self.bytes);
        let mut start = 0;
        let pair = |(key_end, end): (usize, usize)| {
            let (key, value) = (bytes.slice(start..key_end), bytes.slice(key_end..end));
            start = end;
            KvPair { error: None, key, value, commit_ts: 0 }
        };
        self.ends.into_iter().map(pair).collect()
    }
}
