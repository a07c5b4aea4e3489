//! Periodic maintenance (*housekeeping*) of the regions that this store leads: removes expired
//! keys, trims journals (recent raw writes, kept for deduplication and watches) and renews the
//! subscriptions of raw watches that are still polled.
//!
//! All changes go through Raft commands, so that replicas stay identical. Expired keys are found by
//! a *sweep*, which reads the keys that `journal::expiries` lists as due, or scans the region if
//! that list is incomplete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use quorate_consensus::time::Instant;
use quorate_engine::{Cf, EngineError, Reader};
use quorate_proto::RegionId;
use quorate_proto::wire::command::command::Raw;
use quorate_proto::wire::command::{Command, Expire};

use super::orders::ProposalPurpose;
use super::{Agent, AgentEffect, Measurement};
use crate::core::format::{command, value};
use crate::core::state::directory::{AdmittedRegion, Visitor};
use crate::core::state::journal::expiries::DueKeys;

/// Maximum number of keys per command, because applying it delays other commands.
const STEP_KEYS: usize = 512;
/// Delay between two scans of a region, per live key: about 100 times the cost of scanning a key.
const PAUSE_PER_LIVE_KEY: Duration = Duration::from_micros(50);
/// The same per KiB of live values. The longer delay applies.
const PAUSE_PER_LIVE_KIB: Duration = Duration::from_micros(250);
/// Minimum number of deletions that justifies a compaction.
const MIN_DELETES_TO_COMPACT: u32 = 4_096;

/// Pending and running housekeeping.
#[derive(Debug, Default)]
pub(super) struct TtlState {
    next_check: Instant,
    /// Regions still to be checked in the current pass over the regions that this store leads.
    to_check: VecDeque<RegionId>,
    /// When each led region next has work, by placement's clock.
    due_ms: BTreeMap<RegionId, u64>,
    busy: BTreeSet<RegionId>,
    /// Sweeps that wait for their command to be applied.
    sweeps: BTreeMap<RegionId, Box<ExpirySweep>>,
    paused_until: BTreeMap<RegionId, Instant>,
}

/// A search of a region's raw keys for expired ones.
#[derive(Debug)]
pub struct ExpirySweep {
    admitted: AdmittedRegion,
    time_ms: u64,
    /// The keys to read, if the region is not scanned.
    listed: Vec<Bytes>,
    /// The key to resume the scan from, or `None` if nothing is left to scan.
    from: Option<Bytes>,
    live_keys: u32,
    live_bytes: u64,
    expired: u32,
}

impl ExpirySweep {
    fn new(admitted: AdmittedRegion, time_ms: u64, due: DueKeys) -> Self {
        let (mut listed, from) = match due {
            DueKeys::Listed(keys) => (keys, None),
            DueKeys::All => (Vec::new(), Some(admitted.region.range.start.clone())),
        };
        // After a split or merge, a scan is due in each resulting region.
        listed.retain(|key| admitted.region.range.contains(key));
        Self { admitted, time_ms, listed, from, live_keys: 0, live_bytes: 0, expired: 0 }
    }

    /// Returns the next batch of expired keys.
    pub(super) fn step(&mut self, reader: &dyn Reader) -> Result<Vec<Bytes>, EngineError> {
        let (mut keys, mut parse_error) = (Vec::new(), None);
        for key in std::mem::take(&mut self.listed) {
            if let Some(stored) = reader.get(Cf::Data, &key)?
                && value::parse(&stored)?.1 <= self.time_ms
            {
                keys.push(key);
            }
        }
        let Some(from) = self.from.take() else { return Ok(keys) };
        reader.scan_uncached(
            Cf::Data,
            &from,
            &self.admitted.region.range.end,
            &mut |key, stored| {
                match value::parse(stored) {
                    Ok((_, expires_ms)) if expires_ms > self.time_ms => {
                        if expires_ms != value::NEVER {
                            self.admitted.local.raw().expiries().add(key, expires_ms);
                        }
                        self.live_bytes += stored.len() as u64;
                        self.live_keys = self.live_keys.saturating_add(1);
                    }
                    Ok(_) if keys.len() < STEP_KEYS => keys.push(Bytes::copy_from_slice(key)),
                    Ok(_) => self.from = Some(Bytes::copy_from_slice(key)),
                    Err(error) => parse_error = Some(error),
                }
                if self.from.is_some() || parse_error.is_some() {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            },
        )?;
        self.expired = self.expired.saturating_add(keys.len() as u32);
        parse_error.map_or(Ok(keys), Err)
    }
}

impl Agent {
    /// Starts housekeeping of the regions that are due. It is not urgent, so it runs on other
    /// events and has no timer of its own.
    pub(super) fn schedule_housekeeping(&mut self, now: Instant) {
        let (state, time_ms) = (&mut self.ttl, self.time.at(now));
        if now >= state.next_check && state.to_check.is_empty() && time_ms != 0 {
            state.next_check = now + self.options.collect_interval / 2;
            state.paused_until.retain(|_, until| *until > now);
            let due = state.due_ms.iter().filter(|(_, due_ms)| **due_ms <= time_ms);
            self.directory.revisit(Visitor::Housekeeping, due.map(|(id, _)| *id));
            state.due_ms.retain(|_, due_ms| *due_ms > time_ms);
            let locals = self.directory.visit(Visitor::Housekeeping).replicas;
            let led = locals.iter().filter(|local| local.view().is_leader());
            state.to_check.extend(led.map(|local| local.id()));
        }
        while self.ttl.busy.len() < self.options.concurrent_cleanups
            && let Some(id) = self.ttl.to_check.pop_front()
        {
            // Unless the region turns out to have no work, the next pass visits it again.
            self.ttl.due_ms.insert(id, 0);
            let local = self.directory.get(id).filter(|_| !self.ttl.busy.contains(&id));
            let Some(admitted) =
                local.and_then(|local| Some(AdmittedRegion { region: local.region()?, local }))
            else {
                continue;
            };
            let raw_state = admitted.local.raw();
            let is_renewal_due = raw_state.take_renewal(time_ms);
            if is_renewal_due || raw_state.can_trim(time_ms) {
                self.propose_housekeeping(
                    &admitted,
                    is_renewal_due.then_some(Raw::RenewFeed(true)),
                    time_ms,
                    now,
                );
                continue;
            }
            let may_scan = !self.ttl.paused_until.contains_key(&id);
            let due = raw_state.expiries().take_due(time_ms, may_scan, STEP_KEYS);
            if let Some(due) = due {
                let sweep = Box::new(ExpirySweep::new(admitted, time_ms, due));
                self.ttl.busy.insert(id);
                self.effects.push(AgentEffect::Measure(Measurement::Expired(sweep)));
                continue;
            }
            match raw_state.due_ms() {
                value::NEVER => self.ttl.due_ms.remove(&id),
                due_ms => self.ttl.due_ms.insert(id, due_ms),
            };
        }
    }

