//! The epoch record, and the decisions that follow from it.
//!
//! A *slot* is a timestamp without the bits that aligned commits leave zero. Within an epoch, a
//! revision is its slot plus a constant *offset*. Each [`Spacing`] has its own slots, so the record
//! keeps a bound on the offsets for each. Data that has had fine revisions keeps them, because default
//! ones could never catch up with those that clients have seen.

use prost::Message;
use quorate_client::{Timestamp, Versioned};

use crate::core::error::{Error, Result};
use crate::core::revision::{Revisions, Spacing};

/// 1 January 2026, before any real epoch. The offset of an epoch that began then exceeds the offsets
/// of epochs that have left no record.
const CALENDAR_MS: i64 = 1_767_225_600_000;
/// How far the clock of the cluster that a backup comes from may have been ahead: one day.
const CLOCK_ERROR_MS: i64 = 86_400_000;
/// The format of a record whose data must be [upgraded](super::upgrade) before it is served.
const LAYOUT_1_FORMAT: u32 = 1;
/// The format of a record without [`Epoch::fine_offset`].
const DEFAULT_FORMAT: u32 = 2;
/// The format of a record with [`Epoch::fine_offset`].
const FINE_FORMAT: u32 = 3;

/// The time in which all gateways learn of a change of the record.
pub(super) const NOTICE_MS: u64 = 3_000;

pub(super) const RESTORED: &str = "the data was restored from a backup";
pub(super) const DELETED: &str = "the epoch record was deleted or lost";
pub(super) const REFINING: &str = "a gateway is changing to fine revisions";

/// The stored record.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Epoch {
    /// One of the `*_FORMAT` constants. A gateway refuses a format that it does not know.
    #[prost(uint32, tag = "1")]
    format: u32,
    /// The [`Spacing::shift`] of `base` and `origin`.
    #[prost(uint32, tag = "2")]
    shift: u32,
    #[prost(fixed64, tag = "3")]
    cluster_id: u64,
    /// The commit timestamp of the seal. A restore changes that, and keeps this copy.
    #[prost(uint64, tag = "4")]
    pub(super) seal: u64,
    /// The epoch's first revision, or 0 if commit timestamps no longer give the revisions of keys.
    #[prost(int64, tag = "5")]
    pub(super) base: i64,
    /// The timestamp of `base`. It is stored as 0 by the commit that has this timestamp.
    #[prost(uint64, tag = "6")]
    origin: u64,
    /// An upper bound of the offsets of all default revisions that clients have seen.
    #[prost(sint64, tag = "7")]
    pub(super) offset: i64,
    /// Identifies the reset or import that may write. A later one takes over.
    #[prost(fixed64, tag = "8")]
    pub(super) owner: u64,
    /// Why gateways do not serve.
    #[prost(oneof = "Closure", tags = "9, 10")]
    pub(crate) closure: Option<Closure>,
    /// See [`Self::steady_from()`], or 0.
    #[prost(uint64, tag = "11")]
    steady_from: u64,
    /// The source's last revision if the epoch began with an import, and otherwise 0.
    #[prost(int64, tag = "12")]
    pub(super) imported: i64,
    /// Unless 0, a later commit may be that of a restore whose backup lacks the key's revisions.
    #[prost(uint64, tag = "13")]
    numbered_until: u64,
    /// Like `offset`, for fine revisions. If it is set, the next epoch has them.
    #[prost(sint64, optional, tag = "14")]
    fine_offset: Option<i64>,
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Closure {
    /// A reset is needed, for this reason.
    #[prost(string, tag = "9")]
    Broken(String),
    /// The import from this address is unfinished.
    #[prost(string, tag = "10")]
    Importing(String),
}

impl Epoch {
    pub(super) fn new(cluster_id: u64) -> Self {
        let shift = Spacing::Default.shift();
        let offset = -slots_in(CALENDAR_MS, Spacing::Default);
        Self { format: DEFAULT_FORMAT, shift, cluster_id, offset, ..Self::default() }
    }

    /// Returns the spacing of this epoch's own revisions.
    pub(super) fn spacing(&self) -> Spacing {
        if self.shift == Spacing::Fine.shift() { Spacing::Fine } else { Spacing::Default }
    }

    /// Returns the spacing of the epoch that will follow this one.
    pub(crate) fn next_spacing(&self) -> Spacing {
        if self.fine_offset.is_some() { Spacing::Fine } else { Spacing::Default }
    }

