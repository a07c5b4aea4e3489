//! The settings of a run, randomized from its seed: cluster size, latencies and fault rates.
//!
//! Each setting is drawn from its own named random number stream, so adding one does not change the
//! others.

use bytes::Bytes;
use quorate_consensus::options::RaftOptions;
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::{KeyRange, memcomparable};
use quorate_store::core::SplitOptions;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::client::api_v2;
use super::event_queue::MS;
use super::link_fault::LinkFault;
use super::overload::Overload;
use super::random::{Span, pick, stream};
use super::world::Script;

/// The oldest released `cluster_version`.
const OLDEST_RELEASED_VERSION: u32 = 5;

/// The settings of one run. Times are in nanoseconds.
#[derive(Debug, Clone, Default)]
pub(crate) struct SimSettings {
    pub(crate) stores: u64,
    /// The initial number of placement members.
    pub(crate) members: u64,
    pub(crate) replicas: u32,
    pub(crate) workers: usize,
    pub(crate) clients: u64,
    pub(crate) keys: u64,
    pub(crate) raft: RaftOptions,
    /// The number of neighbours beyond which idle pairs of processes slow down their liveness
    /// heartbeats. If `None`, they never do.
    pub(crate) full_rate_neighbours: Option<usize>,
    /// A region with more keys is split.
    pub(crate) split_keys: u64,
    /// The duration of the fault phase.
    pub(crate) fault_phase: u64,
    /// The interval between nemesis faults.
    pub(crate) nemesis: Span,
    /// The interval between additional merges, store removals and other changes. Zero for none.
    pub(crate) provocations: Span,
    pub(crate) fault_weights: FaultWeights,
    /// The one-way network delay.
    pub(crate) delay: Span,
    pub(crate) loss: f64,
    pub(crate) duplicate: f64,
    /// Fraction of network frames that are reordered.
    pub(crate) reorder: f64,
    /// Fraction of frames that a cut link delivers seconds late.
    pub(crate) late: f64,
    /// Fraction of frames that a cut link holds until it heals.
    pub(crate) held: f64,
    /// The latency of a Raft log fsync.
    pub(crate) sync: Span,
    /// Fraction of those fsyncs that take up to two seconds longer.
    pub(crate) stall: f64,
    pub(crate) sync_failure: f64,
    /// The latency of applying a batch or installing a snapshot.
    pub(crate) apply: Span,
    /// Slowest and fastest clock, in millionths of real time.
    pub(crate) rates: Span,
    pub(crate) think_time: Span,
    /// The timeout of a raw client's operation.
    pub(crate) deadline: u64,
    /// Fraction of operations that write.
    pub(crate) writes: f64,
    /// Fraction of reads that are follower reads.
    pub(crate) followers: f64,
    /// Fraction of gets that may be stale.
    pub(crate) stale: f64,
    /// Fraction of operations sent to a random replica although the leader is known.
    pub(crate) random_replica_fraction: f64,
    /// Fraction of operations that go to the first key.
    pub(crate) hot: f64,
    /// Whether each store and each placement member has a client pinned to it.
    pub(crate) pinned_clients: bool,
    /// Fraction of apply batches that stall.
    pub(crate) apply_stall: f64,
    /// The interval between steps of the simulator's replica mover. Zero disables moves.
    pub(crate) moves: Span,
    /// Whether placement's schedulers and checkers run. Otherwise they are paused, and the
    /// simulator orders moves and merges itself.
    pub(crate) schedulers_run: bool,
    /// Fraction of removed replicas whose store is explicitly told to destroy them.
    pub(crate) destroy_orders: f64,
    /// Whether a store may be permanently lost while a voter elsewhere has no data yet.
    pub(crate) allow_uninitialized_voters: bool,
    /// Probability that a store's process is paused between two steps of serving a read.
    pub(crate) pause_in_read: f64,
    /// Fraction of reads that, after their leadership check, wait long for a thread while their
    /// process keeps running.
    pub(crate) stall_in_read: f64,
    /// Milliseconds without a heartbeat after which placement declares a store or member down. Its
    /// other timeouts are shortened to match. If zero, all of them outlast the run.
    pub(crate) down_ms: u64,
    /// Whether placement starts with one member, and others join and replace each other.
    pub(crate) placement_grows: bool,
    pub(crate) snapshots: SnapshotSettings,
    /// Every nth key sorts at the end of the key space, near the last region. Zero for none.
    pub(crate) tail_key_interval: u64,
    /// Whether the raw keys lie in a keyspace, and most requests for them use API V2.
    pub(crate) api_v2: bool,
    /// The number of transactional clients, and of their bank accounts.
    pub(crate) txn_clients: u64,
    pub(crate) accounts: u64,
    /// The number of raw clients that are each the only writer of their keys. Only in runs without
    /// transactions.
    pub(crate) single_writers: u64,
    /// The MVCC retention. If zero, it outlasts the run.
    pub(crate) retention_ms: u64,
    /// Whether the fault phase ends with the loss of a majority of stores.
    pub(crate) disaster: bool,
    /// Whether the run ends with a scripted scenario.
    pub(crate) final_scenario: bool,
    /// Whether some puts use SST ingestion during the fault phase.
    pub(crate) ingestion: bool,
    /// Whether stores report a compaction backlog, which throttles writes, during the fault phase.
    pub(crate) write_pressure: bool,
    /// Whether consistency checks run, and one replica is made to diverge at the end.
    pub(crate) consistency: bool,
    /// Whether placement splits regions by load, at a low threshold.
    pub(crate) load_splits: bool,
    /// If set, raw clients put and get only the keys with these numbers, while stores join.
    pub(crate) busy_keys: Option<Span>,
    /// How often the busy keys move to the next ones.
    pub(crate) hot_spot_moves: u64,
    /// Whether all transactional clients run serializable transactions, instead of the bank.
    pub(crate) serializable: bool,
    /// Whether a client follows the change feed.
    pub(crate) change_feed: bool,
    /// Whether the last transactional client sends concurrent blind commits to a few keys.
    pub(crate) hot_keys: bool,
    /// Whether the last transactional client runs slow scans against constant inserts.
    pub(crate) slow_scans: bool,
    /// Whether the only transactional client runs etcd gateways and their workload.
    pub(crate) etcd: bool,
    /// Whether only the network delays the gateways' requests, so that they commit much more.
    pub(crate) prompt_gateways: bool,
    /// Whether the gateways give their data fine revisions.
    pub(crate) fine_revisions: bool,
    /// Whether disks become slow at the end: first all, then one.
    pub(crate) slow_disks: bool,
    /// When the cluster version is raised from the floor. If zero, it starts at the newest.
    pub(crate) raise_at: u64,
    /// Whether a run with such a raise also goes below the floor.
    pub(crate) has_old_data: bool,
    /// The number of zones that stores are labelled with. Zero for no labels.
    pub(crate) zones: u64,
    /// Whether each store is killed at the end, to measure its failover.
    pub(crate) failover: bool,
    /// Whether the stores are nodes, which are added and removed in place of the fault phase.
    pub(crate) nodes: bool,
    /// Whether processes change their addresses at the end.
    pub(crate) address_changes: bool,
    /// Whether replicas are repaired at the end, and processes then start on older copies of their disks.
    pub(crate) restored_copies: bool,
    /// A lasting fault that replaces the fault phase.
    pub(crate) link_fault: Option<LinkFault>,
    /// Limited disks, and a burst of writes that replaces the fault phase.
    pub(crate) overload: Option<Overload>,
    /// How many times each byte counts in a store's write queue.
    pub(crate) queue_weight: usize,
    /// A script that replaces all phases. Its processes have the shipped options, where other runs
    /// shorten intervals and lower limits.
    pub(crate) script: Option<&'static Script>,
}

