//! Tests of the cluster information that a store persists from placement's responses.

use std::path::Path;
use std::sync::Arc;

use quorate_engine::{Engine as _, MemoryEngine};
use quorate_proto::version::{FLOOR_VERSION, KNOWN_VERSION};
use quorate_proto::wire::metapb;
use quorate_proto::wire::placement::{JoinResponse, Setting, StoreOrders};
use quorate_proto::wire::recovery::StoreSurvey;
use quorate_proto::{NodeId, StoreId};
use quorate_store::core::RegionDirectory;
use quorate_store::core::format::keys;
use quorate_store::core::state::cluster_cache::ClusterCache;
use quorate_store::core::state::floor::FloorWait;
use quorate_store::identity::StoreIdentity;

const WALL_MS: u64 = 1_000_000;

struct TestStore {
    engine: MemoryEngine,
    cache: ClusterCache,
    directory: RegionDirectory,
}

impl TestStore {
    fn on(engine: MemoryEngine) -> Self {
        let cache = ClusterCache::open(Arc::new(engine.clone())).unwrap();
        Self { engine, cache, directory: RegionDirectory::new(StoreId(1)) }
    }

    fn after_power_loss(&self) -> Self {
        Self::on(self.engine.crash(|_| 0))
    }

    /// Processes a response from placement. Returns true if anything was persisted.
    fn receive(&self, mut orders: StoreOrders, members: &[&str]) -> bool {
        let members = members.iter().map(|&member| member.to_owned()).collect();
        let update = self.cache.pending_update(&mut orders, members, WALL_MS);
        update.map(|update| self.cache.persist(update, &self.directory).unwrap()).is_some()
    }

    fn address(&self, store: u64) -> Option<String> {
        self.cache.address(NodeId(store))
    }
}

fn listing(stores: &[(u64, &str, &str)]) -> StoreOrders {
    let store = |&(id, address, peer_address): &(u64, &str, &str)| metapb::Store {
        id,
        address: address.to_owned(),
        peer_address: peer_address.to_owned(),
        ..Default::default()
    };
    StoreOrders { stores: stores.iter().map(store).collect(), ..StoreOrders::default() }
}

#[test]
fn addresses_survive_a_restart_and_an_empty_response() {
    let store = TestStore::on(MemoryEngine::new());
    assert_eq!(store.address(1), None);
    store.receive(listing(&[(1, "a:1", ""), (2, "b:1", "b:2")]), &[]);
    assert!(!store.receive(listing(&[]), &[]));

    let store = store.after_power_loss();
    assert_eq!(store.address(1).as_deref(), Some("a:1"));
    assert_eq!(store.address(2).as_deref(), Some("b:2"), "the peer address takes precedence");
    store.receive(listing(&[(1, "a:9", "")]), &[]);
    assert_eq!(store.address(1).as_deref(), Some("a:9"));
    assert_eq!(store.address(2), None, "the store has left");
}

#[test]
fn the_members_of_placement_survive_a_restart() {
    let store = TestStore::on(MemoryEngine::new());
    assert_eq!(store.cache.placement(), [""; 0]);
    store.receive(listing(&[]), &["a:1", "b:1"]);
    store.receive(listing(&[(1, "c:1", "")]), &[]);

    let store = store.after_power_loss();
    assert_eq!(store.cache.placement(), ["a:1", "b:1"]);
    assert_eq!(store.address(1).as_deref(), Some("c:1"));
    store.receive(listing(&[]), &["b:1"]);
    assert_eq!(store.after_power_loss().cache.placement(), ["b:1"], "one member has left");
}

#[test]
fn cluster_version_takes_effect_once_durable_and_is_never_lowered() {
    let store = TestStore::on(MemoryEngine::new());
    let at = |version| StoreOrders { cluster_version: Some(version), ..StoreOrders::default() };
    store.receive(at(19), &[]);
    let update = store.cache.pending_update(&mut at(20), Vec::new(), WALL_MS).unwrap();
    assert_eq!(store.directory.version(), 19);
    store.cache.persist(update, &store.directory).unwrap();
    store.receive(listing(&[(1, "a:1", "")]), &[]);
    assert!(!store.receive(at(19), &[]));
    assert!(store.receive(at(19), &["a:1"]));
    assert_eq!((store.directory.version(), store.after_power_loss().cache.version()), (20, 20));
}

