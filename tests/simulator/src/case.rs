//! A simulation case: a seed, the settings drawn from it, and an optional mutant (a deliberately
//! injected bug).

use super::event_queue::MS;
use super::link_fault::{LinkFault, MEMBERS};
use super::mutant::{Mutant, Need};
use super::overload::Overload;
use super::random::{pick, stream};
use super::settings::{FaultWeights, SimSettings, SnapshotSettings};
use super::trace::TraceMode;

/// The complete input of one simulation run.
#[derive(Debug, Clone)]
pub struct Case {
    /// The seed of all randomness.
    pub seed: u64,
    pub(crate) settings: SimSettings,
    /// The enabled mutant.
    pub(crate) mutant: Option<Mutant>,
    pub(crate) trace: TraceMode,
}

impl Case {
    /// Returns whether the case has transactional clients.
    pub fn has_transactions(&self) -> bool {
        self.settings.txn_clients > 0
    }

    /// Returns whether the case has single writers: raw clients that each write their own keys,
    /// with operation ids, TTLs and watches.
    pub fn has_single_writers(&self) -> bool {
        self.settings.single_writers > 0
    }

    /// Creates the case for a seed.
    pub fn from_seed(seed: u64) -> Self {
        let settings = SimSettings::draw(seed);
        Self { seed, settings, mutant: None, trace: TraceMode::Hashed }
    }

    /// Adds the loss of a majority of stores, followed by unsafe recovery. Returns `None` unless
    /// placement replaces dead stores and all clients are plain raw clients, the only ones that
    /// tolerate lost writes.
    pub fn with_disaster(mut self) -> Option<Self> {
        let settings = &mut self.settings;
        (
            settings.disaster,
            settings.fault_weights.replace,
            settings.fault_weights.leave,
            settings.fault_weights.store_removal_fault,
        ) = (true, 0, 0, 0);
        let is_plain = settings.txn_clients + settings.single_writers == 0;
        (is_plain && settings.down_ms > 0 && settings.stores >= 3).then_some(self)
    }

    /// Carries out some puts by SST ingestion, as a restore does.
    #[must_use]
    pub fn with_ingestion(mut self) -> Self {
        self.settings.ingestion = true;
        self
    }

    /// Makes stores report that they are close to a write stall, so that leaders delay and reject
    /// writes.
    #[must_use]
    pub fn with_write_pressure(mut self) -> Self {
        // Simulated writes are too small to be throttled.
        (self.settings.write_pressure, self.settings.queue_weight) = (true, 200);
        self
    }

    /// Makes the tiny simulated writes count as large ones, so that they wait in the write queue.
    #[must_use]
    pub fn with_write_queue(mut self) -> Self {
        self.settings.queue_weight = 4_000;
        self
    }

    /// Adds writers of hot keys, and a change feed. Returns `None` unless the case has transactions.
    pub fn with_hot_keys(self) -> Option<Self> {
        let mut case = self.with_change_feed()?;
        case.settings.hot_keys = true;
        case.settings.txn_clients += 1;
        Some(case)
    }

    /// Adds a consumer of the change feed. Returns `None` unless the case has transactions.
    pub fn with_change_feed(mut self) -> Option<Self> {
        self.settings.change_feed = true;
        self.has_transactions().then_some(self)
    }

    /// Makes all transactions serializable, and checks their history for dependency cycles. Returns
    /// `None` unless the case has transactions.
    pub fn with_serializable_transactions(mut self) -> Option<Self> {
        let has_transactions = self.has_transactions();
        let settings = &mut self.settings;
        (settings.serializable, settings.txn_clients, settings.accounts) = (true, 5, 8);
        // A cycle needs several overlapping commits between two faults.
        (settings.nemesis, settings.delay) = ((500 * MS, 3_000 * MS), (MS / 5, 5 * MS));
        has_transactions.then_some(self)
    }