/// Snapshot transfer settings and fault rates.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SnapshotSettings {
    /// The target chunk size. A chunk ends with the first record that reaches it.
    pub(crate) chunk_bytes: usize,
    /// The receiver checkpoints after this many bytes.
    pub(crate) checkpoint_bytes: u64,
    /// Bytes per second in each direction of a store, or zero for no limit. Placement members,
    /// whose state covers the whole cluster, get a hundred times as much.
    pub(crate) rate: u64,
    /// Maximum number of snapshots that a process sends concurrently.
    pub(crate) sending: usize,
    /// Maximum number of snapshots that a process receives concurrently.
    pub(crate) receiving: usize,
    /// How long an interrupted transfer can be resumed.
    pub(crate) resume: u64,
    /// Fraction of chunks corrupted in transit.
    pub(crate) damage: f64,
    /// Fraction of chunks at which the connection breaks.
    pub(crate) breaks: f64,
    /// Fraction of chunks after which the receiver crashes.
    pub(crate) crashes: f64,
}

/// Unthrottled transfers without faults.
impl Default for SnapshotSettings {
    fn default() -> Self {
        Self {
            chunk_bytes: 1_000,
            checkpoint_bytes: 1_000,
            rate: 0,
            sending: 2,
            receiving: 2,
            resume: 60_000 * MS,
            damage: 0.0,
            breaks: 0.0,
            crashes: 0.0,
        }
    }
}

