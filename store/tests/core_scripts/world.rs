//! The test fixture for one store: an engine, an applier, and the next log index of each region.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_consensus::api::{ApplyTask, CommittedEntry};
use quorate_consensus::view::{PeerProgress, ReplicationStatus};
use quorate_consensus::worker::ApplyOutcome;
use quorate_engine::{Cf, Direction, Engine, EngineError, MemoryEngine, Reader};
use quorate_proto::wire::command::{Command, SplitTo};
use quorate_proto::wire::kvrpcpb::Context;
use quorate_proto::{
    Epoch, KeyRange, LogIndex, Peer, PeerId, Region, RegionId, Role, StoreId, Term,
};
use quorate_store::core::format::command::{self, Stamp};
use quorate_store::core::format::keys;
use quorate_store::core::{
    AdmittedRegion, AppliedRequest, Applier, ApplyResponse, LocalRegion, ReadPath, RegionDirectory,
};

use super::disk::Disk;

pub(crate) const STORE: StoreId = StoreId(1);

/// Returns a region with a replica on each of the stores 1 to 3: `p71`, `p72`, `p73` for `r7`.
pub(crate) fn region(id: u64, start: &str, end: &str) -> Region {
    Region {
        id: RegionId(id),
        range: KeyRange::new(start.as_bytes().to_vec(), end.as_bytes().to_vec()),
        epoch: Epoch { conf_ver: 1, version: 1 },
        peers: (1..=3).map(|store| peer(id, store)).collect(),
    }
}

pub(crate) fn peer(region: u64, store: u64) -> Peer {
    Peer { id: PeerId(region * 10 + store), store: StoreId(store), role: Role::Voter }
}

/// Returns the ids of a split's new region that ends at `key`.
pub(crate) fn child(id: u64, key: &str) -> SplitTo {
    let peer_ids = (1..=3).map(|store| peer(id, store).id.0).collect();
    SplitTo { key: Bytes::copy_from_slice(key.as_bytes()), region_id: id, peer_ids }
}

/// Returns a request context for the replica of `region` on store 1.
pub(crate) fn context(region: &Region) -> Context {
    Context {
        region_id: region.id.0,
        region_epoch: Some(region.epoch.into()),
        peer: Some((*region.peer_on(STORE).unwrap()).into()),
        ..Context::default()
    }
}

/// Returns the epoch and proposal time that a command for `region` carries.
pub(crate) fn stamp(region: &Region, time_ms: u64) -> Stamp {
    Stamp::of(region, time_ms)
}

/// Returns the progress of a responsive follower that does not report its applied index.
pub(crate) fn peer_progress(peer: u64, matched: u64) -> PeerProgress {
    let (peer, matched) = (PeerId(peer), LogIndex(matched));
    PeerProgress {
        peer,
        matched,
        applied: None,
        needs_snapshot: false,
        stalled: false,
        poorly_connected: false,
        unresponsive_since: None,
    }
}

/// Returns an apply task for `log[from..]`. Each entry's token is its index.
pub(crate) fn task(id: u64, log: &[Bytes], from: usize) -> ApplyTask<u64> {
    let entry = |(index, data): (u64, &Bytes)| CommittedEntry {
        index: LogIndex(index),
        term: Term(6),
        data: data.clone(),
        changes_members: false,
        tokens: vec![index],
    };
    let entries = (6u64..).zip(log).skip(from).map(entry).collect();
    ApplyTask { group: RegionId(id), entries }
}

/// Returns the contents of a column family.
pub(crate) fn dump(reader: &dyn Reader, cf: Cf) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut all = BTreeMap::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        all.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    reader.scan(cf, b"", b"", Direction::Forward, visit).unwrap();
    all
}

pub(crate) struct World<D: Disk = MemoryEngine> {
    pub(crate) engine: D,
    pub(crate) applier: Applier,
    next: BTreeMap<RegionId, u64>,
    dir: D::Dir,
}

impl World {
    /// Bootstraps a store with these regions on the memory engine.
    pub(crate) fn new(regions: Vec<Region>) -> Self {
        Self::on_disk(regions)
    }
    pub(crate) fn read_path(&self) -> ReadPath {
        ReadPath::new(self.directory(), Arc::new(self.engine.clone()))
    }
    /// Restarts the store from the engine's contents.
    pub(crate) fn restart(&mut self) {
        let engine = Arc::new(self.engine.clone());
        self.applier = Applier::recover(engine, STORE).unwrap().0;
    }
}

