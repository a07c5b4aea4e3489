//! Which version a stream requires, and which senders are refused.

use std::sync::atomic::{AtomicU32, Ordering};

use quorate_engine::EngineError;

use super::*;

const PEER: NodeId = NodeId(2);

struct Cluster(AtomicU32);

impl AddressResolver for Cluster {
    fn address(&self, _: NodeId) -> Option<String> {
        None
    }
    fn cluster_version(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
    fn require_version(&self, version: u32) -> Result<(), EngineError> {
        self.0.store(version, Ordering::Relaxed);
        Ok(())
    }
}

fn at(version: u32) -> VersionCheck {
    VersionCheck::new(Arc::new(Cluster(version.into())))
}

fn knowing(known_version: u32) -> Sender {
    Sender { node: PEER, known_version }
}

#[test]
fn every_stream_requires_the_floor_and_data_requires_the_cluster_version() {
    let required = |version: u32| {
        let cluster = Cluster(version.into());
        [Plane::Control, Plane::Data, Plane::Bulk].map(|plane| required_version(&cluster, plane))
    };
    assert_eq!(required(0), [FLOOR_VERSION; 3]);
    assert_eq!(required(KNOWN_VERSION), [FLOOR_VERSION, KNOWN_VERSION, KNOWN_VERSION]);
}

#[test]
fn a_sender_below_the_floor_is_refused_at_any_cluster_version() {
    for version in [0, 9, FLOOR_VERSION] {
        at(version).check_sender(knowing(FLOOR_VERSION)).unwrap();
        for known_version in [0, FLOOR_VERSION - 1] {
            let refusal = at(version).check_sender(knowing(known_version)).unwrap_err();
            assert!(refusal.message().starts_with("the release of n2 is older than"), "{refusal}");
            assert!(refusal.message().contains(&format!("install {}", build_info::VERSION)));
        }
    }
}

#[test]
fn each_refused_peer_is_logged_once_a_minute() {
    let check = at(FLOOR_VERSION);
    let attempts = [(2, 0), (2, 200), (3, 200), (2, 59_999), (2, 60_000), (3, 60_000)];
    let is_due = |(node, ms)| check.is_warning_due(NodeId(node), Instant::from_millis(ms));
    assert_eq!(attempts.map(is_due), [true, false, true, false, true, false]);
}

#[tokio::test]
async fn a_receiver_records_a_required_version_and_then_refuses_older_senders() {
    let check = at(FLOOR_VERSION);
    check.admit(knowing(FLOOR_VERSION), 0).await.unwrap();
    let refusal = check.admit(knowing(KNOWN_VERSION + 1), KNOWN_VERSION + 1).await.unwrap_err();
    assert!(refusal.message().contains("this process supports only"), "{refusal}");
    assert_eq!(check.cluster.cluster_version(), FLOOR_VERSION);

    check.admit(knowing(KNOWN_VERSION), KNOWN_VERSION).await.unwrap();
    let refusal = check.admit(knowing(FLOOR_VERSION), 0).await.unwrap_err();
    assert!(refusal.message().contains("too old for cluster version"), "{refusal}");
}
