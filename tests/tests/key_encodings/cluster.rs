//! Placement's region tree and one store that leads every region. Commands apply at once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::api::{ApplyTask, CommittedEntry};
use quorate_consensus::time::Instant;
use quorate_engine::{Cf, Direction, MemoryEngine, Reader as _};
use quorate_placement::core::cluster::tree::{RegionStatus, RegionTree, SavedRegion};
use quorate_proto::wire::command::SplitTo;
use quorate_proto::wire::tikvpb::batch_commands_request::request::Cmd as RequestCmd;
use quorate_proto::wire::tikvpb::batch_commands_response::response::Cmd as ResponseCmd;
use quorate_proto::{
    Epoch, KeyRange, LogIndex, Peer, PeerId, Region, RegionId, Role, StoreId, Term, Tso,
    memcomparable,
};
use quorate_store::core::execution::result::RequestOutput;
use quorate_store::core::format::command::{self, Stamp};
use quorate_store::core::mvcc::{
    Assertion, CommitMode, Mutation, MutationKind, MvccReader, PessimisticAction, Prewrite,
    PrewriteStep, prewrite,
};
use quorate_store::core::request::{ClientRequest, ReadStep, route, to_wire};
use quorate_store::core::{Applier, ApplyResponse, ReadMode, ReadPath};

use crate::Key;

/// The value of every key.
pub(crate) const VALUE: &[u8] = b"v";
/// A timestamp above every commit.
pub(crate) const READ_TS: u64 = 30;

const STORE: StoreId = StoreId(1);
const TERM: Term = Term(6);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    RawV1,
    RawV2,
    Transactional,
}

impl ClientKind {
    /// Returns the key in the encoding that is compared with region boundaries.
    pub(crate) fn routing_key(self, key: &[u8]) -> Key {
        if self == Self::RawV1 { key.to_vec() } else { memcomparable::encode(key) }
    }
}

pub(crate) struct ModelCluster {
    pub(crate) tree: RegionTree,
    /// Number of requests rejected because the `RouteTag` in their region id named the wrong key
    /// encoding. The client counts them.
    pub(crate) refused: u64,
    kind: ClientKind,
    engine: MemoryEngine,
    applier: Applier,
    last_index: BTreeMap<RegionId, u64>,
}

impl ModelCluster {
    /// Creates one region that holds `keys`, as written by that kind of client.
    pub(crate) fn new(kind: ClientKind, keys: &BTreeSet<Key>) -> Self {
        let engine = MemoryEngine::default();
        let (mut applier, _) = Applier::recover(Arc::new(engine.clone()), STORE).unwrap();
        let region = Region {
            id: RegionId(1),
            range: KeyRange::new(Bytes::new(), Bytes::new()),
            epoch: Epoch { conf_ver: 1, version: 1 },
            peers: vec![Peer { id: PeerId(1), store: STORE, role: Role::Voter }],
        };
        applier.bootstrap(vec![region]).unwrap();
        let (tree, last_index) = Default::default();
        let mut cluster = Self { tree, refused: 0, kind, engine, applier, last_index };
        cluster.elect_and_report();
        match kind {
            ClientKind::RawV1 | ClientKind::RawV2 => cluster.put(keys),
            ClientKind::Transactional => cluster.commit(keys),
        }
        cluster
    }

    /// Writes raw keys.
    pub(crate) fn put(&mut self, keys: &BTreeSet<Key>) {
        for key in keys.difference(&self.raw_keys()) {
            let key = self.kind.routing_key(key);
            let region = self.region_at(&key);
            self.apply(region.id, command::put(Stamp::of(&region, 0), &key, VALUE).unwrap());
        }
    }

    /// Returns the raw keys in the engine.
    pub(crate) fn raw_keys(&self) -> BTreeSet<Key> {
        let mut keys = BTreeSet::new();
        let visit = &mut |key: &[u8], _: &[u8]| {
            let is_v1 = self.kind == ClientKind::RawV1;
            keys.insert(if is_v1 { key.to_vec() } else { memcomparable::decode(key).unwrap() });
            ControlFlow::Continue(())
        };
        self.engine.scan(Cf::Data, b"", b"", Direction::Forward, visit).unwrap();
        keys
    }