    /// Returns this record with a successor that has at least the `wanted` revisions.
    pub(super) fn wanting(self, wanted: Spacing) -> Self {
        match wanted {
            Spacing::Default => self,
            Spacing::Fine => self.with_fine_offset(Some(-slots_in(CALENDAR_MS, wanted))),
        }
    }

    fn with_fine_offset(self, other: Option<i64>) -> Self {
        let fine_offset = self.fine_offset.max(other);
        let format = if fine_offset.is_some() { FINE_FORMAT } else { self.format };
        Self { format, fine_offset, ..self }
    }

    /// Returns this record with bounds that also cover the revisions of `other`.
    fn covering(self, other: &Self) -> Self {
        Self { offset: self.offset.max(other.offset), ..self.with_fine_offset(other.fine_offset) }
    }

    fn is_known(&self) -> bool {
        self.format <= FINE_FORMAT && self.shift == self.spacing().shift()
    }

    /// Interprets a stored record, given the commit timestamp that the seal has now.
    pub(super) fn parse(row: &Versioned, seal: Option<Timestamp>, cluster_id: u64) -> Result<Self> {
        let Some(mut epoch) = Self::decode(&row.value[..]).ok().filter(|it| it.format != 0) else {
            return Ok(Self::new(cluster_id).broken("the epoch record is damaged"));
        };
        if !epoch.is_known() {
            let text = format!("the etcd data has format {}: use a newer release", epoch.format);
            return Err(Error::NotServing(text));
        }
        let is_local = epoch.cluster_id == cluster_id;
        if !is_local {
            let raise =
                |offset: i64, spacing| offset.saturating_add(slots_in(CLOCK_ERROR_MS, spacing));
            epoch.cluster_id = cluster_id;
            epoch.offset = raise(epoch.offset, Spacing::Default);
            epoch.fine_offset = epoch.fine_offset.map(|offset| raise(offset, Spacing::Fine));
        }
        if !is_local || !is_aligned(row.commit_ts) || seal.map_or(0, |at| at.as_u64()) != epoch.seal
        {
            return Ok(Self { base: 0, ..epoch.broken(RESTORED) });
        }
        if epoch.origin == 0 {
            epoch.origin = row.commit_ts.as_u64();
        }
        if epoch.steady_from != 0 {
            // Other gateways can notice an upgrade only after its commit, which may have been slow.
            epoch.steady_from = epoch.steady_from.max(noticed_by(row.commit_ts));
        }
        Ok(epoch)
    }

    /// Returns the numbering that a version of the record gives to later commits, if any.
    pub(super) fn numbering_from(value: &[u8], commit_ts: Timestamp) -> Option<Revisions> {
        let epoch = Self::decode(value).ok().filter(|it| it.is_known() && is_aligned(commit_ts))?;
        let origin = if epoch.origin == 0 { commit_ts.as_u64() } else { epoch.origin };
        Self { origin, ..epoch }.numbering()
    }

    pub(super) fn has_layout_1(&self) -> bool {
        self.format == LAYOUT_1_FORMAT
    }

    /// Returns this record of layout 1 after a change to layout 2 at `now`.
    pub(super) fn upgraded(self, now: Timestamp) -> Self {
        Self { format: DEFAULT_FORMAT, steady_from: noticed_by(now), ..self }
    }

    /// Returns when the last gateway has stopped serving layout 1, if the epoch began with that.
    pub(super) fn steady_from(&self) -> Option<Timestamp> {
        (self.steady_from != 0).then(|| Timestamp::from_u64(self.steady_from))
    }

    /// Requires a reset, unless the epoch is closed already.
    pub(super) fn broken(mut self, reason: &str) -> Self {
        self.closure.get_or_insert_with(|| Closure::Broken(reason.to_owned()));
        self
    }

    /// Returns true if the epoch is closed only so that its successor gets fine revisions.
    pub(super) fn is_refining(&self) -> bool {
        matches!(&self.closure, Some(Closure::Broken(reason)) if reason == REFINING)
    }

    /// Returns this stored record after a gateway has found the history of `served` broken.
    pub(super) fn after_break(self, served: &Self, reason: &str) -> Self {
        if self.closure.is_none() && self.origin > served.origin {
            return self;
        }
        self.broken(reason).covering(served)
    }

