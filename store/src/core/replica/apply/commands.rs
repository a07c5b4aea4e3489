//! Applies the commands of one log entry, in order, to the write batch.

use std::sync::Arc;

use quorate_consensus::api::CommittedEntry;
use quorate_consensus::worker::ApplyOutcome;
use quorate_engine::{Cf, EngineError};
use quorate_proto::wire::command::command::Raw;
use quorate_proto::wire::command::{Command, IngestFiles, Write};
use quorate_proto::{KeyRange, Region, Term, generation};

use super::raw::DataWriter;
use super::{AppliedRegion, AppliedRequest, Applier, ApplyBatch, ApplyResponse, undetermined};
use crate::core::format::command::Commands;
use crate::core::format::keys::corrupt;
use crate::core::format::region_error::RegionError;
use crate::core::mvcc::key_of;
use crate::core::replica::ingest;
use crate::core::state::directory::{check_range, key_not_in_region};
use crate::core::state::history_gaps;
use crate::core::state::size::{RegionSize, VersionRemoval};

impl<T> ApplyBatch<T> {
    /// Adds an entry's writes to the batch and queues its responses until the batch is written.
    pub(super) fn apply_entry(
        &mut self,
        slot: &mut AppliedRegion,
        applier: &mut Applier,
        entry: CommittedEntry<T>,
        outcome: &mut ApplyOutcome,
    ) -> Result<(), EngineError> {
        let (region, applied) = (slot.region.id, slot.index);
        // A skipped entry or a decreasing term would make replicas diverge permanently.
        assert!(
            entry.index == applied.next(),
            "{region}: entry {} does not follow the applied index {applied}",
            entry.index
        );
        assert!(entry.term >= slot.term, "{region}: term fell: {} < {}", entry.term, slot.term);
        slot.index = entry.index;
        slot.term = entry.term;
        let mut tokens = entry.tokens.into_iter();
        for command in Commands::new(entry.data) {
            let command = command.map_err(|error| {
                corrupt(&format!("entry {} of {}", entry.index, slot.region.id), &error)
            })?;
            if slot.merging.is_none() {
                // A merge source's clock (`time_ms`) is frozen. When the merge commits, stores may
                // have applied different numbers of the rejected commands that follow
                // `PrepareMerge`, so those commands must not change any state.
                slot.time_ms = slot.time_ms.max(command.time_ms);
            }
            let response = match check_kind(&slot.region, &command, entry.changes_members) {
                Ok(()) => self.apply_command(slot, applier, command, outcome)?,
                Err(error) => ApplyResponse::Refused(error),
            };
            if let Some(token) = tokens.next() {
                self.responses.push(AppliedRequest { token, response });
            }
        }
        slot.journal.feed.flush(slot.time_ms, &mut self.batch);
        self.responses.extend(tokens.map(undetermined));
        Ok(())
    }