    /// Splits at `key`.
    pub(crate) fn split(&mut self, key: &[u8]) {
        let region = self.region_at(key);
        if region.range.can_split_at(key) {
            let id = self.tree.len() as u64 + 1;
            let child = SplitTo { key: key.to_vec().into(), region_id: id, peer_ids: vec![id] };
            self.apply(region.id, command::split(Stamp::of(&region, 0), vec![child]).unwrap());
            self.elect_and_report();
        }
    }

    /// Serves a request in the same steps as a real store's request handler.
    pub(crate) fn serve(&mut self, wire_request: RequestCmd) -> ResponseCmd {
        let is_raw_v2 = route::is_raw_v2(&wire_request);
        let (kind, request) = ClientRequest::parse(wire_request).unwrap();
        let directory = Arc::clone(self.applier.directory());
        let result = match request.unwrap() {
            ClientRequest::Read(mut read) => {
                let reads = ReadPath::new(directory, Arc::new(self.engine.clone()));
                let now = Instant::from_millis(1);
                read.read_index_applied();
                match read.next(&reads, now) {
                    ReadStep::Execute(admitted) => {
                        read.execute(&reads, &admitted, ReadMode::Blocking).map_err(Into::into)
                    }
                    ReadStep::Respond(result) => result,
                    step => panic!("{step:?}"),
                }
            }
            ClientRequest::Write(write) => write.prepare(&directory, 0).map(|(command, info)| {
                self.apply(info.region(), command);
                RequestOutput::Done
            }),
            request => panic!("{request:?}"),
        };
        let mut response = to_wire(kind, result);
        if is_raw_v2 {
            route::round_raw_error(&mut response);
        }
        response
    }

    fn commit(&mut self, keys: &BTreeSet<Key>) {
        let put = |key: &Key| Mutation {
            key: key.clone().into(),
            kind: MutationKind::Put(VALUE.into()),
            assertion: Assertion::None,
            pessimistic: PessimisticAction::Skip,
            expected_for_update_ts: None,
        };
        let request = Prewrite {
            start_ts: Tso(10),
            primary: keys.first().unwrap().clone().into(),
            ttl_ms: 3_000,
            txn_size: 1,
            min_commit_ts: Tso::ZERO,
            for_update_ts: None,
            mutations: keys.iter().map(put).collect(),
            mode: CommitMode::OnePhase { max_commit_ts: Tso::ZERO },
            assertion_level: Default::default(),
            is_retry: false,
            known_gap_ts: Tso::ZERO,
            alignment: Default::default(),
            reads: Vec::new(),
        };
        let view = MvccReader::new(&self.engine, Tso::ZERO);
        let PrewriteStep::NeedsTimestamp(pending) = prewrite(&view, request).unwrap() else {
            panic!("expected the one-phase prewrite to return NeedsTimestamp")
        };
        let (writes, region) = (pending.finish_at(Tso(20)).writes, self.region_at(b""));
        let command = command::txn_writes(Stamp::of(&region, 0), Term(0), &writes, Tso::ZERO);
        self.apply(region.id, command.unwrap());
    }

    fn region_at(&self, key: &[u8]) -> Region {
        self.tree.find(key).unwrap().region.clone()
    }

    fn apply(&mut self, group: RegionId, data: Bytes) {
        let index = self.last_index.entry(group).or_insert(quorate_proto::limits::INITIAL_INDEX);
        *index += 1;
        let (index, tokens) = (LogIndex(*index), vec![()]);
        let entries =
            vec![CommittedEntry { index, term: TERM, data, changes_members: false, tokens }];
        let mut responses = Vec::new();
        self.applier.apply(vec![ApplyTask { group, entries }], &mut responses).unwrap();
        assert!(
            !matches!(responses[0].response, ApplyResponse::Refused(_)),
            "{:?}",
            responses[0].response
        );
    }

    fn elect_and_report(&mut self) {
        for local in self.applier.directory().all() {
            local.view().set_leader(TERM, Some(local.peer()));
            let region = Region::clone(&local.region().unwrap());
            let leader = Some(region.peers[0]);
            let saved = SavedRegion { region, leader, term: TERM, bytes: 0, keys: 0 };
            self.tree.insert(RegionStatus::from_saved(saved)).unwrap();
        }
    }
}