/// The relative weights of the nemesis's faults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FaultWeights {
    pub(crate) kill: u64,
    pub(crate) pause: u64,
    /// One link is cut in one direction.
    pub(crate) cut: u64,
    /// All links of one process are cut.
    pub(crate) cut_off: u64,
    pub(crate) heal: u64,
    /// A region's leadership is transferred.
    pub(crate) transfer: u64,
    pub(crate) placement_transfer: u64,
    pub(crate) split: u64,
    /// All processes of one kind lose power at once.
    pub(crate) blackout: u64,
    /// A leader is cut off from all followers, one of which was already partitioned from it.
    pub(crate) vote_promise_attack: u64,
    /// A leader transfers leadership and then receives no more messages.
    pub(crate) isolate_after_transfer: u64,
    /// The leader of placement dies.
    pub(crate) placement_kill: u64,
    /// The leader of placement is cut off.
    pub(crate) placement_cut: u64,
    /// A store is permanently lost and replaced by a new one.
    pub(crate) replace: u64,
    /// A region's leader crashes during a membership change.
    pub(crate) joint_kill: u64,
    /// A region is merged with one of its neighbours.
    pub(crate) merge: u64,
    /// The leader of a merge's frozen source or of its target crashes or is cut off.
    pub(crate) merge_fault: u64,
    /// The receiver or the sender of a snapshot dies, or their connection breaks.
    pub(crate) snapshot_fault: u64,
    /// A store's removal is requested.
    pub(crate) leave: u64,
    /// A fault hits a store that is being removed, or the placement leader that manages it.
    pub(crate) store_removal_fault: u64,
    /// A member of placement is permanently lost, or replaced on request.
    pub(crate) member: u64,
    /// A store transfers its leaders away and shuts down.
    pub(crate) stop: u64,
    /// A fault is aimed at a critical step of a merge or membership change.
    pub(crate) targeted: u64,
    /// A disk is full, or hangs, for a while.
    pub(crate) disk: u64,
    /// A store's files are corrupted. Zero unless the test case sets it.
    pub(crate) damage: u64,
    /// The processes are partitioned into two groups.
    pub(crate) partition: u64,
    /// A leader is deposed, and a fault hits its successor at the moment of its election.
    pub(crate) election: u64,
    /// The wall clock of placement's leader is stepped.
    pub(crate) clock_step: u64,
    /// The placement rules change.
    pub(crate) rules: u64,
    /// Placement is asked to scatter regions.
    pub(crate) scatter: u64,
}