    /// Returns this record of a restore's target, merged with the one that the backup has `saved`.
    pub(super) fn restored(mut self, saved: Option<&Self>, overwrites: bool) -> Self {
        if let Some(saved) = saved {
            self = self.covering(saved);
            // Discarding the backup's unfinished import would delete the target's own keys.
            self.closure = saved.closure.clone().filter(|_| !overwrites);
        }
        let base = if overwrites { self.base } else { 0 };
        Self { base, owner: 0, ..self.broken(RESTORED) }
    }

    /// Records that the timestamps of commits after `now` say nothing about revisions.
    pub(super) fn end_numbering(&mut self, now: Timestamp) {
        if self.numbered_until == 0 {
            self.numbered_until = now.as_u64();
        }
    }

    /// Returns the numbering that applies to one commit, if it is known.
    pub(super) fn numbering_of(&self, commit_ts: Timestamp) -> Option<Revisions> {
        self.numbering()
            .filter(|_| self.numbered_until == 0 || commit_ts.as_u64() <= self.numbered_until)
    }

    /// Returns the numbering of the keys' commit timestamps, if it is known.
    pub(super) fn numbering(&self) -> Option<Revisions> {
        let origin = Timestamp::from_u64(self.origin);
        (self.base > 0).then(|| Revisions { base: self.base, origin, spacing: self.spacing() })
    }

    /// Returns the revisions to serve, or the refusal for clients and operators.
    pub(super) fn service(&self) -> Result<Revisions> {
        match &self.closure {
            None => self.numbering().ok_or_else(|| Error::Corrupt("the epoch record".to_owned())),
            Some(Closure::Broken(reason)) if reason == REFINING => Err(Error::NotServing(format!(
                "{REFINING}: wait a few seconds, or finish that with `quorate etcd reset`"
            ))),
            Some(Closure::Broken(reason)) => Err(Error::NotServing(format!(
                "the etcd API is stopped because clients may have a stale view ({reason}): run \
                 `quorate etcd reset` once the restore or recovery has finished"
            ))),
            Some(Closure::Importing(source)) => Err(Error::NotServing(format!(
                "the import from {source} is unfinished: wait for it, run `quorate etcd import` \
                 again, or discard it with `quorate etcd reset --force`"
            ))),
        }
    }

    /// Returns a revision above all that clients can have seen by `now`.
    pub(super) fn unseen_revision(&self, now: Timestamp) -> i64 {
        // A client that resumes after the last revision must find that one compacted too.
        let unseen = |offset: i64, spacing| offset.saturating_add(slot(now, spacing) + 2);
        let fine = self.fine_offset.map_or(0, |offset| unseen(offset, Spacing::Fine));
        unseen(self.offset, Spacing::Default).max(fine).max(2)
    }

    /// Returns the lowest revision at which an import may start. The clients of an empty cluster
    /// have seen revisions too.
    pub(crate) fn lowest_import_revision(&self, now: Timestamp) -> i64 {
        match self.numbering() {
            Some(revisions) => revisions.revision(now) + 2,
            None => self.unseen_revision(now),
        }
    }

    /// Returns the record of the next epoch, which starts at `base` some time after `now`.
    pub(super) fn successor(&self, base: i64, seal: Timestamp, now: Timestamp) -> Self {
        let spacing = self.next_spacing();
        let own_offset = base - slot(now, spacing);
        let next = Self {
            shift: spacing.shift(),
            base,
            seal: seal.as_u64(),
            ..Self::new(self.cluster_id).covering(self)
        };
        match spacing {
            Spacing::Default => Self { offset: next.offset.max(own_offset), ..next },
            Spacing::Fine => next.with_fine_offset(Some(own_offset)),
        }
    }
}

/// Returns the timestamp by which all gateways know of a change of the record at `at`.
fn noticed_by(at: Timestamp) -> u64 {
    Timestamp { physical_ms: at.physical_ms + NOTICE_MS, logical: 0 }.as_u64()
}

fn slot(at: Timestamp, spacing: Spacing) -> i64 {
    (at.as_u64() >> spacing.shift()).cast_signed()
}

fn slots_in(milliseconds: i64, spacing: Spacing) -> i64 {
    milliseconds << (18 - spacing.shift())
}

/// Returns true if a gateway may have committed the record at `at`. They always use the default
/// spacing for it, which suits both.
fn is_aligned(at: Timestamp) -> bool {
    Spacing::Default.is_aligned(at)
}

#[cfg(test)]
#[path = "state_tests.rs"]
mod tests;