fn settings_at(version: u32) -> [Setting; 2] {
    [("replicas", 99), ("cluster_version", version)].map(|(name, value)| Setting {
        name: name.to_owned(),
        value: value.to_string(),
        ..Setting::default()
    })
}

#[test]
fn a_store_writes_nothing_below_the_floor_and_then_records_only_the_floor() {
    for version in [FLOOR_VERSION, KNOWN_VERSION + 1] {
        let store = TestStore::on(MemoryEngine::new());
        store.cache.raise_version(18).unwrap();
        let batches = store.engine.stats().batches;
        let mut wait = FloorWait::begin(StoreId(1), &store.cache).unwrap();
        assert!(wait.reason().unwrap().contains("placement has not responded"));
        assert!(!wait.on_settings(&[], &store.cache).unwrap());
        assert!(!wait.on_settings(&settings_at(18), &store.cache).unwrap());
        let reason = wait.reason().unwrap();
        assert!(reason.contains("has version 18") && reason.contains("0.1.8"), "{reason}");
        assert_eq!(store.engine.stats().batches, batches);

        assert!(wait.on_settings(&settings_at(version), &store.cache).unwrap());
        let store = store.after_power_loss();
        assert_eq!(store.cache.version(), FLOOR_VERSION);
        assert_eq!(FloorWait::begin(StoreId(1), &store.cache), None);
    }
}

#[test]
fn a_new_store_asks_until_it_has_joined_and_keeps_the_format_of_the_floor() {
    let store = TestStore::on(MemoryEngine::new());
    let mut identity = StoreIdentity::open(&store.engine, Path::new(""), 7).unwrap();
    let mut wait = FloorWait::begin(identity.store, &store.cache).unwrap();
    assert_eq!(wait.reason(), None);
    assert!(wait.on_settings(&settings_at(FLOOR_VERSION), &store.cache).unwrap());
    assert!(FloorWait::begin(identity.store, &store.cache).is_some());

    let joined = JoinResponse { cluster_id: 9, store_id: 1, ..JoinResponse::default() };
    identity.confirm(&joined, &store.engine, Path::new("")).unwrap();
    assert_eq!(FloorWait::begin(identity.store, &store.cache), None);
    assert_eq!(keys::read_ident(&store.engine).unwrap().unwrap().format, FLOOR_VERSION);
}

#[test]
fn placement_time_is_persisted_rarely_and_only_if_far_ahead_of_the_wall_clock() {
    let store = TestStore::on(MemoryEngine::new());
    let at = |ahead_ms| StoreOrders { time_ms: WALL_MS + ahead_ms, ..StoreOrders::default() };
    assert!(store.receive(at(0), &[]), "the first response has the list of disputes");
    let was_persisted =
        [9_000, 60_000, 69_000, 71_000].map(|ahead_ms| store.receive(at(ahead_ms), &[]));
    assert_eq!(was_persisted, [false, true, false, true]);
    let mut survey = StoreSurvey::default();
    store.after_power_loss().cache.fill_survey(&mut survey);
    assert_eq!(survey.time_ms, WALL_MS + 81_000);
}

#[test]
fn recovery_fence_excludes_lost_stores_and_the_former_placement_group() {
    let store = TestStore::on(MemoryEngine::new());
    // Store 2 is lost, and the ids of the rebuilt placement group start at 500.
    store.cache.fence(&[2], 500).unwrap();
    let store = store.after_power_loss();
    let stores = listing(&[(2, "b:1", ""), (3, "c:1", "")]).stores;
    let response = |last_id| JoinResponse { last_id, stores: stores.clone(), ..Default::default() };
    assert!(store.cache.on_joined(&response(499)).unwrap().unwrap_err().contains("former group"));
    assert_eq!(store.address(3), None);
    assert_eq!(store.cache.on_joined(&response(500)).unwrap(), Ok(()));
    assert_eq!((store.address(2), store.address(3).as_deref()), (None, Some("c:1")));
    assert!(store.cache.is_fenced(NodeId(2)));
}