impl SimSettings {
    pub(crate) fn draw(seed: u64) -> Self {
        // The names seed the streams, so they stay as they are when a field is renamed.
        let rng_for = |name: &str| stream(seed, name);
        let tick_ms = pick(&mut rng_for("tick"), &[50, 100, 100]);
        // With a short log, a replica that misses a few entries needs a snapshot.
        let short = rng_for("short log").random_bool(0.4);
        let raft = RaftOptions {
            tick_ms,
            election_ticks: 600 / tick_ms as usize,
            election_stagger_ticks: 200 / tick_ms as usize,
            sleep_after_ticks: pick(&mut rng_for("sleep"), &[0, 3, 8, 20]),
            truncate_entries: if short { 1 } else { pick(&mut rng_for("truncate"), &[3, 10, 40]) },
            max_log_entries: if short {
                pick(&mut rng_for("short log entries"), &[3, 8])
            } else {
                pick(&mut rng_for("max log entries"), &[12, 60, 400])
            },
            max_log_bytes: pick(&mut rng_for("max log bytes"), &[4_000, 1 << 20]),
            max_append_bytes: pick(&mut rng_for("append"), &[200, 4_000, 512 * 1024]),
            max_inflight: pick(&mut rng_for("inflight"), &[1, 4, 64]),
            entry_bytes: pick(&mut rng_for("entry"), &[100, 256 * 1024]),
            wakes_per_tick: pick(&mut rng_for("wakes"), &[1, 8, 1_000]),
            request_timeout_ms: pick(&mut rng_for("request timeout"), &[1_000, 5_000]),
            ..RaftOptions::default()
        };
        let zero_fault_rates = rng_for("calm").random_bool(0.15);
        let fault_rate = |name: &str, max: f64| {
            let mut rng = rng_for(name);
            if zero_fault_rates || rng.random_bool(0.4) { 0.0 } else { rng.random_range(0.0..max) }
        };
        let moving = rng_for("moving").random_bool(0.6);
        let stores = pick(&mut rng_for("stores"), &[1, 3, 3, 3, 3, 3, 3, 4, 5]);
        let stores =
            if moving { stores.max(3) + rng_for("spare").random_range(0..=2) } else { stores };
        let weight = |name: &str, weights: &[u64]| pick(&mut rng_for(name), weights);
        let schedulers_run = rng_for("planned").random_bool(0.5);
        let leaving = schedulers_run && moving && rng_for("leaving").random_bool(0.7);
        let placement_grows = schedulers_run && rng_for("growth").random_bool(0.6);
        let merge = weight("merge", &[0, 2, 4, 8]);
        let txn_clients = pick(&mut rng_for("transactors"), &[0, 2, 3]);
        let single_writers =
            if txn_clients == 0 { pick(&mut rng_for("owners"), &[0, 2]) } else { 0 };
        // MVCC versions and `Cf::Journal` records enlarge regions by this factor. Scale the chunk
        // size to keep the number of chunks per snapshot similar.
        let size_factor = if txn_clients + single_writers > 0 { 50 } else { 1 };
        let down_ms = pick(&mut rng_for("down"), &[2_500, 4_000, 7_000]);
        Self {
            stores,
            members: if placement_grows { 1 } else { pick(&mut rng_for("members"), &[1, 3, 3, 3]) },
            replicas: pick(&mut rng_for("replicas"), &[1, 3, 3, 3, 5, 5]),
            workers: rng_for("workers").random_range(1..=3),
            clients: rng_for("clients").random_range(2..=6),
            keys: pick(&mut rng_for("keys"), &[1, 2, 4, 12, 40, 80]),
            raft,
            full_rate_neighbours: pick(&mut rng_for("full rate"), &[None, Some(2)]),
            split_keys: size_factor.min(5) * pick(&mut rng_for("split keys"), &[3, 8, 20, 1_000]),
            fault_phase: rng_for("chaos").random_range(8_000..16_000) * MS,
            nemesis: (100 * MS, pick(&mut rng_for("nemesis"), &[500, 1_500, 3_000]) * MS),
            provocations: (100 * MS, pick(&mut rng_for("provocations"), &[600, 1_000, 2_500]) * MS),
            fault_weights: FaultWeights {
                kill: weight("kill", &[0, 1, 1, 3]),
                pause: weight("pause", &[0, 1, 1, 3]),
                cut: weight("cut", &[0, 1, 1, 3]),
                cut_off: weight("cut off", &[0, 1, 1, 3]),
                heal: 2,
                transfer: weight("transfer", &[0, 1, 1, 3]),
                placement_transfer: weight("placement transfer", &[0, 1, 1, 3]),
                split: weight("split", &[0, 1, 1, 3]),
                blackout: weight("blackout", &[0, 1, 1, 3]),
                vote_promise_attack: weight("usurp", &[0, 0, 2, 6]),
                isolate_after_transfer: weight("orphan", &[0, 0, 2, 6]),
                placement_kill: weight("placement kill", &[0, 1, 2]),
                placement_cut: weight("placement cut", &[0, 1, 2]),
                replace: if moving { weight("replace", &[0, 1, 2]) } else { 0 },
                joint_kill: if moving { weight("joint kill", &[0, 1, 3]) } else { 0 },
                merge,
                merge_fault: weight("merge trouble", &[0, 1, 4]),
                snapshot_fault: weight("snapshot trouble", &[0, 4, 8]),
                leave: if leaving { weight("leave", &[1, 3, 6]) } else { 0 },
                store_removal_fault: if leaving { weight("leave trouble", &[1, 3, 6]) } else { 0 },
                member: if placement_grows { weight("member", &[0, 3, 6]) } else { 0 },
                stop: weight("stop", &[0, 1, 3]),
                targeted: if merge > 0 { weight("spoil", &[2, 6, 12]) } else { 0 },
                disk: weight("disk", &[0, 0, 2]),
                damage: 0,
                partition: weight("partition", &[0, 1, 1, 3]),
                election: weight("election", &[0, 2, 6, 12]),
                clock_step: weight("clock step", &[0, 1, 3]),
                rules: if leaving || placement_grows { weight("rules", &[0, 2, 6]) } else { 0 },
                scatter: if schedulers_run { weight("scatter", &[0, 2, 4]) } else { 0 },
            },
            delay: pick(&mut rng_for("delay"), &[(MS / 10, MS), (MS / 5, 5 * MS), (MS, 40 * MS)]),
            loss: fault_rate("loss", 0.08),
            duplicate: fault_rate("duplicate", 0.05),
            reorder: fault_rate("reorder", 0.2),
            late: pick(&mut rng_for("late"), &[0.0, 0.0, 0.3]),
            held: pick(&mut rng_for("held"), &[0.0, 0.5]),
            sync: pick(&mut rng_for("sync"), &[(MS / 20, MS / 5), (MS / 2, 3 * MS), (MS, 30 * MS)]),
            stall: fault_rate("stall", 0.003),
            sync_failure: fault_rate("sync failure", 0.000_5),
            apply: pick(&mut rng_for("apply"), &[(0, MS / 20), (MS / 20, 2 * MS), (MS, 25 * MS)]),
            rates: rates(&mut rng_for("rates")),
            think_time: pick(
                &mut rng_for("think"),
                &[(0, 2 * MS), (MS, 20 * MS), (5 * MS, 150 * MS)],
            ),
            deadline: pick(&mut rng_for("deadline"), &[800, 3_000, 6_000]) * MS,
            writes: pick(&mut rng_for("writes"), &[0.2, 0.5, 0.9]),
            followers: pick(&mut rng_for("followers"), &[0.0, 0.3]),
            stale: pick(&mut rng_for("stale"), &[0.0, 0.5]),
            hot: pick(&mut rng_for("hot"), &[0.0, 0.3, 0.7]),
            pinned_clients: pick(&mut rng_for("sticking"), &[false, true, true]),
            apply_stall: fault_rate("apply stall", 0.01),
            random_replica_fraction: pick(&mut rng_for("wander"), &[0.0, 0.05, 0.25]),
            moves: if moving {
                (20 * MS, pick(&mut rng_for("moves"), &[100, 400, 1_500]) * MS)
            } else {
                (0, 0)
            },
            schedulers_run,
            destroy_orders: pick(&mut rng_for("destroy orders"), &[0.0, 0.5, 1.0]),
            allow_uninitialized_voters: rng_for("hollow").random_bool(0.5),
            pause_in_read: if zero_fault_rates {
                0.0
            } else {
                pick(&mut rng_for("pause in read"), &[0.0, 0.000_5, 0.003])
            },
            stall_in_read: fault_rate("stall in read", 0.01),
            snapshots: SnapshotSettings {
                chunk_bytes: pick(&mut rng_for("chunk"), &[1, 1, 30, 100])
                    + 20 * (size_factor as usize - 1),
                checkpoint_bytes: pick(&mut rng_for("checkpoint"), &[1, 60, 1 << 20]),
                rate: size_factor * pick(&mut rng_for("rate"), &[0, 4_000, 40_000]),
                sending: pick(&mut rng_for("sending"), &[1, 2, 2]),
                receiving: pick(&mut rng_for("receiving"), &[1, 2, 2]),
                resume: pick(&mut rng_for("resume"), &[1_500, 5_000, 60_000]) * MS,
                damage: fault_rate("damage", 0.1),
                breaks: fault_rate("breaks", 0.2),
                crashes: fault_rate("deaths", 0.1),
            },
            down_ms: if leaving || placement_grows { down_ms } else { 0 },
            placement_grows,
            disaster: false,
            final_scenario: moving,
            ingestion: false,
            write_pressure: false,
            consistency: false,
            slow_disks: false,
            serializable: false,
            change_feed: false,
            hot_keys: false,
            slow_scans: false,
            etcd: false,
            prompt_gateways: false,
            fine_revisions: false,
            load_splits: false,
            busy_keys: None,
            hot_spot_moves: 0,
            raise_at: match txn_clients + single_writers == 0 {
                true => pick(&mut rng_for("raise"), &[0, 3_000, 6_000, 8_000]) * MS,
                false => pick(&mut rng_for("raise"), &[0, 0, 0, 6_000]) * MS,
            },
            has_old_data: pick(&mut rng_for("floor"), &[false, true]),
            zones: pick(&mut rng_for("zones"), &[0, 3, 3, 4]),
            failover: false,
            nodes: false,
            address_changes: false,
            restored_copies: false,
            link_fault: None,
            overload: None,
            queue_weight: 1,
            script: None,
            tail_key_interval: pick(&mut rng_for("beyond"), &[0, 0, 2, 5]),
            api_v2: rng_for("API V2").random_bool(0.15),
            txn_clients,
            single_writers,
            accounts: pick(&mut rng_for("accounts"), &[2, 5, 12]),
            retention_ms: if schedulers_run {
                pick(&mut rng_for("retention"), &[0, 1_000, 3_000])
            } else {
                0
            },
        }
    }