    /// Creates a case with many serializable commits on one healthy store. Its faults are splits,
    /// late requests and crashes of clients.
    pub fn serializable_races(seed: u64) -> Self {
        let case = Self::failover(seed);
        let settings = SimSettings {
            failover: false,
            stores: 1,
            members: 1,
            replicas: 1,
            think_time: (100 * MS, 500 * MS),
            split_keys: 100_000,
            fault_phase: 30_000 * MS,
            nemesis: (4_000 * MS, 12_000 * MS),
            serializable: true,
            txn_clients: 5,
            accounts: 8,
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Creates a case in which slow serializable scans compete with constant inserts. Its faults are
    /// splits and late requests.
    pub fn slow_scans(seed: u64) -> Self {
        let case = Self::serializable_races(seed);
        let settings = SimSettings {
            slow_scans: true,
            txn_clients: 1,
            stores: 3,
            fault_phase: 15_000 * MS,
            nemesis: (500 * MS, 4_000 * MS),
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Creates a case with etcd gateways, which crash and pause while the regions of their keys split
    /// and merge. Two seeds in three also have their usual faults.
    pub fn etcd(seed: u64) -> Self {
        let case =
            if seed.is_multiple_of(3) { Self::failover(seed) } else { Self::from_seed(seed) };
        let drawn = case.settings;
        let settings = SimSettings {
            etcd: true,
            prompt_gateways: seed % 4 != 3,
            fine_revisions: seed % 3 == 1,
            failover: false,
            final_scenario: false,
            txn_clients: 1,
            single_writers: 0,
            clients: 2,
            pinned_clients: false,
            think_time: (100 * MS, 500 * MS),
            split_keys: 1_000,
            fault_phase: 12_000 * MS,
            // A lock needs several commits between two faults.
            nemesis: (500 * MS, 3_000 * MS),
            provocations: (200 * MS, 1_500 * MS),
            fault_weights: FaultWeights { merge: 2, ..drawn.fault_weights },
            delay: (MS / 10, drawn.delay.1.min(5 * MS)),
            snapshots: SnapshotSettings { chunk_bytes: 4_000, rate: 0, ..drawn.snapshots },
            retention_ms: 3 * drawn.retention_ms,
            raise_at: drawn.raise_at / 2,
            ..drawn
        };
        Self { settings, ..case }
    }

    /// Repeatedly corrupts the files of one store.
    #[must_use]
    pub fn with_damage(mut self) -> Self {
        self.settings.fault_weights.damage = 6;
        self
    }

    /// Changes the placement rules with every other fault, while replicas move between zones.
    /// Returns `None` unless the seed changes rules at all.
    pub fn with_rule_changes(mut self) -> Option<Self> {
        let has_rules = self.settings.fault_weights.rules > 0;
        self.settings.fault_weights.rules = 40;
        self.settings.fault_weights.scatter = 12;
        self.settings.zones = 4;
        has_rules.then_some(self)
    }

    /// Enables consistency checks, and makes one replica diverge at the end.
    #[must_use]
    pub fn with_consistency_checks(mut self) -> Self {
        self.settings.consistency = true;
        self
    }

    /// Lets placement split regions by load, instead of by size or on request. Returns `None`
    /// unless its schedulers run and regions have several replicas.
    pub fn with_load_splits(mut self) -> Option<Self> {
        let settings = &mut self.settings;
        (settings.load_splits, settings.raise_at) = (true, 0);
        (settings.split_keys, settings.fault_weights.split) = (100_000, 0);
        // A split needs many keys and requests, and a few seconds between faults.
        (settings.keys, settings.think_time) = (40, (MS, 20 * MS));
        (settings.nemesis, settings.provocations) = ((500 * MS, 3_000 * MS), (0, 0));
        (settings.schedulers_run && settings.stores >= 3 && settings.replicas >= 3).then_some(self)
    }

    /// Makes disks slow at the end. Returns `None` unless placement's schedulers run at the newest
    /// cluster version, and there are at least three stores and three replicas per region.
    pub fn with_slow_disks(mut self) -> Option<Self> {
        let settings = &mut self.settings;
        // The scenario is long, so the other phases are brief.
        (settings.slow_disks, settings.final_scenario, settings.fault_phase) =
            (true, false, settings.fault_phase / 4);
        // Disable the faults that lose or remove a store.
        (
            settings.fault_weights.replace,
            settings.fault_weights.leave,
            settings.fault_weights.store_removal_fault,
        ) = (0, 0, 0);
        let is_scheduled = settings.schedulers_run && settings.raise_at == 0;
        (is_scheduled && settings.stores >= 3 && settings.replicas >= 3).then_some(self)
    }

    /// Creates a case that measures failover: production's Raft options, a healthy local network,
    /// and no faults until each store is killed in turn.
    pub fn failover(seed: u64) -> Self {
        let case = Self::from_seed(seed);
        let drawn = &case.settings;
        let settings = SimSettings {
            failover: true,
            stores: drawn.stores.max(3),
            full_rate_neighbours: drawn.full_rate_neighbours,
            members: drawn.members,
            replicas: drawn.replicas.max(3),
            workers: drawn.workers,
            schedulers_run: true,
            clients: 2,
            keys: 8,
            writes: 0.5,
            think_time: (MS, 5 * MS),
            deadline: 3_000 * MS,
            split_keys: 1_000,
            fault_phase: 1_000 * MS,
            nemesis: (50 * MS, 200 * MS),
            fault_weights: FaultWeights { split: 1, ..FaultWeights::default() },
            delay: (MS / 10, MS),
            sync: (MS / 2, 3 * MS),
            apply: (0, MS),
            rates: (1_000_000, 1_000_000),
            queue_weight: 1,
            ..SimSettings::default()
        };
        Self { settings, ..case }
    }

    /// Creates a case in which one node grows to five and shrinks to three, with faults at each step.
    pub fn nodes(seed: u64) -> Self {
        let (drawn, case) = (SimSettings::draw(seed), Self::failover(seed));
        let settings = SimSettings {
            nodes: true,
            failover: false,
            stores: 1,
            members: 1,
            replicas: 3,
            down_ms: 7_000,
            fault_phase: drawn.fault_phase / 2,
            think_time: (20 * MS, 200 * MS),
            zones: drawn.zones,
            loss: drawn.loss,
            duplicate: drawn.duplicate,
            reorder: drawn.reorder,
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Creates a case in which three stores under load get three more. By turns, the load is uniform,
    /// skewed to the keys of one region, or a hot spot that moves.
    pub fn scale_out(seed: u64) -> Self {
        let case = Self::failover(seed);
        let (busy_keys, hot_spot_moves) = [(600, 0), (50, 0), (150, 2)][seed as usize % 3];
        let settings = SimSettings {
            failover: false,
            final_scenario: false,
            stores: 3,
            replicas: 3,
            members: 1,
            clients: 4,
            keys: 600,
            busy_keys: Some((0, busy_keys - 1)),
            hot_spot_moves,
            writes: 0.9,
            think_time: (4 * MS, 12 * MS),
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Creates a case in which heavy clients offer up to 20 times what the disks can write.
    pub fn overload(seed: u64) -> Self {
        let case = Self::failover(seed);
        let settings = SimSettings {
            failover: false,
            overload: Some(Overload::draw(seed)),
            stores: pick(&mut stream(seed, "overloaded stores"), &[3, 3, 4, 5]),
            replicas: 3,
            members: 1,
            keys: 24,
            busy_keys: Some((0, 23)),
            split_keys: 100_000,
            think_time: (100 * MS, 500 * MS),
            snapshots: SnapshotSettings { chunk_bytes: 64 << 10, ..SnapshotSettings::default() },
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Creates a case like [`Case::failover`], in which processes return at other addresses.
    pub fn address_changes(seed: u64) -> Self {
        let case = Self::failover(seed);
        let members = [3, 5, 3, 1][seed as usize % 4];
        let settings =
            SimSettings { failover: false, address_changes: true, members, ..case.settings };
        Self { settings, ..case }
    }

    /// Creates a case like [`Case::failover`], in which replicas differ without a majority, and
    /// older copies of disks are accepted.
    pub fn restored_copies(seed: u64) -> Self {
        let case = Self::failover(seed);
        let settings = SimSettings {
            failover: false,
            final_scenario: false,
            restored_copies: true,
            consistency: true,
            stores: 3,
            replicas: 3,
            think_time: (20 * MS, 100 * MS),
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Returns the number of consecutive seeds in which [`Case::broken_link`] covers every fault.
    pub fn link_faults() -> u64 {
        LinkFault::all().len() as u64
    }

    /// Creates a case like [`Case::failover`], in which a link breaks during an administrative
    /// change and stays broken.
    pub fn broken_link(seed: u64) -> Self {
        let mut faults = LinkFault::all();
        let fault = faults.swap_remove(seed as usize % faults.len());
        let case = Self::failover(seed);
        let settings = SimSettings {
            failover: false,
            stores: fault.change.stores(),
            members: MEMBERS,
            replicas: 3,
            workers: 1,
            keys: 4,
            think_time: (100 * MS, 500 * MS),
            // A snapshot takes long enough to be interrupted.
            snapshots: SnapshotSettings { rate: 20_000, ..SnapshotSettings::default() },
            link_fault: Some(fault),
            ..case.settings
        };
        Self { settings, ..case }
    }

    /// Enables a mutant and the settings that it needs.
    #[must_use]
    pub fn with_mutant(mut self, mutant: Mutant) -> Self {
        if mutant == Mutant::ElectionTimeoutTooLong {
            self.settings = Self::failover(self.seed).settings;
        }
        if mutant == Mutant::BrokenLinksIgnored {
            self.settings = Self::broken_link(self.seed).settings;
        }
        if matches!(mutant.needs(), Some(Need::Serializable)) {
            self.settings = Self::serializable_races(self.seed).settings;
        }
        if matches!(mutant.needs(), Some(Need::Overload)) {
            self.settings = Self::overload(self.seed).settings;
        }
        if matches!(mutant.needs(), Some(Need::Etcd)) {
            self.settings = Self::etcd(self.seed).settings;
        }
        if matches!(mutant.needs(), Some(Need::HotKeys)) && !self.settings.hot_keys {
            self = self.clone().with_hot_keys().unwrap_or(self);
        }
        self.mutant = Some(mutant);
        self.settings.consistency |=
            matches!(mutant, Mutant::ChecksumAfterBatch | Mutant::ChecksumOfRawOnly);
        self.settings.change_feed |= self.has_transactions()
            && matches!(
                mutant,
                Mutant::FeedPassesLocks
                    | Mutant::FeedPassesCommitsInFlight
                    | Mutant::FeedIgnoresSplits
                    | Mutant::RecentChangesKeyedByKey
                    | Mutant::FeedResumesAfterUnreadEvents
            );
        let needs_damage =
            matches!(mutant, Mutant::ExcisedWithoutQuarantine | Mutant::QuarantineNotDurable);
        if needs_damage { self.with_damage() } else { self }
    }

    /// Disables the mutant, and keeps the settings that it needed.
    #[must_use]
    pub fn without_mutant(self) -> Self {
        Self { mutant: None, ..self }
    }

    /// Returns false if the case lacks the clients or faults that `mutant` needs, so that a search
    /// can skip it.
    pub fn can_show(&self, mutant: Mutant) -> bool {
        mutant.needs().is_none_or(|need| need.is_met_by(&self.settings))
    }

    /// Makes the run faster by leaving the text of events out of its hash, unless it is printed.
    #[must_use]
    pub fn untraced(mut self) -> Self {
        if self.trace == TraceMode::Hashed {
            self.trace = TraceMode::Off;
        }
        self
    }

    /// Enables printing of every event.
    #[must_use]
    pub fn printed(mut self) -> Self {
        self.trace = TraceMode::Printed;
        self
    }
}
