//! The name and the file format of a change log segment. Does no IO.
//!
//! A file has the BLAKE3 hash of its path and its remaining bytes, followed by a [`Segment`] as
//! protobuf in one length-prefixed LZ4 block.

use bytes::Bytes;
use prost::Message as _;
use quorate_proto::Tso;
use quorate_proto::history::TimestampHistory;
use quorate_proto::wire::placement::{KeyspaceEntry, SavedConfiguration};

use crate::chunk;
use crate::clock::ClockLead;

/// The format version of segments.
pub(crate) const SEGMENT_FORMAT: u32 = 1;
/// The format of segments that older releases must refuse, because they would ignore the
/// configuration. The fields are the same.
pub(crate) const CONFIGURATION_FORMAT: u32 = 2;
/// The error of [`Segment::from_file`] for a damaged file.
pub(crate) const BAD_CHECKSUM: &str = "is damaged: its checksum does not match";

/// The name of a segment. Names alone determine which points in time can be restored and which
/// segments must be retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SegmentName {
    pub(crate) cluster_id: u64,
    /// A timestamp taken after the segment's last change was received. It identifies the segment.
    pub(crate) sealed_ts: Tso,
    /// The `sealed_ts` timestamp of the previous segment, or `origin` for the first one.
    pub(crate) parent: Tso,
    /// When the log was started.
    pub(crate) origin: Tso,
    /// This segment and its ancestors have all changes from `origin` up to this time.
    pub(crate) until_ts: Tso,
}

impl SegmentName {
    /// Returns the placeholder parent of a new log's first segment. No file has this name.
    pub(crate) fn origin(cluster_id: u64, origin: Tso) -> Self {
        Self { cluster_id, sealed_ts: origin, parent: origin, origin, until_ts: origin }
    }

    /// Returns the name of the segment that follows this one.
    pub(crate) fn next(self, sealed: Tso, until: Tso) -> Self {
        Self {
            sealed_ts: sealed,
            parent: self.sealed_ts,
            until_ts: until.max(self.until_ts),
            ..self
        }
    }

    pub(crate) fn path(&self) -> String {
        let Self { cluster_id, sealed_ts: sealed, parent, origin, until_ts: until } = self;
        format!("log/{cluster_id}-{sealed}-{parent}-{origin}-{until}")
    }

    /// Parses a file name in `log/`.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let [cluster_id, times @ ..] = parse_numbers::<5>(name)?;
        let [sealed, parent, origin, until] = times.map(Tso);
        (parent < sealed).then_some(Self {
            cluster_id,
            sealed_ts: sealed,
            parent,
            origin,
            until_ts: until,
        })
    }
}

/// Parses a file name that consists of decimal numbers joined by hyphens.
pub(crate) fn parse_numbers<const N: usize>(name: &str) -> Option<[u64; N]> {
    let parse = |text: &str| text.parse().ok().filter(|number: &u64| number.to_string() == text);
    name.split('-').map(parse).collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// The contents of a segment.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Segment {
    #[prost(uint32, tag = "1")]
    pub(crate) format: u32,
    /// In commit order. A large transaction can span segments. If the log's writer restarts in the
    /// middle of one, it logs the whole transaction again.
    #[prost(message, repeated, tag = "2")]
    pub(crate) transactional: Vec<LoggedChange>,
    /// The changes of each key are in order.
    #[prost(message, repeated, tag = "3")]
    pub(crate) raw: Vec<LoggedChange>,
    /// The timestamp after which the change feed (of transactional keys) resumes.
    #[prost(uint64, tag = "4")]
    pub(crate) feed_position: u64,
    /// The revision from which the watch (of raw keys) resumes.
    #[prost(string, tag = "5")]
    pub(crate) watch_revision: String,
    /// The keyspaces that have existed since the parent's `until_ts`.
    #[prost(message, repeated, tag = "6")]
    pub(crate) keyspaces: Vec<KeyspaceEntry>,
    /// The cluster's history from the log's `origin` to `sealed_ts`. Older releases omit it.
    #[prost(message, optional, tag = "15")]
    pub(crate) history: Option<TimestampHistory>,
    /// How far placement's clock was from real time at `sealed_ts`. Older releases omit it.
    #[prost(message, optional, tag = "16")]
    pub(crate) clock: Option<ClockLead>,
    /// The changed configurations that were read since the parent, oldest first.
    #[prost(message, repeated, tag = "17")]
    pub(crate) configurations: Vec<SavedConfiguration>,
    /// The `sealed_ts` of the newest ancestor that has a configuration, or 0 if it is unknown.
    #[prost(uint64, tag = "18")]
    pub(crate) previous_configuration: u64,
}