    /// Returns the key with this number.
    pub(crate) fn key(&self, number: u64) -> Bytes {
        self.key_after(number, 0)
    }

    /// Returns a range that starts at the key with this number and holds at most `width` keys.
    pub(crate) fn key_range(&self, number: u64, width: u64) -> KeyRange {
        KeyRange::new(self.key(number), self.key_after(number, width))
    }

    /// Returns the key `number + offset`, but with the prefix of the key `number`.
    fn key_after(&self, number: u64, offset: u64) -> Bytes {
        let name = format!("k{:03}", number + offset);
        if self.api_v2 {
            return memcomparable::encode(&[api_v2::KEYSPACE, name.as_bytes()].concat()).into();
        }
        let is_tail_key =
            self.tail_key_interval > 0 && number.is_multiple_of(self.tail_key_interval);
        let prefix: &[u8] = match is_tail_key {
            true => &[0xff; 3][..1 + number as usize % 3],
            false => b"",
        };
        [prefix, name.as_bytes()].concat().into()
    }

    /// Returns whether the cluster is founded below the floor, and restarts below it before the
    /// random faults.
    pub(crate) fn opens_old_data(&self) -> bool {
        self.raise_at > 0 && self.has_old_data
    }

    /// Returns the cluster version with which placement is initialized.
    pub(crate) fn first_version(&self) -> u32 {
        if self.opens_old_data() {
            OLDEST_RELEASED_VERSION
        } else if self.raise_at > 0 {
            FLOOR_VERSION
        } else {
            KNOWN_VERSION
        }
    }

