//! Tests that a store's identity is persisted and confirmed, and that a mismatch is rejected.

use std::path::Path;
use std::sync::Arc;

use quorate_engine::{Engine, MemoryEngine, WriteBatch};
use quorate_proto::version::KNOWN_VERSION;
use quorate_proto::wire::command::StoreIdent;
use quorate_proto::wire::placement::JoinResponse;
use quorate_proto::{Epoch, KeyRange, Peer, PeerId, Region, RegionId, Role, StoreId};

use super::StoreIdentity;
use crate::core::Applier;
use crate::core::format::keys;

const LOCAL_STORE: StoreId = StoreId(1);

fn response(cluster_id: u64, store_id: u64) -> JoinResponse {
    JoinResponse { cluster_id, store_id, ..Default::default() }
}

fn open(engine: &Arc<dyn Engine>) -> Result<StoreIdentity, String> {
    StoreIdentity::open(engine.as_ref(), Path::new("data/s1"), super::random_id())
        .map_err(|error| error.to_string())
}

#[test]
fn identity_is_generated_and_assigned_once() {
    let memory = MemoryEngine::new();
    let engine: Arc<dyn Engine> = Arc::new(memory.clone());
    let dir = Path::new("data/s1");
    let mut fresh = open(&engine).unwrap();
    assert_eq!((fresh.cluster_id, fresh.store), (0, StoreId(0)));
    assert_eq!(memory.unsynced(), 0, "the identity must be synced so that a join can be retried");
    assert_eq!(open(&engine).unwrap(), fresh, "the data id is persisted");

    fresh.confirm(&response(7, 1), &memory, dir).unwrap();
    assert_eq!(memory.unsynced(), 0);
    let mut known = open(&engine).unwrap();
    assert_eq!((known.cluster_id, known.store, known.data_id), (7, LOCAL_STORE, fresh.data_id));
    known.confirm(&response(7, 1), &memory, dir).unwrap();

    let other_cluster = known.confirm(&response(8, 1), &memory, dir).unwrap_err().to_string();
    assert!(other_cluster.contains("data/s1 belongs to cluster 7"), "{other_cluster}");
    let other_store = known.confirm(&response(7, 2), &memory, dir).unwrap_err().to_string();
    assert!(other_store.contains("s1, but placement identifies this store as s2"), "{other_store}");
    assert!(known.confirm(&response(0, 0), &memory, dir).is_err());
    assert_eq!(open(&engine).unwrap(), known, "a refusal changes nothing");
}

#[test]
fn newer_format_or_missing_identity_is_rejected() {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let ident = StoreIdent { cluster_id: 7, store_id: 1, format: 1_000, data_id: 3 };
    let mut batch = WriteBatch::new();
    keys::put_ident(&mut batch, &ident);
    engine.write(batch).unwrap();
    let newer = open(&engine).unwrap_err();
    let expected = format!("data/s1 has format 1000, this version reads up to {KNOWN_VERSION}");
    assert!(newer.contains(&expected), "{newer}");

    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let (mut applier, _) = Applier::recover(Arc::clone(&engine), LOCAL_STORE).unwrap();
    let region = Region {
        id: RegionId(1),
        range: KeyRange::new("", ""),
        epoch: Epoch { conf_ver: 1, version: 1 },
        peers: vec![Peer { id: PeerId(11), store: LOCAL_STORE, role: Role::Voter }],
    };
    applier.bootstrap(vec![region]).unwrap();
    let no_identity = open(&engine).unwrap_err();
    assert!(no_identity.contains("no store identity"), "{no_identity}");
}