/// A put, a deletion or a range deletion.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LoggedChange {
    /// The commit timestamp, or the last timestamp in the millisecond of a raw change.
    #[prost(uint64, tag = "1")]
    pub(crate) at: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) key: Bytes,
    /// `None` for a deletion.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub(crate) value: Option<Bytes>,
    #[prost(uint64, optional, tag = "4")]
    pub(crate) expires_ms: Option<u64>,
    /// The end of a deleted range that starts at `key`. Empty means unbounded.
    #[prost(bytes = "bytes", optional, tag = "5")]
    pub(crate) range_end: Option<Bytes>,
}

impl Segment {
    pub(crate) fn to_file(&self, name: &SegmentName) -> Bytes {
        let block = lz4_flex::block::compress_prepend_size(&self.encode_to_vec());
        [checksum(name, &block).as_bytes(), &block[..]].concat().into()
    }

    /// Verifies and parses a file. The error text is phrased to follow the file's name.
    pub(crate) fn from_file(name: &SegmentName, file: &Bytes) -> Result<Self, String> {
        let (_, block) = file
            .split_first_chunk::<{ blake3::OUT_LEN }>()
            .filter(|(hash, block)| checksum(name, block) == **hash)
            .ok_or(BAD_CHECKSUM)?;
        let segment =
            chunk::decompress(&file.slice_ref(block)).and_then(|it| Self::decode(it).ok());
        match segment.ok_or("is not a log segment")? {
            segment @ Self { format: SEGMENT_FORMAT | CONFIGURATION_FORMAT, .. } => Ok(segment),
            Self { format, .. } => Err(format!("has log format {format}: use a newer release")),
        }
    }
}

fn checksum(name: &SegmentName, block: &[u8]) -> blake3::Hash {
    blake3::Hasher::new().update(name.path().as_bytes()).update(block).finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_renamed_or_newer_segment_is_rejected() {
        let name = SegmentName::origin(1, Tso(2)).next(Tso(4), Tso(3));
        let raw = vec![LoggedChange { value: Some(Bytes::new()), ..LoggedChange::default() }];
        let segment = Segment { format: SEGMENT_FORMAT, raw, ..Segment::default() };
        let file = segment.to_file(&name);
        assert_eq!(Segment::from_file(&name, &file).as_ref(), Ok(&segment));
        assert!(Segment::from_file(&SegmentName { until_ts: Tso(4), ..name }, &file).is_err());
        for bit in 0..file.len() * 8 {
            let mut flipped = file.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Segment::from_file(&name, &flipped.into()).is_err());
            assert!(Segment::from_file(&name, &file.slice(..bit / 8)).is_err());
        }
        let newer = Segment { format: CONFIGURATION_FORMAT + 1, ..segment }.to_file(&name);
        assert!(Segment::from_file(&name, &newer).is_err_and(|why| why.contains("newer release")));
    }

    #[test]
    fn stray_files_are_not_segments() {
        assert_eq!(
            SegmentName::parse("1-4-2-2-3").map(|it| it.path()),
            Some("log/1-4-2-2-3".into())
        );
        for name in ["1-4-2-2-3#1", "1-4-2-2-03", "1-4-2-2", "1-4-4-2-3", ""] {
            assert_eq!(SegmentName::parse(name), None, "{name}");
        }
    }
}