    fn apply_command(
        &mut self,
        slot: &mut AppliedRegion,
        applier: &mut Applier,
        command: Command,
        outcome: &mut ApplyOutcome,
    ) -> Result<ApplyResponse, EngineError> {
        let conf_ver = command.conf_ver;
        let result = if command.version != slot.region.epoch.version {
            if generation::of(command.version) > generation::of(slot.region.epoch.version) {
                // The leader has applied a raise that this replica refused, so their logs differ.
                applier.quarantine_forked(slot, &mut self.batch)?;
            }
            Err(applier.directory.epoch_not_match(&slot.region, command.version))
        } else if command.term != 0 && Term(command.term) != slot.term {
            Err(RegionError::StaleCommand)
        } else if let Some(rollback) = command.rollback_merge {
            self.rollback_merge(slot, rollback)
        } else if slot.merging.is_some() {
            Err(RegionError::Merging(slot.region.id))
        } else if let Some(change) = command.change_peers {
            self.change_peers(slot, conf_ver, change)
        } else if let Some(prepare) = command.prepare_merge {
            self.prepare_merge(slot, conf_ver, prepare)
        } else if let Some(commit) = command.commit_merge {
            self.commit_merge(slot, applier, conf_ver, commit, outcome)?
        } else if command.refuse_merge.is_some() {
            self.raise_version(slot, conf_ver)
        } else if let Some(to) = command.raise_epoch {
            self.raise_epoch(slot, conf_ver, to.into())
        } else if let Some(files) = command.ingest {
            // Finish any earlier ingestion first. If that fails, the stored list of its files must
            // not be overwritten, so that it is resumed at the next start.
            ingest::complete(applier.engine.as_ref())?;
            if slot.local.view().is_quarantined() {
                let raised = self.raise_version(slot, conf_ver);
                return Ok(
                    raised.map_or_else(ApplyResponse::Refused, |()| ApplyResponse::Undetermined)
                );
            }
            let ingested = self.ingest(slot, conf_ver, &files);
            if ingested.is_ok() && command.opens_gap {
                slot.journal.feed.keeps_history |= command.keeps_history;
                let keys = KeyRange::new(files.start, files.end).intersection(&slot.region.range);
                let keys = keys.filter(|_| command.keeps_history);
                slot.open_gap(&keys.unwrap_or_else(|| slot.region.range.clone()));
            }
            ingested
        } else if let Some(split) = command.split {
            self.split(slot, applier, conf_ver, split)?
        } else if let Err(error) = check_keys(&slot.region, &command) {
            Err(error)
        } else {
            slot.journal.feed.keeps_history |= command.keeps_history;
            slot.journal.feed.thins_history |= command.thins_history;
            slot.raise_safe_point(command.safe_point);
            if command.close_gaps_ts != 0 {
                slot.change_gaps(|all| history_gaps::close(all, command.close_gaps_ts));
            }
            let response = applier.if_intact(slot, self, |slot, pending| {
                slot.journal.trim(slot.time_ms, applier.engine.as_ref(), &mut pending.batch)?;
                slot.journal.feed.begin_command(command.time_ms);
                let records_times = command.records_times;
                let removal = match command.delete_range {
                    Some(_) => VersionRemoval::All,
                    None => VersionRemoval::Obsolete,
                };
                let earlier_ops = pending.batch.len();
                let response = DataWriter { pending, slot, applier }.apply(command)?;
                slot.uncounted.add_ops(&pending.batch.ops()[earlier_ops..], removal);
                if records_times {
                    slot.journal.feed.record_times();
                }
                Ok(response)
            })?;
            return Ok(response.unwrap_or(ApplyResponse::Undetermined));
        };
        Ok(result.map_or_else(ApplyResponse::Refused, |()| ApplyResponse::Done))
    }

    fn ingest(
        &mut self,
        slot: &mut AppliedRegion,
        conf_ver: u64,
        files: &IngestFiles,
    ) -> Result<(), RegionError> {
        // Raise the epoch's version even if the SST files are rejected: `remove_stale_files` only
        // deletes files that were staged for an earlier epoch.
        self.raise_version(slot, conf_ver)?;
        if slot.journal.feed.check_subscription(slot.time_ms, &mut self.batch) {
            return Err(RegionError::Busy(ingest::WATCHED_REGION_ERROR));
        }
        assert!(!self.has_files, "a second SST ingestion was applied in one write batch");
        self.has_files = true;
        ingest::mark(&mut self.batch, files);
        slot.journal.record_expiry(files.expires_ms);
        slot.uncounted.add_files(RegionSize { bytes: files.bytes, keys: files.entries });
        Ok(())
    }
}

/// Checks that all of a command's keys are in the region; otherwise none is written. The epoch
/// version check implies this, but a malformed command must not reach another region's data.
fn check_keys(region: &Arc<Region>, command: &Command) -> Result<(), RegionError> {
    if let Some(range) = &command.delete_range {
        let end = if range.end.is_empty() { &region.range.end } else { &range.end };
        check_range(region, &range.start, end)?;
    }
    let keys = match &command.raw {
        Some(Raw::Increment(increment)) => std::slice::from_ref(&increment.key),
        Some(Raw::Subscribe(cursor)) => std::slice::from_ref(&cursor.start),
        Some(Raw::Expire(expire)) => &expire.keys,
        Some(Raw::Expected(_) | Raw::RenewFeed(_)) | None => &[],
    };
    if let Some(key) = keys.iter().find(|key| !region.range.contains(key)) {
        return Err(key_not_in_region(region, key));
    }
    let key_len = |write: &Write| match Cf::from_number(write.family) {
        Some(cf) => key_of(cf, &write.key).len(),
        None => write.key.len(),
    };
    match command.writes.iter().find(|write| !region.range.contains(&write.key[..key_len(write)])) {
        Some(write) => Err(key_not_in_region(region, &write.key)),
        None => Ok(()),
    }
}

/// Checks that membership changes, and only those, arrive in configuration change entries. This
/// keeps Raft's configuration consistent with the state machine's.
fn check_kind(
    region: &Region,
    command: &Command,
    changes_members: bool,
) -> Result<(), RegionError> {
    let reason = match (command.change_peers.is_some(), changes_members) {
        (true, true) | (false, false) => return Ok(()),
        (true, false) => "the change arrived in a normal Raft entry",
        (false, true) => "the Raft configuration entry contains no membership change",
    };
    Err(RegionError::BadPeers { region: region.id, reason: reason.to_owned() })
}
