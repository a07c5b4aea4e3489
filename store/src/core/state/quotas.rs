//! The quotas that a store enforces (`docs/design/placement.md#quotas`).
//!
//! Placement decides the verdicts. They are durable here, so that a restart while placement is down
//! lifts no refusal.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::RwLock;
use prost::Message as _;
use quorate_engine::{Cf, Engine, EngineError, Reader, WriteBatch};
use quorate_proto::quota::{self, Measure};
use quorate_proto::wire::placement::{Quota, QuotaList};
use quorate_proto::{KeyRange, RangeSet, reason};

use crate::core::format::keys::corrupt;

/// The key of the [`QuotaList`] in [`Cf::Meta`].
pub const KEY: &[u8] = b"quotas";

/// The quotas that a store knows.
#[derive(Debug, Default)]
pub struct Quotas {
    known: RwLock<Known>,
    /// Lets writes skip the lock in the usual case.
    has_exceeded: AtomicBool,
}

#[derive(Debug, Default)]
struct Known {
    revision: u64,
    covered: RangeSet,
    live: Verdicts,
    stored: Verdicts,
    /// The bounds of each exceeded quota, and the reason for its writers.
    reasons: Vec<(RangeSet, String)>,
}

/// The bounds of the quotas that limit one size, by their verdicts.
#[derive(Debug, Default)]
struct Verdicts {
    to_scan: RangeSet,
    exceeded: RangeSet,
}

impl Known {
    fn verdicts(&self, measure: Measure) -> &Verdicts {
        match measure {
            Measure::Live => &self.live,
            Measure::Stored => &self.stored,
        }
    }
}

impl Quotas {
    /// Loads the stored quotas.
    pub(in crate::core) fn load(&self, reader: &dyn Reader) -> Result<(), EngineError> {
        let stored = reader.get(Cf::Meta, KEY)?.map(QuotaList::decode).transpose();
        let stored = stored.map_err(|error| corrupt("the list of quotas", &error))?;
        self.enforce(&stored.unwrap_or_default());
        Ok(())
    }

    /// Persists and enforces placement's quotas. Blocks.
    pub(super) fn replace(&self, list: &QuotaList, engine: &dyn Engine) -> Result<(), EngineError> {
        if list.revision != self.revision() {
            let mut batch = WriteBatch::new();
            batch.put(Cf::Meta, KEY, list.encode_to_vec());
            engine.write_synced(batch)?;
            self.enforce(list);
        }
        Ok(())
    }

    /// Returns the revision of the quotas in force.
    pub fn revision(&self) -> u64 {
        self.known.read().revision
    }

    /// Returns whether any of these bounds belong to a quota.
    pub(in crate::core) fn covers(&self, bounds: &KeyRange) -> bool {
        self.known.read().covered.overlaps(bounds)
    }

    /// Returns whether placement waits for this exact size of any of these bounds.
    pub(in crate::core) fn needs_scan(&self, bounds: &KeyRange, measure: Measure) -> bool {
        self.known.read().verdicts(measure).to_scan.overlaps(bounds)
    }

    /// Returns whether any of these bounds belong to an exceeded quota on this size.
    pub(in crate::core) fn is_exceeded(&self, bounds: &KeyRange, measure: Measure) -> bool {
        self.known.read().verdicts(measure).exceeded.overlaps(bounds)
    }

    /// Returns whether any quota is exceeded.
    #[inline]
    pub(in crate::core) fn has_exceeded(&self) -> bool {
        self.has_exceeded.load(Ordering::Relaxed)
    }

    /// Returns the reason to refuse a value for the key with this bound, if there is one.
    pub(in crate::core) fn refusal(&self, bound: &[u8]) -> Option<String> {
        let known = self.known.read();
        let is_refused =
            known.live.exceeded.contains(bound) || known.stored.exceeded.contains(bound);
        let mut reasons = is_refused.then(|| known.reasons.iter())?;
        reasons.find(|(bounds, _)| bounds.contains(bound)).map(|(_, reason)| reason.clone())
    }

    fn enforce(&self, list: &QuotaList) {
        let bounds = |it: &Quota| quota::bounds(&quota::keys(it));
        let union = |selects: &dyn Fn(&Quota) -> bool| {
            let selected = list.quotas.iter().filter(|it| selects(it));
            selected.flat_map(|it| bounds(it).to_vec()).collect()
        };
        let verdicts = |measure| Verdicts {
            to_scan: union(&|it| quota::measure(it) == measure && it.needs_scan),
            exceeded: union(&|it| quota::measure(it) == measure && it.is_exceeded),
        };
        let exceeded = list.quotas.iter().filter(|it| it.is_exceeded);
        let reasons = Vec::from_iter(exceeded.map(|it| (bounds(it), reason::quota_exceeded(it))));
        let mut known = self.known.write();
        self.has_exceeded.store(!reasons.is_empty(), Ordering::Relaxed);
        *known = Known {
            revision: list.revision,
            covered: union(&|_| true),
            live: verdicts(Measure::Live),
            stored: verdicts(Measure::Stored),
            reasons,
        };
    }
}
