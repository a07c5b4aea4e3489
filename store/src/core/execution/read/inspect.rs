//! Reads that scan much data for a small result: checksums and the status of a raw write, looked up
//! by its operation id.

use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use quorate_consensus::multi_raft::{durable_entries, last_entry};
use quorate_engine::{Cf, Reader};
use quorate_proto::checksum::hash_pair;
use quorate_proto::limits::MAX_BATCH_ITEMS;
use quorate_proto::tikv_checksum::Checksum;
use quorate_proto::version::{Feature, allows};
use quorate_proto::wire::command::operation_record::Outcome;
use quorate_proto::wire::command::{ApplyState, RegionState};
use quorate_proto::wire::kvrpcpb::RawChecksumResponse;
use quorate_proto::wire::raw::operation_response::Status;
use quorate_proto::wire::raw::{OperationId, OperationResponse};
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{KeyRange, LogIndex, Term, memcomparable};

use super::{AdmittedRead, ReadError, ReadPath, RegionError};
use crate::core::format::command::Commands;
use crate::core::format::keys;
use crate::core::replica::apply::BATCH_BYTES;
use crate::core::state::journal::operations;

impl ReadPath {
    /// Computes the checksum of the region's part of `ranges` from one snapshot. With API V2, keys
    /// are hashed as the client sent them, without their memcomparable encoding.
    pub(in crate::core) fn checksum(
        &self,
        permit: &AdmittedRead,
        ranges: &[KeyRange],
        is_v2: bool,
        with_hash: bool,
    ) -> Result<ResponseCmd, ReadError> {
        if ranges.len() > MAX_BATCH_ITEMS {
            let (region, items, limit) = (permit.region(), ranges.len(), MAX_BATCH_ITEMS);
            return Err(RegionError::TooManyItems { region, items, limit }.into());
        }
        let (snapshot, mut sum) = (self.engine.snapshot(), Checksum::default());
        let with_hash = with_hash && allows(self.directory.version(), Feature::HashedChecksums);
        let mut hash = with_hash.then_some(0_u128);
        for range in ranges.iter().filter_map(|range| range.intersection(permit.range())) {
            let mut result = Ok(());
            snapshot.scan_uncached(Cf::Data, &range.start, &range.end, &mut |key, stored| {
                result = permit.unexpired_value(stored).map(|live| {
                    let Some((value, _)) = live else { return };
                    let user_key = if is_v2 { memcomparable::decode(key).ok() } else { None };
                    let key = user_key.as_deref().unwrap_or(key);
                    sum += Checksum::of(key, value);
                    hash = hash.map(|hash| hash.wrapping_add(hash_pair(key, value)));
                });
                if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            result?;
        }
        permit.admitted.local.record_read(sum.keys, sum.bytes);
        let Checksum { crc64: checksum, keys: total_kvs, bytes: total_bytes } = sum;
        Ok(ResponseCmd::RawChecksum(RawChecksumResponse {
            checksum,
            total_kvs,
            total_bytes,
            hash: hash.map_or_else(Bytes::new, |hash| Bytes::copy_from_slice(&hash.to_be_bytes())),
            ..Default::default()
        }))
    }

    /// Returns this replica's status of the raw write with this operation id.
    pub(in crate::core) fn operation_status(
        &self,
        permit: &AdmittedRead,
        id: &OperationId,
    ) -> Result<ResponseCmd, ReadError> {
        let view = permit.admitted.local.view();
        let (committed, term) = (view.committed(), view.term());
        let snapshot = self.engine.snapshot();
        // The commit index in memory can be ahead of the log on disk, where an entry of an earlier
        // term may be about to be overwritten. So only entries of this term count as committed.
        let status = status(snapshot.as_ref(), permit, id, |at| at.0 <= committed && at.1 == term)?;
        Ok(ResponseCmd::Operation(OperationResponse {
            status: status.into(),
            ..Default::default()
        }))
    }
}

fn status(
    reader: &dyn Reader,
    permit: &AdmittedRead,
    id: &OperationId,
    is_committed: impl Fn((LogIndex, Term)) -> bool,
) -> Result<Status, ReadError> {
    let matches_id = |other: &Option<OperationId>| {
        other
            .as_ref()
            .is_some_and(|other| other.client == id.client && other.sequence == id.sequence)
    };
    let (region, what) = (permit.region(), "a region's applied index");
    // While a split, merge or snapshot is being applied, the region's state in the engine is newer
    // than in the in-memory `RegionDirectory`, which admitted this read.
    let stored = reader.get(Cf::Meta, &keys::region_state(region))?.unwrap_or_default();
    let stored =
        RegionState::decode(stored).map_err(|error| keys::corrupt("a region's state", &error))?;
    let applied = reader.get(Cf::Meta, &keys::apply_state(region))?;
    let matches_directory = stored.installing.is_none()
        && stored.region.is_some_and(|it| it.start_key == permit.range().start);
    let applied = applied.filter(|_| matches_directory).ok_or(RegionError::ReadNotReady(region))?;
    let applied = ApplyState::decode(applied).map_err(|error| keys::corrupt(what, &error))?;

    let mut outcome = None;
    let log = applied.raw.and_then(|raw| raw.operations).unwrap_or_default();
    operations::replay(reader, &permit.range().start, &log, |record| {
        outcome = outcome.or(matches_id(&record.id).then(|| record.outcome()));
    })?;
    if let Some(outcome) = outcome {
        return Ok(if outcome == Outcome::Done { Status::Committed } else { Status::Failed });
    }

    let (mut at, last) = (LogIndex(applied.index), last_entry(reader, region)?.unwrap_or_default());
    while at < last {
        // The log may start after a snapshot that has not been installed yet.
        let entries = durable_entries::<()>(reader, region, at, last, BATCH_BYTES);
        for entry in entries.map_err(|_| RegionError::ReadNotReady(region))? {
            at = entry.index;
            if Commands::new(entry.data).flatten().any(|command| matches_id(&command.operation)) {
                return Ok(if is_committed((at, entry.term)) {
                    Status::Replicated
                } else {
                    Status::Pending
                });
            }
        }
    }
    Ok(Status::Unknown)
}