impl<D: Disk> World<D> {
    /// Bootstraps a store with these regions on any engine.
    pub(crate) fn on_disk(regions: Vec<Region>) -> Self {
        let (engine, dir) = D::fresh();
        let (mut applier, groups) = Applier::recover(Arc::new(engine.clone()), STORE).unwrap();
        assert!(groups.is_empty());
        applier.bootstrap(regions).unwrap();
        Self { engine, applier, next: BTreeMap::new(), dir }
    }
    /// Bootstraps a store with three adjacent regions.
    pub(crate) fn three_regions() -> Self {
        Self::on_disk(vec![region(1, "", "m"), region(2, "m", "t"), region(3, "t", "")])
    }
    fn on((engine, dir): (D, D::Dir), next: BTreeMap<RegionId, u64>) -> Self {
        let (applier, _) = Applier::recover(Arc::new(engine.clone()), STORE).unwrap();
        Self { engine, applier, next, dir }
    }
    /// Reopens the engine and restarts the store.
    pub(crate) fn restarted(self) -> Self {
        let Self { engine, applier, next, dir } = self;
        drop(applier);
        Self::on(engine.reopened(dir), next)
    }
    /// Simulates a power loss that only the first `keep` unsynced writes survive, and restarts.
    pub(crate) fn crash(self, keep: usize) -> Self {
        let crashed = self.engine.crashed(&self.dir, keep);
        // The log is replayed from the engine's applied index.
        let applied = keys::apply_states(&crashed.0).unwrap();
        let next = applied.into_iter().map(|(region, applied)| (region, applied.index + 1));
        Self::on(crashed, next.collect())
    }
    pub(crate) fn directory(&self) -> Arc<RegionDirectory> {
        Arc::clone(self.applier.directory())
    }
    pub(crate) fn local(&self, id: u64) -> Arc<LocalRegion> {
        self.directory().get(RegionId(id)).unwrap()
    }
    pub(crate) fn region(&self, id: u64) -> Arc<Region> {
        self.local(id).region().unwrap()
    }
    /// Makes store 1 the leader of a region in term 6.
    pub(crate) fn lead(&self, id: u64) {
        let local = self.local(id);
        local.view().set_leader(Term(6), Some(local.peer()));
    }
    /// Sets the leader's view of its followers' progress.
    pub(crate) fn set_progress(
        &self,
        id: u64,
        (last, committed): (u64, u64),
        peers: Vec<PeerProgress>,
    ) {
        let (last, committed) = (LogIndex(last), LogIndex(committed));
        self.local(id).view().set_replication(Some(ReplicationStatus {
            last_index: last,
            committed,
            peers,
        }));
    }
    pub(crate) fn admitted(&self, id: u64) -> AdmittedRegion {
        self.directory().admit(&context(&self.region(id))).unwrap()
    }
    /// Returns an apply task with one entry per element of `entries`, with tokens as on a leader.
    pub(crate) fn task(&mut self, id: u64, entries: &[Bytes]) -> ApplyTask<u64> {
        let next = self.next.entry(RegionId(id)).or_insert(6);
        let entry = |data: &Bytes| {
            let index = *next;
            *next += 1;
            let commands: Vec<_> = command::Commands::new(data.clone()).collect();
            let changes_peers = |decoded: &Result<_, _>| {
                decoded.as_ref().is_ok_and(|command: &Command| command.change_peers.is_some())
            };
            CommittedEntry {
                index: LogIndex(index),
                term: Term(6),
                data: data.clone(),
                changes_members: commands.iter().any(changes_peers),
                tokens: (0..commands.len() as u64).map(|number| index * 100 + number).collect(),
            }
        };
        ApplyTask { group: RegionId(id), entries: entries.iter().map(entry).collect() }
    }
    pub(crate) fn try_apply(
        &mut self,
        tasks: Vec<ApplyTask<u64>>,
    ) -> (Result<ApplyOutcome, EngineError>, Vec<AppliedRequest<u64>>) {
        let mut results = Vec::new();
        (self.applier.apply(tasks, &mut results), results)
    }
    /// Applies an entry with one command to a region, and returns the command's result.
    pub(crate) fn apply(&mut self, id: u64, command: Bytes) -> (ApplyOutcome, ApplyResponse) {
        let task = self.task(id, &[command]);
        let (outcome, mut results) = self.try_apply(vec![task]);
        assert_eq!(results.len(), 1);
        (outcome.unwrap(), results.remove(0).response)
    }
    pub(crate) fn put(&mut self, id: u64, key: &str, value: &str) -> ApplyResponse {
        let stamp = stamp(&self.region(id), 0);
        self.apply(id, command::put(stamp, key.as_bytes(), value.as_bytes()).unwrap()).1
    }
    pub(crate) fn split(
        &mut self,
        id: u64,
        children: Vec<SplitTo>,
    ) -> (ApplyOutcome, ApplyResponse) {
        let stamp = stamp(&self.region(id), 0);
        self.apply(id, command::split(stamp, children).unwrap())
    }
    pub(crate) fn get(&self, key: &str) -> Option<String> {
        let stored = self.engine.get(Cf::Data, key.as_bytes()).unwrap()?;
        let value = keys::user_value(stored).unwrap();
        Some(String::from_utf8(value.to_vec()).unwrap())
    }
    /// Returns the raw user keys as strings.
    pub(crate) fn keys(&self) -> Vec<String> {
        dump(&self.engine, Cf::Data)
            .into_keys()
            .map(|key| String::from_utf8(key).unwrap())
            .collect()
    }
}

/// Writes pairs into a staged file.
pub(crate) fn stage(engine: &dyn Engine, name: &str, pairs: &BTreeMap<Vec<u8>, Vec<u8>>) {
    let mut stage = engine.stage(name).unwrap();
    for (key, value) in pairs {
        stage.put(key, value).unwrap();
    }
    stage.finish().unwrap();
}

/// Changes an encoded command, such as to the form that an earlier release has left in a log.
pub(super) fn edited(command: Bytes, edit: impl FnOnce(&mut Command)) -> Bytes {
    let mut command = Command::decode_length_delimited(command).unwrap();
    edit(&mut command);
    command.encode_length_delimited_to_vec().into()
}
