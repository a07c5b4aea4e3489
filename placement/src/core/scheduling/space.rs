//! Decides which disks have room for a replica, and which must give some up
//! (`docs/design/placement.md#capacity`).
//!
//! A disk's *floor* is the free space below which not even a repair adds a replica. Its *usable*
//! space is what its stores occupy plus what is free above the floor, so other programs' files
//! reduce it. Its *room* is the free fraction of the usable space, once the replicas in flight have
//! arrived. Balancing fills a disk down to [`AMPLE_ROOM`], and a disk sheds replicas only below
//! [`MIN_ROOM`], so what it has shed does not come back.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::time::Instant;
use quorate_proto::StoreId;

use super::view::{ClusterView, ExpectedStoreCounts, StoreView};
use crate::core::cluster::load::rate::BYTES_PER_WRITE;
use crate::core::cluster::tree::RegionStatus;

/// With this much room, a disk may take any replica.
pub const AMPLE_ROOM: f64 = 0.2;
/// With less room, a disk sheds replicas.
pub const MIN_ROOM: f64 = 0.1;
/// A smaller difference in room may be the passing effect of a compaction.
const NOISE: f64 = 0.03;
/// A smaller disk takes load only if it could store its writes for this long.
const GROWTH_HORIZON: Duration = Duration::from_secs(600);
/// How long compactions get to free the space of shed replicas before more are shed.
const RECLAIM_WAIT: Duration = Duration::from_secs(300);
/// The same on a full disk, whose store compacts at once.
const FULL_RECLAIM_WAIT: Duration = Duration::from_secs(45);

/// The space on a store's disk, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Space<'a> {
    store: &'a StoreView,
    usable: f64,
    /// The free space above the floor; negative below it.
    free: f64,
    /// The size of the replicas that running operators add.
    pub(super) incoming: f64,
    /// The size of the replicas that running operators remove.
    outgoing: f64,
    /// The size of the replicas once those operators finish.
    replicas: f64,
    /// The bytes written per second.
    write_rate: f64,
}

impl<'a> Space<'a> {
    pub(super) fn of(
        view: &ClusterView,
        counts: &ExpectedStoreCounts,
        store: &'a StoreView,
    ) -> Self {
        let stats = &store.stats;
        // The floor is at least the free space at which the store's disk-full condition ends.
        let floor = (stats.reserved_bytes as f64 * 1.25)
            .max(stats.capacity_bytes as f64 * view.policy.min_free);
        // A disk of unknown capacity is unlimited until its store says that it is full.
        let free = match (stats.capacity_bytes, stats.disk_full) {
            (0, false) => u64::MAX as f64,
            (0, true) => -(u64::MAX as f64),
            // A disk without inodes is full whatever its free bytes.
            (_, true) => stats.available_bytes.min(stats.reserved_bytes) as f64 - floor,
            (_, false) => stats.available_bytes as f64 - floor,
        };
        let usable = (store.disk.used_bytes as f64 + free).max(1.0);
        let mut space = Self {
            store,
            usable,
            free,
            incoming: 0.0,
            outgoing: 0.0,
            replicas: 0.0,
            write_rate: 0.0,
        };
        for expected in store.disk.stores.iter().map(|id| counts.of(*id)) {
            space.incoming += expected.incoming_bytes as f64;
            space.outgoing += expected.outgoing_bytes as f64;
            space.replicas += expected.bytes as f64;
            space.write_rate += expected.load.writes * BYTES_PER_WRITE;
        }
        space
    }

    /// Returns whether `bytes` more fit above the floor, and stay clear of the store's reserve.
    pub(super) fn fits(&self, bytes: f64) -> bool {
        let stats = &self.store.stats;
        let spare = stats.available_bytes as f64 - stats.reserved_bytes as f64 * 1.5;
        bytes <= self.free && (stats.capacity_bytes == 0 || bytes <= spare)
    }

    /// Returns the room once `bytes` more have arrived.
    pub(super) fn room_after(&self, bytes: f64) -> f64 {
        (self.free - self.incoming - bytes) / self.usable
    }

    /// Returns whether balancing may move `bytes` here from `source`. Disks that are equally short
    /// of room still exchange replicas, until they are about to shed.
    pub(super) fn accepts(&self, source: &Self, bytes: u64) -> bool {
        let needed = (source.room_after(0.0) - NOISE).clamp(MIN_ROOM + NOISE, AMPLE_ROOM);
        self.is_shared_with(source) || self.room_after(bytes as f64) >= needed
    }

    /// Returns whether this disk is clearly smaller than `other`, and would soon be short of room
    /// with `writes` more per second.
    pub(super) fn would_be_outgrown(&self, other: &Self, writes: f64) -> bool {
        self.fills_before(other, self.write_rate + writes * BYTES_PER_WRITE)
    }

    /// Returns whether even half of the current writes would do that.
    pub(super) fn is_outgrown(&self, other: &Self) -> bool {
        self.fills_before(other, self.write_rate / 2.0)
    }

    fn fills_before(&self, other: &Self, rate: f64) -> bool {
        self.usable < other.usable * (1.0 - AMPLE_ROOM)
            && self.room_after(rate * GROWTH_HORIZON.as_secs_f64()) < MIN_ROOM
    }

    fn is_shared_with(&self, other: &Self) -> bool {
        self.store.disk.stores.contains(&other.store.store.id)
    }