    fn propose_housekeeping(
        &mut self,
        admitted: &AdmittedRegion,
        raw: Option<Raw>,
        time_ms: u64,
        now: Instant,
    ) {
        let (region, stamp) = (admitted.region.id, admitted.stamp(time_ms));
        let renews = matches!(raw, Some(Raw::RenewFeed(_)));
        let command = command::encode(Command {
            raw,
            keeps_history: renews,
            thins_history: renews,
            ..command::stamped(stamp)
        });
        let command = command.expect("the keys of one step fit into a command");
        let call = self.propose(region, ProposalPurpose::Housekeeping, now);
        self.ttl.busy.insert(region);
        self.effects.push(AgentEffect::Propose { call, region, command, suspends_lease: false });
    }

    /// Proposes the removal of the keys found by a sweep step, or ends the sweep.
    pub(super) fn on_sweep_step(
        &mut self,
        sweep: Box<ExpirySweep>,
        keys: Result<Vec<Bytes>, EngineError>,
        now: Instant,
    ) {
        let region = sweep.admitted.region.id;
        match keys {
            Ok(keys) if keys.is_empty() => self.end_sweep(&sweep, true, now),
            Ok(keys) => {
                let range = &sweep.admitted.region.range;
                let are_in_range = keys.iter().all(|key| range.contains(key));
                assert!(are_in_range, "TTL sweep of {region} found keys outside the region");
                let compact = sweep.from.is_none()
                    && sweep.expired >= sweep.live_keys.max(MIN_DELETES_TO_COMPACT);
                let expire = Raw::Expire(Expire { keys, compact });
                self.propose_housekeeping(&sweep.admitted, Some(expire), sweep.time_ms, now);
                let other = self.ttl.sweeps.insert(region, sweep);
                assert!(other.is_none(), "{region} has two concurrent TTL sweeps");
            }
            Err(error) => {
                tracing::warn!(%region, %error, "failed to scan for expired keys");
                self.end_sweep(&sweep, false, now);
            }
        }
    }

    pub(super) fn on_housekeeping_done(
        &mut self,
        region: RegionId,
        is_applied: bool,
        now: Instant,
    ) {
        match self.ttl.sweeps.remove(&region) {
            Some(sweep) if is_applied && sweep.from.is_some() => {
                self.effects.push(AgentEffect::Measure(Measurement::Expired(sweep)));
            }
            Some(sweep) => self.end_sweep(&sweep, is_applied, now),
            None => drop(self.ttl.busy.remove(&region)),
        }
    }

    fn end_sweep(&mut self, sweep: &ExpirySweep, is_complete: bool, now: Instant) {
        if !is_complete {
            // Expired keys may remain, so make a scan due.
            sweep.admitted.local.raw().expiries().add_unknown(0);
        }
        let region = sweep.admitted.region.id;
        self.ttl.busy.remove(&region);
        let live_kib = u32::try_from(sweep.live_bytes >> 10).unwrap_or(u32::MAX);
        let pause = (PAUSE_PER_LIVE_KEY * sweep.live_keys).max(PAUSE_PER_LIVE_KIB * live_kib);
        self.ttl.paused_until.entry(region).or_insert(now + pause);
    }
}
