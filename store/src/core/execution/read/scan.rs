//! One scan, clipped to its region.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_engine::{Cf, Direction, Reader};
use quorate_proto::region::lower_end;
use quorate_proto::wire::kvrpcpb::{KeyRange, RawBatchScanRequest, RawScanRequest};

use super::collect::PairSink;
use super::{AdmittedRead, AdmittedRegion, ReadError, ReadMode};
use crate::core::format::region_error::RegionError;

/// The parameters of a raw scan, with TiKV's conventions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawScan {
    /// Forward: the inclusive lower bound. Reverse: the exclusive upper bound, empty if unbounded.
    pub start: Bytes,
    /// Forward: the exclusive upper bound, empty if unbounded. Reverse: the inclusive lower bound.
    pub end: Bytes,
    /// Maximum number of pairs.
    pub limit: u32,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Whether to scan in descending key order.
    pub reverse: bool,
}

impl From<&RawScanRequest> for RawScan {
    fn from(request: &RawScanRequest) -> Self {
        Self {
            start: request.start_key.clone(),
            end: request.end_key.clone(),
            limit: request.limit,
            key_only: request.key_only,
            reverse: request.reverse,
        }
    }
}

impl RawScan {
    /// Returns the scans of a batch. As in TiKV, a range without an end stops at the next one's
    /// start.
    pub fn batch(request: &RawBatchScanRequest) -> Vec<Self> {
        let ranges = &request.ranges;
        let scan = |(at, range): (usize, &KeyRange)| {
            let (start, mut end) = (&range.start_key, range.end_key.clone());
            if let Some(next) = ranges.get(at + 1).filter(|_| end.is_empty()) {
                // Ignore the next range if it starts before this one in scan order: returning too
                // many rows is safer than too few.
                let next_is_ahead = match request.reverse {
                    true => start.is_empty() || next.start_key < *start,
                    false => next.start_key > *start,
                };
                if next_is_ahead {
                    end = next.start_key.clone();
                }
            }
            Self {
                start: start.clone(),
                end,
                limit: request.each_limit,
                key_only: request.key_only,
                reverse: request.reverse,
            }
        };
        ranges.iter().enumerate().map(scan).collect()
    }

    /// Scans the part of the range that is in the region.
    pub(super) fn run(
        &self,
        reader: &dyn Reader,
        permit: &AdmittedRead,
        collector: &mut impl PairSink,
        mode: ReadMode,
    ) -> Result<(), ReadError> {
        let (low, high, direction) = self.clip(&permit.admitted)?;
        if self.limit == 0 || (!high.is_empty() && low >= high) {
            return Ok(());
        }
        let mut left = self.limit;
        let mut failure: Option<ReadError> = None;
        let mut visit = |key: &[u8], stored: &[u8]| {
            match self.collect_row(permit, key, stored, collector) {
                Ok(is_live) => left -= u32::from(is_live),
                Err(error) => {
                    failure = Some(error);
                    return ControlFlow::Break(());
                }
            }
            if left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        match mode {
            ReadMode::NonBlocking => {
                reader.scan_nonblocking(Cf::Data, low, high, direction, &mut visit)?
            }
            ReadMode::Blocking => reader.scan(Cf::Data, low, high, direction, &mut visit)?,
        }
        failure.map_or(Ok(()), Err)
    }

    /// Collects one row. Returns false if it has expired.
    fn collect_row(
        &self,
        permit: &AdmittedRead,
        key: &[u8],
        stored: &[u8],
        collector: &mut impl PairSink,
    ) -> Result<bool, ReadError> {
        let Some((value, expires_ms)) = permit.unexpired_value(stored)? else { return Ok(false) };
        collector.push(key, if self.key_only { &[] } else { value }, expires_ms)?;
        Ok(true)
    }

    /// Clips the scan to the region. The scan must start inside the region, or rows would be
    /// skipped silently.
    fn clip<'a>(&'a self, admitted: &'a AdmittedRegion) -> Result<ClippedRange<'a>, RegionError> {
        let range = &admitted.region.range;
        let (start, end): (&[u8], &[u8]) = (&self.start, &self.end);
        if !self.reverse {
            admitted.check_key(start)?;
            return Ok((start, lower_end(end, &range.end), Direction::Forward));
        }
        // The bound is exclusive, so it may equal the region's end.
        let inside = match start.is_empty() {
            true => range.end.is_empty(),
            false => start > range.start.as_ref() && lower_end(start, &range.end) == start,
        };
        if !inside {
            return Err(admitted.key_not_in_region(start));
        }
        Ok((end.max(&range.start), start, Direction::Reverse))
    }
}

/// Lower bound, upper bound, direction.
type ClippedRange<'a> = (&'a [u8], &'a [u8], Direction);