    /// Returns the space that one byte of a replica takes. Logs and garbage do not leave with a
    /// replica, so it is at most 1.
    fn compression(&self) -> f64 {
        match self.store.disk.used_bytes {
            0 => 1.0,
            used => (used as f64 / (self.replicas + self.outgoing).max(1.0)).min(1.0),
        }
    }

    /// Returns the bytes that will be freed without another move.
    fn freed_soon(&self) -> f64 {
        self.outgoing * self.compression() + self.store.disk.unreclaimed_bytes
    }

    /// Returns the bytes that are missing for [`MIN_ROOM`] now; negative if there is more.
    fn shortage(&self) -> f64 {
        MIN_ROOM * self.usable - self.free
    }
}

/// Returns whether a region's replica on `store` is part of the excess of a disk without room.
pub fn is_excess(view: &ClusterView, info: &RegionStatus, store: StoreId) -> bool {
    let Some(source) = view.stores.get(&store).filter(|it| it.is_eligible()) else { return false };
    let (space, own) =
        (Space::of(view, &view.expected_counts, source), view.expected_counts.of(store));
    let excess = space.shortage() - space.freed_soon();
    // Nearly empty replicas free nothing, but none can work on a disk that stays full.
    let is_large = info.stats.bytes > own.bytes / own.replicas.max(1) as u64 / 4;
    let stays_full = space.free + space.freed_soon() + space.replicas * space.compression() < 0.0;
    excess > 0.0
        && match source.stats.disk_full {
            true => is_large || stays_full || own.bytes == 0,
            false => {
                is_large
                    && own.removal_tokens > 0.0
                    && !view.pinned_learners.contains(&(info.region.id, store))
            }
        }
}

/// Returns whether moving `bytes` helps `from` without passing its shortage on to `to`.
pub fn relieves(view: &ClusterView, from: StoreId, to: StoreId, bytes: u64) -> bool {
    let space = |id| view.stores.get(&id).map(|it| Space::of(view, &view.expected_counts, it));
    let (Some(source), Some(target)) = (space(from), space(to)) else { return false };
    let source_room = source.room_after(-source.freed_soon() - bytes as f64);
    !source.is_shared_with(&target)
        && (source.store.stats.disk_full
            || target.room_after(bytes as f64) >= source_room.min(MIN_ROOM) + NOISE)
}

/// Tracks the space that disks without room are about to regain. A removed replica occupies its
/// disk until it is compacted away, and meanwhile the disk must not shed the same excess again.
#[derive(Debug, Default)]
pub struct Reclaims(BTreeMap<StoreId, Reclaim>);

/// A disk's progress since it ran out of room.
#[derive(Debug)]
struct Reclaim {
    /// [`Space::compression`] at the start.
    compression: f64,
    /// The bytes of files that no replica accounted for at the start.
    overhead: f64,
    /// [`Space::replicas`] in the last round.
    replicas: f64,
    /// The sum of its decreases.
    shed: f64,
    /// While the disk is full: what [`Space::free`] would be without shedding and compactions.
    free_when_full: Option<f64>,
    /// When a replica was last leaving.
    active_at: Instant,
}

impl Reclaims {
    /// Returns whether some disk was short of room at the last update.
    pub fn has_shortage(&self) -> bool {
        !self.0.is_empty()
    }

    /// Sets each disk's unreclaimed bytes. Call it before each round.
    pub fn update(&mut self, view: &mut ClusterView, now: Instant) {
        let (mut before, mut unreclaimed) = (std::mem::take(&mut self.0), Vec::new());
        for (id, store) in &view.stores {
            let space = Space::of(view, &view.expected_counts, store);
            if space.shortage() <= 0.0 {
                continue;
            }
            let wait = if store.stats.disk_full { FULL_RECLAIM_WAIT } else { RECLAIM_WAIT };
            let (used, hosted) = (store.disk.used_bytes as f64, space.replicas + space.outgoing);
            let running = before.remove(id).filter(|it| now.since(it.active_at) < wait);
            let mut reclaim = running.unwrap_or_else(|| Reclaim {
                compression: space.compression(),
                overhead: used - hosted * space.compression(),
                replicas: hosted,
                shed: 0.0,
                free_when_full: None,
                active_at: now,
            });
            reclaim.shed += (reclaim.replicas - space.replicas).max(0.0);
            if space.outgoing > 0.0 || space.replicas < reclaim.replicas {
                reclaim.active_at = now;
            }
            reclaim.replicas = space.replicas;
            let garbage = used - reclaim.overhead - hosted * reclaim.compression;
            let removed = (reclaim.shed - space.outgoing) * reclaim.compression;
            let mut bytes = garbage.min(removed).max(0.0);
            if store.stats.disk_full && removed > 0.0 {
                // A full disk takes no new data, but its compactions take space before they free it.
                let base = *reclaim.free_when_full.get_or_insert(space.free + bytes - removed);
                bytes = bytes.max(base + removed - space.free);
            } else {
                reclaim.free_when_full = None;
            }
            unreclaimed.push((*id, bytes));
            self.0.insert(*id, reclaim);
        }
        for (id, bytes) in unreclaimed {
            view.stores.entry(id).and_modify(|store| store.disk.unreclaimed_bytes = bytes);
        }
    }
}