    /// Returns the zone of the store with this data directory id, if stores have labels.
    pub(crate) fn zone(&self, data_id: u64) -> Option<u64> {
        data_id.checked_rem(self.zones)
    }

    /// Returns whether replicas move between stores.
    pub(crate) fn moves_replicas(&self) -> bool {
        self.moves.1 > 0
    }

    /// Returns whether a lost store's replicas get replaced. They do not if that is left to
    /// placement's schedulers and the timeout for a down store outlasts the run.
    pub(crate) fn replaces_stores(&self) -> bool {
        !self.schedulers_run || self.down_ms > 0
    }

    /// Returns cluster settings that shorten production timeouts from minutes to seconds.
    pub(crate) fn cluster_settings(&self) -> Vec<(String, String)> {
        let down = self.down_ms;
        let settings = [
            ("store.suspect_ms", down / 2),
            ("store.down_ms", down),
            ("lifecycle.join_ms", 3_000),
            ("lifecycle.pairing_ms", 2_000),
            ("lifecycle.promotion_ms", 5_000),
            ("lifecycle.stall_ms", 3_000),
            ("lifecycle.zombie_ms", 4_000),
            ("lifecycle.contact_ms", 1_500),
            ("lifecycle.stable_ms", 200),
            ("store_limit.additions", 100_000),
            ("store_limit.removals", 100_000),
        ];
        settings.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).collect()
    }

    /// Returns the split thresholds.
    pub(crate) fn split_options(&self) -> SplitOptions {
        SplitOptions { max_bytes: 1 << 20, max_keys: self.split_keys }
    }
}

/// Draws the range of clock rates. The ratio of the fastest to the slowest (1.2 / 0.82) stays below
/// 1.5, the ratio of `vote_promise_ms` (how long a follower refuses votes after hearing from its
/// leader) to the lease duration, so leases remain safe.
fn rates(rng: &mut SmallRng) -> Span {
    pick(rng, &[(1_000_000, 1_000_000), (950_000, 1_050_000), (820_000, 1_200_000)])
}
