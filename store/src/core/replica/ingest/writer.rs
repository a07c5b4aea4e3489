//! Writes records to SST files that are staged for ingestion, identically on every replica.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{DecodeContext, decode_key};
use quorate_engine::{Cf, Engine, EngineError, Op, Stage, WriteBatch};
use quorate_proto::limits::{self, OutOfBounds};
use quorate_proto::wire::command::{Command, IngestFiles};
use quorate_proto::wire::ingest::{IngestHeader, IngestRecord, IngestRecords};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::{Peer, StoreId, Term, Tso};
use thiserror::Error;

use super::{WATCHED_REGION_ERROR, file_name};
use crate::core::format::command;
use crate::core::format::region_error::RegionError;
use crate::core::format::value::{self, NEVER};
use crate::core::mvcc::{Key, LockKind, commit_one_phase};
use crate::core::state::directory::{AdmittedRegion, RegionDirectory};

/// The reason why an ingestion fails. None of its records is applied.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum IngestError {
    /// The region rejected the request.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// A key or a value cannot be stored.
    #[error(transparent)]
    OutOfBounds(#[from] OutOfBounds),
    /// The records cannot be decoded.
    #[error(transparent)]
    Malformed(#[from] prost::DecodeError),
    /// The keys do not ascend, or a file cannot be written.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// The leader's plan for an SST ingestion: the header to send to each replica, and the command to
/// propose once all replicas have staged their files.
pub struct IngestPlan {
    admitted: AdmittedRegion,
    term: Term,
    header: IngestHeader,
}

impl IngestPlan {
    /// Creates the plan from a client's header, filled in with fresh timestamps from placement.
    ///
    /// # Errors
    /// The client's route is stale, or the region cannot ingest files now.
    pub fn new(directory: &RegionDirectory, header: IngestHeader) -> Result<Self, RegionError> {
        let admitted = directory.admit(&header.context.unwrap_or_default())?;
        admitted.check_leader()?;
        if admitted.local.raw().is_watched(Tso(header.commit_ts).physical_ms()) {
            return Err(RegionError::Busy(WATCHED_REGION_ERROR));
        }
        let plan = Self { term: admitted.local.view().term(), admitted, header };
        plan.check_no_feed().map(|()| plan)
    }

    /// Checks that the ingestion would not fail a running change feed, which cannot deliver
    /// ingested data. Check again after the upload, because a feed needs a moment to reach a newly
    /// split region.
    ///
    /// # Errors
    /// A change feed is subscribed to the region.
    pub fn check_no_feed(&self) -> Result<(), RegionError> {
        if self.header.transactional && self.admitted.local.feeds().has_any() {
            return Err(RegionError::Busy(WATCHED_REGION_ERROR));
        }
        Ok(())
    }

    /// Returns the header for each replica, including learners and the leader.
    pub fn headers(&self) -> Vec<(StoreId, IngestHeader)> {
        let region = &self.admitted.region;
        let header = |peer: &Peer| {
            let context = Context {
                region_id: region.id.0,
                region_epoch: Some(region.epoch.into()),
                peer: Some((*peer).into()),
                ..Context::default()
            };
            (peer.store, IngestHeader { context: Some(context), ..self.header })
        };
        region.peers.iter().map(header).collect()
    }

    /// Returns the ingest command. Propose it only after **all** replicas have finished their
    /// files: a replica without them cannot apply it.
    pub fn command(&self, files: IngestFiles, time_ms: u64) -> Bytes {
        let stamped = command::stamped(self.admitted.stamp(time_ms));
        let command = Command {
            ingest: Some(Box::new(files)),
            term: self.term.0,
            // Change feeds cannot replay ingested keys, so a `HistoryGap` must cover them.
            opens_gap: self.header.transactional,
            keeps_history: true,
            ..stamped
        };
        command::encode(command).expect("a few file names fit into a command")
    }
}

/// Stages one replica's files, one per column family. Dropping it unfinished deletes them.
pub struct IngestWriter {
    engine: Arc<dyn Engine>,
    admitted: AdmittedRegion,
    header: IngestHeader,
    stages: BTreeMap<Cf, Box<dyn Stage>>,
    files: IngestFiles,
    /// The last transactional key.
    last_key: Option<Key>,
}

impl IngestWriter {
    /// Creates a writer for one of [`IngestPlan::headers`]. Does not touch the disk yet.
    ///
    /// # Errors
    /// The local replica is missing or not at exactly that epoch, possibly because it lags.
    pub fn new(
        engine: Arc<dyn Engine>,
        directory: &RegionDirectory,
        mut header: IngestHeader,
    ) -> Result<Self, RegionError> {
        let context = header.context.take().unwrap_or_default();
        let admitted = directory.admit(&context)?;
        if context.region_epoch != Some(admitted.region.epoch.into()) {
            return Err(RegionError::EpochNotMatch { current: vec![admitted.region] });
        }
        let files = IngestFiles { expires_ms: NEVER, ..IngestFiles::default() };
        Ok(Self { engine, admitted, header, stages: BTreeMap::new(), files, last_key: None })
    }

    /// Adds encoded [`IngestRecords`].
    ///
    /// # Errors
    /// Any [`IngestError`], after which the writer must be dropped.
    pub fn add(&mut self, mut records: Bytes) -> Result<(), IngestError> {
        if !self.admitted.is_unchanged() {
            let current = Vec::from_iter(self.admitted.local.region());
            return Err(RegionError::EpochNotMatch { current }.into());
        }
        let timestamps = (Tso(self.header.start_ts), Tso(self.header.commit_ts));
        // Decode one record at a time: the limits on messages do not look inside these bytes.
        let mut decoded = IngestRecords::default();
        while !records.is_empty() {
            let (tag, wire_type) = decode_key(&mut records)?;
            decoded.merge_field(tag, wire_type, &mut records, DecodeContext::default())?;
            let Some(IngestRecord { key, value, expires_ms }) = decoded.records.pop() else {
                continue;
            };
            limits::check_value(&value)?;
            // Transactions may store the empty key.
            if !(self.header.transactional && key.is_empty()) {
                limits::check_key(&key)?;
            }
            if self.header.transactional {
                let (key, mut batch) = (Key::new(&key), WriteBatch::new());
                self.admitted.check_key(key.encoded())?;
                commit_one_phase(&mut batch, &key, timestamps, LockKind::Put, Some(value));
                for op in batch.ops() {
                    let Op::Put { cf, key, value } = op else { unreachable!("non-put in a 1PC") };
                    self.put(*cf, key, value)?;
                }
                if self.last_key.is_none() {
                    self.files.start = key.encoded().clone();
                }
                self.last_key = Some(key);
            } else {
                self.admitted.check_key(&key)?;
                let expires_ms = expires_ms.unwrap_or(NEVER);
                self.files.expires_ms = self.files.expires_ms.min(expires_ms);
                self.put(Cf::Data, &key, &value::encode(&value, expires_ms))?;
            }
        }
        Ok(())
    }

    fn put(&mut self, cf: Cf, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
        let stage = match self.stages.entry(cf) {
            Entry::Occupied(stage) => stage.into_mut(),
            Entry::Vacant(entry) => {
                let name = file_name(&self.admitted.region, self.header.start_ts, cf);
                let stage = entry.insert(self.engine.stage(&name)?);
                // Ingest values first, so that readers never see a commit record without its value.
                self.files
                    .names
                    .insert(if cf == Cf::Value { 0 } else { self.files.names.len() }, name);
                stage
            }
        };
        stage.add(cf, key, value)
    }

    /// Makes the files durable. They are kept as long as the region has this epoch.
    ///
    /// # Errors
    /// The files cannot be written.
    pub fn finish(mut self) -> Result<IngestFiles, IngestError> {
        // Make the region's current epoch durable first. Otherwise a crash could revert it, and
        // `remove_stale_files` would delete the files because their epoch does not match.
        self.engine.sync()?;
        while let Some((_, stage)) = self.stages.pop_first() {
            let file = stage.finish()?;
            self.engine.prepare_ingest(&file.name)?;
            self.files.entries += file.entries;
            self.files.bytes += file.bytes;
        }
        if let Some(last) = &self.last_key {
            self.files.end = Key::new(&[&last.user_key()[..], &[0]].concat()).encoded().clone();
        }
        Ok(std::mem::take(&mut self.files))
    }
}

impl Drop for IngestWriter {
    fn drop(&mut self) {
        self.stages.clear();
        for name in &self.files.names {
            if let Err(error) = self.engine.discard_staged(name) {
                tracing::warn!(%error, name, "cannot delete a staged file; kept until restart");
            }
        }
    }
}
