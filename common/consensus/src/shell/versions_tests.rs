//! What a stream carries for each release of its receiver, and which senders are refused.

use std::sync::atomic::{AtomicU32, Ordering};

use quorate_engine::EngineError;
use quorate_proto::wire::peer::{Entry, Envelope};

use super::*;

const PEER: NodeId = NodeId(2);
const COMPRESSION: u32 = Feature::Compression.since();

struct Cluster(AtomicU32);

impl AddressResolver for Cluster {
    fn address(&self, _: NodeId) -> Option<String> {
        None
    }
    fn cluster_version(&self) -> Option<u32> {
        Some(self.0.load(Ordering::Relaxed))
    }
    fn require_version(&self, version: u32) -> Result<(), EngineError> {
        self.0.store(version, Ordering::Relaxed);
        Ok(())
    }
}

fn at(version: u32) -> Arc<PeerVersions> {
    Arc::new(PeerVersions::new(Arc::new(Cluster(version.into())), Arc::default()))
}

/// Returns a release that accepts only the plain protocol.
fn older(known_version: u32) -> Release {
    Release::of(&Hello { known_version, ..Hello::default() })
}

fn append() -> Frame {
    let entries = vec![Entry { data: vec![7; 8_192].into(), ..Entry::default() }];
    Frame { envelopes: vec![Envelope { entries, ..Envelope::default() }], ..Frame::default() }
}

fn chunk() -> SnapshotChunk {
    SnapshotChunk { data: vec![7; 8_192].into(), ..SnapshotChunk::default() }
}

#[test]
fn only_a_stream_that_older_releases_reject_is_compressed() {
    let current = Release { known_version: KNOWN_VERSION, accepts_protocol: true };
    for (announced, is_plain) in [
        (None, false),
        (Some(current), false),
        (Some(older(COMPRESSION - 1)), false),
        (Some(older(COMPRESSION)), true),
    ] {
        let versions = at(COMPRESSION);
        announced.into_iter().for_each(|release| versions.observe(PEER, release));
        let mut encoder = versions.encoder(PEER, Plane::Data);
        assert_eq!(encoder.protocol() == PLAIN_PROTOCOL, is_plain, "{announced:?}");
        assert_eq!(encoder.frame(append()) == Some(append()), is_plain, "{announced:?}");
        assert_eq!(encoder.chunk(chunk()) == chunk(), is_plain, "{announced:?}");
    }
}

#[test]
fn an_announcement_does_not_outlast_a_failed_link() {
    let versions = at(COMPRESSION);
    versions.observe(PEER, older(COMPRESSION));
    versions.forget(PEER);
    assert_eq!(versions.encoder(PEER, Plane::Bulk).protocol(), PROTOCOL);
    assert_eq!(versions.encoder(PEER, Plane::Control).protocol(), PLAIN_PROTOCOL);
}

#[test]
fn an_open_stream_announces_a_raised_version_or_ends() {
    let versions = at(COMPRESSION - 1);
    let mut checked = versions.encoder(PEER, Plane::Data);
    versions.observe(PEER, older(COMPRESSION - 1));
    let mut announced = versions.encoder(PEER, Plane::Data);
    let mut send = || {
        let frame = checked.frame(append()).unwrap();
        let is_compressed = !frame.compressed_data.is_empty();
        (frame.required_version, is_compressed, announced.frame(append()).is_some())
    };
    assert_eq!([send(), send()], [(COMPRESSION - 1, false, true), (0, false, true)]);
    versions.cluster.require_version(COMPRESSION).unwrap();
    assert_eq!([send(), send()], [(COMPRESSION, true, false), (0, true, false)]);
}

#[test]
fn legacy_encodings_follow_the_release_at_the_time_of_sending() {
    let versions = at(0);
    versions.observe(PEER, older(COMPRESSION));
    let mut encoder = versions.encoder(PEER, Plane::Control);
    let envelopes = vec![Envelope { support_epoch: 7, ..Envelope::default() }];
    let queued = Frame { envelopes, ..Frame::default() };
    assert_eq!(encoder.frame(queued.clone()).as_ref(), Some(&queued));
    versions.observe(PEER, older(0));
    assert_eq!(encoder.frame(queued).unwrap().envelopes[0].merged_into, 7);
}

#[tokio::test]
async fn a_receiver_records_a_required_version_and_then_refuses_older_senders() {
    let versions = at(COMPRESSION - 1);
    versions.admit(older(COMPRESSION - 1), 0).await.unwrap();
    let refusal = versions.admit(older(KNOWN_VERSION + 1), KNOWN_VERSION + 1).await.unwrap_err();
    assert!(refusal.message().contains("this process supports only"), "{refusal}");
    assert_eq!(versions.cluster.cluster_version(), Some(COMPRESSION - 1));

    versions.admit(older(COMPRESSION), COMPRESSION).await.unwrap();
    let refusal = versions.admit(older(COMPRESSION - 1), 0).await.unwrap_err();
    assert!(refusal.message().contains("too old"), "{refusal}");
}
