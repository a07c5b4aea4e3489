//! The keys whose replicas differ without a majority, as far as this store knows
//! (`docs/design/damage.md#disputed-keys`).
//!
//! The knowledge is durable, because a snapshot can arrive after a restart while placement is down.
//! It is kept as key ranges, because a local replica may have missed the splits and merges that
//! gave those keys their current region.

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use quorate_engine::{Cf, Engine, EngineError, Reader, WriteBatch};
use quorate_proto::wire::command::KnownDisputes;
use quorate_proto::{KeyRange, RangeSet};

use crate::core::format::keys::corrupt;

/// The key of [`KnownDisputes`] in [`Cf::Meta`].
const KEY: &[u8] = b"disputes";

/// Whether some keys are disputed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Nothing says that they are.
    Undisputed,
    /// The store cannot tell: its directory is from a release that did not record disputed keys,
    /// and placement has not listed them since.
    Unknown,
    /// At least one of them is.
    Disputed,
}

/// The disputed keys that a store knows.
#[derive(Debug, Default)]
pub struct Disputes {
    known: RwLock<Known>,
    /// What the engine holds. Locked during a write.
    stored: Mutex<Option<Known>>,
    /// The number of saved copies. It rises before their replicas are removed, and falls late.
    saved_copies: AtomicU32,
    /// Locked while they are counted, so that an older count cannot overwrite a newer one.
    counting: Mutex<()>,
}

/// The parsed form of [`KnownDisputes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Known {
    recorded: RangeSet,
    observed: RangeSet,
    /// The keys of replicas whose copies wait for space. The end of a dispute shows that the
    /// remaining replicas agree, but not that one of these was wrong.
    unsaved: RangeSet,
    is_incomplete: bool,
}

impl Disputes {
    /// Loads the stored disputes. `has_replicas` tells whether the store had any before.
    pub(in crate::core) fn load(
        &self,
        reader: &dyn Reader,
        has_replicas: bool,
    ) -> Result<(), EngineError> {
        let stored = reader.get(Cf::Meta, KEY)?.map(KnownDisputes::decode).transpose();
        let stored = stored.map_err(|error| corrupt("the list of disputed keys", &error))?;
        let stored = stored.map(|it| Known {
            recorded: RangeSet::from_bounds(&it.recorded),
            observed: RangeSet::from_bounds(&it.observed),
            unsaved: RangeSet::from_bounds(&it.unsaved),
            is_incomplete: it.is_incomplete,
        });
        *self.known.write() =
            stored.clone().unwrap_or(Known { is_incomplete: has_replicas, ..Known::default() });
        *self.stored.lock() = stored;
        Ok(())
    }

    /// Returns whether `keys` are disputed.
    pub fn standing(&self, keys: &KeyRange) -> Standing {
        let known = self.known.read();
        if [&known.recorded, &known.observed, &known.unsaved].iter().any(|it| it.overlaps(keys)) {
            return Standing::Disputed;
        }
        if known.is_incomplete { Standing::Unknown } else { Standing::Undisputed }
    }

    /// Returns the bounds of the disputed ranges for a snapshot of `keys`. Its receiver may hold a
    /// wider range, and may have been cut off since before the dispute.
    pub(in crate::core) fn bounds_for_snapshot(&self, keys: &KeyRange) -> Vec<Bytes> {
        let known = self.known.read();
        // Only a local replica's next check can end an observed dispute that placement has missed.
        let observed = known.observed.iter().filter(|it| it.overlaps(keys));
        known.recorded.iter().chain(observed).cloned().collect::<RangeSet>().to_bounds()
    }

    /// Replaces the keys that placement lists.
    pub fn record(&self, keys: RangeSet) {
        let mut known = self.known.write();
        known.observed = known.observed.without(&keys);
        known.recorded = keys;
        known.is_incomplete = false;
    }

    /// Keeps the keys of a removed replica disputed until [`Self::on_saved`].
    pub(in crate::core) fn await_copy(&self, keys: &KeyRange) {
        self.known.write().unsaved.extend([keys.clone()]);
    }

    /// Notes that the local data in `keys` needs no further copy.
    pub(in crate::core) fn on_saved(&self, keys: &KeyRange) {
        let mut known = self.known.write();
        known.unsaved = known.unsaved.without(&RangeSet::from_iter([keys.clone()]));
    }

    /// Notes the verdict of a check in which a local replica has taken part. A dispute lasts until
    /// placement has listed it or another check has ended it, because placement may be down.
    pub fn observe(&self, keys: KeyRange, is_disputed: bool) {
        let (mut known, keys) = (self.known.write(), RangeSet::from_iter([keys]));
        if is_disputed {
            let new = keys.without(&known.recorded);
            known.observed.extend(new.iter().cloned());
        } else {
            known.observed = known.observed.without(&keys);
        }
    }

    /// Keeps the disputed keys of `local_ranges` disputed even if placement no longer lists them. A
    /// rebuilt placement may not know of them.
    pub fn keep_unlisted(&self, local_ranges: &RangeSet) {
        let mut known = self.known.write();
        // Only a check of a local replica could end such a dispute, so the other keys are left out.
        let elsewhere = known.recorded.without(local_ranges);
        let local = known.recorded.without(&elsewhere);
        known.observed.extend(local.iter().cloned());
    }

    /// Returns the number of saved copies of disputed replicas, with those that wait for space.
    /// Does not block.
    pub fn saved_copies(&self) -> u32 {
        // A copy is counted before it stops waiting, so this order cannot miss it.
        let waiting = self.known.read().unsaved.len() as u32;
        self.saved_copies.load(Ordering::SeqCst).saturating_add(waiting)
    }

    /// Replaces that number with the result of `count`.
    pub(in crate::core) fn count_saved_copies(
        &self,
        count: impl FnOnce() -> Result<usize, EngineError>,
    ) -> Result<(), EngineError> {
        let _counting = self.counting.lock();
        self.saved_copies.store(u32::try_from(count()?).unwrap_or(u32::MAX), Ordering::SeqCst);
        Ok(())
    }

    /// Makes the changes so far durable. Blocks if there are any.
    ///
    /// # Errors
    /// The engine cannot be written: the process must stop.
    pub fn persist(&self, engine: &dyn Engine) -> Result<(), EngineError> {
        let mut stored = self.stored.lock();
        let known = self.known.read().clone();
        if stored.as_ref() != Some(&known) {
            let mut batch = WriteBatch::new();
            known.put(&mut batch);
            engine.write_synced(batch)?;
            *stored = Some(known);
        }
        Ok(())
    }

    /// Adds the disputes to the batch that creates a store's first replicas.
    pub(in crate::core) fn put(&self, batch: &mut WriteBatch) {
        self.known.read().put(batch);
    }
}

impl Known {
    fn put(&self, batch: &mut WriteBatch) {
        let stored = KnownDisputes {
            recorded: self.recorded.to_bounds(),
            observed: self.observed.to_bounds(),
            unsaved: self.unsaved.to_bounds(),
            is_incomplete: self.is_incomplete,
        };
        batch.put(Cf::Meta, KEY, stored.encode_to_vec());
    }
}
